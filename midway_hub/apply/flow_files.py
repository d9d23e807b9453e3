"""Flow of pairs, videos and folders of them as files: numbers, colour pictures, and videos of colours."""

import logging
import math
import statistics
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import groupby, tee
from pathlib import Path
from typing import Any, Literal

import numpy as np
from PIL import Image

from midway_hub.apply import writing
from midway_hub.apply.estimates import FlowEstimate, check_flow_options, clip_flow, flow_ahead
from midway_hub.apply.frames import Clip, ahead, as_pixels, load_pair, open_frames
from midway_hub.apply.runner import network_request, say_unshared
from midway_hub.apply.sources import RECORD, FlowSource
from midway_hub.media.drawing import PAPER, inset
from midway_hub.media.files import read_json
from midway_hub.media.flow import FLOW_SUFFIXES, draw_arrows, flow_picture, flow_wheel, read_flow, write_flow
from midway_hub.media.flow.pictures import vector_lengths
from midway_hub.media.video.writer import check_video_ending
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.network import MidwayNetwork

logger = logging.getLogger("midway_hub")

# -- colours -----------------------------------------------------------------------------------------------------------

WHEEL_SHARE, LEAST_WHEEL, LARGEST_WHEEL = 0.3, 64, 220
WIDEST = 3840  # pixels across that players show
STEPS, PAIRS = (1, 1.5, 2, 3, 5, 7, 10), 5


@dataclass(frozen=True)
class FlowLook:
    """How flow is shown."""

    # length in pixels of the full colours; default: as `moving_length` says; of clips, `ColourScale`
    largest: float | None = None
    arrows: bool = False  # whether arrows are drawn over the colours
    # whether a wheel to the right explains the colours, or one in the "corner", which leaves the size
    legend: bool | Literal["corner"] = True
    beside: bool | None = None  # whether the source frame is shown to the left of its flow; default: in videos alone

    def __post_init__(self) -> None:
        if self.largest is not None and not 0 < self.largest < float("inf"):
            raise ValueError(f"the scale of flow pictures must be a positive number of pixels, got {self.largest}")

    def picture(self, flow: np.ndarray, largest: float, frame: np.ndarray) -> Image.Image:
        """Draw the flow (H, W, 2) of a frame (H, W, 3) uint8 under a fixed maximum, with what stands beside it."""
        drawn = self.colours(flow, largest)
        wheel = _wheel(largest, drawn.size) if self.legend else None
        if wheel and self.legend == "corner":
            drawn, wheel = inset(drawn, wheel), None
        panels = [*([Image.fromarray(frame)] if self.beside else []), drawn, *([wheel] if wheel else [])]
        sheet = Image.new("RGB", (sum(panel.width for panel in panels), drawn.height), PAPER)
        left = 0
        for panel in panels:
            sheet.paste(panel, (left, (drawn.height - panel.height) // 2))
            left += panel.width
        return sheet.reduce(math.ceil(sheet.width / WIDEST)) if self.beside else sheet

    def colours(self, flow: np.ndarray, largest: float) -> Image.Image:
        """Draw the flow (H, W, 2) alone, at its size."""
        drawn = flow_picture(flow, largest=largest)
        return draw_arrows(drawn, flow, largest=largest) if self.arrows else drawn


@lru_cache(maxsize=8)
def _wheel(largest: float, size: tuple[int, int]) -> Image.Image | None:
    """Draw the legend for a picture of a size, unless that is too small for one."""
    side = min(round(WHEEL_SHARE * min(size)), LARGEST_WHEEL)
    return flow_wheel(largest, size=side) if side >= LEAST_WHEEL else None


DEFAULT_LOOK = FlowLook()


class ColourScale:
    """The scale of the pictures of a clip, from pair to pair, without a look ahead.

    It is the first of 1, 1.5, 2, 3, 5, 7, 10, 15, ... pixels above the `moving_length` of the last five pairs (their
    median, so that a single one, as at a cut, does not count). It grows where motion does, and is held where motion
    gets less: pictures are comparable from one step to the next, and none flickers. It starts from what an earlier part
    of the clip had come to; `fixed` pixels for all pairs may take its place.
    """

    def __init__(self, fixed: float | None = None, *, start: float = 0.0) -> None:
        self._fixed, self._recent, self._pairs = fixed, deque[float](maxlen=PAIRS), 0
        self.largest = start if fixed is None else fixed
        self.steps: dict[int, float] = {}

    def of(self, flow: np.ndarray) -> float:
        """Return the length in pixels of the full colours for the next pair's flow (H, W, 2)."""
        if self._fixed is None:
            self._recent.append(moving_length(flow))
            self.largest = max(self.largest, step_above(statistics.median(self._recent)))
        if not self.steps or self.largest != next(reversed(self.steps.values())):
            self.steps[self._pairs] = self.largest
        self._pairs += 1
        return self.largest

    def facts(self) -> dict[str, Any]:
        """Say what the full colours stand for at the end, and from which pair on they stood for what."""
        grew = {"colours_grew": {f"from pair {pair}": step for pair, step in self.steps.items()}}
        return {"colours_full_at": float(f"{self.largest:.4g}"), **(grew if len(self.steps) > 1 else {})}


def common_length(flow: np.ndarray) -> float:
    """Return the length in pixels that 99% of the pixels of a flow (H, W, 2) stay below."""
    return float(np.percentile(vector_lengths(flow), 99))


def moving_length(flow: np.ndarray) -> float:
    """Return how far in pixels things move that move: the mean length of a flow (H, W, 2), weighted by length.

    Where little of a frame moves, it lies far above the mean, and colours that are full there show it. The longest 1%
    of the vectors count as no longer than the others.
    """
    lengths = vector_lengths(flow)
    lengths = np.minimum(lengths, np.percentile(lengths, 99))
    return float((lengths**2).sum() / max(lengths.sum(), 1e-12))


def common_scale(flows: Sequence[np.ndarray]) -> float:
    """Return the largest `moving_length` of several flows (H, W, 2), at least 1."""
    return max(1.0, *map(moving_length, flows))


def step_above(length: float) -> float:
    """Return the first of 1, 1.5, 2, 3, 5, 7, 10, 15, ... that is not below a length."""
    if length <= 1:
        return 1.0
    decade = 10.0 ** math.floor(math.log10(length))
    return next(step * decade for step in STEPS if step * decade >= length)


# -- one pair, one video -----------------------------------------------------------------------------------------------


def write_pair_flow(
    net: MidwayNetwork | FlowPeer,
    images: Sequence[str | Path],
    out: str | Path,
    *,
    kitti: bool = False,
    picture: str | Path | None = None,
    look: FlowLook = DEFAULT_LOOK,
    **estimation: Any,
) -> dict[str, Any]:
    """Write the flow from one image to another of its size: as numbers, as a picture, or both.

    With `both`, FLOW_backward.flo holds the flow back; FLOW_occluded.png is white where the source is occluded.

    Args:
        net: A network with a flow head, or an estimator by others.
        out: A file of numbers (.flo .pfm .flo5 .npy .npz), or a colour picture (.png .jpg .webp).
        kitti: Whether a .png is KITTI's 16-bit file of numbers, no picture.
        picture: Where to write a colour picture as well.
        **estimation: `size`, `tile`, `overlap`, `updates` and `both`, as for `clip_flow`.

    Returns:
        What was written, the longest and the mean flow in pixels, and the largest displacement that the network finds
        at this size; a `note` where motion was probably larger.

    Raises:
        ValueError: An ending that is unknown or contradicts `kitti`, images of two sizes; and as `clip_flow`.
    """
    as_numbers = _holds_numbers(Path(out), kitti=kitti)
    beside = _both_files(Path(out)) if estimation.get("both") else []
    writing.check_places(images, (out, picture, *beside))
    files = {Path(out): as_numbers} | ({} if picture is None else {writing.checked_picture(picture): False})
    frames = load_pair(images)
    (estimate,) = clip_flow(net, frames, **estimation)
    largest, lengths = look.largest or common_scale([estimate.flow]), vector_lengths(estimate.flow)
    _write_files(files, beside, estimate, largest, as_pixels(frames[0]), look)
    return {
        "out": str(out),
        **({"both": list(map(str, beside))} if beside else {}),
        "holds": "flow in pixels" if as_numbers else f"colours, full at {largest:.3g} pixels",
        "pictures": [str(path) for path, numbers in files.items() if not numbers],
        "height": lengths.shape[0],
        "width": lengths.shape[1],
        "mean_flow": round(float(lengths.mean()), 3),
        "longest_flow": round(float(lengths.max()), 3),
        **_motion_facts(estimate.reach, int(estimate.out_of_reach), 1),
    }


def write_video_flow(
    net: MidwayNetwork | FlowPeer,
    video: str | Path,
    out: str | Path,
    *,
    every: int = 1,
    reader: str = "auto",
    look: FlowLook = DEFAULT_LOOK,
    progress: writing.Progress = writing.no_progress,
    **estimation: Any,
) -> dict[str, Any]:
    """Write the flow of a video as a video of colours, in one pass: frames are read and encoded once.

    Args:
        video: A video file, or a folder of pictures named by their numbers.
        out: An .mp4, .webm or .gif. Its n-th picture is the flow from the n-th kept frame to the next.
        look: How the pictures look. Without `largest`, their scale follows the motion, see `ColourScale`.
        progress: Called with what is being done, and how much of it.
        **estimation: As for `write_pair_flow`, and so is what is returned.

    Raises:
        ValueError: Another ending, fewer than two frames; and as `clip_flow`.
    """
    check_video_ending(Path(out))
    writing.check_places([video], [out])
    if estimation.get("both"):
        raise ValueError(f"flow back and occlusions are files of their own, {out} is one video: name a folder")
    look = replace(look, beside=look.beside is not False)
    with (
        open_frames(video, every=every, reader=reader) as clip,
        closing(flow_ahead(net, clip.frames(), **estimation)) as flows,
    ):
        total = count_pairs(clip, video, every)
        scale, beyond, reach = ColourScale(look.largest), 0, None

        def pictures() -> Iterator[np.ndarray]:
            nonlocal reach, beyond
            for frame, estimate in flows:
                reach, beyond = estimate.reach, beyond + estimate.out_of_reach
                yield np.asarray(look.picture(estimate.flow, scale.of(estimate.flow), frame))

        done = clip.write(out, pictures(), lambda done: progress("flow", done, total))
    facts = {"out": str(out), "pairs": done, "fps": round(clip.fps, 3), **scale.facts()}
    return {**facts, **_motion_facts(reach, beyond, done, clip.note)}


def count_pairs(clip: Clip, source: object, every: int) -> int:
    """Return how many pairs the kept frames of a clip make, or refuse one that has none with a ValueError."""
    if len(clip.names) < 2:
        raise ValueError(f"{source} has too few frames: every {every} of them gives one; flow needs two")
    return len(clip.names) - 1


def _motion_facts(reach: float | None, beyond: int, pairs: int, *notes: str) -> dict[str, Any]:
    known = {} if reach is None else {"reach": round(reach, 1)}
    return {**known, **motion_notes(beyond, pairs, reach or 0.0, *notes)}


def motion_notes(beyond: int, pairs: int, reach: float, *notes: str) -> dict[str, str]:
    """Make the `note` of what users should know: of how many pairs the motion was probably too large, and more."""
    said = [note for note in notes if note]
    if beyond:
        which = "this pair" if pairs == 1 else f"{beyond} of {pairs} pairs"
        said.append(
            f"motion was probably too large in {which}, and the flow there is wrong: at this size the network finds "
            f"motion of up to about {reach:.0f} pixels; use a smaller --size, or frames that are closer in time"
        )
    return {"note": "; ".join(said)} if said else {}


def _holds_numbers(out: Path, *, kitti: bool) -> bool:
    suffix = out.suffix.lower()
    if kitti and suffix != ".png":
        raise ValueError(f"KITTI's 16-bit flow is a .png, got {out}")
    if suffix in writing.PICTURE_SUFFIXES:
        return kitti
    if suffix not in FLOW_SUFFIXES:
        known = dict.fromkeys((*FLOW_SUFFIXES, *writing.PICTURE_SUFFIXES))
        raise ValueError(f"flow between images is written as {' '.join(known)}, got {out}")
    return True


def _both_files(path: Path) -> list[Path]:
    """Return where the flow back and the occluded pixels are written, beside the flow's own file."""
    return [path.with_name(f"{path.stem}_backward{path.suffix}"), path.with_name(f"{path.stem}_occluded.png")]


def _write_files(
    files: Mapping[Path, bool],
    both: Sequence[Path],
    estimate: FlowEstimate,
    largest: float,
    frame: np.ndarray,
    look: FlowLook,
) -> None:
    """Write flow to files, each of numbers or a picture; and the flow back, in the better of both, and occlusions."""
    for path, numbers in files.items():
        if numbers:
            write_flow(path, estimate.flow)
        else:
            writing.save_picture(look.picture(estimate.flow, largest, frame), path)
    if estimate.backward is not None and estimate.occluded is not None:
        if any(files.values()):
            write_flow(both[0], estimate.backward)
        else:
            writing.save_picture(look.colours(estimate.backward, largest), both[0])
        writing.save_picture(Image.fromarray(np.where(estimate.occluded, 255, 0).astype(np.uint8)), both[1])


# -- folders -----------------------------------------------------------------------------------------------------------

COLOURS, KITTI = "colours.json", "kitti"
LATER = ("updates", "both")  # options that folders of before had none of: they are noted where they are used
FORMATS = (
    *dict.fromkeys(suffix[1:] for suffix in (*FLOW_SUFFIXES, *writing.PICTURE_SUFFIXES) if suffix != ".jpeg"),
    KITTI,
)


@dataclass
class FlowFolder:
    """What was done in the folder `out`."""

    out: Path
    done: int = 0  # pairs estimated by this run
    skipped: int = 0  # pairs whose files were there, and whole
    failed: dict[str, str] = field(default_factory=dict)  # why the rest of a source, by its name, has no files
    beyond: int = 0  # pairs of this run whose motion was probably too large
    reach: float | None = None  # largest displacement that can be found, in pixels of the last frames
    # what users should know of single sources, such as that a video is cut off
    notes: list[str] = field(default_factory=list)

    def count(self, estimate: FlowEstimate) -> None:
        self.done, self.beyond, self.reach = self.done + 1, self.beyond + estimate.out_of_reach, estimate.reach

    def facts(self) -> dict[str, Any]:
        """What to tell the user, as plain data."""
        return {
            "out": str(self.out),
            "pairs": self.done,
            "finished_before": self.skipped,
            "failed": self.failed,
            "reach": None if self.reach is None else round(self.reach, 1),
            **motion_notes(self.beyond, self.done, self.reach or 0.0, *self.notes),
        }


def write_flow_folder(
    net: MidwayNetwork | FlowPeer,
    sources: Sequence[FlowSource],
    out: str | Path,
    *,
    formats: Sequence[str] = ("flo",),
    every: int = 1,
    reader: str = "auto",
    look: FlowLook = DEFAULT_LOOK,
    overwrite: bool = False,
    progress: writing.Progress = writing.no_progress,
    **estimation: Any,
) -> FlowFolder:
    """Write the flow of every pair of frames as a file of its own: OUT/NAME/00000.flo; of one source, OUT/00000.flo.

    Files are named after the first frame: by its number in a video, by its own name in a folder of frames; pairs of a
    list by their place in it. Files that are whole are kept, so that the same call resumes a run that was stopped;
    there, a correlation head starts from scratch. `flow.json` says what the files were made of and how, and refuses
    others; `colours.json` keeps the scale of a clip's pictures by frame. With `both`, 00000_backward.flo holds the flow
    back, and 00000_occluded.png is white where this frame is occluded in the next.

    Args:
        sources: From `find_flow_sources`.
        formats: Of `FORMATS`, any number: files of numbers, pictures, or `"kitti"` (16-bit .png of numbers).
        overwrite: Whether to remake everything, whatever is there.
        progress: Called with the name of a source, how many of its pairs are done, and how many there are.
        **estimation: As for `write_video_flow`; so are other arguments.

    Returns:
        What was done. Where a source fails, the others continue.

    Raises:
        ValueError: An unknown format, two of one ending, or an option that `net` does not take.
        OutputExistsError: The folder holds files that were made differently, or of something else.
    """
    check_flow_options(net, **estimation)
    say_unshared()
    suffixes = _suffixes(formats)
    folder = writing.output_folder(out)
    for source in sources:
        place = folder / source.name
        if any(file.parent.resolve() == place.resolve() for file in source.files):
            raise ValueError(f"{place} cannot be written into: it is what is read; choose another folder")
    made_of = {source.name: writing.fingerprint_files(source.files) for source in sources}
    request = _request(net, suffixes, every, look, estimation)
    writing.claim_folder(folder, RECORD, made_of, request, overwrite=overwrite)
    result = FlowFolder(folder)
    for source in sources:
        name = source.name or (source.clip.name if source.clip else "pairs")
        style = replace(look, legend=look.legend and "corner")
        work = _Work(net, source, folder / source.name, suffixes, style, overwrite, estimation, result)
        with writing.noting_failure(result.failed, name):
            work.run(every, reader, lambda done, total, name=name: progress(name, done, total))  # type: ignore[misc]
    return result


def begun_with(folder: Path, networks: Iterable[MidwayNetwork]) -> MidwayNetwork | None:
    """Return the network that made a folder's flow, if any of them did: defaults change, folders go on as begun."""
    with suppress(OSError, ValueError):  # no record yet, or a damaged one, which writing reports
        request = read_json(folder / RECORD, keys=("request",))["request"]
        return next((net for net in networks if network_request(net).items() <= request.items()), None)
    return None


def _suffixes(formats: Sequence[str]) -> dict[str, bool]:
    """Return whether it holds numbers, by ending."""
    suffixes: dict[str, bool] = {}
    for form in formats:
        if form not in FORMATS:
            raise ValueError(f"flow files are {', '.join(FORMATS)}, got {form!r}")
        suffix = ".png" if form == KITTI else f".{form}"
        if suffix in suffixes:
            raise ValueError(f"formats {', '.join(formats)} would write two files NAME{suffix}; take one of them")
        suffixes[suffix] = form == KITTI or suffix not in writing.PICTURE_SUFFIXES
    if not suffixes:
        raise ValueError(f"name at least one format of {', '.join(FORMATS)}")
    return suffixes


def _request(
    net: MidwayNetwork | FlowPeer, suffixes: Mapping[str, bool], every: int, look: FlowLook, asked: Mapping[str, Any]
) -> dict[str, Any]:
    """What the files depend on beside their frames; further formats may be added later."""
    drawn = (
        {} if all(suffixes.values()) else {writing.LOOK: [look.largest, look.arrows, look.legend, bool(look.beside)]}
    )
    asked = {"size": "default", "tile": "default", "overlap": None, **asked}
    asked = {name: value for name, value in asked.items() if name not in LATER or value not in (None, False)}
    estimator = network_request(net) if isinstance(net, MidwayNetwork) else {"estimator": dict(net.settings)}
    return {**estimator, "every": every, **asked, **drawn}


Estimated = tuple[int, np.ndarray, FlowEstimate, float]
"""Number of a pair, its source frame, its flow, and the scale of its colours."""


@dataclass
class _Work:
    """One source on its way to its files; `suffixes` tells by ending whether it holds numbers."""

    net: MidwayNetwork | FlowPeer
    source: FlowSource
    folder: Path
    suffixes: Mapping[str, bool]
    look: FlowLook
    overwrite: bool
    estimation: Mapping[str, Any]
    result: FlowFolder

    def run(self, every: int, reader: str, progress: Callable[[int, int], None]) -> None:
        if self.source.clip is None:
            names = [f"{number:05d}" for number in range(len(self.source.pairs))]
            self._write_missing(names, self._flow_of_list, progress)
            return
        with open_frames(self.source.clip, every=every, reader=reader) as clip:
            self.result.notes += [f"{self.source}: {clip.note}"] if clip.note else []
            names = clip.names[: count_pairs(clip, self.source, every)]
            self._write_missing(names, lambda numbers: self._flow_of_clip(clip, numbers), progress)

    def _write_missing(
        self,
        names: Sequence[str],
        estimated: Callable[[range], Iterator[Estimated]],
        progress: Callable[[int, int], None],
    ) -> None:
        times = Counter(path.name for name in names for files in self._files(name) for path in files)
        if doubled := [name for name, count in times.items() if count > 1]:
            raise ValueError(f"{self.source}: two frames would write {doubled[0]}; rename them, or leave out --both")
        self.folder.parent.mkdir(parents=True, exist_ok=True)
        writing.folder_of_one_run(self.folder, times, self.suffixes)
        missing = [number for number, name in enumerate(names) if self.overwrite or not self._is_whole(name)]
        done = len(names) - len(missing)
        self.result.skipped += done
        progress(done, len(names))
        for _, group in groupby(enumerate(missing), key=lambda entry: entry[1] - entry[0]):  # consecutive numbers
            stretch = [number for _, number in group]
            for number, frame, estimate, largest in ahead(estimated(range(stretch[0], stretch[-1] + 1))):
                flow, both = self._files(names[number])
                _write_files(flow, [*both], estimate, largest, frame, self.look)
                self.result.count(estimate)
                done += 1
                progress(done, len(names))

    def _flow_of_list(self, numbers: range) -> Iterator[Estimated]:
        """Estimate pairs of a list, each on a scale of its own."""
        for number in numbers:
            images = self.source.pairs[number]
            with writing.noting_failure(self.result.failed, f"{images[0]} and {images[1]}"):
                frames = load_pair(images)
                (estimate,) = clip_flow(self.net, frames, **self.estimation)
                yield number, as_pixels(frames[0]), estimate, self.look.largest or common_scale([estimate.flow])

    def _flow_of_clip(self, clip: Clip, numbers: range) -> Iterator[Estimated]:
        """Estimate consecutive pairs, whose scale continues from the pairs before them."""
        place, draws = self.folder / COLOURS, not all(self.suffixes.values())
        steps: dict[str, float] = {}
        with suppress(OSError, ValueError):  # none yet, or damaged: then the scale starts from scratch
            steps = {} if self.overwrite else read_json(place)
        before = max((steps[name] for name in clip.names[: numbers.start] if name in steps), default=0.0)
        scale = ColourScale(self.look.largest, start=before)
        shown, seen = tee(clip.frames(numbers.start, numbers.stop))
        for number, frame, estimate in zip(numbers, shown, clip_flow(self.net, seen, **self.estimation), strict=False):
            largest = scale.of(estimate.flow)
            if draws and largest > before:
                before = steps[clip.names[number]] = largest
                writing.write_json(place, {name: steps[name] for name in clip.names if name in steps})
            yield number, frame, estimate, largest

    def _files(self, name: str) -> tuple[dict[Path, bool], dict[Path, bool]]:
        """Return the files of a pair's flow, and of what goes with it, and whether each holds numbers."""
        flow = {self.folder / f"{name}{suffix}": numbers for suffix, numbers in self.suffixes.items()}
        if not self.estimation.get("both"):
            return flow, {}
        backward, occluded = _both_files(max(flow, key=lambda path: flow[path]))
        return flow, {backward: any(flow.values()), occluded: False}

    def _is_whole(self, name: str) -> bool:
        return all(_is_whole(path, numbers) for files in self._files(name) for path, numbers in files.items())


def _is_whole(path: Path, numbers: bool) -> bool:
    if not path.exists():
        return False
    try:
        if numbers:
            read_flow(path)
        else:
            with Image.open(path) as picture:
                picture.load()
    except (OSError, ValueError, SyntaxError) as error:
        logger.info("%s is damaged and remade: %s", path, error)
        return False
    return True
