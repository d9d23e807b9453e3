"""Classes of images, videos and folders of them, and objects followed through a video: overlays and label maps."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import tee
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np
import torch
from PIL import Image

from midway_hub.analysis.propagation import Encoder, propagate_labels
from midway_hub.analysis.propagation_protocols import (
    PropagationProtocol,
    object_legend_names,
    object_palette,
    overlay_objects,
)
from midway_hub.apply import writing
from midway_hub.apply.estimates import labels_of
from midway_hub.apply.frames import as_pixels, open_frames
from midway_hub.apply.runner import network_request, say_unshared
from midway_hub.apply.sources import Source
from midway_hub.media.drawing import inset
from midway_hub.media.files import no_empty_folder
from midway_hub.media.labels import (
    LINE,
    Palette,
    are_of_worlds,
    class_legend,
    classes_note,
    label_map,
    most_common,
    object_numbers,
    overlay_labels,
    read_binary_mask,
    read_label_map,
)
from midway_hub.media.video.writer import write_video
from midway_hub.models.heads import SegmentationHeadConfig
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import load_frame

LISTED = 16


@dataclass(frozen=True)
class LabelLook:
    """How classes are shown."""

    opacity: float = 0.6  # share of the classes' colours over the frame, 0 to 1
    legend: bool = True  # whether a corner lists the classes that cover most
    beside: bool = False  # whether the frame is shown to the left of its classes

    def picture(self, frame: np.ndarray, labels: np.ndarray, palette: Palette, legend: Image.Image) -> Image.Image:
        """Draw labels (H, W) over a frame (H, W, 3) uint8, at its size or at twice its width."""
        drawn = overlay_labels(Image.fromarray(frame), labels, palette, opacity=self.opacity)
        drawn = inset(drawn, legend) if self.legend else drawn
        return Image.fromarray(np.concatenate([frame, np.asarray(drawn)], axis=1)) if self.beside else drawn


DEFAULT_LOOK = LabelLook()


def _room(shape: Sequence[int]) -> tuple[int, int]:
    """Return the font size of a legend, and how many lines half the height of a frame holds."""
    font_size = max(10, min(shape) // 36)
    return font_size, int(0.5 * shape[0] / (LINE * font_size))


# -- classes -----------------------------------------------------------------------------------------------------------


def write_image_labels(
    net: MidwayNetwork,
    image: str | Path,
    out: str | Path,
    *,
    labels_out: str | Path | None = None,
    look: LabelLook = DEFAULT_LOOK,
    **estimation: Any,
) -> dict[str, Any]:
    """Write the classes of an image as colours over it, and as a label map.

    Args:
        out: A picture (.png .jpg .webp).
        labels_out: Where to write the label map, if anywhere: an indexed .png whose pixels are the class numbers.
        **estimation: `size` and `slide`, as for `labels_of`.

    Returns:
        What was written, the share of every class, and what users must know of the classes, if anything.
    """
    place = writing.checked_picture(out)
    if labels_out is not None and Path(labels_out).suffix.lower() != ".png":
        raise ValueError(f"label maps are written as .png, which keeps every number, got {labels_out}")
    writing.check_places([image], (out, labels_out))
    frame = load_frame(image, name="image")
    labels = labels_of(net, frame, **estimation)
    head = net.segmentation_head.config
    writing.save_picture(look.picture(as_pixels(frame), labels, head.palette, _legend(head, [labels])), place)
    if labels_out is not None:
        writing.save_picture(label_map(labels, head.palette), Path(labels_out))
    return {
        "out": str(out),
        "labels": None if labels_out is None else str(labels_out),
        "height": labels.shape[0],
        "width": labels.shape[1],
        "classes": {head.classes[n]: round(float((labels == n).mean()), 4) for n in most_common(labels, LISTED)},
        **_meaning(head),
    }


def write_video_labels(
    net: MidwayNetwork,
    video: str | Path,
    out: str | Path,
    *,
    labels_out: str | Path | None = None,
    every: int = 1,
    reader: str = "auto",
    look: LabelLook = DEFAULT_LOOK,
    progress: writing.Progress = writing.no_progress,
    **estimation: Any,
) -> dict[str, Any]:
    """Write the classes of a video as colours over its frames; what is not described is as for `write_image_labels`.

    Args:
        out: An .mp4, .webm or .gif.
        labels_out: Folder for the label maps, if any: one .png per frame, named by its number. It may hold no other
            .png than those that are written over.
        look: How the pictures look. The legend lists what covers most of some frames spread over the video.

    Raises:
        ValueError: Another ending, a folder with maps of another run; and as `labels_of`.
    """
    folder = None if labels_out is None else Path(labels_out)
    writing.check_places([video], (out, labels_out))
    with no_empty_folder(folder or Path(out).parent), open_frames(video, every=every, reader=reader) as clip:
        if folder is not None:
            writing.folder_of_one_run(folder, (f"{number:06d}.png" for number in clip.indices))
        total, known = len(clip.indices), dict[int, np.ndarray]()
        for number, frame in clip.sample_frames(writing.SAMPLES):
            known[number] = labels_of(net, frame, **estimation)
            progress("legend", len(known), min(writing.SAMPLES, total))
        head = net.segmentation_head.config
        legend = _legend(head, [*known.values()])

        def pictures() -> Iterator[np.ndarray]:
            for number, frame in zip(clip.indices, clip.frames(), strict=True):
                labels = known.pop(number) if number in known else labels_of(net, frame, **estimation)
                if folder is not None:
                    writing.save_picture(label_map(labels, head.palette), folder / f"{number:06d}.png")
                yield np.asarray(look.picture(frame, labels, head.palette, legend))

        done = clip.write(out, pictures(), lambda done: progress("classes", done, total))
    written = {"out": str(out), "labels": None if folder is None else str(folder)}
    return {**written, "frames": done, "fps": round(clip.fps, 3), **clip.notes, **_meaning(head)}


def _meaning(head: SegmentationHeadConfig) -> dict[str, str]:
    note = classes_note(head.classes)
    return {"meaning": note} if note else {}


def _legend(head: SegmentationHeadConfig, labels: Sequence[np.ndarray]) -> Image.Image:
    """List the classes that cover most, as many as half the frame's height holds."""
    font_size, lines = _room(labels[0].shape)
    room = max(1, min(LISTED, lines - are_of_worlds(head.classes)))  # its heading
    return class_legend(head.classes, head.palette, most_common(np.stack(labels), room), font_size=font_size)


# -- folders of classes ------------------------------------------------------------------------------------------------

RECORD = "classes.json"
ENDINGS = {"image": ".png", "video": ".mp4"}


@dataclass
class LabelFolder:
    """What was done, by names of sources: written by this run, there before, and failed with the reason."""

    out: Path
    labels: Path | None
    done: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)

    def facts(self) -> dict[str, Any]:
        return {
            "out": str(self.out),
            "labels": None if self.labels is None else str(self.labels),
            "files": len(self.done),
            "finished_before": len(self.skipped),
            "failed": self.failed,
        }


def write_label_folder(
    net: MidwayNetwork,
    sources: Sequence[Source],
    out: str | Path,
    *,
    labels_out: str | Path | None = None,
    every: int = 1,
    reader: str = "auto",
    look: LabelLook = DEFAULT_LOOK,
    overwrite: bool = False,
    progress: writing.Progress = writing.no_progress,
    **estimation: Any,
) -> LabelFolder:
    """Write the classes of every image as OUT/NAME.png and of every video as OUT/NAME.mp4.

    Files that are there are kept, so that the same call resumes a run that was stopped. `classes.json` says what they
    were made of and how, and refuses others. What is not described is as for `write_video_labels`.

    Args:
        sources: From `find_sources`.
        labels_out: Folder for label maps, if any: NAME.png of an image, NAME/000000.png of a video.
        overwrite: Whether to remake everything, whatever is there.

    Returns:
        What was done. Where a source fails, the others continue.

    Raises:
        ValueError: Two sources of one name, or a folder that is read from.
        OutputExistsError: The folder holds files that were made differently, or of something else.
    """
    net.require_segmentation_head()
    say_unshared()
    folder = writing.output_folder(out)
    maps = None if labels_out is None else writing.output_folder(labels_out)
    places = _places(sources, folder, maps)
    request = {**network_request(net), "every": every, writing.LOOK: [look.opacity, look.legend, look.beside]}
    request |= {"size": None, "slide": "default", **estimation}
    made_of = {source.name: writing.fingerprint_files(source.paths) for source in sources}
    writing.claim_folder(folder, RECORD, made_of, request, overwrite=overwrite)
    result = LabelFolder(folder, maps)
    for done, (source, (picture, labels)) in enumerate(zip(sources, places, strict=True)):
        progress("files", done, len(sources))
        written = [place for place in (picture, labels) if place is not None]
        if not overwrite and all(place.exists() for place in written):
            result.skipped.append(source.name)
            continue
        with writing.noting_failure(result.failed, source.name):
            for place in written:
                place.parent.mkdir(parents=True, exist_ok=True)
            options = {"labels_out": labels, "look": look, **estimation}
            if source.kind == "image":
                write_image_labels(net, source.paths[0], picture, **options)
            else:
                write_video_labels(net, source.paths[0], picture, every=every, reader=reader, **options)
            result.done.append(source.name)
    progress("files", len(sources), len(sources))
    return result


def _places(sources: Sequence[Source], folder: Path, maps: Path | None) -> list[tuple[Path, Path | None]]:
    """Return where the picture or video of each source goes, and its label maps; no two in one place, none an input."""
    read = {path.resolve() for source in sources for path in source.paths}
    taken: dict[str, Source] = {}
    places: list[tuple[Path, Path | None]] = []
    for source in sources:
        name = PurePosixPath(source.name).with_suffix("").as_posix()
        file = f"{name}{ENDINGS[source.kind]}"
        if (first := taken.setdefault(file, source)) is not source:
            raise ValueError(f"{first} and {source} would both be written to {file}; give each a folder of its own")
        for above in filter(None, (folder, maps)):
            if (above / file).resolve() in read:
                raise ValueError(f"{above / file} cannot be written: it is what is read; choose another folder")
        places.append((folder / file, maps and maps / (file if source.kind == "image" else name)))
    return places


# -- objects -----------------------------------------------------------------------------------------------------------

OVERLAY, MAPS = "overlay.mp4", "labels"


def write_propagated(
    encode: Encoder,
    source: str | Path,
    labels: str | Path,
    out: str | Path,
    *,
    protocol: PropagationProtocol,
    binary_masks: bool = False,
    start: int = 0,
    every: int = 1,
    fps: float | None = None,
    reader: str = "auto",
    look: LabelLook = DEFAULT_LOOK,
    device: torch.device | str = "cpu",
    progress: writing.Progress = writing.no_progress,
) -> dict[str, Any]:
    """Follow the objects of one frame through a video, and write them as colours over it.

    Args:
        encode: As for `propagate_labels`, such as `network_features(net)`.
        source: A video, or a folder of pictures, in the order of the numbers in their names.
        labels: The objects of the frame `start`: a .png of the frame's size, indexed or grey, whose pixels are the
            objects' numbers; 0 is the background, 255 unknown.
        out: An .mp4; or a folder, for overlay.mp4 and labels/, a label map per frame: indexed .png, in DAVIS' naming.
            Its labels/ may hold no other .png than those that are written over.
        binary_masks: Whether `labels` is a mask of one object, white on black; its soft edges are cut at half.
        fps: Frames per second of what is written; default: each frame is shown when it is in the video.

    Returns:
        What was written, the objects, and how much of the last frame each covers.

    Raises:
        ValueError: Not an .mp4, labels of another size than the frames, no such frame, a folder with maps of another
            run; and as `read_label_map`, `object_numbers` and `propagate_labels`.
    """
    first_labels = read_binary_mask(labels) if binary_masks else read_label_map(labels)
    ids = object_numbers(first_labels, labels)
    video, maps = Path(out), None
    if video.suffix.lower() != ".mp4":
        if video.suffix and not video.is_dir():
            raise ValueError(f"-o must be an .mp4, or a folder for {OVERLAY} and {MAPS}/, got {out}")
        video, maps = video / OVERLAY, video / MAPS
    writing.check_places((source, labels), [out])
    font_size, lines = _room(first_labels.shape)
    shown = ids[: max(1, min(LISTED, lines))]
    legend = class_legend(object_legend_names(ids), object_palette(), shown, font_size=font_size)
    with no_empty_folder(maps or video.parent), open_frames(source, start=start, every=every, reader=reader) as clip:
        if maps is not None:
            maps.parent.mkdir(exist_ok=True)
            writing.folder_of_one_run(maps, (f"{name}.png" for name in clip.names))
        ahead, behind = tee(clip.frames())
        followed = propagate_labels(encode, ahead, first_labels, protocol, device=device)
        last = first_labels

        def pictures() -> Iterator[np.ndarray]:
            nonlocal last
            for name, frame, last in zip(clip.names, behind, followed, strict=True):
                if maps is not None:
                    writing.save_picture(label_map(last, object_palette()), maps / f"{name}.png")
                drawn = overlay_objects(frame, last, opacity=look.opacity)
                yield np.asarray(inset(drawn, legend) if look.legend else drawn)

        def tell(done: int) -> None:
            progress("frames", done, len(clip.names))

        if fps is None:
            done = clip.write(video, pictures(), tell)
        else:
            done = write_video(video, pictures(), fps=fps, progress=tell)
    return {
        "out": str(video),
        "labels": None if maps is None else str(maps),
        "frames": done,
        "fps": round(fps or clip.fps, 3),
        "protocol": protocol.name,
        "share_of_last_frame": {f"object {label}": round(float((last == label).mean()), 4) for label in ids},
    }
