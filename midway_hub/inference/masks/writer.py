"""Write segmentations and objects as overlays and label maps."""

from collections import deque
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np

from midway_hub._utils.files.atomic import no_empty_folder
from midway_hub._utils.files.backups import Backup
from midway_hub._utils.threads import map_in_threads
from midway_hub.inference.core.writer import Facts, StrPath, joined_notes, optional_path
from midway_hub.inference.masks.drawing import (
    LISTED,
    MOVING,
    Classes,
    LabelPainter,
    LabelStyle,
    Objects,
    plot_explained,
)
from midway_hub.inference.masks.outputs import NO_OUTPUTS, MaskOutputs
from midway_hub.media.checksums import can_replace_label_map, save_label_map
from midway_hub.media.clip import Clip
from midway_hub.media.finding import files_in
from midway_hub.media.labels import classes_note, most_common
from midway_hub.media.outputs import (
    check_places,
    checked_picture,
    numbered_files,
    output_suffix,
    save_picture,
)
from midway_hub.media.own_outputs import EXPLAINED_PLOT, MOVING_MASKS, OBJECT_MAPS, OVERLAY
from midway_hub.media.video.writer import check_video_ending, write_video

if TYPE_CHECKING:
    from midway_hub.inference.masks.result import SegmentationResult


MOTION_MODELS = ("masks", "one motion")  # that `shares_explained_by` compares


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
        "labels": optional_path(labels_out),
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
    meaning: Facts = {}

    def to_draw(result: SegmentationResult) -> tuple[np.ndarray, np.ndarray, Classes]:
        meaning.update(_meaning(result._head))
        return result.frame, np.asarray(result.labels), result._head

    folder = Path(labels_out or Path(out).parent)
    with no_empty_folder(folder), ExitStack() as writers:
        if labels_out is not None:
            names = names or [f"{number:0{Classes.digits}d}" for number in clip.numbers]
            files = numbered_files(folder, names, ".png", clip.files)
            results = writers.enter_context(closing(with_label_maps(results, files, keep, backup)))
        images = LabelPainter(look).draw_all(map(to_draw, results))
        if Path(out) in keep:
            done = 0
            for done, _ in enumerate(results, start=1):
                progress(done)
        elif fps is None:
            done = clip.write_video(out, images, progress)
        else:
            done = write_video(out, images, fps=fps, pixel_aspect=clip.pixel_aspect, progress=progress)
    written = {"out": str(out), "labels": optional_path(labels_out), "frames": done, "fps": round(fps or clip.fps, 3)}
    return {**written, **joined_notes(clip.note), **meaning}


def with_label_maps(
    results: Iterable[SegmentationResult],
    files: Sequence[Path],
    keep: Container[Path] = (),
    backup: Backup | None = None,
) -> Generator[SegmentationResult]:
    """Write the label map of every result to its file unless that is in `keep`, and pass the results on.

    A map that may have been corrected first goes to the backup, by default beside its folder.
    """
    backup = backup or Backup(files[0].parent)

    def write(pair: tuple[SegmentationResult, Path]) -> SegmentationResult:
        result, file = pair
        if file not in keep:
            _replace_label_map(result, file, backup)
        return result

    with backup:
        yield from map_in_threads(write, zip(results, files, strict=True))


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
    if output_suffix(out) != ".mp4":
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
