"""Build an index of the windows of many videos."""

import json
from collections import Counter, deque
from collections.abc import Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, Unpack

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.files.atomic import no_empty_folder
from midway_hub._utils.files.hashes import hashed_name
from midway_hub._utils.files.json import read_json
from midway_hub._utils.files.shared_paths import located, stored_name, stored_path
from midway_hub.batching import Marked
from midway_hub.inference.actions.descriptor import DESCRIPTOR, FrameDescriptor, frame_features
from midway_hub.inference.core.stored_models import name_to_store, object_at
from midway_hub.inference.features.stages import Rows, model_inputs
from midway_hub.inference.retrieval.descriptors import TOO_SHORT, WindowSettings, describe_window, index_processor
from midway_hub.inference.retrieval.index import PARTS, RECORD, REMEDY, STILL, TABLE, project, project_appearance
from midway_hub.jobs.arrays import ArrayJob
from midway_hub.jobs.extractors import Extractor, Frames, Settings
from midway_hub.jobs.job import JobResult, RunOptions
from midway_hub.jobs.merging import merge_outputs
from midway_hub.jobs.records import claim_folder, read_record
from midway_hub.media.checksums import BLANK, CHECKSUM
from midway_hub.media.clip import Frame, Reading
from midway_hub.media.outputs import resumable_folder
from midway_hub.media.sources import CLIPS, Inputs, LeftOut, Source, Sources, StrPath, as_paths, find_clips
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import MidwayImageProcessor

# Maximum dimensions in the table, so that millions of windows fit into memory
MOTION_AXES = 32  # of the motion of half a window
LOOKS_AXES = 128  # of the appearance of a window

WHITENING = 0.1  # share of the strongest axis's variance that is added before whitening the motion
CLIP_WHITENING = 0.5  # the same for `Described.clip`, whose parts are balanced already


def build_index(
    net: MidwayNetwork,
    inputs: Inputs,
    output: StrPath,
    *,
    windows: WindowSettings | None = None,
    model: str | None = None,
    batch: int | None = None,
    processor: MidwayImageProcessor | None = None,
    reader: str = "auto",
    stretch: bool = False,
    overwrite: bool = False,
    **running: Unpack[RunOptions],
) -> JobResult:
    """Describe all windows of videos by motion and appearance, and write them to one table.

    Every video has its own file below `output`: the same call resumes after an interruption, and a call with other
    videos adds them. Unreadable ones are in `failed` of the result, with the reason. Several processes share the
    videos, and the last to finish writes the table.

    Args:
        inputs: Videos, multi-page TIFFs, folders of frames, and folders or `.txt` lists of them.
        model: Name of the network, for searches to load it; default: what it was loaded from.
        processor: Makes model input; default: `index_processor`.
        stretch: As for `open_video`; searches then stretch their query too.
        overwrite: Replace an index that was made with other options, instead of an `OutputExistsError`.
        **running: As for `run_job`.
    """
    windows = windows or WindowSettings()
    folder = Path(output)
    processor = processor or index_processor(net)
    settings = Settings(net, Reading(reader=reader, stretch=stretch), batch, processor, "safetensors", windows.apart)
    record = read_record(folder / RECORD)
    has_descriptor = overwrite or not record or "descriptor" in record["request"]  # an existing index keeps its own
    job = WindowJob(settings, windows, uses_clip=net.config.dynamics and has_descriptor)
    sources, paths_by_name = _find_videos(inputs, folder, object_at(record, "sources"))
    with no_empty_folder(folder):
        request = {**settings.request, **job.request}
        file = resumable_folder(folder) / RECORD
        claim_folder(file, request, model or name_to_store(net), overwrite=overwrite, sources=paths_by_name)
        parts = ArrayJob(job, settings, sources, folder / PARTS, overwrite=overwrite, root=folder)
        result = parts.run(**running)

    # The table also has the videos of earlier calls, if they still exist.
    record = read_json(folder / RECORD, REMEDY, keys=("request", "sources"))
    paths = {name: Path(located(stored, folder)) for name, stored in record["sources"].items()}
    videos = {name: path for name, path in paths.items() if name in paths_by_name or path.exists()}
    loaded = net.load_report
    label = model or (str(loaded.directory) if loaded else "")
    about = {"model": stored_name(model or name_to_store(net) or "", folder), "request": record["request"]}
    stored_videos = {name: stored_name(path, folder) for name, path in record["sources"].items()}
    write = partial(_write_table, videos=stored_videos, about=about)
    indexed = [Source((path,), name, "video") for name, path in videos.items()]
    result.table = merge_outputs(folder / TABLE, parts, result, sources=indexed, write=write, label=label)
    return result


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

    def compute(self, sources: Iterable[Iterable[Frame]]) -> Generator[Iterator[tuple[Frame, FrameDescriptor]]]:
        batcher = self.settings.batcher()

        def encode(frames: Iterable[Marked[Frame]]) -> Iterator[FrameDescriptor]:
            images = model_inputs(batcher, self.settings.processor, frames)
            return frame_features(self.settings.net, batcher, images, with_latents=True)

        return batcher.map_clips(encode, sources)

    def rows(self, frames: Frames, results: Iterator[tuple[Frame, FrameDescriptor]]) -> Iterator[Rows]:
        net = self.settings.net
        times = frames.clip.timestamps
        starts = {last: first for first, last in self.windows.spans(len(frames))}
        recent: deque[FrameDescriptor] = deque(maxlen=self.windows.pairs + 1)
        for last, (_, frame) in enumerate(results):
            recent.append(frame)
            if last in starts:
                window = describe_window(net, [*recent])
                yield {
                    "motion": window.indexed_motion(self.uses_clip)[None].half().numpy(),
                    "looks": window.looks[None].numpy(),
                    "strength": np.array([window.strength], dtype=np.float32),
                    "seconds": times[None, [starts[last], last]],
                }


def _find_videos(inputs: Inputs, folder: Path, recorded: Mapping[str, str]) -> tuple[Sources, dict[str, str]]:
    """Find the videos for the index in a folder, given the paths that it has recorded by name.

    Returns:
        The videos, and their paths by name as the record stores them.
    """
    given = as_paths(inputs)
    listings = [find_clips(each, CLIPS) for each in given] or [find_clips(given, CLIPS)]
    resolve_folder = cache(Path.resolve)

    def resolve(path: Path) -> Path:
        return path.resolve() if path.name == ".." or path.is_symlink() else resolve_folder(path.parent) / path.name

    full_paths = dict.fromkeys(resolve(source.paths[0]) for listing in listings for source in listing.items)

    # A new video is named with a hash of its folder, since file names can repeat.
    known = {Path(located(stored, folder)): name for name, stored in recorded.items()}
    items = []
    paths_by_name = {}
    for path in full_paths:
        stored = recorded[known[path]] if path in known else stored_path(path, folder)
        name = known.get(path) or f"{hashed_name(stored.rpartition('/')[0] or stored)}/{path.name}"
        items.append(Source((path,), name, "video"))
        paths_by_name[name] = stored

    left_out = sum((Counter(listing.left_out.files) for listing in listings), Counter[str]())
    comments = sum(listing.left_out.comments for listing in listings)
    return Sources(tuple(items), LeftOut(left_out, comments)), paths_by_name


def _write_table(
    path: Path,
    outputs: Mapping[str, Path],
    state: dict[str, str],
    *,
    videos: Mapping[str, str],
    about: Mapping[str, Any],
) -> None:
    """Write the table of an index; a `WriteTable`, given the paths of the videos by name and `MomentIndex.metadata`.

    Motion and appearance are projected on their principal axes. Motion is whitened, since the few axes that most
    motions share would dominate the similarity.
    """
    from safetensors.torch import save_file

    parts = [*outputs.values()]
    seconds, strengths = ([*_columns(parts, name)] for name in ("seconds", "strength"))
    count = sum(map(len, seconds))
    halves, whitening = (1, CLIP_WHITENING) if "descriptor" in about["request"] else (2, WHITENING)
    variances, motion_axes = _principal(_moments(parts, "motion")[1], halves * count, 2 * MOTION_AXES // halves)
    floor = (whitening * variances[-1]).clamp_min(1e-12)
    motion_axes = (motion_axes * (variances + floor).rsqrt()).float()
    centre, products = _moments(parts, "looks")
    if count == 1:
        centre = torch.zeros_like(centre)  # else nothing of it would be left
    looks_axes = _principal(products - centre.outer(centre), count, LOOKS_AXES)[1].float()
    centre = centre.float()
    motion = [
        project(rows.float(), motion_axes) * (strength >= STILL)[:, None]
        for rows, strength in zip(_columns(parts, "motion"), strengths, strict=True)
    ]
    table = {
        "video": torch.arange(len(parts)).repeat_interleave(torch.tensor([len(part) for part in seconds])),
        "seconds": torch.cat(seconds),
        "strength": torch.cat(strengths),
        "motion": torch.cat(motion),
        "looks": torch.cat([project_appearance(rows, centre, looks_axes) for rows in _columns(parts, "looks")]),
        "motion_axes": motion_axes.contiguous(),
        "looks_axes": looks_axes.contiguous(),
        "looks_centre": centre,
    }
    if halves * count < len(motion_axes):
        table["motion_rest"] = floor.rsqrt().float()
    if count < len(looks_axes):
        table["looks_rest"] = torch.tensor(1.0)
    metadata = {"videos": [videos[name] for name in outputs], **about}
    save_file(
        table,
        path,
        {CHECKSUM: json.dumps(BLANK), **state} | {name: json.dumps(value) for name, value in metadata.items()},
    )


def _columns(parts: Iterable[Path], name: str) -> Iterator[Tensor]:
    """Read one array of each video in turn: together they may not fit into memory."""
    from safetensors import safe_open

    for part in parts:
        with safe_open(part, framework="pt") as file:
            yield file.get_tensor(name)


def _moments(parts: Iterable[Path], name: str) -> tuple[Tensor, Tensor]:
    """Return the mean (D,) and the mean outer product (D, D) of an array's vectors, in float64."""
    count = 0
    total = torch.zeros(())
    products = torch.zeros(())
    for rows in _columns(parts, name):
        vectors = rows.float().flatten(0, -2)
        count += len(vectors)
        total = total + vectors.sum(dim=0).double()
        products = products + (vectors.T @ vectors).double()
    return total / count, products / count


def _principal(products: Tensor, count: int, most: int) -> tuple[Tensor, Tensor]:
    """Return the variances (C,) along principal axes (D, C), the strongest last; of few vectors, all that they span."""
    variances, axes = torch.linalg.eigh(products)
    kept = slice(-most if count > len(products) else -count, None)
    return variances[kept].clamp_min(0), axes[:, kept]
