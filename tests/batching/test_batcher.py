"""Batches of frames: grouping, errors, running out of memory, and batches that span clips."""

import threading
import weakref
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import midway_hub as mh
from midway_hub.batching import Batcher, HostRows, Row, gather, mark_first, timing, upload
from midway_hub.batching.batcher import _count_readers
from midway_hub.batching.readers import read_in_order
from midway_hub.inference.core.models import get_estimator, get_model
from midway_hub.inference.flow import function as flow
from midway_hub.inference.masks.per_frame import SegmentOptions
from midway_hub.inference.segmentation import function as segmentation
from midway_hub.media.clip import Frame, FrameOrigin
from midway_hub.media.inputs import open_clip
from midway_hub.models.running.flow import FlowEstimator

CPU = torch.device("cpu")


def small(item):
    return [(4, 4)]


def clip_of(*values):
    """Yield frames that are filled with one value each; an exception among the values is raised."""
    for number, value in enumerate(values):
        if isinstance(value, Exception):
            raise value
        yield Frame(FrameOrigin(None, number, 0.0), np.full((4, 4, 3), value, np.uint8))


def values_task(batcher, batches):
    """Return a task whose result is a frame's value. It notes its batches, and refuses the value 13."""

    def read(frames):
        values = [int(frame.pixels[0, 0, 0]) for frame in frames]
        batches.append(values)
        if 13 in values:
            raise ValueError("13")
        return values

    return lambda marked: batcher.map(read, (frame for _, frame in marked), small)


def outcome(results):
    values = []
    try:
        for _, value in results:
            values.append(value)
    except (OSError, ValueError) as error:
        values.append(type(error))
    return values


@pytest.fixture(scope="module")
def frames():
    with mh.open_video(mh.sample_clip()) as video:
        return video.get_frames(range(60, 67))[:, ::4, ::8].copy()


def test_batch_ends_where_the_size_changes():
    lengths = Batcher(CPU, 3).map(lambda batch: [len(batch)] * len(batch), [1, 1, 1, 1, 2, 2], lambda side: [(side, 1)])
    assert list(lengths) == [3, 3, 3, 1, 2, 2]


def test_default_size_follows_frames_and_device():
    assert [Batcher(CPU).size(size) for size in ((180, 320), (360, 640), (1080, 1920))] == [8, 2, 1]
    assert Batcher(torch.device("mps")).size((180, 320)) == 32
    assert Batcher(CPU, 20).size((1080, 1920)) == 20


@pytest.mark.parametrize("batch", [0, -1, 1.5, True, "2"])
@pytest.mark.parametrize("task", ["flow", "segment", "track", "segment_motion", "embed", "motion", "embed_clip"])
def test_invalid_batch(frames, task, batch):
    with pytest.raises(ValueError, match=f"batch.*{batch}"):
        getattr(mh, task)(frames, model="midway_pico", batch=batch)


def test_out_of_memory_halves_the_batch(caplog):
    attempts = []

    def fits_two(batch):
        attempts.append(len(batch))
        if len(batch) > 2:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return batch

    assert list(Batcher(CPU, 8).map(fits_two, range(12), small)) == list(range(12))
    assert attempts == [8, 4, 2, 2, 2, 2, 2, 2]
    assert len(caplog.records) == 2


def test_flow_goes_on_when_memory_runs_out(frames, monkeypatch):
    expected = mh.flow(frames, batch=2).flow
    estimate = FlowEstimator.flow

    def fits_two(self, source, target):
        if len(source.pixels) > 2:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return estimate(self, source, target)

    monkeypatch.setattr(FlowEstimator, "flow", fits_two)
    np.testing.assert_allclose(mh.flow(frames, batch=8).flow, expected, atol=1e-2)


def test_one_frame_that_does_not_fit_raises():
    def never_fits(batch):
        raise torch.OutOfMemoryError("CUDA out of memory")

    with pytest.raises(torch.OutOfMemoryError):
        list(Batcher(CPU, 4).map(never_fits, range(4), small))


@pytest.fixture(params=[0, 1, 4], ids="{} readers".format)
def read_ahead(request, monkeypatch):
    """The caller reads, or one thread as beside a CPU, or several as beside a GPU."""
    monkeypatch.setattr("midway_hub.batching.batcher._count_readers", lambda device: request.param)
    return bool(request.param)


def test_batches_span_clips(read_ahead):
    batcher = Batcher(CPU, 4, read_ahead=read_ahead)
    batches = []
    clips = [clip_of(1, 2, 3), clip_of(), clip_of(4, 5), clip_of(6)]
    assert [*map(outcome, batcher.map_clips(values_task(batcher, batches), clips))] == [[1, 2, 3], [], [4, 5], [6]]
    assert batches == [[1, 2, 3, 4], [5, 6]]


@pytest.mark.parametrize("batch", [1, 3, 16])
def test_broken_clips_fail_alone(batch, read_ahead):
    batcher = Batcher(CPU, batch, read_ahead=read_ahead)
    clips = [(OSError(),), (1, 2, OSError()), (3, 13, 4, 5, 6), (13,), (OSError(),), (7, 8), (13, 9)]
    outcomes = [*map(outcome, batcher.map_clips(values_task(batcher, []), (clip_of(*values) for values in clips)))]
    assert outcomes == [[OSError], [1, 2, OSError], [3, ValueError], [ValueError], [OSError], [7, 8], [ValueError]]


@pytest.mark.parametrize(
    ("device", "cores", "environment", "expected"),
    [
        ("cpu", 64, {}, 1),
        ("mps", 1, {}, 1),
        ("mps", 6, {}, 5),
        ("mps", 64, {}, 8),
        ("mps", 16, {"TORCHELASTIC_RUN_ID": "a", "WORLD_SIZE": "8", "LOCAL_WORLD_SIZE": "4"}, 3),
    ],
)
def test_readers_follow_the_share_of_cores(monkeypatch, device, cores, environment, expected):
    monkeypatch.setattr("os.process_cpu_count", lambda: cores)
    monkeypatch.setattr("os.environ", environment)
    assert _count_readers(torch.device(device)) == expected


@pytest.mark.parametrize("slow", ["reading", "device", "writing"])
def test_timing_names_the_slow_stage(read_ahead, slow, monkeypatch):
    clock = threading.local()  # each thread's own, which only the slow stage advances
    monkeypatch.setattr(timing, "time", SimpleNamespace(perf_counter=lambda: vars(clock).get("now", 0.0)))
    seconds = {"reading": 1, "device": 1, "writing": 1, slow: 3}

    def spend(stage, items):
        for item in items:
            clock.now = vars(clock).get("now", 0.0) + seconds[stage]
            yield item

    if read_ahead:  # the caller's wait for a thread
        monkeypatch.setattr(
            "midway_hub.batching.clips.read_in_order",
            lambda *args, **options: spend("reading", read_in_order(*args, **options)),
        )
    sources = [spend("reading", clip_of(*range(5))) for _ in range(2)]
    with timing.timed(record := timing.Timing()):
        for results in Batcher(CPU, 2, read_ahead=read_ahead).map_clips(lambda each: spend("device", each), sources):
            list(spend("writing", results))
    assert (record.frames, record.limit) == (10, slow)


def test_abandoned_clip_is_not_read_to_its_end():
    batcher = Batcher(CPU, 2)
    batches = []
    clips = batcher.map_clips(values_task(batcher, batches), [clip_of(*range(20, 100)), clip_of(1)])
    next(next(clips))
    assert outcome(next(clips)) == [1]
    assert len(batches) <= 3


def test_closing_ends_the_decoding_thread_and_the_clip():
    readers = []

    def video():
        try:
            yield from clip_of(*range(20, 100))
        finally:
            readers.append("closed")

    batcher = Batcher(CPU, 2, read_ahead=True)
    threads = set(threading.enumerate())
    results = batcher.map_clip(values_task(batcher, []), video())
    next(results)
    assert set(threading.enumerate()) > threads
    results.close()
    assert set(threading.enumerate()) <= threads
    assert readers == ["closed"]


def test_pairs_stay_inside_their_clips():
    batcher = Batcher(CPU, 3)
    marked = [*mark_first([1, 2, 3, 4]), *mark_first([10]), *mark_first([20, 21])]
    pairs = batcher.map_pairs(
        lambda sources, targets: zip(sources.tolist(), targets.tolist(), strict=True),
        batcher.map_rows(torch.tensor, marked, small),
    )
    assert list(pairs) == [None, (1, 2), (2, 3), (3, 4), None, None, (20, 21)]


def test_gather_joins_nested_batches():
    @dataclass
    class Record:
        maps: dict
        size: tuple

    first, second = (Record({"a": (torch.arange(start, start + 3),)}, (4, 4)) for start in (0, 10))
    joined = gather([Row(first, 2, 3, ()), Row(second, 0, 3, ()), Row(second, 2, 3, ())])
    assert joined.maps["a"][0].tolist() == [2, 10, 12]
    assert joined.size == (4, 4)
    assert gather([Row(first, position, 3, ()) for position in range(3)]) is first


def test_upload_keeps_uint8_and_mixes_kinds(frames):
    assert upload(list(frames[:2]), CPU).dtype == torch.uint8
    expected = torch.from_numpy(frames[0]).movedim(-1, 0) / 255
    mixed = upload([frames[0], frames[0].astype(np.float32) / 255, expected], CPU)
    torch.testing.assert_close(mixed, expected.expand(3, -1, -1, -1))


def test_downloaded_rows_do_not_keep_the_batch():
    assert all(row.base is None for row in HostRows(torch.zeros(3, 2)))


@pytest.mark.parametrize(
    ("task", "options"),
    [
        ("flow", {"bidirectional": True}),
        ("segment", {"model": "midway_pico", "keyframes": 4, "confidence": True}),
        ("motion", {"model": "midway_pico", "size": 64}),
        ("flow", {"model": "midway_pico", "bidirectional": True}),
        ("flow", {"model": "midway_pico_flow"}),
        ("segment", {"model": "midway_pico"}),
        ("segment_motion", {"model": "midway_pico", "size": 64, "keyframes": 3, "method": "features"}),
        ("embed", {"model": "midway_pico", "size": 64}),
        ("embed_clip", {"model": "midway_pico", "size": 64}),
    ],
)
@pytest.mark.matrix(keep=3)
def test_results_do_not_depend_on_the_batch(frames, task, options):
    results = [getattr(mh, task)(frames, batch=batch, **options) for batch in (1, 3)]
    alone, batched = ({"": np.asarray(each)} if isinstance(each, np.ndarray) else each._arrays() for each in results)
    for name in alone:
        assert np.isclose(batched[name], alone[name], atol=1e-3).mean() > 0.999, name


@pytest.mark.whole
@pytest.mark.parametrize("model", [None, "midway_pico_flow"])  # the latter starts from the previous pair's flow
def test_flow_does_not_depend_on_other_clips(frames, model):
    net, _ = get_estimator(model, "cpu")
    clips = [frames[:3], frames[:3:-1], frames[:2, :48]]
    together = [[pair.flow for pair in results] for results in flow.predict_clips(net, map(open_clip, clips))]
    for clip, flows in zip(clips, together, strict=True):
        np.testing.assert_allclose(flows, mh.flow(clip, model=model, batch=1).flow, atol=1e-3)


@pytest.mark.whole
def test_labels_are_not_carried_to_another_clip(frames):
    net, _ = get_model("midway_pico", "cpu")
    clips = [frames[:3], frames[3:]]  # flow would link them
    segmented = segmentation.predict_clips(net, map(open_clip, clips), SegmentOptions(keyframes=5))
    together = [[frame.labels for frame in results] for results in segmented]
    for clip, labels in zip(clips, together, strict=True):
        assert (labels == mh.segment(clip, model=net, keyframes=5).labels).mean() > 0.999


@pytest.mark.parametrize("task", ["segment", "embed", "motion"])
def test_a_camera_gets_each_result_before_the_next_frame(frames, task):
    read = []
    camera = (read.append(frame) or frame for frame in frames[:4])
    results = getattr(mh, task)(camera, model="midway_pico", size=32, stream=True)
    assert [len(read) for _ in results] == ([2, 3, 4] if task == "motion" else [1, 2, 3, 4])


class SmallDevice:
    """A task of two stages, whose second runs out of memory while the first holds more than three frames."""

    def __init__(self):
        self.batcher = Batcher(torch.device("meta"), 8)
        self.live = weakref.WeakValueDictionary()

    def prepare(self, frames):
        values = torch.tensor([int(frame.pixels[0, 0, 0]) for frame in frames])
        self.live[id(values)] = values
        return values

    def estimate(self, sources, targets):
        if sum(map(len, self.live.values())) > 3 or 99 in targets:
            raise RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`")
        return (10 * sources + targets).tolist()

    def __call__(self, marked):
        return self.batcher.map_pairs(self.estimate, self.batcher.map_rows(self.prepare, marked, small))


def test_clip_starts_again_with_smaller_batches():
    task = SmallDevice()
    clips = task.batcher.map_clips(task, [clip_of(1, 2, 3, 4, 5), clip_of(6, 7)])
    assert [[value for _, value in clip] for clip in clips] == [[None, 12, 23, 34, 45], [None, 67]]

    task = SmallDevice()
    clip = open_clip([frame.pixels for frame in clip_of(1, 2, 3, 4, 5)])
    assert [*task.batcher.run_on_clip(lambda frames: task(mark_first(frames)), clip)] == [None, 12, 23, 34, 45]


def test_failure_holds_no_memory():
    task = SmallDevice()
    with pytest.raises(RuntimeError, match="ALLOC_FAILED") as caught:
        [*task.batcher.map_clip(task, clip_of(1, 99))]
    assert caught.value
    assert not task.live


def test_large_frames_do_not_shrink_the_batches_of_small_ones():
    def lengths(sides):
        if sum(sides) > 64:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return [len(sides)] * len(sides)

    assert [*Batcher(CPU, 4).map(lengths, [64, 64, 8, 8, 8, 8], lambda side: [(side, side)])] == [1, 1, 4, 4, 4, 4]


def test_decoding_goes_on_when_executors_take_no_more_work(monkeypatch):
    results = Batcher(CPU, 2, read_ahead=True).map_clip(iter, clip_of(*range(9)))
    next(results)
    monkeypatch.setattr("concurrent.futures.thread._shutdown", True)  # as when the main thread has ended
    assert [frame.origin.frame for frame, _ in results] == [*range(1, 9)]
