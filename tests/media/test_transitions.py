"""Dissolves and fades between shots of the sample clip, and what the trackers and the training data make of them."""

import pickle

import numpy as np
import pytest

import midway_hub as mh
from midway_hub.media.transitions import TransitionFinder
from midway_hub.training.data.shots import scan_frames

BEFORE = 4  # frames of the first shot alone
AFTER = 10  # and of the second


@pytest.fixture(scope="module")
def sample():
    with mh.open_video(mh.sample_clip()) as video:
        return video.get_frames(range(len(video)))[:, ::2, ::2]


def to_and_fro(frames, count):
    return np.resize(np.concatenate([frames, frames[-2:0:-1]]), (count, *frames.shape[1:]))


def join_shots(sample, length, *, through_black=False):
    """A man who walks past a bicycle, and then a street, with `length` frames of a transition between them."""
    count = BEFORE + length + AFTER
    first, second = to_and_fro(sample[187:207], count), to_and_fro(sample[140:180], count)
    share = ((np.arange(count) + 1 - BEFORE) / (length + 1)).clip(0, 1)[:, None, None, None]
    weights = ((1 - 2 * share).clip(0), (2 * share - 1).clip(0)) if through_black else (1 - share, share)
    return (weights[0] * first + weights[1] * second).astype(np.uint8)


def transitions(frames):
    finder = TransitionFinder()
    return [number for number, frame in enumerate(frames) if finder.update(frame)]


@pytest.mark.parametrize("bars", [(0, 0), (24, 0), (0, 50)], ids=["plain", "letterbox", "pillarbox"])
@pytest.mark.parametrize("length", [12, 50])
def test_dissolve_is_reported_once(sample, length, bars):
    frames = join_shots(sample, length)
    (number,) = transitions(np.pad(frames, ((0, 0), *[(bar, bar) for bar in bars], (0, 0))))
    assert BEFORE + length / 2 - 1 <= number < BEFORE + length + AFTER / 2


def flash(frames):
    frames[10:12] = 255 - (255 - frames[10:12]) // 8
    return frames


def shadow(frames):
    edges = np.linspace(0, 2 * frames.shape[2], len(frames)).astype(int)
    for frame, edge in zip(frames, edges, strict=True):
        frame[:, max(0, edge - frames.shape[2]) : edge] //= 3
    return frames


def pan(frames):
    return np.stack([np.roll(frame, 12 * number, axis=1) for number, frame in enumerate(frames)])


@pytest.mark.parametrize("edit", [flash, shadow, pan, lambda frames: frames.repeat(5, axis=0)])
def test_changes_within_a_shot_are_no_transition(sample, edit):
    assert transitions(edit(sample[187:217].copy())) == []


@pytest.mark.parametrize("gain", [0, 0.2, 0.5, 0.7])
def test_darkening_during_a_pan_is_no_transition(sample, gain):
    gains = np.interp(np.arange(30), [6, 11, 17, 22], [1, gain, gain, 1])[:, None, None, None]
    assert transitions((gains * pan(sample[187:217])).astype(np.uint8)) == []


def test_hard_cuts_are_no_transition(sample):
    assert transitions(sample) == []


@pytest.mark.parametrize(("length", "through_black"), [(12, False), (50, False), (24, True)])
def test_no_training_pair_spans_a_transition(sample, length, through_black):
    frames = join_shots(sample, length, through_black=through_black)
    scan = scan_frames(((number, number / 25, frame) for number, frame in enumerate(frames)), max_gap=0.7)
    middle = BEFORE + length // 2
    assert scan.is_cut[middle - 2 : middle].all()
    assert not scan.is_cut[-AFTER // 2 :].any()


@pytest.mark.parametrize("kind", [mh.ObjectTracker, mh.PointTracker])
def test_tracker_from_before_transitions_continues(sample, kind):
    tracker = kind("midway_pico")
    tracker.add(mask=np.tri(*sample.shape[1:3], dtype=bool)) if kind is mh.ObjectTracker else tracker.add((50, 50))
    tracker.step(sample[187])
    for name in ("_transitions", "_transition_ends"):
        vars(getattr(tracker, "_backend", tracker)).pop(name, None)
    assert pickle.loads(pickle.dumps(tracker)).step(sample[188]).visible.all()


@pytest.mark.whole
def test_objects_and_points_end_with_a_dissolve(sample):
    frames = join_shots(sample, 12)
    man = np.zeros(frames.shape[1:3], bool)
    man[:90, 45:85] = True
    objects = mh.propagate(frames, man, progress=False).visible[:, 0]
    assert objects[:BEFORE].all()
    assert not objects[2 - AFTER :].any()

    points, after_cut = (mh.track(each, progress=False).visible for each in (frames, join_shots(sample, 0)))
    assert points[BEFORE].mean() > 0.7
    assert points[2 - AFTER :].mean() < after_cut[BEFORE:].mean() + 0.02
