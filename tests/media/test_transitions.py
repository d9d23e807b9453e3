"""Finding dissolves between shots of the sample clip."""

import pickle

import numpy as np
import pytest
from editing import AFTER, BEFORE, half_size_sample, join_shots

import midway_hub as mh
from midway_hub.media.transitions import TransitionFinder


@pytest.fixture(scope="module")
def sample():
    return half_size_sample()


def transitions(frames):
    finder = TransitionFinder()
    return [number for number, frame in enumerate(frames) if finder.update(frame)]


@pytest.mark.parametrize("bars", [(0, 0), (24, 0), (0, 50)], ids=["plain", "letterbox", "pillarbox"])
@pytest.mark.parametrize("length", [12, 50])
def test_dissolve_is_reported_once(length, bars):
    frames = join_shots(length)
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


@pytest.mark.whole
def test_hard_cuts_are_no_transition(sample):
    assert transitions(sample) == []


@pytest.mark.whole
@pytest.mark.parametrize("kind", [mh.ObjectTracker, mh.PointTracker])
def test_pickled_tracker_continues(sample, kind):
    tracker = kind("midway_pico")
    tracker.add(mask=np.tri(*sample.shape[1:3], dtype=bool)) if kind is mh.ObjectTracker else tracker.add((50, 50))
    tracker.step(sample[187])
    assert pickle.loads(pickle.dumps(tracker)).step(sample[188]).visible.all()
