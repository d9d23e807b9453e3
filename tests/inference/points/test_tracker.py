import gc

import numpy as np
import pytest
import torch
from disc_clips import disc_frames, overlap

import midway_hub as mh
from midway_hub.registry import FLOW_MODEL
from midway_hub.tracking.objects import track as object_track

FRAMES, LABELS = disc_frames([{1: (30 + 4 * n, 30), 2: (120 - 3 * n, 65)} for n in range(4)])
MODELS = [pytest.param("midway_pico", marks=pytest.mark.slow), pytest.param(None, marks=pytest.mark.whole)]


def follow(frames, mask, model):
    tracker = mh.ObjectTracker(model)
    tracker.add(mask=mask)
    return np.stack([tracker.step(frame).mask(1) for frame in frames])


@pytest.mark.whole
@pytest.mark.parametrize("method", ["flow", "similarity"])
def test_point_tracker_equals_track(method):
    expected = mh.track(FRAMES, [(30, 30, 0), (117, 65, 1)], model=FLOW_MODEL, method=method, size=64, progress=False)
    tracker = mh.PointTracker(FLOW_MODEL, method=method, size=64)
    assert tracker.add((30, 30)) == 0
    tracker.step(FRAMES[0])
    assert tracker.add([(117, 65)]) == [1]
    np.testing.assert_allclose([tracker.step(frame).tracks for frame in FRAMES[1:]], expected.tracks[1:], atol=1e-3)


@pytest.mark.whole
@pytest.mark.parametrize(("task", "prompt"), [("track", [(30, 30)]), ("propagate", LABELS[0] == 1)])
@pytest.mark.parametrize(("batch", "frames_read"), [(None, 2), (3, 3)])
def test_stream_is_read_ahead_only_on_request(task, prompt, batch, frames_read):
    camera = iter(FRAMES)
    results = getattr(mh, task)(camera, prompt, model=FLOW_MODEL, size=64, batch=batch, stream=True, progress=False)
    next(results)
    next(results)
    assert len(FRAMES) - len(list(camera)) == frames_read


@pytest.mark.parametrize(("task", "prompt"), [("track", [(30, 30)]), ("propagate", LABELS[0])])
def test_invalid_batch(task, prompt):
    with pytest.raises(ValueError, match=r"batch.*-3"):
        getattr(mh, task)(FRAMES, prompt, model=FLOW_MODEL, batch=-3)


def test_points_are_corrected_and_removed():
    tracker = mh.PointTracker(FLOW_MODEL, size=96)
    assert tracker.step(FRAMES[0]).plot().width >= 160
    wrong, still = tracker.add([(80, 10), (10, 80)])
    tracker.step(FRAMES[0])
    tracker.add((34, 30), id=wrong)
    np.testing.assert_allclose(tracker.step(FRAMES[1]).tracks, [(34, 30), (10, 80)], atol=0.5)
    tracker.remove(still)
    np.testing.assert_allclose(tracker.step(FRAMES[2]).tracks, [(38, 30)], atol=1)
    tracker.remove(wrong)
    assert tracker.step(FRAMES[3]).tracks.shape == (0, 2)


@pytest.mark.parametrize("bars", [0, 24])
def test_points_follow_a_given_flow(bars, monkeypatch):
    noise = np.random.default_rng(0).integers(40, 255, (24, 60, 3), dtype=np.uint8).repeat(4, 0).repeat(4, 1)
    frames = [np.pad(noise[:, 20 * n : 20 * n + 160], ((bars, bars), (0, 0), (0, 0))) for n in range(3)]
    half_size_flow = np.full((48 + bars, 80, 2), (-10.0, 0.0))
    tracker = mh.PointTracker(FLOW_MODEL, size="original")
    monkeypatch.setattr("midway_hub.tracking.points.flow_tracker.StreamingFlow.prepare", None)  # the head must not run
    tracker.add((101, 61))
    tracks = [tracker.step(frame, flow=half_size_flow).tracks[0] for frame in frames]
    np.testing.assert_allclose(tracks, [(101, 61), (81, 61), (61, 61)], atol=0.5)


@pytest.mark.whole
def test_given_and_estimated_flow_take_turns():
    tracker = mh.PointTracker(size=96)
    tracker.add((30, 30))
    tracker.step(FRAMES[0])
    tracker.step(FRAMES[1])
    tracker.step(FRAMES[2], flow=mh.flow(FRAMES[1], FRAMES[2]).flow)
    np.testing.assert_allclose(tracker.step(FRAMES[3]).tracks, [(42, 30)], atol=1)


@pytest.mark.parametrize(
    ("method", "motion", "message"),
    [
        ("flow", {"flow": np.zeros((2, 8, 8))}, r"\(2, 8, 8\)"),
        ("flow", {"flow": [0, 0]}, "list"),
        ("flow", {"flow": np.full((8, 8, 2), np.nan)}, "NaN"),
        ("similarity", {"cut": True}, "similarity"),
    ],
)
def test_invalid_motion_loses_nothing(method, motion, message):
    tracker = mh.PointTracker(FLOW_MODEL, method=method, size=64)
    with pytest.raises(ValueError, match=message):
        tracker.step(FRAMES[0], **motion)
    assert tracker.step(FRAMES[0]).origin.frame == 0


def test_report_starts_points_in_the_last_frame():
    tracker = mh.PointTracker(FLOW_MODEL, size=96)
    with pytest.raises(ValueError, match="step"):
        tracker.report()
    tracker.step(FRAMES[0])
    tracker.add((30, 30))
    np.testing.assert_allclose(tracker.report().positions, [(30, 30)], atol=1e-3)
    np.testing.assert_allclose(tracker.step(FRAMES[1]).tracks, [(34, 30)], atol=1)


@pytest.mark.whole
def test_object_tracker_equals_propagate_with_a_reused_bgr_buffer():
    tracker = mh.ObjectTracker("midway_pico", bgr=True)
    assert [tracker.add(mask=LABELS[0] == label) for label in (1, 2)] == [1, 2]
    buffer = np.empty_like(FRAMES[0])
    for frame, expected in zip(
        FRAMES, mh.propagate(FRAMES, LABELS[0], model="midway_pico", progress=False), strict=True
    ):
        buffer[:] = frame[..., ::-1]
        np.testing.assert_array_equal(tracker.step(buffer).labels, expected.labels)


def test_objects_are_corrected_and_removed():
    tracker = mh.ObjectTracker("midway_pico")
    disc = tracker.add(mask=LABELS[0] == 1)
    tracker.step(FRAMES[0])
    tracker.add(mask=LABELS[1] == 2, id=disc)
    tracker.step(FRAMES[1])
    assert overlap(tracker.step(FRAMES[2]).mask(disc), LABELS[2] == 2) > 0.8
    tracker.remove(disc)
    result = tracker.step(FRAMES[3])
    assert (result.labels.any(), result.boxes.shape) == (False, (0, 4))
    assert tracker.add(mask=LABELS[3]) == 2


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [
        ("PointTracker", {"points": (30, 30)}, {"points": (-50, 5)}),
        ("ObjectTracker", {"mask": LABELS[0] == 1}, {"mask": LABELS[0, :50]}),
    ],
)
def test_bad_input_loses_nothing(kind, good, bad):
    tracker = getattr(mh, kind)(FLOW_MODEL, size=96)
    tracker.add(**good)
    outside = tracker.add(**bad)
    with pytest.raises(ValueError, match="50"):
        tracker.step(FRAMES[0])
    tracker.remove(outside)
    tracker.step(FRAMES[0])
    for call in (lambda: tracker.add(**bad), lambda: tracker.remove(50), lambda: tracker.step(FRAMES[1, :50])):
        with pytest.raises(ValueError, match="50"):
            call()
    result = tracker.step(FRAMES[1])
    assert (result.origin.frame, result.visible.tolist()) == (1, [True])


@pytest.mark.parametrize("model", MODELS)
def test_mask_does_not_spread_to_a_twin(model):
    frames, labels = disc_frames([{1: (50 + 6 * n, 30), 3: (170 - 16 * n, 62)} for n in range(9)])
    masks = follow(frames, labels[0] == 1, model)
    assert overlap(masks, labels == 1) > 0.8
    assert masks[labels == 3].mean() < 0.02


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.whole
def test_hidden_object_is_absent_and_found_again(model):
    frames, labels = disc_frames([{1: (20 + 10 * n, 30), 3: (40, 75)} for n in range(12)])
    frames[:, :, 56:106] = 200
    labels[:, :, 56:106] = 0
    masks = follow(frames, labels[0] == 1, model)
    assert not masks[5:8].any()
    assert overlap(masks[-1], labels[-1] == 1) > 0.8


@pytest.mark.parametrize("model", MODELS)
def test_object_leaves_and_returns(model):
    frames, labels = disc_frames([{1: (x, 30), 2: (60, 70)} for x in (25, 12, 0, -20, -20, -20, 0, 12, 25)])
    masks = follow(frames, labels[0] == 1, model)
    assert not masks[3:6].any()
    assert overlap(masks[-1], labels[-1] == 1) > 0.8


@pytest.mark.parametrize("distance", [31, 90])
@pytest.mark.whole
def test_separate_things_in_one_mask_stay(distance):
    frames, labels = disc_frames([{1: (30, 30 + 4 * n), 3: (30 + distance + 4 * n, 30)} for n in range(4)])
    assert overlap(follow(frames, labels[0] > 0, "midway_pico")[-1], labels[-1] > 0) > 0.8


@pytest.mark.whole
@pytest.mark.parametrize("region", [np.s_[0, 0], np.s_[:], np.s_[50]])
def test_degenerate_masks(region):
    mask = np.zeros_like(LABELS[0], bool)
    mask[region] = True
    masks = follow([FRAMES[0], 0 * FRAMES[0], FRAMES[0] / 255], mask, "midway_pico")
    np.testing.assert_array_equal(masks[0], mask)


@pytest.mark.slow
def test_memory_is_bounded(monkeypatch):
    monkeypatch.setattr(object_track, "MEMORY_INTERVAL", 2)
    tracker = mh.ObjectTracker("midway_pico", size=64)
    tracker.add(mask=LABELS[0] == 1)
    counts = []
    for _ in range(2):
        for number in [0, 1, 2, 3, 2, 1] * 4:
            tracker.step(FRAMES[number])
        gc.collect()
        counts.append(sum(type(each) is torch.Tensor for each in gc.get_objects()))
    assert counts[1] - counts[0] < 12


@pytest.mark.slow
def test_box_and_click_select_runners(real_data, cached_sam):
    folder = real_data("real/long/objects/jogging")
    truth = np.loadtxt(folder / "boxes.csv", delimiter=",", skiprows=1)
    result = mh.propagate(folder / "clip.mp4", box=truth[0], points=(122, 160), end=4, offline=True, progress=False)
    np.testing.assert_allclose(result.boxes[:, 0], truth[:4], atol=12)
    assert result.labels[0, 160, 122] == 2
    assert (result.boxes[:, 1, 2] < truth[:4, 0]).all()


def test_fractions_of_the_frame_are_refused():
    options = {"model": "midway_pico", "method": "similarity", "size": 32}
    fractions = [(0.25, 0.5), (1, 0)]
    with pytest.raises(ValueError, match=r"0\.25, 0\.5"):
        mh.track(FRAMES[:2], fractions, progress=False, **options)
    tracker = mh.PointTracker(**options)
    tracker.add(fractions)
    with pytest.raises(ValueError, match=r"0\.25, 0\.5"):
        tracker.step(FRAMES[0])
    for pixels in ([(0.25, 0.5), (30, 30)], [(1, 1)]):
        assert mh.track(FRAMES[:2], pixels, progress=False, **options).visible[0].all()
