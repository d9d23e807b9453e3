"""Turning videos into a pack, a shard at a time, in processes of which any may die at any time."""

from __future__ import annotations

import logging
import os
import shutil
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

from midway_hub._version import __version__
from midway_hub.apply.sources import StrPath, find_sources
from midway_hub.media.files import changes, no_empty_folder
from midway_hub.media.finding import entries
from midway_hub.media.video import VideoError, open_video
from midway_hub.training.data.packs.forecast import Forecast, check_room, forecast_files, free_bytes, usable_cores
from midway_hub.training.data.packs.forms import WRITERS, ShardWriter, stored_frames
from midway_hub.training.data.packs.layout import (
    FACTS,
    LAYOUT,
    ROW,
    Manifest,
    PackedVideo,
    PackError,
    PackFacts,
    PackFolder,
    PackSettings,
    Rejected,
    frames_to_keep,
    packed_size,
)

logger = logging.getLogger("midway_hub")

_SHARDS_AT_LEAST = 64
_SHOWN = 5
_SMALLER = "form=h264, a lower quality or short_side, every=2, or a frame budget (max_frames)"

Task = TypeVar("Task")
Result = TypeVar("Result")


@dataclass(frozen=True)
class PackProgress:
    """Progress of packing: videos, and frames and bytes that are stored, by earlier runs too."""

    files_total: int
    bytes_expected: int
    files_done: int = 0
    frames: int = 0
    bytes: int = 0
    rejected: tuple[Rejected, ...] = ()

    def after(self, step: Step) -> PackProgress:
        return replace(
            self,
            files_done=self.files_done + step.files,
            frames=self.frames + step.frames,
            bytes=self.bytes + step.bytes,
            rejected=self.rejected + step.rejected,
        )


@dataclass(frozen=True)
class PackReport:
    """A finished pack: its content, the shards made by this run and kept of earlier ones, and the time it took."""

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
    """Pack videos into a folder that `PackSource` reads; the same call resumes a run that was stopped.

    Videos are given as `midway_hub.apply.find_sources` takes them. Shards that are finished and sound are kept, all
    others are made. The content of a shard depends on the videos and settings alone, not on the number of processes nor
    on where an earlier run was stopped.

    Raises:
        PackError: The folder holds another pack or other files, another process packs into it, the disk has no room,
            too many videos cannot be read, or a process died. The message says what to do.
    """
    settings = settings or PackSettings()
    started = time.monotonic()
    files = find_videos(videos, Path(out))
    folder = PackFolder(Path(out))
    with _claimed(folder):
        facts = _begin(folder, files, settings)
        paths, size = dict(files), facts.videos_per_shard
        named = [(name, paths[name]) for name, _ in facts.videos]  # in the order of the first run
        tasks = [
            ShardTask(folder.path, number, tuple(named[number * size : (number + 1) * size]), settings)
            for number in range(facts.shards)
        ]
        done, kept = PackProgress(files_total=len(files), bytes_expected=facts.bytes_expected), 0
        with closing(run_tasks(make_shard, tasks, settings.processes or usable_cores())) as steps:
            for step in steps:
                done, kept = done.after(step), kept + step.kept
                if progress:
                    progress(done)
                if len(done.rejected) > settings.max_rejected * done.files_total + 1e-9:
                    shown = "\n".join(f"  {rejected.file}: {rejected.reason}" for rejected in done.rejected[:_SHOWN])
                    raise PackError(
                        f"{len(done.rejected)} of {done.files_total} videos cannot be read, more than "
                        f"max_rejected={settings.max_rejected:g} allows; fix or remove them, or raise the limit, and "
                        f"run again:\n{shown}"
                    )
    return PackReport(
        folder=folder.path,
        videos=len(files) - len(done.rejected),
        frames=done.frames,
        bytes=done.bytes,
        rejected=tuple(sorted(done.rejected, key=lambda rejected: rejected.file)),
        shards_made=facts.shards - kept,
        shards_kept=kept,
        seconds=time.monotonic() - started,
    )


def forecast(videos: StrPath | Sequence[StrPath], out: StrPath, settings: PackSettings | None = None) -> Forecast:
    """Forecast size, time and reading speed of a pack; writes nothing that stays. Arguments and errors as `pack`."""
    return forecast_files(find_videos(videos, Path(out)), Path(out), settings or PackSettings())


def find_videos(videos: StrPath | Sequence[StrPath], out: Path) -> list[tuple[str, str]]:
    """Return (name, path) of each video to pack; arguments and errors as `pack`."""
    given = [videos] if isinstance(videos, str | os.PathLike) else list(videos)
    for place in map(Path, given):
        if place.is_dir() and out.resolve().is_relative_to(place.resolve()):
            raise PackError(f"the output {out} is inside the input folder {place}; choose another with -o")
    found = find_sources(given, kinds=("video",))
    if str(found.left_out):
        logger.warning("%s: %s", ", ".join(map(str, given)), found.left_out)
    return [(source.name, str(source.paths[0].absolute())) for source in found.items]


@contextmanager
def _claimed(folder: PackFolder) -> Iterator[None]:
    """Make the folder, unless no pack is begun in it; keep other processes out, and remove unfinished parts."""
    lock = folder.path / ".lock"
    try:
        with no_empty_folder(folder.path):
            folder.path.mkdir(parents=True, exist_ok=True)
            with FileLock(lock, timeout=0):
                try:
                    shutil.rmtree(folder.parts, ignore_errors=True)
                    folder.parts.mkdir()
                    yield
                finally:
                    shutil.rmtree(folder.parts, ignore_errors=True)
                    if [*folder.path.iterdir()] == [lock]:
                        with suppress(OSError):  # where files that are open cannot be deleted
                            lock.unlink()
    except Timeout:
        raise PackError(
            f"another process is packing into {folder.path}; wait for it, or choose another folder"
        ) from None
    except (FileExistsError, NotADirectoryError):
        raise PackError(f"{folder.path} is a file, not a folder; choose another output") from None


def _begin(folder: PackFolder, files: list[tuple[str, str]], settings: PackSettings) -> PackFacts:
    """Read the facts of the pack that is there, or plan a new one; refuse other files, and a disk without room."""
    described = [(name, Path(path).stat().st_size) for name, path in files]
    if (folder.path / FACTS).exists():
        facts = folder.facts()
        before, now = facts.settings | {"videos": dict(facts.videos)}, settings.content() | {"videos": dict(described)}
        if changed := changes(before, now):
            raise PackError(
                f"{folder.path} contains a pack with different settings or videos: {changed}. Resume with the "
                "original ones, or choose another folder"
            )
        check_room(folder.path, facts.bytes_expected, free_bytes(folder.path), PackError, _SMALLER)
        return facts
    if others := [entry.name for entry in entries(folder.path)]:
        shown = ", ".join(others[:_SHOWN])
        raise PackError(f"{folder.path} is not a pack and is not empty ({shown}); choose another folder")
    expected = forecast_files(files, folder.path, settings)
    logger.info("packing %s", expected.text)
    check_room(folder.path, expected.bytes, expected.free, PackError, _SMALLER)
    by_size = settings.shard_bytes * len(files) // max(1, expected.bytes)
    facts = PackFacts(
        layout=LAYOUT,
        settings=settings.content(),
        videos=described,
        videos_per_shard=max(1, min(by_size, -(-len(files) // _SHARDS_AT_LEAST))),
        bytes_expected=expected.bytes,
        versions={"midway_hub": __version__, **{name: metadata.version(name) for name in ("av", "pillow")}},
    )
    folder.write(FACTS, facts.encoded())
    return facts


# Shards


class ShardTask(NamedTuple):
    """A shard of a pack, made of the videos (name, path)."""

    folder: Path
    number: int
    videos: tuple[tuple[str, str], ...]
    settings: PackSettings

    def __str__(self) -> str:
        return f"shard {self.number} ({self.videos[0][0]} to {self.videos[-1][0]})"


class Step(NamedTuple):
    """Progress since the last step."""

    files: int = 0  # finished videos, the rejected ones included
    frames: int = 0  # stored; negative where a video turned out bad after its first frames
    bytes: int = 0
    rejected: tuple[Rejected, ...] = ()  # videos left out
    kept: bool = False  # whether an earlier run had made this shard


def make_shard(task: ShardTask) -> Iterator[Step]:
    """Make a shard, reporting every frame, or check and keep one that is finished; a PackError says what went wrong."""
    folder = PackFolder(task.folder)
    with suppress(PackError):  # it is missing or damaged
        finished = folder.manifest(task.number)
        if not any(folder.differences(finished)):
            frames = sum(last - first for first, last in (video.rows for video in finished.videos))
            size = sum(file.bytes for file in finished.files.values())
            yield Step(len(task.videos), frames, size, tuple(finished.rejected), kept=True)
            return
    videos: list[PackedVideo] = []
    rows: list[np.ndarray] = [np.empty(0, ROW)]
    rejected: list[Rejected] = []
    manifest = folder.file_of(task.number, "json")
    try:
        (folder.path / manifest).unlink(missing_ok=True)
        with closing(WRITERS[task.settings.form](folder, task.number, task.settings)) as writer:
            for name, path in task.videos:
                result = yield from _pack_video(writer, name, path, sum(map(len, rows)), task.settings)
                if isinstance(result, Rejected):
                    rejected.append(result)
                else:
                    videos.append(result[0])
                    rows.append(result[1])
            files = writer.finish() | folder.write_rows(task.number, np.concatenate(rows))
            folder.write(manifest, Manifest(files=files, videos=videos, rejected=rejected).encoded())
    except OSError as error:
        raise PackError(
            f"the pack could not be written: {error.strerror or error}. Finished shards are kept; free some space and "
            "run again to resume"
        ) from error


def _pack_video(
    writer: ShardWriter, name: str, path: str, first_row: int, settings: PackSettings
) -> Generator[Step, None, tuple[PackedVideo, np.ndarray] | Rejected]:
    """Store a video, or nothing of it."""
    frames = size = 0
    try:
        try:
            reader = open_video(path, reader=settings.reader, num_threads=1)
        except OSError as error:
            raise PackError(f"{path} can no longer be read: {error}; restore it and run again to resume") from error
        with reader:
            kept = frames_to_keep(reader.timestamps, settings)
            if kept.size < 2:
                seen = f"but these settings keep {kept.size} of its {len(reader)}"
                raise VideoError(f"{path}: a pair needs two frames, {seen}")
            writer.begin(name, packed_size(reader.width, reader.height, settings), run=kept.shape[1])
            for picture, number, seconds in stored_frames(reader, kept.ravel(), settings):
                added = writer.add(picture, number, seconds)
                frames, size = frames + 1, size + added
                yield Step(frames=1, bytes=added)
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
    """Run tasks in several processes, or in this one if `processes` is 1; yields what they yield, as it comes.

    When the iterator is closed, or a task fails, all processes are ended. When this process dies, they end themselves
    at their next result. A PackError is raised if a task raises it, fails unexpectedly, or its process dies.
    """
    if min(processes, len(tasks)) <= 1:
        for task in tasks:
            yield from work(task)
        return
    context, waiting = get_context("spawn"), iter(tasks)  # a forked decoder may hang
    workers: dict[Any, tuple[BaseProcess, Task]] = {}
    connection: Any
    process: BaseProcess

    def give_next(connection: Any, process: BaseProcess) -> None:
        task = next(waiting, None)
        connection.send(task)
        if task is not None:
            workers[connection] = process, task
            return
        workers.pop(connection, None)
        process.join()
        connection.close()

    try:
        for _ in range(min(processes, len(tasks))):
            connection, theirs = context.Pipe()
            process = context.Process(target=_serve, args=(work, theirs), daemon=True)
            process.start()
            theirs.close()  # so that the end of the process ends the connection
            give_next(connection, process)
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
                    give_next(connection, process)
    finally:
        for connection, (process, _) in workers.items():
            process.terminate()
            process.join()
            connection.close()


def _serve(work: Callable[[Any], Iterator[Any]], connection: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends its workers itself
    with suppress(EOFError, BrokenPipeError, ConnectionResetError):  # the parent is gone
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
