"""Finding cuts and motion."""

import numpy as np
import pytest
from PIL import Image

from midway_hub.training.data.shots import scan_frames


def pan(count, seed=0, speed=1):
    coarse = np.random.default_rng(seed).integers(0, 256, (4, 6, 3), np.uint8)
    scene = np.asarray(Image.fromarray(coarse).resize((48, 32)))
    return [np.roll(scene, speed * number, axis=1) for number in range(count)]


def scan(frames):
    return scan_frames(((number, number, frame) for number, frame in enumerate(frames)), max_gap=3)


@pytest.mark.parametrize(
    ("frames", "cuts"),
    [
        (pan(6) + pan(2, seed=1) + pan(6, seed=2), [6, 8]),
        (pan(6) + pan(6), [6]),
        (pan(12, speed=9), []),
        (pan(6, speed=0) + pan(6, speed=4), []),
        (np.repeat(pan(8, speed=3), 2, axis=0)[1:], []),
        ([], []),
    ],
    ids=["short shot", "same scene", "fast", "sudden start", "repeated frames", "empty"],
)
def test_cuts(frames, cuts):
    inner = scan(frames).is_cut[2:-2]
    assert (np.flatnonzero(inner) + 2).tolist() == cuts


def test_cut_with_the_same_background():
    frames = np.zeros((24, 32, 48, 3), np.uint8)
    for number, frame in enumerate(frames):
        frame[8:20, number % 12 : number % 12 + 12] = 255
    assert np.flatnonzero(scan(frames).is_cut).tolist() == [12]


def test_a_cut_is_not_motion():
    assert not scan(pan(6, speed=0) + pan(6, seed=1, speed=0)).is_moving.any()


def test_a_key_frame_is_not_motion():
    frames = np.zeros((12, 8, 8, 3), np.uint8)
    frames[6:, 0] = 12
    assert not scan(frames).is_moving.any()


def test_slow_change_is_motion():
    assert scan([np.full((8, 8, 3), 3 * number, np.uint8) for number in range(8)]).is_moving.all()


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("repeats", [4, 5, 25])
@pytest.mark.parametrize("speed", [1, 2])
def test_repeated_frames_are_motion(repeats, speed):
    result = scan(np.repeat(pan(6, speed=speed) + pan(6, seed=1, speed=speed), repeats, axis=0))
    assert np.flatnonzero(result.is_cut).tolist() == [6 * repeats]
    assert np.delete(result.is_moving[::repeats], [0, 6]).all()


def test_repeated_frames_of_a_fixed_camera_are_motion():
    frames = np.array(pan(6, speed=0))
    for number, frame in enumerate(frames):
        frame[8:12, 6 * number : 6 * number + 4] = 255
    assert scan(np.repeat(frames, 10, axis=0)).is_moving[10::10].all()


def test_slides_are_cuts():
    result = scan(np.repeat([pan(1, seed=seed)[0] for seed in range(4)], 10, axis=0))
    assert np.flatnonzero(result.is_cut).tolist() == [10, 20, 30]
    assert not result.is_moving.any()


def test_regular_key_frames_are_not_motion():
    frames = np.array(pan(6, speed=0)) // 2
    frames[::2, 0] += 12
    assert not scan(np.repeat(frames, 10, axis=0)).is_moving.any()
