"""Write a pack shard by shard in worker processes. Packing can be resumed after any process is killed."""

from __future__ import annotations

import logging
import os
import signal
import time
import traceback
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from importlib import metadata
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import numpy as np
from filelock import FileLock, Timeout

from midway_hub._utils.deletion import delete_tree
from midway_hub._utils.files import no_empty_folder
from midway_hub._utils.reuse import IDENTITY, claim, files_identity, settings_changes
from midway_hub._utils.version import __version__
from midway_hub.media.finding import entries
from midway_hub.media.sources import StrPath, find_sources
from midway_hub.media.video import VideoError, open_video
from midway_hub.training.data.packs.forecast import (
    Forecast,
    check_room,
    forecast_files,
    free_bytes,
    read_headers,
    usable_cores,
)
from midway_hub.training.data.packs.forms import WRITERS, ShardWriter, decode_resized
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
    frames_to_keep,
    packed_size,
)

logger = logging.getLogger("midway_hub")

_MIN_SHARDS = 64  # a shard gets at most this fraction (1/64) of the videos, rounded up
_MAX_LISTED = 5  # files named in an error message
_SHRINK_ADVICE = "form=h264, a lower quality or short_side, every=2, or a frame budget (max_frames)"

Task = TypeVar("Task")
Result = TypeVar("Result")


@dataclass(frozen=True)
class PackProgress:
    """Progress of packing. The counts include the shards that earlier runs finished."""

    files_total: int
    bytes_expected: int
    files_done: int = 0
    frames: int = 0
    bytes: int = 0
    rejected: tuple[Rejected, ...] = ()

    def after(self, step: Step) -> PackProgress:
        """Return the progress with one more step added."""
        return replace(
            self,
            files_done=self.files_done + step.files,
            frames=self.frames + step.frames,
            bytes=self.bytes + step.bytes,
            rejected=self.rejected + step.rejected,
        )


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
    progress: Callable[[PackProgress], None] | None = None,
) -> PackReport:
    """Pack videos into a folder that `PackSource` reads. Repeat the call to resume an interrupted run.

    Finished shards that are intact are kept, and all others are written. The content of a shard depends only on the
    videos and the settings, not on the number of processes or on where an earlier run stopped.

    Args:
        videos: Anything that `midway_hub.media.sources.find_sources` accepts.
        out: The pack's folder.
        progress: Called after every frame and every video.

    Raises:
        PackError: The folder contains a different pack or other files, another process is packing into it, the disk is
            too full, too many videos are unreadable, or a worker died.
    """
    settings = settings or PackSettings()
    started = time.monotonic()
    files = find_videos(videos, Path(out))
    folder = PackFolder(Path(out))
    with _lock_folder(folder):
        # Assign the videos to shards, in the order of the first run
        info = _load_or_plan(folder, files, settings)
        paths = dict(files)
        per_shard = info.videos_per_shard
        ordered = [(name, paths[name]) for name, _ in info.videos]
        tasks = [
            ShardTask(
                folder=folder.path,
                number=number,
                videos=tuple(ordered[number * per_shard : (number + 1) * per_shard]),
                settings=settings,
            )
            for number in range(info.shards)
        ]

        # Write the shards, and stop as soon as too many videos are rejected
        done = PackProgress(files_total=len(files), bytes_expected=info.bytes_expected)
        shards_kept = 0
        with closing(run_tasks(make_shard, tasks, settings.processes or usable_cores())) as steps:
            for step in steps:
                done = done.after(step)
                shards_kept += step.kept
                if progress:
                    progress(done)
                if step.rejected:
                    reasons = [f"{video.file}: {video.reason}" for video in done.rejected]
                    advice = "raise the limit to resume, or fix or remove them and choose another folder"
                    _check_rejected(reasons, len(files), settings, advice)

    return PackReport(
        folder=folder.path,
        videos=len(files) - len(done.rejected),
        frames=done.frames,
        bytes=done.bytes,
        rejected=tuple(sorted(done.rejected, key=lambda rejected: rejected.file)),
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

    sources = find_sources(inputs, kinds=("video",))
    if str(sources.left_out):
        logger.warning("%s: %s", ", ".join(map(str, inputs)), sources.left_out)
    return [(source.name, str(source.paths[0].absolute())) for source in sources.items]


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
    except (FileExistsError, NotADirectoryError):
        raise PackError(f"{folder.path} is a file, not a folder; choose another output") from None


def _check_rejected(reasons: Sequence[str], num_videos: int, settings: PackSettings, advice: str) -> None:
    """Raise a PackError that lists the unreadable videos, if there are more than `max_rejected` allows."""
    if len(reasons) > settings.max_rejected * num_videos + 1e-9:
        listed = "\n".join(f"  {reason}" for reason in reasons[:_MAX_LISTED])
        raise PackError(
            f"{len(reasons)} of {num_videos} videos cannot be read, more than "
            f"max_rejected={settings.max_rejected:g} allows; {advice}:\n{listed}"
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
        check_room(folder.path, info.bytes_expected, free_bytes(folder.path), PackError, _SHRINK_ADVICE)
        return info

    # A new pack requires an empty folder and enough disk space
    if other_files := [entry.name for entry in entries(folder.path)]:
        listed = ", ".join(other_files[:_MAX_LISTED])
        raise PackError(f"{folder.path} is not a pack and is not empty ({listed}); choose another folder")
    expected = forecast_files(files, folder.path, settings)
    _, unreadable = read_headers([path for _, path in files], settings)
    _check_rejected(unreadable, len(files), settings, "fix or remove them, or raise the limit")
    logger.info("packing %s", expected.text)
    check_room(folder.path, expected.bytes, expected.free, PackError, _SHRINK_ADVICE)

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


# Shards


class ShardTask(NamedTuple):
    """One shard to write. `videos` has the name and path of each of its videos."""

    folder: Path
    number: int
    videos: tuple[tuple[str, str], ...]
    settings: PackSettings

    def __str__(self) -> str:
        return f"shard {self.number} ({self.videos[0][0]} to {self.videos[-1][0]})"


class Step(NamedTuple):
    """An increment of progress, sent by a worker."""

    files: int = 0  # finished videos, including rejected ones
    frames: int = 0  # stored frames; negative if a partly written video is discarded
    bytes: int = 0
    rejected: tuple[Rejected, ...] = ()
    kept: bool = False  # whether the shard was reused from an earlier run


def make_shard(task: ShardTask) -> Iterator[Step]:
    """Write a shard, yielding progress after every frame. An existing shard is kept if it is intact.

    Raises:
        PackError: The shard cannot be written, or a video has disappeared.
    """
    folder = PackFolder(task.folder)

    # Reuse the shard of an earlier run if its files match its manifest
    with suppress(PackError):  # the manifest is missing or damaged
        existing = folder.manifest(task.number)
        if not any(folder.check_files(existing)):
            frames = sum(video.rows[1] - video.rows[0] for video in existing.videos)
            size = sum(file.bytes for file in existing.files.values())
            yield Step(files=len(task.videos), frames=frames, bytes=size, rejected=tuple(existing.rejected), kept=True)
            return

    # The manifest marks a shard as finished, so it is deleted first and written last
    videos: list[PackedVideo] = []
    rows: list[np.ndarray] = [np.empty(0, ROW_DTYPE)]
    rejected: list[Rejected] = []
    manifest_name = folder.shard_file(task.number, "json")
    try:
        (folder.path / manifest_name).unlink(missing_ok=True)
        with closing(WRITERS[task.settings.form](folder, task.number, task.settings)) as writer:
            for name, path in task.videos:
                result = yield from _pack_video(writer, name, path, sum(map(len, rows)), task.settings)
                if isinstance(result, Rejected):
                    rejected.append(result)
                else:
                    videos.append(result[0])
                    rows.append(result[1])
            files = writer.finish() | folder.write_rows(task.number, np.concatenate(rows))
            folder.write(manifest_name, Manifest(files=files, videos=videos, rejected=rejected).to_bytes())
    except OSError as error:
        raise PackError(
            f"the pack could not be written: {error.strerror or error}. Finished shards are kept; free some space and "
            "run again to resume"
        ) from error


def _pack_video(
    writer: ShardWriter, name: str, path: str, first_row: int, settings: PackSettings
) -> Generator[Step, None, tuple[PackedVideo, np.ndarray] | Rejected]:
    """Write one video and return its manifest entry and index rows. A damaged video is discarded entirely."""
    frames = size = 0
    try:
        try:
            reader = open_video(path, reader=settings.reader, num_threads=1)
        except OSError as error:
            raise PackError(f"{path} can no longer be read: {error}; restore it and run again to resume") from error
        with reader:
            numbers = frames_to_keep(reader.timestamps, settings)
            if numbers.size < 2:
                detail = f"but these settings keep {numbers.size} of its {len(reader)}"
                raise VideoError(f"{path}: a pair needs two frames, {detail}")

            writer.begin(name, packed_size(reader.width, reader.height, settings), run=numbers.shape[1])
            for image, number, seconds in decode_resized(reader, numbers.ravel(), settings):
                frame_bytes = writer.add(image, number, seconds)
                frames += 1
                size += frame_bytes
                yield Step(frames=1, bytes=frame_bytes)
    except VideoError as error:
        writer.discard()
        rejected = Rejected(name, str(error).removeprefix(f"{path}: "))
        yield Step(files=1, frames=-frames, bytes=-size, rejected=(rejected,))
        return rejected

    packed = writer.end(first_row)
    yield Step(files=1)
    return packed


# Processes


def run_tasks(work: Callable[[Task], Iterator[Result]], tasks: Sequence[Task], processes: int) -> Generator[Result]:
    """Run `work` on every task in worker processes, and yield the results as they arrive.

    With one process or one task, the work runs in the calling process. Workers are terminated when the iterator is
    closed or a task fails. If the calling process dies, they exit at their next result.

    Raises:
        PackError: A task raised it, a task failed unexpectedly in a worker, or a worker died.
    """
    if min(processes, len(tasks)) <= 1:
        for task in tasks:
            yield from work(task)
        return

    context = get_context("spawn")  # a forked decoder may hang
    pending = iter(tasks)
    workers: dict[Any, tuple[BaseProcess, Task]] = {}  # by connection
    connection: Any
    process: BaseProcess

    def assign_next_task(connection: Any, process: BaseProcess) -> None:
        task = next(pending, None)
        connection.send(task)  # None makes the worker exit
        if task is not None:
            workers[connection] = process, task
            return
        workers.pop(connection, None)
        process.join()
        connection.close()

    try:
        # Start the workers
        for _ in range(min(processes, len(tasks))):
            connection, worker_end = context.Pipe()
            process = context.Process(target=_run_worker, args=(work, worker_end), daemon=True)
            process.start()
            worker_end.close()  # so that the worker's death closes the pipe
            assign_next_task(connection, process)

        # Pass on results, and give each worker a new task when it is done
        while workers:
            for connection in wait(list(workers)):
                process, task = workers[connection]
                try:
                    kind, value = connection.recv()
                except EOFError:
                    process.join()
                    raise PackError(
                        f"the worker for {task} died with exit code {process.exitcode} (-9: killed, often out of "
                        "memory; -11: the video decoder crashed). Finished shards are kept; run again to resume, "
                        "with fewer processes if memory is short"
                    ) from None
                if kind == "error":
                    raise value
                if kind == "result":
                    yield value
                else:
                    assign_next_task(connection, process)
    finally:
        for connection, (process, _) in workers.items():
            process.terminate()
            process.join()
            connection.close()


def _run_worker(work: Callable[[Any], Iterator[Any]], connection: Connection) -> None:
    """Run the tasks that arrive on a connection, and send back ("result" | "done" | "error", value) messages."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # on Ctrl-C, the parent terminates its workers
    with suppress(EOFError, BrokenPipeError, ConnectionResetError):  # the parent has died
        while (task := connection.recv()) is not None:
            try:
                for result in work(task):
                    connection.send(("result", result))
                connection.send(("done", None))
            except PackError as error:
                connection.send(("error", error))
            except (BrokenPipeError, ConnectionResetError):
                raise
            except Exception:
                connection.send(("error", PackError(f"{task} failed unexpectedly:\n{traceback.format_exc()}")))
