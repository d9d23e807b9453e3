"""The shard cache: it keeps its size limit with concurrent writers, and never serves a partly written file."""

import hashlib
import multiprocessing
import os
import signal
import time
from pathlib import Path

import pytest
from filelock import FileLock

from midway_hub.training.data.shards.remote import ShardCache, ShardError, cache_key

SIZE, LIMIT = 100_000, 450_000


def content(number: int) -> bytes:
    return hashlib.sha256(str(number).encode()).digest() * (SIZE // 32)


def get(cache: ShardCache, number: int, *, sized: bool = True, pause: float = 0.0) -> bytes:
    """Read a file of the cache, written a tenth at a time."""

    def write(file, room):
        data = content(number)
        for start in range(0, len(data), len(data) // 10):
            room(min(len(data), start + len(data) // 10))
            file.write(data[start : start + len(data) // 10])
            time.sleep(pause)

    with cache.open(cache_key(number), str(number), len(content(number)) if sized else None, write) as file:
        return file.read()


def held(folder: Path) -> int:
    """Bytes of all files that are there at a moment."""
    folder.mkdir(exist_ok=True)
    with FileLock(folder / "lock"):
        return sum(path.stat().st_size for path in folder.glob("*") if path.suffix != ".failed")


def read_many(folder: Path, seed: int) -> None:
    cache = ShardCache(folder, LIMIT)
    for turn in range(30):
        number = (seed + turn * (seed + 1)) % 9
        if get(cache, number, sized=seed % 2 == 0, pause=0.0005) != content(number):
            os._exit(1)


def die_writing(folder: Path) -> None:
    def write(file, room):
        file.write(b"half")
        file.flush()
        os.kill(os.getpid(), signal.SIGKILL)

    ShardCache(folder, LIMIT).open(cache_key(1), "1", len(content(1)), write)


@pytest.fixture
def start():
    """Start processes without torch; they are ended with the test."""
    context = multiprocessing.get_context("fork")
    started = []

    def start_one(work, *arguments):
        process = context.Process(target=work, args=arguments)
        process.start()
        started.append(process)
        return process

    yield start_one
    for process in started:
        process.kill()
        process.join()


def test_least_recently_used_is_evicted(tmp_path):
    cache = ShardCache(tmp_path, LIMIT)
    for number in (0, 1, 2, 3, 0, 4):
        assert get(cache, number) == content(number)
        time.sleep(0.01)
    assert sorted(path.stem for path in tmp_path.glob("*.whole")) == sorted(map(cache_key, (0, 2, 3, 4)))


@pytest.mark.whole
def test_concurrent_processes_respect_size_limit(tmp_path, start):
    folder = tmp_path / "cache"
    running = [start(read_many, folder, seed) for seed in range(4)]
    most = 0
    while any(process.is_alive() for process in running):
        most = max(most, held(folder))
        time.sleep(0.002)
    assert [process.exitcode for process in running] == [0] * 4
    assert 3 * SIZE < most <= LIMIT


def test_partial_file_is_never_read(tmp_path, start):
    process = start(die_writing, tmp_path)
    process.join()
    assert process.exitcode == -signal.SIGKILL
    assert (tmp_path / f"{cache_key(1)}.partial").exists()
    cache = ShardCache(tmp_path, LIMIT)
    assert cache.lookup(cache_key(1)) is None
    for number in (2, 3, 4, 5):  # its room is made free
        get(cache, number)
    assert not (tmp_path / f"{cache_key(1)}.partial").exists()
    assert get(cache, 1) == content(1)


def test_eviction_spares_other_files(tmp_path):
    others = [tmp_path / name for name in ("train.list", "video.partial", "jobs.failed")]
    for file in others:
        file.write_text("mine")
    cache = ShardCache(tmp_path, SIZE + 10)
    get(cache, 0)
    get(cache, 1)
    cache.forget_failures()
    assert all(file.exists() for file in others)


def test_evicted_open_file_stays_readable(tmp_path):
    cache = ShardCache(tmp_path, SIZE + 10)
    get(cache, 0)
    with cache.lookup(cache_key(0)) as file:
        get(cache, 1)
        assert cache.lookup(cache_key(0)) is None
        assert file.read() == content(0)


@pytest.mark.parametrize("sized", [True, False])
def test_file_larger_than_cache_raises(tmp_path, sized):
    with pytest.raises(ShardError, match=r"7: is .* GiB, .*data.cache_gib=") as told:
        get(ShardCache(tmp_path, SIZE // 2), 7, sized=sized)
    assert not told.value.passing
    assert held(tmp_path) < 200


def test_recent_failure_is_not_retried(tmp_path):
    cache, calls = ShardCache(tmp_path, LIMIT), []

    def write(file, room):
        calls.append(1)
        raise ShardError("far.tar", "was not found")

    for _ in range(3):
        with pytest.raises(ShardError, match=r"far.tar: was not found"):
            cache.open(cache_key(), "far.tar", 10, write)
    assert len(calls) == 1
    cache.forget_failures()
    with pytest.raises(ShardError):
        cache.open(cache_key(), "far.tar", 10, write)
    assert len(calls) == 2


def test_unwritable_cache_folder_raises(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ShardError, match=r"0.*cannot be cached.*file/cache.*data.cache"):
        get(ShardCache(tmp_path / "file" / "cache", LIMIT), 0)
