"""Search moments of many videos by motion and appearance: an index of windows that lies in one memory-mapped table."""

from __future__ import annotations

import json
import math
import os
import re
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageOps
from torch import Tensor

from midway_hub._utils.batching import Batcher, Marked, mark_first
from midway_hub._utils.progress import duration
from midway_hub._utils.reuse import IDENTITY, describe_mismatch, network_identity
from midway_hub.actions.descriptor import DESCRIPTOR, FrameFeatures, describe, frame_features
from midway_hub.inference.feature_files import read_metadata
from midway_hub.inference.features import Rows, model_inputs
from midway_hub.inference.jobs.arrays import Extractor, Frames, Settings, run
from midway_hub.inference.jobs.merging import STATE, merge_outputs
from midway_hub.inference.jobs.provenance import network_digest
from midway_hub.inference.jobs.records import claim_folder, recorded_request
from midway_hub.inference.jobs.runner import Extraction, Progress
from midway_hub.media.clip import Frame, Reading
from midway_hub.media.drawing import PAPER, captioned_sheet, stacked, strip
from midway_hub.media.files import IS_WINDOWS, damaged, no_empty_folder, read_json
from midway_hub.media.outputs import output_folder
from midway_hub.media.sources import LeftOut, Source, Sources, StrPath, find_motion_sources, find_sources
from midway_hub.media.video import VideoError, open_video
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import MidwayImageProcessor
from midway_hub.processing.validation import need_finite

# -- windows of a video ------------------------------------------------------------------------------------------------
STILL = 0.006
"""Strength of motion below which a window counts as still, tuned with `midway_pico`: noise and flicker give less, a few
percent of moving pixels more."""
CAMERA_EMPHASIS = 3.0  # a pan or a zoom distracts from an action's class, but is something that people search for
TOO_SHORT = "too short: motion needs two frames {:g} s apart; index with a smaller --frame-interval to include it"


class Described(NamedTuple):
    """Descriptor of a window."""

    motion: Tensor  # (2, K), the mean motion of its first and second half, see `describe_frames`
    looks: Tensor  # (D,), the mean CLS token
    strength: float  # mean norm of `motion`: 0 where nothing changes
    clip: Tensor | None = None  # (1, C), the motion vector of `embed_clip`; None without dynamics

    def indexed_motion(self, uses_clip: bool) -> Tensor:
        """Return the motion as an index stores it; indexes of earlier releases do not use `clip`."""
        return self.clip if uses_clip and self.clip is not None else self.motion


@dataclass(frozen=True)
class WindowSettings:
    """How videos are cut into windows."""

    length: float = 2.0  # length of a window in seconds
    step: float = 1.0  # seconds from the start of one to the next
    apart: float = 0.5  # seconds between sampled frames

    def __post_init__(self) -> None:
        for name in ("length", "step", "apart"):
            value = getattr(self, name)
            if not (math.isfinite(value) and 0 < value <= 24 * 3600):
                raise ValueError(f"{name} must be a positive number of seconds (at most 24 hours), got {value:g}")
        if self.apart > min(self.length, self.step):
            raise ValueError(
                f"the frame interval of {self.apart:g} s is too long for windows of {self.length:g} s with a step of "
                f"{self.step:g} s; use a smaller --frame-interval, or a longer window and step"
            )

    @property
    def pairs(self) -> int:
        """Pairs of neighbouring frames in a window."""
        return max(1, round(self.length / self.apart))

    def spans(self, frames: int) -> list[tuple[int, int]]:
        """Return the first and last of so many sampled frames for every window; a short video is one window."""
        last, stride = frames - 1, max(1, round(self.step / self.apart))
        starts = list(range(0, max(1, last - self.pairs + 1), stride))
        if starts[-1] + self.pairs < last:
            starts.append(last - self.pairs)
        return [(start, min(start + self.pairs, last)) for start in starts]


@dataclass(frozen=True)
class WindowJob(Extractor):
    """Describes every window of a video; rows are as in `Described`, and `seconds` (W, 2) its start and end."""

    settings: Settings
    windows: WindowSettings
    uses_clip: bool = False  # whether `Described.clip` is stored as the motion

    @property
    def request(self) -> dict[str, Any]:
        descriptor = {"descriptor": DESCRIPTOR} if self.uses_clip else {}
        return {"kind": "moments", "length": self.windows.length, "step": self.windows.step, **descriptor}

    def count(self, frames: Frames) -> int:
        if len(frames) < 2:
            raise ValueError(TOO_SHORT.format(self.windows.apart))
        return len(self.windows.spans(len(frames)))

    def compute(self, sources: Iterable[Iterable[Frame]]) -> Generator[Iterator[tuple[Frame, FrameFeatures]]]:
        batcher = self.settings.batcher()

        def encode(frames: Iterable[Marked[Frame]]) -> Iterator[FrameFeatures]:
            images = model_inputs(batcher, self.settings.processor, frames)
            return frame_features(self.settings.net, batcher, images, with_latents=True)

        return batcher.map_clips(encode, sources)

    def rows(self, frames: Frames, results: Iterator[tuple[Frame, FrameFeatures]]) -> Iterator[Rows]:
        net = self.settings.net
        starts = {last: first for first, last in self.windows.spans(len(frames))}
        recent: deque[FrameFeatures] = deque(maxlen=self.windows.pairs + 1)
        for last, (_, frame) in enumerate(results):
            recent.append(frame)
            if last in starts:
                window = _describe_window(net, [*recent])
                yield {
                    "motion": window.indexed_motion(self.uses_clip)[None].half().numpy(),
                    "looks": window.looks[None].numpy(),
                    "strength": np.array([window.strength], dtype=np.float32),
                    "seconds": frames.timestamps[None, [starts[last], last]],
                }


def _encode_clip(net: MidwayNetwork, batches: Iterable[Tensor]) -> list[FrameFeatures]:
    """Encode the frames of one clip, given as normalised batches (n, 3, H, W)."""
    images = mark_first(image for batch in batches for image in batch)
    return [*frame_features(net, Batcher(net.device), images, with_latents=True)]


def _describe_window(net: MidwayNetwork, frames: Sequence[FrameFeatures]) -> Described:
    window = pooled(*_looks_and_moves(frames))
    if not net.config.dynamics:
        return window
    _, motion = describe(frames, with_latents=not net.config.has_warp_dynamics, camera_emphasis=CAMERA_EMPHASIS)
    return window._replace(clip=motion[None])


def _looks_and_moves(frames: Sequence[FrameFeatures]) -> tuple[Tensor, Tensor]:
    latents = [frame.latents.flatten() for frame in frames[1:] if frame.latents is not None]
    moves = torch.stack(latents) if latents else torch.zeros(len(frames) - 1, 1)
    return torch.stack([frame.cls for frame in frames]), moves


def describe_frames(net: MidwayNetwork, batches: Iterable[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the arguments of `pooled` for consecutive frames, given as normalised batches (n, 3, H, W).

    They are the CLS tokens (T, D), and the flattened `FrameFeatures.latents` (T-1, K): zero between equal frames, and
    negated for reversed ones. Without dynamics, K is 1 and the motion is zero.
    """
    yield _looks_and_moves(_encode_clip(net, batches))


def pooled(looks: Sequence[Tensor] | Tensor, moves: Sequence[Tensor] | Tensor) -> Described:
    """Pool the appearance of a window's frames and the motion between them."""
    half = (len(moves) + 1) // 2
    halves = torch.stack([torch.stack([*part]).mean(dim=0) for part in (moves[:half], moves[-half:])])
    return Described(halves, torch.stack([*looks]).mean(dim=0), float(torch.linalg.vector_norm(halves, dim=1).mean()))


def describe_moment(
    net: MidwayNetwork,
    video: Path,
    at: float | None = None,
    *,
    windows: WindowSettings,
    processor: MidwayImageProcessor,
    reader: str = "auto",
    stretch: bool = False,
) -> tuple[Described, float, float]:
    """Describe one window of a video, as an index does, and return also its start and end in seconds.

    `at` is its middle in seconds; default: the middle of the video.
    """
    with open_video(video, reader=reader, stretch=stretch) as opened:
        step = max(1, round(windows.apart * opened.fps))
        pairs = min(windows.pairs, (len(opened) - 1) // step)
        if pairs < 1:
            raise ValueError(f"{video}: {TOO_SHORT.format(windows.apart)}")
        middle = opened.index_at(opened.duration / 2 if at is None else at)
        first = min(max(0, middle - pairs * step // 2), len(opened) - 1 - pairs * step)
        numbers = range(first, first + pairs * step + 1, step)
        frames = torch.from_numpy(opened.get_frames(numbers, full_depth=True)).movedim(-1, 1)
        start, end = opened.timestamps[[numbers[0], numbers[-1]]].tolist()
    parts = (processor(part)["pixel_values"].to(net.device) for part in frames.split(8))
    found = _describe_window(net, _encode_clip(net, parts))
    need_finite(found.looks, "the embedding of the query")
    return found, start, end


def usual_processor(net: MidwayNetwork) -> MidwayImageProcessor:
    """Return the default processor: 16 patches along the short side, which is fast and accurate enough."""
    return net.image_processor.with_short_side(16 * net.config.patch_size)


# -- the index ---------------------------------------------------------------------------------------------------------
By = Literal["motion", "looks", "both"]
WAYS: tuple[By, ...] = get_args(By)
RECORD, TABLE, PARTS = "index.json", "windows.safetensors", "videos"
COLUMNS = ("video", "seconds", "strength", "motion", "looks", "motion_axes", "looks_axes", "looks_centre")
REMEDY = "delete it and run `midway-hub index` again; finished videos are not processed twice"


@dataclass(frozen=True)
class Moment:
    """A window of a video."""

    video: str  # its path
    start: float  # in seconds
    end: float  # in seconds
    score: float  # cosine similarity to the query


@dataclass(frozen=True)
class MomentIndex:
    """W windows of videos."""

    videos: tuple[str, ...]  # paths of the videos
    video: Tensor  # (W,) int64, index of each window's video
    seconds: Tensor  # (W, 2) float64, start and end
    strength: Tensor  # (W,) of the motion, as in `Described`
    motion: Tensor  # (W, A), or (W, 2·A) of both halves: along `motion_axes`, of norm 1, or zero where nothing moves
    looks: Tensor  # (W, C), CLS tokens relative to `looks_centre`, along `looks_axes`, of norm 1
    motion_axes: Tensor  # (K, A)
    looks_axes: Tensor  # (D, C)
    looks_centre: Tensor  # (D,)
    about: Mapping[str, Any]  # how it was made

    def __len__(self) -> int:
        return len(self.video)

    @property
    def stretched(self) -> bool:
        """Whether each clip's range of values was stretched."""
        return bool(self.about["request"].get("stretch"))

    @classmethod
    def open(cls, folder: StrPath) -> MomentIndex:
        from safetensors import safe_open

        path = Path(folder) / TABLE
        if not path.exists():
            begun = "no finished index" if (Path(folder) / RECORD).exists() else "no index"
            raise FileNotFoundError(
                f"there is {begun} in {folder}; build it with `midway-hub index VIDEOS -o {folder}`"
            )
        try:
            about = {name: json.loads(text) for name, text in read_metadata(path).items()}
            videos = tuple(about.pop("videos"))
            with safe_open(path, framework="pt") as file:
                tensors = {name: file.get_tensor(name) for name in COLUMNS}
            if IS_WINDOWS:  # a mapped table could not be extended
                tensors = {name: tensor.clone() for name, tensor in tensors.items()}
        except (ValueError, KeyError) as error:
            raise damaged(path, str(error), REMEDY) from None
        return cls(videos=videos, about=about, **tensors)

    def scores(self, wanted: Described, by: By) -> Tensor:
        """Return the cosine similarity (W,) of every window in motion, appearance, or the mean of both."""
        if by not in WAYS:
            raise ValueError(f"by must be one of {', '.join(WAYS)}, got {by!r}")
        if by != "looks":
            if not self.strength.any():
                raise ValueError(
                    "this index has no motion embeddings because its model has no dynamics; use --by appearance "
                    "(by='looks' in Python)"
                )
            if wanted.strength < STILL:
                raise ValueError(
                    "nothing moves in the query clip at that time; choose another time, or use --by appearance "
                    "(by='looks' in Python)"
                )
            query = wanted.indexed_motion("descriptor" in self.about.get("request", {}))
            motion = self.motion @ _project_motion(query, self.motion_axes)
            if by == "motion":
                return motion
        looks = self.looks @ _project_looks(wanted.looks, self.looks_centre, self.looks_axes)
        return looks if by == "looks" else (motion + looks) / 2

    def nearest(
        self, wanted: Described, *, by: By = "motion", count: int = 10, without: tuple[str, float, float] | None = None
    ) -> list[Moment]:
        """Return the most similar moments, the best first; of overlapping windows only the best.

        Args:
            by: `"motion"`, `"looks"` or `"both"`.
            without: A video, start and end in seconds to exclude.
        """
        if count < 1:
            raise ValueError(f"count must be at least 1, got {count}")
        scores, taken = self.scores(wanted, by), 8 * count
        while True:
            best = scores.topk(min(taken, len(self)))
            found = [] if without is None else [Moment(*without, 1.0)]
            for row, score in zip(best.indices.tolist(), best.values.tolist(), strict=True):
                video, (start, end) = self.videos[int(self.video[row])], self.seconds[row].tolist()
                if not any(each.video == video and start < each.end and each.start < end for each in found):
                    found.append(Moment(video, start, end, score))
            found = found[without is not None :]
            if len(found) >= count or taken >= len(self):
                return found[:count]
            taken *= 8


def _project_motion(halves: Tensor, axes: Tensor) -> Tensor:
    """Project the motion of windows (..., 2, K) onto the index's axes, (..., 2·A), with norm 1."""
    return unit((halves.float() @ axes).flatten(-2))


def _project_looks(looks: Tensor, centre: Tensor, axes: Tensor) -> Tensor:
    """Project the appearance of windows (..., D) onto the index's axes, (..., C), with norm 1."""
    return unit((looks.float() - centre) @ axes)


def unit(vectors: Tensor) -> Tensor:
    """Normalise vectors (..., D); zero stays zero."""
    return F.normalize(vectors, dim=-1)


# -- building ----------------------------------------------------------------------------------------------------------
MOTION_AXES, LOOKS_AXES = 32, 128
"""Maximum dimensions of a half window's motion, and of a window's appearance: millions of them fit into memory."""
WHITENING = 0.1  # share of the strongest axis's variance that is added before whitening the motion
CLIP_WHITENING = 0.5  # the same for `Described.clip`, whose parts are balanced already


def build_index(
    net: MidwayNetwork,
    inputs: StrPath | Sequence[StrPath],
    output: StrPath,
    *,
    windows: WindowSettings | None = None,
    model: str | None = None,
    batch: int | None = None,
    processor: MidwayImageProcessor | None = None,
    reader: str = "auto",
    stretch: bool = False,
    overwrite: bool = False,
    rank: int | None = None,
    world_size: int | None = None,
    progress: Callable[[Progress], None] | None = None,
) -> Extraction:
    """Describe all windows of videos by motion and appearance, and write them to one table.

    Every video has its own file below `output`: the same call resumes after an interruption, and a call with other
    videos adds them. Unreadable ones are in `failed` of the result, with the reason. Several processes share the
    videos, and the last to finish writes the table.

    Args:
        inputs: Videos, multi-page TIFFs, folders of frames, and folders or `.txt` lists of them.
        model: Name of the network, for searches to load it; default: the folder it was loaded from.
        processor: Makes model input; default: `usual_processor`.
        stretch: As for `open_video`; searches then stretch their query too.
        overwrite: Replace an index that was made with other options, instead of an `OutputExistsError`.
        rank: Number of this process, from 0; default: from torchrun or srun.
        world_size: Number of processes; default: from torchrun or srun.
    """
    windows, folder = windows or WindowSettings(), Path(output)
    processor = processor or usual_processor(net)
    settings = Settings(net, Reading(reader=reader, stretch=stretch), batch, processor, "safetensors", windows.apart)
    recorded = {} if overwrite else recorded_request(folder, RECORD)  # an existing index keeps its descriptor
    job = WindowJob(settings, windows, uses_clip=net.config.dynamics and (not recorded or "descriptor" in recorded))
    sources = _by_place(inputs)
    with no_empty_folder(folder):
        made_of = {source.name: str(source.paths[0]) for source in sources.items}
        request = {**settings.request, **job.request}
        claim_folder(output_folder(folder), RECORD, made_of, request, overwrite=overwrite)
        parts = folder / PARTS
        result = run(
            job, settings, sources, parts, overwrite=overwrite, rank=rank, world_size=world_size, progress=progress
        )

    # The table also has the videos of earlier calls, if they still exist.
    record = read_json(folder / RECORD, REMEDY, keys=("request", "sources"))
    videos = {name: path for name, path in record["sources"].items() if name in made_of or Path(path).exists()}
    loaded = net.load_report
    about = {"model": model or (str(loaded.directory) if loaded else ""), "request": record["request"]}
    write = partial(_write_table, videos=videos, about=about)
    result.table = merge_outputs(
        folder / TABLE, parts, result, names=videos, awaited=made_of, request=request, write=write, label=about["model"]
    )
    return result


def _by_place(inputs: StrPath | Sequence[StrPath]) -> Sources:
    """Find videos and name them by their full path, since names can repeat in several folders."""
    given = [inputs] if isinstance(inputs, str | os.PathLike) else [*inputs]
    found = [find_motion_sources(each) for each in given] or [find_sources(given)]
    resolve_folder = cache(Path.resolve)

    def resolve(path: Path) -> Path:
        return path.resolve() if path.name == ".." or path.is_symlink() else resolve_folder(path.parent) / path.name

    places = dict.fromkeys(resolve(source.paths[0]) for some in found for source in some.items)
    items = tuple(Source((place,), "/".join(place.parts[1:]), "video") for place in places)
    left_out = sum((Counter(some.left_out.files) for some in found), Counter[str]())
    return Sources(items, LeftOut(left_out, sum(some.left_out.comments for some in found)))


def _write_table(
    path: Path, outputs: Mapping[str, Path], state: str, *, videos: Mapping[str, str], about: Mapping[str, Any]
) -> None:
    """Write the table of an index; a `WriteTable`, given the paths of the videos by name and `MomentIndex.about`.

    Motion and appearance are projected on their principal axes. Motion is whitened, since the few axes that most
    motions share would dominate the similarity.
    """
    from safetensors.torch import save_file

    parts = [*outputs.values()]
    seconds, strengths = ([*_columns(parts, name)] for name in ("seconds", "strength"))
    count = sum(map(len, seconds))
    halves, whitening = (1, CLIP_WHITENING) if "descriptor" in about["request"] else (2, WHITENING)
    variances, motion_axes = _principal(_moments(parts, "motion")[1], halves * count, 2 * MOTION_AXES // halves)
    motion_axes = (motion_axes * (variances + whitening * variances[-1]).clamp_min(1e-12).rsqrt()).float()
    centre, products = _moments(parts, "looks")
    if count == 1:
        centre = torch.zeros_like(centre)  # else nothing of it would be left
    looks_axes = _principal(products - centre.outer(centre), count, LOOKS_AXES)[1].float()
    centre = centre.float()
    motion = [
        _project_motion(rows, motion_axes) * (strength >= STILL)[:, None]
        for rows, strength in zip(_columns(parts, "motion"), strengths, strict=True)
    ]
    table = {
        "video": torch.arange(len(parts)).repeat_interleave(torch.tensor([len(part) for part in seconds])),
        "seconds": torch.cat(seconds),
        "strength": torch.cat(strengths),
        "motion": torch.cat(motion),
        "looks": torch.cat([_project_looks(rows, centre, looks_axes) for rows in _columns(parts, "looks")]),
        "motion_axes": motion_axes.contiguous(),
        "looks_axes": looks_axes.contiguous(),
        "looks_centre": centre,
    }
    facts = {"videos": [videos[name] for name in outputs], **about}
    save_file(table, path, {STATE: state} | {name: json.dumps(value) for name, value in facts.items()})


def _columns(parts: Iterable[Path], name: str) -> Iterator[Tensor]:
    """Read one array of each video in turn: together they may not fit into memory."""
    from safetensors import safe_open

    for part in parts:
        with safe_open(part, framework="pt") as file:
            yield file.get_tensor(name)


def _moments(parts: Iterable[Path], name: str) -> tuple[Tensor, Tensor]:
    """Return the mean (D,) and the mean outer product (D, D) of an array's vectors, in float64."""
    count, total, products = 0, torch.zeros(()), torch.zeros(())
    for rows in _columns(parts, name):
        vectors = rows.float().flatten(0, -2)
        count += len(vectors)
        total = total + vectors.sum(dim=0).double()
        products = products + (vectors.T @ vectors).double()
    return total / count, products / count


def _principal(products: Tensor, count: int, most: int) -> tuple[Tensor, Tensor]:
    """Return the variances (C,) along principal axes (D, C), the strongest last; all axes if there are few vectors."""
    variances, axes = torch.linalg.eigh(products)
    kept = slice(-most if count > len(products) else 0, None)
    return variances[kept].clamp_min(0), axes[:, kept]


# -- queries -----------------------------------------------------------------------------------------------------------
_TIME = re.compile(r"(?:(?:(\d+):)?(\d+):)?(\d+(?:\.\d*)?|\.\d+)")


@dataclass(frozen=True)
class Found:
    """The result of a search: the query, with score 1, and the moments, the best first."""

    like: Moment
    moments: list[Moment]


def search(
    index: MomentIndex,
    load: Callable[[str], MidwayNetwork],
    clip: str | Path,
    *,
    at: float | None = None,
    by: By = "motion",
    count: int = 10,
    reader: str = "auto",
) -> Found:
    """Find the moments of an index that are most similar to one of a clip.

    Args:
        load: Loads a network by name; called with that of the index.
        clip: A video, in the index or not; windows that overlap with the query are excluded.
        at: Middle of the query in seconds; default: the middle of the clip.
        by: `"motion"`, `"looks"` or `"both"`.
    """
    asked, net = index.about["request"], load(index.about["model"])
    if network_digest(net) != asked["network_sha256"]:
        raise ValueError(
            f"the index was built with different weights ({index.about['model']} at the time); pass the original "
            "checkpoint with --model, or rebuild the index"
        )
    # A query may have another precision, and is normalised by the index's processor
    network = {key: value for key, value in network_identity(net).items() if key in ("config", "adapters")}
    if difference := describe_mismatch({IDENTITY: asked.get(IDENTITY, {})}, {IDENTITY: {"network": network}}):
        raise ValueError(f"the index was built with another network: {difference}; pass that one, or rebuild the index")

    windows = WindowSettings(asked["length"], asked["step"], asked["apart"])
    processor = MidwayImageProcessor.from_dict(asked["processor"])
    path = Path(clip).resolve()
    wanted, start, end = describe_moment(
        net, path, at, windows=windows, processor=processor, reader=reader, stretch=index.stretched
    )
    found = index.nearest(wanted, by=by, count=count, without=(str(path), start, end))
    return Found(Moment(str(path), start, end, 1.0), found)


def clip_and_time(text: str) -> tuple[str, float | None]:
    """Parse `CLIP` or `CLIP@TIME`, the time in seconds or as `1:02:03.5`; an existing file of that name wins."""
    clip, sign, time = text.rpartition("@")
    if not sign or Path(text).exists():
        return text, None
    parts = _TIME.fullmatch(time)
    if parts is None:
        raise ValueError(f"{text!r}: expected a time after the @, in seconds or as 1:02.5, got {time!r}")
    hours, minutes, seconds = (float(part or 0) for part in parts.groups())
    return clip, 3600 * hours + 60 * minutes + seconds


# -- pictures ----------------------------------------------------------------------------------------------------------
FRAMES, WIDTH, HEIGHT, BLANK = 4, 190, 150, (225, 226, 230)
PER_ROW, MOST = 5, 15

Span = tuple[str, float, float]  # A video, and start and end in seconds


def moment_rows(moments: Iterable[tuple[str, Span]], sentences: Sequence[str]) -> Image.Image:
    """Draw moments below each other, each titled, with frames from its start to its end; sentences are below all."""
    rows = [
        strip([(text, first), *(("", frame) for frame in others)], width=WIDTH)
        for text, (first, *others) in ((text, _frames_of(span, np.linspace(0, 1, FRAMES))) for text, span in moments)
    ]
    return captioned_sheet(stacked(rows), sentences)


def curated_sheet(kept: Sequence[Span], left_out: Sequence[tuple[str, Span]]) -> Image.Image:
    """Draw the middle frames of what was kept of many, and below of what was left out, each with the reason."""
    parts = []
    for what, items in (("kept", [(moment_name(span), span) for span in kept]), ("left out", left_out)):
        if items:
            shown = items[:: -(-len(items) // MOST)]
            some = f" ({len(shown)} shown)" if len(shown) < len(items) else ""
            panels = [(text, _frames_of(span, [0.5])[0]) for text, span in shown]
            rows = [strip(panels[start : start + PER_ROW], width=WIDTH) for start in range(0, len(panels), PER_ROW)]
            parts.append(captioned_sheet(stacked(rows), [f"Above: {len(items)} {what}{some}."]))
    return stacked(parts)


def _frames_of(span: Span, shares: Sequence[float] | np.ndarray) -> list[Image.Image]:
    """Read frames at shares of a moment; grey where the video cannot be read."""
    path, start, end = span
    try:
        with open_video(path) as video:
            video.stretch = video.has_narrow_range()
            times = np.clip(start + np.asarray(shares) * (end - start), 0, video.duration)
            found = video.get_frames([video.index_at(float(time)) for time in times])
    except (VideoError, OSError):  # moved or deleted since it was indexed
        return [Image.new("RGB", (WIDTH, HEIGHT), BLANK)] * len(shares)
    return [ImageOps.pad(Image.fromarray(frame), (WIDTH, HEIGHT), color=PAPER) for frame in found]


def moment_name(span: Span) -> str:
    """Say which moment it is in few words: `clip.mp4 0:12-0:14`."""
    return f"{Path(span[0]).name} {duration(span[1])}-{duration(span[2])}"
