"""Writers consume a stream of results, one per frame, at constant memory. `result.save` and the commands share them.

Each checks its paths before it asks for the first result, and returns what the command prints.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np
from PIL import Image

from midway_hub._utils.backups import Backup
from midway_hub._utils.files import no_empty_folder
from midway_hub.inference.drawing.explained_flow import plot_explained
from midway_hub.inference.drawing.flow import ColourScale, FlowStyle, common_scale
from midway_hub.inference.drawing.labels import LISTED, MOVING, Classes, LabelPainter, LabelStyle, Objects
from midway_hub.inference.drawing.tracks import TrackStyle
from midway_hub.inference.mask_outputs import NO_OUTPUTS, MaskOutputs
from midway_hub.media.checksums import can_replace_label_map, save_label_map
from midway_hub.media.clip import Clip
from midway_hub.media.finding import files_in
from midway_hub.media.flow import FLOW_SUFFIXES, write_flow
from midway_hub.media.flow.pictures import vector_lengths
from midway_hub.media.labels import classes_note, most_common
from midway_hub.media.outputs import (
    PICTURE_SUFFIXES,
    check_places,
    checked_picture,
    numbered_files,
    output_suffix,
    save_picture,
)
from midway_hub.media.video.writer import check_video_ending, write_video
from midway_hub.tracking.tracks import TrackedFrame, Tracks, checked_tracks_file

if TYPE_CHECKING:
    from midway_hub.inference.results import FlowResult, SegmentationResult, TrackResult

OVERLAY = "overlay.mp4"
OBJECT_MAPS = "labels"
MOVING_MASKS = "masks"
EXPLAINED_PLOT = "explained.png"
MOTION_MODELS = ("masks", "one motion")  # that `shares_explained_by` compares

Facts = dict[str, Any]
StrPath = str | Path


def joined_notes(*notes: str) -> dict[str, str]:
    """Join the notes that are not empty into the `note` of a result."""
    note = "; ".join(filter(None, notes))
    return {"note": note} if note else {}


def _optional_path(path: StrPath | None) -> str | None:
    return None if path is None else str(path)


# Flow


@dataclass
class Tally:
    """Counts estimates, to tell the user how many are probably wrong."""

    pairs: int = 0
    unreliable: int = 0
    reach: float | None = None  # maximum displacement of the last estimate, in pixels

    def add(self, result: FlowResult) -> None:
        self.pairs += 1
        self.unreliable += not result.reliable
        self.reach = result.max_displacement

    @property
    def note(self) -> str:
        """The warning about unreliable pairs; empty if there are none."""
        if not self.unreliable:
            return ""
        which = "this pair" if self.pairs == 1 else f"{self.unreliable} of {self.pairs} pairs"
        advice = "use frames that are closer in time"
        if self.reach is not None:
            advice = f"the network finds up to {self.reach:.0f} pixels at this size; {advice}, or a smaller --size"
        return f"motion was probably too large in {which}, or the scene changes, and the flow there is wrong: {advice}"

    def facts(self, *other_notes: str) -> dict[str, Any]:
        """Return `reach` and `note`, each only if there is one."""
        reach = {} if self.reach is None else {"reach": round(self.reach, 1)}
        return {**reach, **joined_notes(*other_notes, self.note)}


def write_flow_pair(
    results: Iterable[FlowResult],
    inputs: Sequence[Path],
    out: StrPath,
    look: FlowStyle,
    *,
    bidirectional: bool,
    kitti: bool = False,
    preview: StrPath | None = None,
) -> Facts:
    """Write the flow of one pair: as an array, as a colour-coded image, or both.

    Args:
        results: One result.
        inputs: The files that must not be replaced.
        out: An array file (.flo .pfm .flo5 .npy .npz), or a colour-coded image (.png .jpg .webp).
        look: How images are drawn.
        bidirectional: Also write the `backward_files`.
        kitti: Write a .png in KITTI's 16-bit flow format.
        preview: Where to write a colour-coded image as well.
    """
    as_array = _is_array_file(Path(out), kitti=kitti)
    backward = backward_files(Path(out)) if bidirectional else []
    check_places(inputs, (out, preview, *backward))
    files = {Path(out): as_array}
    if preview is not None:
        files[checked_picture(preview)] = False

    (result,) = results
    largest = look.largest or common_scale([result.flow])
    write_flow_files(result, files, backward, look=look, largest=largest)

    tally = Tally()
    tally.add(result)
    lengths = vector_lengths(result.flow)
    return {
        "out": str(out),
        **({"both": list(map(str, backward))} if backward else {}),
        "holds": "flow in pixels" if as_array else f"colours, full at {largest:.3g} pixels",
        "pictures": [str(path) for path, is_array in files.items() if not is_array],
        "height": lengths.shape[0],
        "width": lengths.shape[1],
        "mean_flow": round(float(lengths.mean()), 3),
        "longest_flow": round(float(lengths.max()), 3),
        **tally.facts(),
    }


def write_flow_video(results: Iterable[FlowResult], firsts: Clip, out: StrPath, look: FlowStyle) -> Facts:
    """Write flow as a colour-coded video (.mp4 .webm .gif); `firsts` are the first frames of the pairs."""
    suffix = Path(out).suffix.lower()
    if suffix in FLOW_SUFFIXES and suffix not in PICTURE_SUFFIXES:
        raise ValueError(f"unsupported extension {suffix} for a video. For arrays use -o DIR --format {suffix[1:]}")
    check_video_ending(Path(out))
    check_places(firsts.files, [out])

    look = replace(look, beside=look.beside is not False)
    scale = ColourScale(look.largest)
    tally = Tally()

    def draw(result: FlowResult) -> np.ndarray:
        tally.add(result)
        largest = scale.of(result.flow, reliable=bool(result.reliable))
        return np.asarray(look.picture(result.flow, largest, result.frame))

    done = firsts.write_video(out, map(draw, results))
    return {"out": str(out), "pairs": done, "fps": round(firsts.fps, 3), **scale.facts(), **tally.facts(firsts.note)}


def write_flow_files(
    result: FlowResult,
    files: Mapping[Path, bool],
    backward: Sequence[Path],
    *,
    look: FlowStyle,
    largest: float,
    keep: Container[Path] = (),
) -> None:
    """Write the flow of one pair to files whose paths were checked.

    Args:
        result: The flow of a pair.
        files: Whether each file of the forward flow is an array, not a colour-coded image.
        backward: The `backward_files`, if the result has backward flow. It is an array if any of `files` is.
        look: How images are drawn.
        largest: Displacement in pixels at which the colours saturate.
        keep: Files to leave as they are.
    """
    for path, is_array in files.items():
        if path in keep:
            continue
        if is_array:
            write_flow(path, result.flow)
        else:
            save_picture(look.picture(result.flow, largest, result.frame), path)
    if result.backward is None or result.occluded is None:
        return

    flow_file, occlusion_file = backward
    if flow_file not in keep:
        if any(files.values()):
            write_flow(flow_file, result.backward)
        else:
            save_picture(look.colours(result.backward, largest), flow_file)
    if occlusion_file not in keep:
        save_picture(Image.fromarray(np.where(result.occluded, 255, 0).astype(np.uint8)), occlusion_file)


def backward_files(path: Path) -> list[Path]:
    """Return the files for the backward flow and the occlusions that go with a flow file."""
    return [path.with_name(f"{path.stem}_backward{path.suffix}"), path.with_name(f"{path.stem}_occluded.png")]


def _is_array_file(out: Path, *, kitti: bool) -> bool:
    suffix = out.suffix.lower()
    if kitti and suffix != ".png":
        raise ValueError(f"KITTI's 16-bit flow must be a .png file, got {out}")
    if suffix in PICTURE_SUFFIXES:
        return kitti
    if suffix not in FLOW_SUFFIXES:
        known = dict.fromkeys((*FLOW_SUFFIXES, *PICTURE_SUFFIXES))
        raise ValueError(f"unsupported extension of {out}; flow between images is written as {' '.join(known)}")
    return True


# Segmentation


def write_label_image(
    results: Iterable[SegmentationResult],
    inputs: Sequence[Path],
    out: StrPath,
    look: LabelStyle,
    *,
    labels_out: StrPath | None = None,
    keep: Container[Path] = (),
    backup: Backup | None = None,
) -> Facts:
    """Write the classes of one image as colours over it (.png .jpg .webp), and as an indexed PNG at `labels_out`.

    The files in `keep` are left as they are. A label map that may have been corrected first goes to the backup, by
    default beside that file.
    """
    checked_picture(out)
    if labels_out is not None and Path(labels_out).suffix.lower() != ".png":
        raise ValueError(f"unsupported extension of {labels_out}; label maps are written as .png")
    check_places(inputs, (out, labels_out))

    (result,) = results
    labels = np.asarray(result.labels)
    classes = result._head
    if Path(out) not in keep:
        save_picture(LabelPainter(look).draw(result.frame, labels, classes), Path(out))
    if labels_out is not None and Path(labels_out) not in keep:
        with backup or Backup(Path(labels_out)) as backup:
            _replace_label_map(result, Path(labels_out), backup)
    return {
        "out": str(out),
        "labels": _optional_path(labels_out),
        "height": labels.shape[0],
        "width": labels.shape[1],
        "classes": {classes.classes[label]: _share(labels, label) for label in most_common(labels, LISTED)},
        **_meaning(classes),
    }


def write_label_video(
    results: Iterable[SegmentationResult],
    clip: Clip,
    out: StrPath,
    look: LabelStyle,
    *,
    labels_out: StrPath | None = None,
    names: Sequence[str] | None = None,
    fps: float | None = None,
    progress: Callable[[int], None] = lambda done: None,
    keep: Container[Path] = (),
    backup: Backup | None = None,
) -> Facts:
    """Write the classes of a clip as colours over its frames, and as label maps.

    Args:
        results: One per frame.
        clip: The frames.
        out: An .mp4, .webm or .gif.
        look: How the classes are drawn.
        labels_out: A folder for one label map per frame. It must not contain other .png files.
        names: The stems of the label maps; default: the frame numbers.
        fps: Frame rate of the video; default: the clip's timing.
        progress: Called with the number of frames that are done.
        keep: Files to leave as they are.
        backup: Takes the label maps that may have been corrected; default: one beside `labels_out`.
    """
    check_video_ending(Path(out))
    check_places(clip.files, (out, labels_out))
    painter = LabelPainter(look)
    meaning: Facts = {}

    def draw(result: SegmentationResult) -> np.ndarray:
        meaning.update(_meaning(result._head))
        return np.asarray(painter.draw(result.frame, np.asarray(result.labels), result._head))

    folder = Path(labels_out or Path(out).parent)
    with no_empty_folder(folder):
        if labels_out is not None:
            names = names or [f"{number:0{Classes.digits}d}" for number in clip.numbers]
            results = with_label_maps(results, numbered_files(folder, names, ".png", clip.files), keep, backup)
        if Path(out) in keep:
            done = 0
            for done, _ in enumerate(results, start=1):
                progress(done)
        elif fps is None:
            done = clip.write_video(out, map(draw, results), progress)
        else:
            done = write_video(out, map(draw, results), fps=fps, pixel_aspect=clip.pixel_aspect, progress=progress)
    written = {"out": str(out), "labels": _optional_path(labels_out), "frames": done, "fps": round(fps or clip.fps, 3)}
    return {**written, **joined_notes(clip.note), **meaning}


def with_label_maps(
    results: Iterable[SegmentationResult],
    files: Sequence[Path],
    keep: Container[Path] = (),
    backup: Backup | None = None,
) -> Iterator[SegmentationResult]:
    """Write the label map of every result to its file unless that is in `keep`, and pass the results on.

    A map that may have been corrected first goes to the backup, by default beside its folder.
    """
    if not files:
        return
    with backup or Backup(files[0].parent) as backup:
        for result, file in zip(results, files, strict=True):
            if file not in keep:
                _replace_label_map(result, file, backup)
            yield result


def _replace_label_map(result: SegmentationResult, file: Path, backup: Backup) -> None:
    image = result._head.label_map(np.asarray(result.labels))
    if not can_replace_label_map(file, image):
        backup.move(file)
    save_label_map(image, file)


@contextmanager
def replacing_previews(previews: Sequence[Path], maps: Path) -> Iterator[None]:
    """Move aside the files that a block writes beside a folder of label maps, unless that shows an earlier run."""
    with Backup(maps.parent) as backup:
        if not any(map(can_replace_label_map, files_in(maps, (".png",)))):
            for file in previews:
                backup.move(file)
        yield


def write_objects(
    results: Iterable[SegmentationResult],
    clip: Clip,
    out: StrPath,
    look: LabelStyle,
    *,
    outputs: MaskOutputs = NO_OUTPUTS,
    fps: float | None = None,
) -> Facts:
    """Write propagated objects as an .mp4, or to a folder as overlay.mp4 and labels/; see `write_label_video`."""
    video = Path(out)
    maps = None
    if video.suffix.lower() != ".mp4":
        if output_suffix(out):
            raise ValueError(f"-o must be an .mp4, or a folder for {OVERLAY} and {OBJECT_MAPS}/, got {out}")
        maps = video / OBJECT_MAPS
        video = video / OVERLAY
    check_places(clip.files, [video if video.exists() else out])

    latest: deque[SegmentationResult] = deque(maxlen=1)

    def remember(result: SegmentationResult) -> SegmentationResult:
        latest.append(result)
        return result

    with no_empty_folder(maps or video.parent), replacing_previews([video], maps) if maps else nullcontext():
        video.parent.mkdir(exist_ok=True)
        names = clip.names(Objects.digits)
        outputs.check(clip.files, [video, maps])
        results = outputs.writing(results, clip)
        facts = write_label_video(
            map(remember, results),
            clip,
            video,
            look,
            labels_out=maps,
            names=names,
            fps=fps,
            backup=Backup(video.parent),
        )
    (last,) = latest
    shares = {f"object {label}": _share(np.asarray(last.labels), label) for label in cast(Objects, last._head).ids}
    return {**facts, **outputs.facts(), "share_of_last_frame": shares}


def write_moving_objects(
    segment: Callable[[], Iterable[SegmentationResult]], clip: Clip, out: StrPath, outputs: MaskOutputs = NO_OUTPUTS
) -> Facts:
    """Write overlay.mp4, masks/ and explained.png to a folder. `segment` is called once the paths are checked."""
    folder = Path(out)
    check_places(clip.files, [folder])
    names = clip.names(MOVING.digits)
    shares: list[float] = []
    by_frame: dict[int, Mapping[str, float]] = {}

    def measure(result: SegmentationResult) -> SegmentationResult:
        if result._explained is not None:
            by_frame[result.origin.frame] = result._explained
        shares.append(float(np.mean(result.labels)))
        return result

    previews = [folder / OVERLAY, folder / EXPLAINED_PLOT]
    check_places(clip.files, [path for path in previews if path.exists()])
    with no_empty_folder(folder / MOVING_MASKS), replacing_previews(previews, folder / MOVING_MASKS):
        folder.mkdir(exist_ok=True)
        numbered_files(folder / MOVING_MASKS, names, ".png", clip.files)
        outputs.check(clip.files, [*previews, folder / MOVING_MASKS])
        results = outputs.writing(map(measure, segment()), clip)
        write_label_video(
            results,
            clip,
            folder / OVERLAY,
            LabelStyle(),
            labels_out=folder / MOVING_MASKS,
            backup=Backup(folder),
            names=names,
        )
        by_frame = by_frame or {clip.numbers[0]: dict.fromkeys(MOTION_MODELS, 0.0)}  # no flow was estimated
        explained = {name: np.array([each[name] for each in by_frame.values()]) for name in MOTION_MODELS}
        save_picture(plot_explained([*by_frame], explained), folder / EXPLAINED_PLOT)
    return {
        "overlay": str(folder / OVERLAY),
        "masks": str(folder / MOVING_MASKS),
        "plot": str(folder / EXPLAINED_PLOT),
        **outputs.facts(),
        "frames": len(shares),
        "moving_percent": round(100 * float(np.mean(shares)), 1),
        "flow_explained_percent": round(100 * float(np.mean(explained["masks"])), 1),
        "by_one_motion_percent": round(100 * float(np.mean(explained["one motion"])), 1),
        **joined_notes(clip.note),
    }


def _share(labels: np.ndarray, label: int) -> float:
    return round(float((labels == label).mean()), 4)


def _meaning(classes: Classes) -> dict[str, str]:
    note = classes_note(classes.classes)
    return {"meaning": note} if note else {}


# Tracks


def write_tracks(
    results: Iterable[TrackResult],
    clip: Clip,
    out: StrPath | None,
    look: TrackStyle,
    *,
    tracks_out: StrPath | None = None,
) -> Facts:
    """Write tracks over their frames as a video at `out`, and their coordinates (.csv .npz .json) at `tracks_out`."""
    if out is None and tracks_out is None:
        raise ValueError("there is nothing to write: pass an output video (.mp4) or a tracks file (.csv, .npz, .json)")
    if tracks_out is not None:
        checked_tracks_file(tracks_out)
    check_places(clip.files, (out, tracks_out))
    rows: list[TrackedFrame] = []
    times: list[float] = []
    about: Facts = {}

    def record(result: TrackResult) -> TrackResult:
        rows.append(tracked_frame(result))
        times.append(result.origin.time)
        about.update(result._about)
        return result

    recorded = map(record, results)
    if out is None:
        deque(recorded, maxlen=0)
    else:
        clip.write_video(out, (np.asarray(draw_tracks(each, rows[-1 - look.trail :], look)) for each in recorded))

    tracks = Tracks.collect(rows, about={**about, "seconds": times})
    if tracks_out is not None:
        tracks.save(tracks_out)
    return {
        "out": _optional_path(out),
        "tracks": _optional_path(tracks_out),
        "frames": len(rows),
        "points": tracks.lost.shape[1],
        "lost_at_the_end": int(tracks.lost[-1].sum()),
        "mean_confidence": round(float(tracks.confidence.mean()), 3),
        "fps": round(clip.fps, 3),
        **joined_notes(clip.note),
    }


def tracked_frame(result: TrackResult) -> TrackedFrame:
    """Return the points of one frame's result, numbered as in the original video."""
    return TrackedFrame(result.origin.frame, result.tracks, result.confidence, ~result.visible)


def draw_tracks(result: TrackResult, trail: Sequence[TrackedFrame], look: TrackStyle) -> Image.Image:
    """Draw one frame's result with a caption; `trail` ends with its points."""
    caption = [f"frame {result.origin.frame}, {result.origin.time:.2f} s"]
    if "options" in result._about:
        caption.append(f"tracked by {result._about['options']['method']}")
    return look.picture(result.frame, trail, caption)
