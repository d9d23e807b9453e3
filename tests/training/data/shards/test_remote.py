"""The cache of shards: within its limit whoever writes, and whole files only whoever dies."""

import hashlib
import multiprocessing
import os
import signal
import time
from pathlib import Path

import pytest
from filelock import FileLock

from midway_hub.training.data.shards.remote import ShardCache, ShardError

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

    with cache.opened(f"key{number}", str(number), len(content(number)) if sized else None, write) as file:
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

    ShardCache(folder, LIMIT).opened("key1", "1", len(content(1)), write)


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


def test_what_was_not_used_for_longest_goes_first(tmp_path):
    cache = ShardCache(tmp_path, LIMIT)
    for number in (0, 1, 2, 3, 0, 4):
        assert get(cache, number) == content(number)
        time.sleep(0.01)
    assert sorted(path.stem for path in tmp_path.glob("*.whole")) == ["key0", "key2", "key3", "key4"]


@pytest.mark.whole
def test_many_processes_stay_within_the_limit_and_read_whole_files(tmp_path, start):
    folder = tmp_path / "cache"
    running = [start(read_many, folder, seed) for seed in range(4)]
    most = 0
    while any(process.is_alive() for process in running):
        most = max(most, held(folder))
        time.sleep(0.002)
    assert [process.exitcode for process in running] == [0] * 4
    assert 3 * SIZE < most <= LIMIT


def test_what_a_killed_process_left_half_written_is_never_read(tmp_path, start):
    process = start(die_writing, tmp_path)
    process.join()
    assert process.exitcode == -signal.SIGKILL
    assert (tmp_path / "key1.partial").exists()
    cache = ShardCache(tmp_path, LIMIT)
    assert cache.found("key1") is None
    for number in (2, 3, 4, 5):  # its room is made free
        get(cache, number)
    assert not (tmp_path / "key1.partial").exists()
    assert get(cache, 1) == content(1)


def test_an_open_file_can_be_read_after_it_has_gone(tmp_path):
    cache = ShardCache(tmp_path, SIZE + 10)
    get(cache, 0)
    with cache.found("key0") as file:
        get(cache, 1)
        assert cache.found("key0") is None
        assert file.read() == content(0)


@pytest.mark.parametrize("sized", [True, False])
def test_what_is_larger_than_the_cache_is_told(tmp_path, sized):
    with pytest.raises(ShardError, match=r"7: is .* GiB, .*data.cache_gib=") as told:
        get(ShardCache(tmp_path, SIZE // 2), 7, sized=sized)
    assert not told.value.passing
    assert held(tmp_path) < 200


def test_a_failure_is_told_at_once_for_a_while(tmp_path):
    cache, calls = ShardCache(tmp_path, LIMIT), []

    def write(file, room):
        calls.append(1)
        raise ShardError("far.tar", "was not found")

    for _ in range(3):
        with pytest.raises(ShardError, match=r"far.tar: was not found"):
            cache.opened("key", "far.tar", 10, write)
    assert len(calls) == 1
    cache.forget_failures()
    with pytest.raises(ShardError):
        cache.opened("key", "far.tar", 10, write)
    assert len(calls) == 2


def test_a_folder_that_cannot_be_written_is_told(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ShardError, match=r"0.*cannot be cached.*file/cache.*data.cache"):
        get(ShardCache(tmp_path / "file" / "cache", LIMIT), 0)
