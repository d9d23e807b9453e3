"""Write a pack shard by shard in worker processes. Packing can be resumed after any process is killed."""

import logging
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from importlib import metadata
from pathlib import Path

import numpy as np
from filelock import FileLock, Timeout

from midway_hub._utils.files.atomic import no_empty_folder
from midway_hub._utils.files.deletion import delete_tree
from midway_hub._utils.files.listing import entries
from midway_hub._utils.files.reuse import IDENTITY, claim, settings_changes
from midway_hub._utils.messages import some_of
from midway_hub._utils.version import __version__
from midway_hub.media.identity import DECODING_REVISION, files_identity
from midway_hub.media.sources import StrPath, find_clips, training_sources
from midway_hub.media.video import FrameReader, VideoError, open_video
from midway_hub.migrations.revisions import revision_of_release, was_misread
from midway_hub.training.data.packs.forecast import Forecast, check_room, forecast_files, read_headers, usable_cores
from midway_hub.training.data.packs.forms import finish_tar, write_video
from midway_hub.training.data.packs.layout import (
    INFO_FILE,
    LAYOUT_VERSION,
    ROW_DTYPE,
    Manifest,
    PackedVideo,
    PackError,
    PackFolder,
    PackInfo,
    PackSettings,
    Rejected,
    contained_name,
    frames_to_keep,
    packed_size,
)
from midway_hub.training.data.packs.workers import report_progress, run_tasks

logger = logging.getLogger("midway_hub")

_MIN_SHARDS = 64  # a shard gets at most this fraction (1/64) of the videos, rounded up
_SHRINK_ADVICE = "form=h264, a lower quality or short_side, every=2, or a frame budget (max_frames)"


@dataclass(frozen=True)
class PackReport:
    """Summary of a finished pack. This run wrote `shards_made` shards and reused `shards_kept` from earlier runs."""

    folder: Path
    videos: int
    frames: int
    bytes: int
    rejected: tuple[Rejected, ...]
    shards_made: int
    shards_kept: int
    seconds: float


def pack(
    videos: StrPath | Sequence[StrPath],
    out: StrPath,
    settings: PackSettings | None = None,
    *,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> PackReport:
    """Pack videos into a folder that `PackSource` reads. Repeat the call to resume an interrupted run.

    Finished shards that are intact are kept, and all others are written. The content of a shard depends only on the
    videos and the settings, not on the number of processes or on where an earlier run stopped.

    Args:
        videos: Anything that `midway_hub.media.sources.find_clips` accepts.
        out: The pack's folder.
        progress: Called at the start and after every frame, with the number of finished frames and their total. The
            total is estimated from the videos' headers, until the last call.

    Raises:
        PackError: The folder contains a different pack, other files, or videos that an earlier release read wrongly;
            another process is packing into it; the disk is too full; too many videos are unreadable; or a worker died.
    """
    settings = settings or PackSettings()
    started = time.monotonic()
    files = find_videos(videos, Path(out))
    folder = PackFolder(Path(out))
    with _lock_folder(folder):
        # Assign the videos to shards, in the order of the first run
        info = _load_or_plan(folder, files, settings)
        paths = dict(files)
        _check_decoding(folder, info, paths)
        per_shard = info.videos_per_shard
        ordered = [(name, paths[name]) for name, _ in info.videos]
        tasks = [(number, ordered[number * per_shard : (number + 1) * per_shard]) for number in range(info.shards)]

        # Count the frames of all processes
        headers, _ = read_headers([path for _, path in files], settings)
        frames_expected = sum(header.kept for header in headers) * len(files) // max(1, len(headers))
        frames_done = 0

        def advance(frames: int) -> None:
            nonlocal frames_done
            frames_done += frames
            progress(frames_done, max(frames_done, frames_expected))

        # Write the shards, and stop as soon as too many videos are rejected
        manifests = []
        rejected: list[Rejected] = []
        num_packed = 0
        shards_kept = 0
        advance(0)
        work = partial(_make_shard, folder, settings)
        with closing(run_tasks(work, tasks, settings.processes or usable_cores(), advance)) as results:
            for manifest, is_kept in results:
                manifests.append(manifest)
                rejected += manifest.rejected
                num_packed += len(manifest.videos)
                shards_kept += is_kept
                reasons = [f"{video.file}: {video.reason}" for video in rejected]
                advice = "raise the limit to resume, or fix or remove them and choose another folder"
                _check_rejected(reasons, len(files), settings, advice)
        progress(frames_done, frames_done)

    return PackReport(
        folder=folder.path,
        videos=num_packed,
        frames=sum(manifest.frames for manifest in manifests),
        bytes=sum(file.bytes for manifest in manifests for file in manifest.files.values()),
        rejected=tuple(sorted(rejected, key=lambda video: video.file)),
        shards_made=info.shards - shards_kept,
        shards_kept=shards_kept,
        seconds=time.monotonic() - started,
    )


def forecast(videos: StrPath | Sequence[StrPath], out: StrPath, settings: PackSettings | None = None) -> Forecast:
    """Estimate a pack's size, writing time and reading speed. Takes the arguments of `pack`, and leaves no files."""
    return forecast_files(find_videos(videos, Path(out)), Path(out), settings or PackSettings())


def find_videos(videos: StrPath | Sequence[StrPath], out: Path) -> list[tuple[str, str]]:
    """Return the name and absolute path of each video to pack.

    Raises:
        PackError: `out` is inside an input folder.
    """
    inputs = [videos] if isinstance(videos, str | os.PathLike) else list(videos)
    for path in map(Path, inputs):
        if path.is_dir() and out.resolve().is_relative_to(path.resolve()):
            raise PackError(f"the output {out} is inside the input folder {path}; choose another with -o")

    sources = find_clips(inputs, kinds=["video"])
    name = ", ".join(map(str, inputs))
    if str(sources.left_out):
        logger.warning("%s: %s", name, sources.left_out)
    return [(source.name, str(source.paths[0].absolute())) for source in training_sources(sources.items, name)]


@contextmanager
def _lock_folder(folder: PackFolder) -> Iterator[None]:
    """Create and lock the pack's folder, and delete unfinished files on entry and exit.

    A new folder is removed again if no pack was started in it.
    """
    lock = folder.path / ".lock"
    try:
        with no_empty_folder(folder.path):
            folder.path.mkdir(parents=True, exist_ok=True)
            with FileLock(lock, timeout=0):
                try:
                    delete_tree(folder.parts)
                    folder.parts.mkdir()
                    yield
                finally:
                    delete_tree(folder.parts)
                    if [*folder.path.iterdir()] == [lock]:
                        with suppress(OSError):  # some systems cannot delete an open file
                            lock.unlink()
    except Timeout:
        raise PackError(
            f"another process is packing into {folder.path}; wait for it, or choose another folder"
        ) from None
    except FileExistsError, NotADirectoryError:
        raise PackError(f"{folder.path} is a file, not a folder; choose another output") from None


def _check_rejected(reasons: Sequence[str], num_videos: int, settings: PackSettings, advice: str) -> None:
    """Raise a PackError that lists the unreadable videos, if there are more than `max_rejected` allows."""
    if len(reasons) > settings.max_rejected * num_videos + 1e-9:
        listed = some_of(reasons, separator="\n  ")
        raise PackError(
            f"{len(reasons)} of {num_videos} videos cannot be read, more than "
            f"max_rejected={settings.max_rejected:g} allows; {advice}:\n  {listed}"
        )


def _load_or_plan(folder: PackFolder, files: list[tuple[str, str]], settings: PackSettings) -> PackInfo:
    """Read the folder's `pack.json` if it has one; otherwise plan a new pack and write it."""
    video_sizes = [(name, Path(path).stat().st_size) for name, path in files]
    identity = {"files": {name: files_identity([path]) for name, path in files}}

    # Resuming requires the same settings and videos, in any order
    if (folder.path / INFO_FILE).exists():
        info = folder.info()
        claim(
            folder.path / INFO_FILE,
            {"settings": settings.content(), IDENTITY: identity},
            error=PackError,
            advice="use the original settings and videos, or choose another folder",
            compare=lambda stored, request: settings_changes(
                stored["settings"] | {"videos": dict(stored["videos"])},
                request["settings"] | {"videos": dict(video_sizes)},
            ),
        )
        check_room(folder.path, info.bytes_expected, PackError, _SHRINK_ADVICE)
        return info

    # A new pack requires an empty folder and enough disk space
    if other_files := [entry.name for entry in entries(folder.path)]:
        raise PackError(f"{folder.path} is not a pack and is not empty ({some_of(other_files)}); choose another folder")
    expected = forecast_files(files, folder.path, settings)
    _, unreadable = read_headers([path for _, path in files], settings)
    _check_rejected(unreadable, len(files), settings, "fix or remove them, or raise the limit")
    logger.info("packing %s", expected.text)
    check_room(folder.path, expected.bytes, PackError, _SHRINK_ADVICE)

    # Aim for `shard_bytes` per shard, but split small packs into more shards
    limit_by_size = settings.shard_bytes * len(files) // max(1, expected.bytes)
    limit_by_count = -(-len(files) // _MIN_SHARDS)
    info = PackInfo(
        layout=LAYOUT_VERSION,
        settings=settings.content(),
        videos=video_sizes,
        videos_per_shard=max(1, min(limit_by_size, limit_by_count)),
        bytes_expected=expected.bytes,
        versions={"midway_hub": __version__, **{name: metadata.version(name) for name in ("av", "pillow")}},
        identity=identity,
    )
    folder.write(INFO_FILE, info.to_bytes())
    return info


def _check_decoding(folder: PackFolder, info: PackInfo, paths: Mapping[str, str]) -> None:
    """Raise a PackError if finished shards contain videos whose pixels or times have been corrected since."""
    misread = []
    for number in range(info.shards):
        try:
            manifest = folder.manifest(number)
        except PackError:  # the shard will be written anyway
            continue
        revision = revision_of_release(info.versions["midway_hub"]) if manifest.revision is None else manifest.revision
        names = [video.name for video in manifest.videos if was_misread([Path(paths[video.name])], revision)]
        if names:
            misread.append(f"{folder.shard_file(number, 'json')} ({some_of(names)})")
    if misread:
        listed = some_of(misread, separator="\n  ")
        raise PackError(
            f"cannot reuse {folder.path}: an earlier release read some of its videos wrongly. Choose another folder, "
            f"or delete these manifests to pack only their shards again:\n  {listed}"
        )


# Shards


def _make_shard(
    folder: PackFolder, settings: PackSettings, task: tuple[int, list[tuple[str, str]]]
) -> tuple[Manifest, bool]:
    """Write a shard, given its number and the name and path of its videos, unless it exists and is intact.

    Returns:
        Its manifest, and whether it existed.

    Raises:
        PackError: The shard cannot be written, or a video has disappeared.
    """
    number, videos = task
    with suppress(PackError):  # the manifest is missing or damaged
        existing = folder.manifest(number)
        if not any(folder.check_files(existing)):
            report_progress(existing.frames)
            return existing, True

    # The manifest marks a shard as finished, so it is deleted first and written last
    manifest_name = folder.shard_file(number, "json")
    try:
        (folder.path / manifest_name).unlink(missing_ok=True)
        manifest = _write_videos(folder, number, videos, settings)
        folder.write(manifest_name, manifest.to_bytes())
    except OSError as error:
        raise PackError(
            f"the pack could not be written: {error.strerror or error}. Finished shards are kept; free some space and "
            "run again to resume"
        ) from error
    return manifest, False


def _write_videos(folder: PackFolder, shard: int, videos: list[tuple[str, str]], settings: PackSettings) -> Manifest:
    """Write the frames and the index of a shard. A damaged video is left out entirely."""
    tar = folder.shard_file(shard, "tar") if settings.form == "jpeg" else None
    packed = []
    rejected = []
    index = [np.empty(0, ROW_DTYPE)]
    for name, path in videos:
        file = tar or f"videos/{contained_name(name)}.mp4"
        part = folder.part(file)
        part.touch()
        size_before = part.stat().st_size
        try:
            with _open_original(path, settings) as reader:
                runs = frames_to_keep(reader.timestamps, settings)
                if runs.size < 2:
                    raise VideoError(
                        f"a pair needs two frames, but these settings keep {runs.size} of its {len(reader)}"
                    )
                rows, extradata = write_video(part, name, reader, runs.ravel(), settings, report_progress)
        except VideoError as error:
            os.truncate(part, size_before)
            rejected.append(Rejected(name, str(error).removeprefix(f"{path}: ")))
            continue

        first_row = sum(map(len, index))
        width, height = packed_size(reader.width, reader.height, settings)
        index.append(rows)
        packed.append(
            PackedVideo(
                name=name,
                file=file,
                rows=(first_row, first_row + len(rows)),
                run=runs.shape[1],
                width=width,
                height=height,
                extradata=extradata,
            )
        )

    if tar:
        finish_tar(folder.part(tar))
    files = {file: folder.publish(file) for file in ([tar] if tar else [video.file for video in packed])}
    files |= folder.write_rows(shard, np.concatenate(index))
    return Manifest(files=files, videos=packed, rejected=rejected, revision=DECODING_REVISION)


def _open_original(path: str, settings: PackSettings) -> FrameReader:
    try:
        return open_video(path, reader=settings.reader, num_threads=1)
    except OSError as error:
        raise PackError(f"{path} can no longer be read: {error}; restore it and run again to resume") from error
