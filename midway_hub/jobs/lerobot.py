"""Features and latent actions as columns beside the episodes of a LeRobot dataset, format v3.0.

In that format a parquet file holds the rows of several episodes, an .mp4 one camera's frames of several, and
`meta/episodes` says where each begins (https://huggingface.co/docs/lerobot/lerobot-dataset-v3).
"""

import json
import os
import shutil
from collections import defaultdict
from collections.abc import Generator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Unpack

import numpy as np
import torch

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.json import read_json
from midway_hub._utils.files.listing import files_below
from midway_hub._utils.messages import some_of
from midway_hub.batching import upload
from midway_hub.inference.core.array_files import read_metadata
from midway_hub.inference.features.stages import feature_processor
from midway_hub.inference.features.stream import FramePairs
from midway_hub.jobs.extractors import Settings
from midway_hub.jobs.file_job import FileJob, FileTask, output_of, stored_request
from midway_hub.jobs.job import JobResult, Outcome, Report, RunOptions, Written
from midway_hub.jobs.lerobot_statistics import Statistics, aggregate, episode_statistics, with_statistics
from midway_hub.jobs.records import ADVICE, OutputExistsError
from midway_hub.media.checksums import BLANK, CHECKSUM, fill_checksum
from midway_hub.media.clip import Reading
from midway_hub.media.identity import files_identity
from midway_hub.media.sources import Source, Sources, StrPath
from midway_hub.media.video import FrameReader, open_video
from midway_hub.migrations.tables import started_cameras
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.processing.validation import need_finite

INFO, STATS, EPISODES = Path("meta/info.json"), Path("meta/stats.json"), Path("meta/episodes")
REMEDY = "download the dataset again"
ACTION, FEATURES = "latent_action", "features"
HUGGING_FACE = b"huggingface"  # what its library calls the features that it writes into a file's schema


@dataclass(frozen=True)
class Episodes:
    """A LeRobot dataset on disk."""

    root: Path  # its folder
    info: Mapping[str, Any]  # `meta/info.json`
    rows: Mapping[int, Mapping[str, Any]]  # `meta/episodes` by episode, without statistics
    # keys of the cameras that are stored as videos, by the ending of the columns made of them
    cameras: Mapping[str, str]

    @classmethod
    def open(cls, root: Path) -> Episodes:
        """Read a dataset's metadata.

        Raises:
            ValueError: It is not a v3.0 dataset, is damaged, has no videos, or already has the new columns.
        """
        from pyarrow import parquet

        if not (root / INFO).is_file():
            raise ValueError(f"{root} is not a LeRobot dataset: it has no {INFO}")
        info = read_json(root / INFO, REMEDY, keys=("codebase_version", "features", "data_path", "video_path"))
        if not str(info["codebase_version"]).startswith("v3."):
            raise ValueError(f"{root} has format {info['codebase_version']}, expected v3.0; convert it with lerobot")
        keys = [key for key, feature in info["features"].items() if feature["dtype"] == "video"]
        if not keys:
            raise ValueError(f"{root} has no camera that is stored as a video")
        if taken := [name for name in info["features"] if _is_new_column(name)]:
            raise ValueError(f"{root} already has a column {taken[0]}; pass the original dataset")
        wanted = ("episode_index", "data/", "videos/")
        rows: dict[int, Mapping[str, Any]] = {}
        for path in sorted(path for path in files_below(root / EPISODES) if path.suffix == ".parquet"):
            columns = [name for name in parquet.read_schema(path).names if name.startswith(wanted)]
            rows |= {row["episode_index"]: row for row in parquet.read_table(path, columns=columns).to_pylist()}
        return cls(root, info, rows, _by_suffix(keys))

    def files(self) -> Sources:
        """Return the parquet files that hold the episodes' rows."""
        places = {(row["data/chunk_index"], row["data/file_index"]) for row in self.rows.values()}
        named = [self.info["data_path"].format(chunk_index=chunk, file_index=file) for chunk, file in sorted(places)]
        return Sources(tuple(Source((self.root / name,), name.removesuffix(".parquet"), "video") for name in named))

    def inputs(self, source: Source) -> list[Path]:
        """Return one of `files`, and the videos of its episodes."""
        return [*source.paths, *sorted(self._videos[source.paths[0]])]

    @cached_property
    def _videos(self) -> dict[Path, set[Path]]:
        videos: dict[Path, set[Path]] = defaultdict(set)
        for episode, row in self.rows.items():
            file = self.info["data_path"].format(chunk_index=row["data/chunk_index"], file_index=row["data/file_index"])
            videos[self.root / file] |= {self.video(episode, camera)[0] for camera in self.cameras.values()}
        return videos

    def video(self, episode: int, camera: str) -> tuple[Path, float]:
        """Return the video of an episode, and the second at which the episode begins in it."""
        row = self.rows[episode]
        chunk, file = (row[f"videos/{camera}/{what}_index"] for what in ("chunk", "file"))
        name = self.info["video_path"].format(video_key=camera, chunk_index=chunk, file_index=file)
        return self.root / name, row[f"videos/{camera}/from_timestamp"]


def _by_suffix(cameras: list[str]) -> dict[str, str]:
    """Return the keys of cameras by the suffixes of their columns: the shortest names that tell them apart."""
    if len(cameras) == 1:
        return {"": cameras[0]}
    for names in ([key.rpartition(".")[2] for key in cameras], cameras):
        suffixes = [f".{name}".replace("image", "camera") for name in names]
        if len(set(suffixes)) == len(cameras):
            return dict(zip(suffixes, cameras, strict=True))
    return {f".camera{number}": key for number, key in enumerate(cameras)}


class _LeRobotJob(FileJob):
    """Writes each parquet file of a dataset again, with more columns."""

    def __init__(self, episodes: Episodes, gap: int, settings: Settings, output: Path, *, overwrite: bool) -> None:
        request = {"kind": "lerobot", "gap": gap, "cameras": dict(episodes.cameras)}
        super().__init__(request, settings, episodes.files(), output, overwrite=overwrite)
        self._episodes = episodes
        self._gap = gap

    def inputs_of(self, source: Source) -> Sequence[Path]:
        return self._episodes.inputs(source)

    def process(self, tasks: Sequence[FileTask]) -> Generator[Outcome]:
        return (partial(self._store, task) for task in tasks)

    def _store(self, task: FileTask, report: Report) -> Written:
        with self._writing(task):
            return _add_columns(self._episodes, self._gap, self._settings, task, self.metadata(task), report)


def extract_lerobot(
    net: MidwayNetwork,
    dataset: StrPath,
    output: StrPath,
    *,
    gap: int = 1,
    batch: int | None = None,
    processor: MidwayImageProcessor | None = None,
    reader: str = "auto",
    overwrite: bool = False,
    **running: Unpack[RunOptions],
) -> JobResult:
    """Write a copy of a LeRobot dataset (v3.0) with the features and latent actions of every frame.

    New columns per camera: `latent_action`, the motion latents of the finest level from a frame to the one `gap`
    frames later, (M·Dm,); near an episode's end to its last frame. `features`, the frame's CLS token, (D,). Where there
    are several cameras, their names follow: `latent_action.top`. In these, "image" becomes "camera",
    because LeRobot takes any column with that word for an image.

    Args:
        net: A network with dynamics, in eval mode.
        dataset: The dataset's folder, which is not changed.
        output: The folder for the new dataset. The same call resumes an interrupted run.
        gap: Frames from the first of a pair to its second.
        batch: Frames per forward pass; default: as many as suit the device.
        processor: Turns frames into model input; default: that of `midway_hub.features`.
        reader: The video reader, as for `open_video`.
        overwrite: Replace files that were made with other settings, instead of raising an error.
        **running: As for `run_job`.

    Returns:
        What was done, by parquet file. The new dataset can be loaded once none has failed.

    Raises:
        ValueError: No such dataset, an option out of range, or a network without dynamics.
        OutputExistsError: Files exist that were made with other settings, or `output` contains another dataset.
    """
    net.dynamics_layers()
    if isinstance(gap, bool) or not isinstance(gap, int) or gap < 1:
        raise ValueError(f"the gap must be a positive number of frames, got {gap!r}")
    root, out = Path(dataset), Path(output)
    if out.resolve().is_relative_to(root.resolve()):
        raise ValueError(f"{out} is inside the input dataset; choose a folder outside it")
    episodes = Episodes.open(root)
    if not overwrite:
        written = (output_of(source.name, out, "parquet") for source in episodes.files().items)
        episodes = replace(episodes, cameras=started_cameras(written, episodes.cameras))
    settings = Settings(net, Reading(reader=reader), batch, processor or feature_processor(net, None), "parquet")
    job = _LeRobotJob(episodes, gap, settings, out, overwrite=overwrite)
    files = episodes.files()
    outputs = [*map(job.output_of, files.items)]
    if not overwrite and not any(map(_is_own_output, outputs)) and (foreign := _foreign_files(episodes, out)):
        raise OutputExistsError(f"{out} contains another dataset, with {some_of([*map(str, foreign)])}; {ADVICE}")
    result = job.run(**running)
    is_read_only = (out / INFO).is_file() and not os.access(out, os.W_OK)
    if not result.failed and not is_read_only and all(map(job.has_finished, files.items)):
        with job.backup() as backup:
            _finish(episodes, out, outputs, backup)
    return result


def _is_own_output(path: Path) -> bool:
    """Return whether a job wrote a parquet file. `FileJob` checks its input and its settings."""
    with suppress(OSError, ValueError):
        return stored_request(read_metadata(path)) is not None
    return False


def _foreign_files(episodes: Episodes, out: Path) -> list[Path]:
    """Return the metadata and videos in a folder that differ from a dataset's, apart from the new columns."""
    foreign = []
    for path in (*files_below(episodes.root / "meta"), *files_below(episodes.root / "videos")):
        below = path.relative_to(episodes.root)
        if not (out / below).is_file():
            continue
        is_same = _has_same_entries if below in (INFO, STATS) else _is_copy
        if _is_episode_table(below):
            is_same = _has_same_episodes
        if not is_same(path, out / below):
            foreign.append(out / below)
    return foreign


def _has_same_entries(path: Path, other: Path) -> bool:
    """Return whether two JSON files are equal apart from the new columns."""
    with suppress(OSError, ValueError, RecursionError):
        first, second = (json.loads(file.read_bytes(), object_hook=_without_new_columns) for file in (path, other))
        return first == second
    return False


def _is_episode_table(below: Path) -> bool:
    return below.is_relative_to(EPISODES) and below.suffix == ".parquet"


def _has_same_episodes(path: Path, other: Path) -> bool:
    """Return whether a file of `meta/episodes` equals another, apart from the columns that only the other has."""
    from pyarrow import parquet

    with suppress(OSError, ValueError, KeyError):
        table = parquet.read_table(path.absolute())
        return _is_copy(path, other) or table.equals(parquet.read_table(other.absolute()).select(table.column_names))
    return False


def _without_new_columns(entries: dict[str, Any]) -> dict[str, Any]:
    is_info = "codebase_version" in entries  # whose key `features` is no column
    return {name: value for name, value in entries.items() if is_info or not _is_new_column(name)}


def _is_new_column(name: str) -> bool:
    return name.split(".")[0] in (ACTION, FEATURES)


def _is_copy(path: Path, other: Path) -> bool:
    return other.is_file() and (path.samefile(other) or files_identity([path]) == files_identity([other]))


def _add_columns(
    episodes: Episodes, gap: int, settings: Settings, task: FileTask, about: Mapping[str, str], report: Report
) -> Written:
    """Write one parquet file again, with more columns and the metadata `about`."""
    import pyarrow as pa
    from pyarrow import parquet

    held = parquet.ParquetFile(task.source.paths[0])
    table, done = held.read(), 0
    episode, seconds = (table[name].to_numpy() for name in ("episode_index", "timestamp"))
    starts = [0, *(np.flatnonzero(np.diff(episode)) + 1).tolist(), len(episode)]
    total = len(table) * len(episodes.cameras)
    added: dict[str, np.ndarray] = {}
    for ending, camera in episodes.cameras.items():
        parts: list[tuple[np.ndarray, np.ndarray]] = []
        video: FrameReader | None = None
        with ExitStack() as opened:
            for start, stop in pairwise(starts):
                path, begin = episodes.video(int(episode[start]), camera)
                if video is None or video.path != path:  # an episode's video is mostly that of the one before
                    video = opened.enter_context(open_video(path, reader=settings.reading.reader))
                numbers = _frames_at(video, begin + seconds[start:stop].astype(np.float64))
                parts.append(_described(settings, gap, video, numbers))
                done += stop - start
                report(done=done, total=total)
        latents, features = (np.concatenate(each) for each in zip(*parts, strict=True))
        added |= {f"{ACTION}{ending}": latents, f"{FEATURES}{ending}": features}
    for name, rows in added.items():
        need_finite(rows, name)
        table = table.append_column(name, pa.FixedSizeListArray.from_arrays(pa.array(rows.reshape(-1)), rows.shape[1]))
    metadata = {**(table.schema.metadata or {}), **about}
    if HUGGING_FACE in metadata:
        metadata[HUGGING_FACE] = _declared(metadata[HUGGING_FACE], added)
    task.output.parent.mkdir(parents=True, exist_ok=True)
    with whole_file(task.output) as temporary:
        _write_like(held, table.replace_schema_metadata(metadata), temporary)
    return Written(task.source, task.output, len(table))


def _write_like(held: Any, table: Any, path: Path) -> None:
    """Write a table in the row groups of the file that it came from: datasets may have one per episode."""
    from pyarrow import parquet

    first = 0
    with parquet.ParquetWriter(path.absolute(), table.schema) as writer:
        for rows in (held.metadata.row_group(group).num_rows for group in range(held.num_row_groups)):
            writer.write_table(table.slice(first, rows), row_group_size=max(1, rows))
            first += rows
        writer.add_key_value_metadata({CHECKSUM: BLANK})
    fill_checksum(path, ".parquet")


def _frames_at(video: FrameReader, seconds: np.ndarray) -> np.ndarray:
    """Find the frames of a video at some times, or refuse a time that no frame is near to."""
    times = video.timestamps
    found = np.searchsorted((times[1:] + times[:-1]) / 2, seconds)
    off = np.abs(times[found] - seconds)
    if off.max() > 0.5 / video.fps:
        worst = int(off.argmax())
        raise ValueError(
            f"{video.path} has no frame at {seconds[worst]:.3f} s, the nearest is {off[worst]:.3f} s away: the rows of "
            "the dataset and this video do not belong together"
        )
    return found


@torch.inference_mode()
def _described(settings: Settings, gap: int, video: FrameReader, numbers: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return latents (T, M·Dm) and features (T, D) of an episode's frames, as float32."""
    latents, features = [], []
    pairs = FramePairs(settings.net, gap, latents_only=True)
    wanted = np.append(numbers, np.repeat(numbers[-1], gap))
    batch = settings.batcher().size((video.height, video.width))
    for start in range(0, len(wanted), batch):
        frames = upload([*video.get_frames(wanted[start : start + batch])], settings.net.device)
        seen, motion = pairs.push(settings.processor(frames)["pixel_values"])
        features.append(seen.cls.float().cpu())
        if motion is not None:
            latents.append(motion.latents[-1].flatten(1).float().cpu())
    return torch.cat(latents).numpy(), torch.cat(features)[: len(numbers)].numpy()


def _declared(written: bytes, added: Mapping[str, np.ndarray]) -> bytes:
    """Add columns to the features that the `datasets` library wrote down in a file."""
    known = json.loads(written)
    for name, rows in added.items():
        value = {"dtype": "float32", "_type": "Value"}
        known["info"]["features"][name] = {"feature": value, "length": rows.shape[1], "_type": "Sequence"}
    return json.dumps(known).encode()


def _finish(episodes: Episodes, out: Path, made: list[Path], backup: Backup) -> None:
    """Copy all other files, then declare the new columns: from then on the dataset loads."""
    from pyarrow import parquet

    names = filter(_is_new_column, parquet.read_schema(made[0].absolute()).names)
    by_episode = {name: episode_statistics(made, name) for name in names}
    own = {INFO, STATS, *(path.relative_to(out) for path in made)}
    for path in sorted(files_below(episodes.root)):
        below = path.relative_to(episodes.root)
        if _is_episode_table(below):
            _write_episode_table(path, out / below, by_episode, backup)
        elif below not in own:
            _copy(path, out / below, backup)

    columns = {name: aggregate([*statistics.values()]) for name, statistics in by_episode.items()}
    if (episodes.root / STATS).exists():
        known = read_json(episodes.root / STATS, REMEDY)
        backup.write_json(out / STATS, {**known, **columns})
    declared = {
        name: {"dtype": "float32", "shape": [len(stats["mean"])], "names": None} for name, stats in columns.items()
    }
    backup.write_json(out / INFO, {**episodes.info, "features": {**episodes.info["features"], **declared}})


def _write_episode_table(
    source: Path, target: Path, columns: Mapping[str, Mapping[int, Statistics]], backup: Backup
) -> None:
    """Copy a file of `meta/episodes`, with the statistics of the new columns."""
    import pyarrow as pa
    from pyarrow import parquet

    stream = pa.BufferOutputStream()
    parquet.write_table(with_statistics(parquet.read_table(source.absolute()), columns), stream)
    contents = stream.getvalue().to_pybytes()
    if target.is_file() and target.read_bytes() == contents:
        return

    target.parent.mkdir(parents=True, exist_ok=True)
    if not _is_copy(source, target):
        backup.move(target)
    with whole_file(target) as temporary:
        temporary.write_bytes(contents)


def _copy(source: Path, target: Path, backup: Backup) -> None:
    """Copy a file, unless there is a copy. A hard link is none, since editing it would change the original."""
    if not _is_copy(source, target):
        backup.move(target)
    elif not source.samefile(target) or source.resolve() == target.resolve():  # or the user's own symbolic link
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    with whole_file(target) as temporary:
        shutil.copyfile(source, temporary)
