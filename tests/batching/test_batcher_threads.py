"""Which threads read for a batcher, and what it logs when a batch fails beside the device."""

import threading
from contextvars import ContextVar

import numpy as np
import pytest
import torch
from video_clips import write_clip

from midway_hub.batching import Batcher
from midway_hub.batching.readers import read_in_order
from midway_hub.batching.workers import parallel_map, with_workers
from midway_hub.media.inputs import open_clip
from midway_hub.media.video.pyav_reader import PyAVReader
from midway_hub.models.processing.validation import need_finite

CPU = torch.device("cpu")
TIMEOUT = 60  # seconds, only to catch a hang


@pytest.fixture
def overlapping():
    """A batcher that takes the path of a CUDA device."""
    batcher = Batcher(CPU, 2)
    batcher._overlaps = True
    return batcher


@pytest.mark.parametrize("read_ahead", [False, True])
def test_one_thread_decodes_a_video(tmp_path, monkeypatch, read_ahead):
    decoding, read = set(), PyAVReader._read

    def recording(self, numbers):
        decoding.add(threading.current_thread())
        return read(self, numbers)

    monkeypatch.setattr(PyAVReader, "_read", recording)
    with open_clip(write_clip(tmp_path / "clip.mp4", 12)) as clip:
        frames = Batcher(CPU, 2, read_ahead=read_ahead).decode_ahead(clip)
        assert [frame.origin.frame for frame in frames] == [*range(12)]
    (thread,) = decoding
    assert (thread is not threading.current_thread()) == read_ahead


@pytest.mark.parametrize(("side", "waiting"), [(64, 4), (5000, 1)])
def test_large_frames_wait_only_a_batch_at_a_time(monkeypatch, side, waiting):
    rooms = []

    def recording(sources, room, **options):
        return read_in_order(sources, lambda item: rooms.append(room(item)) or rooms[-1], **options)

    monkeypatch.setattr("midway_hub.batching.clips.read_in_order", recording)
    with open_clip([np.zeros((side, side, 3), np.uint8)] * 2) as clip:
        assert len(list(Batcher(CPU, 1, read_ahead=True).decode_ahead(clip))) == 2
    assert rooms[0].ahead == waiting


def test_ctrl_c_does_not_wait_for_a_stalled_read(tmp_path, monkeypatch):
    for module in ("batching.readers", "media.video.reader"):
        monkeypatch.setattr(f"midway_hub.{module}.READ_TIMEOUT", 0.01)
    has_stalled, may_return, has_returned = (threading.Event() for _ in range(3))
    read = PyAVReader._read

    def stall(self, numbers):
        if numbers[0] > 0:
            has_stalled.set()
            may_return.wait(TIMEOUT)
            has_returned.set()
        return read(self, numbers)

    def interrupt(frames):
        next(frames)
        assert has_stalled.wait(TIMEOUT)
        raise KeyboardInterrupt

    monkeypatch.setattr(PyAVReader, "_read", stall)
    with pytest.raises(KeyboardInterrupt), open_clip(write_clip(tmp_path / "clip.mp4", 12)) as clip:
        next(Batcher(CPU, 8, read_ahead=True).map_clip(interrupt, clip))
    assert not has_returned.is_set()
    may_return.set()


def test_workers_see_the_callers_context(threads):
    threads(2)
    variable = ContextVar("variable", default="unset")
    together = threading.Barrier(2, timeout=TIMEOUT)

    def work(_):
        together.wait()
        return variable.get()

    variable.set("set")
    clip = open_clip(np.zeros((8, 4, 4, 3), np.uint8))
    assert [*with_workers(parallel_map(work, range(2)), clip, CPU)] == ["set", "set"]


def test_repeated_batches_log_each_cause_once(overlapping, caplog):
    attempted = set()

    def fail_at_first(batch):
        if batch[0] not in attempted:
            attempted.add(batch[0])
            raise KeyError("absent") if batch[0] == 4 else RuntimeError("illegal stream")
        return batch

    assert [*overlapping.map(fail_at_first, range(8), lambda _: [(1, 1)])] == [*range(8)]
    first, second = caplog.messages
    assert "RuntimeError: illegal stream" in first
    assert "KeyError" in second


def test_failed_check_is_logged_and_raised(overlapping, caplog):
    def checked(batch):
        need_finite(torch.tensor(batch), "the flow")
        return batch

    results = overlapping.map(checked, [0.0, 1.0, 2.0, float("nan")], lambda _: [(1, 1)])
    assert [next(results) for _ in range(3)] == [0, 1, 2]
    assert len(caplog.messages) == 1
    with pytest.raises(ValueError, match="the flow"):
        next(results)
