import itertools
from unittest.mock import patch

import numpy as np
import pytest
import torch
from disc_clips import disc_frames, overlap
from PIL import Image
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub.inference.moving import function as moving_task
from midway_hub.inference.moving.function import get_motion_model
from midway_hub.inference.moving.options import MovingOptions
from midway_hub.models.motion_segmenter import MotionSegmenter
from midway_hub.tracking.moving import section as moving_section
from midway_hub.tracking.moving.section import NothingMovesError


def moving_square(count, step=3):
    generator = np.random.default_rng(0)
    ground = np.asarray(Image.fromarray(generator.integers(0, 90, (16, 24, 3), np.uint8)).resize((96, 64)))
    square = np.asarray(Image.fromarray(generator.integers(160, 255, (6, 6, 3), np.uint8)).resize((24, 24)))
    frames = np.stack([ground] * count)
    for number, frame in enumerate(frames):
        frame[20:44, 20 + step * number :][:, :24] = square
    return frames


@pytest.mark.whole
def test_square_is_found_in_frames_without_flow(monkeypatch):
    monkeypatch.setattr(moving_section, "FITTED_FRAMES", 3)
    frames = moving_square(7)
    moving = mh.segment_motion(frames, model="midway_pico", size=64, progress=False).mask("moving")
    truth = frames[..., 0] > 120
    assert ((moving & truth).sum((1, 2)) / (moving | truth).sum((1, 2))).min() > 0.6


@pytest.mark.parametrize(("keyframes", "reliable", "passes"), [(1, True, 7), (4, True, 3), (4, False, 7)])
@pytest.mark.whole
def test_flow_carries_masks_between_keyframes(monkeypatch, keyframes, reliable, passes):
    monkeypatch.setattr(moving_section, "FITTED_FRAMES", 3)
    monkeypatch.setattr(moving_section.Background, "fit", lambda frames, device: None)
    monkeypatch.setattr(
        "midway_hub.inference.masks.flow_steps.unreliable_pairs",
        lambda *pairs: torch.tensor([not reliable] * len(pairs[0])),
    )
    frames = moving_square(7)
    with patch.object(moving_section.Appearance, "of_batch", wraps=moving_section.Appearance.of_batch) as encode:
        moving = mh.segment_motion(frames, model="midway_pico", size=64, keyframes=keyframes).mask("moving")
    truth = frames[..., 0] > 120
    assert ((moving & truth).sum((1, 2)) / (moving | truth).sum((1, 2))).min() > 0.6
    assert encode.call_count == passes


@pytest.mark.whole
def test_brief_motion_in_a_slow_pan_is_found():
    frames, labels = disc_frames([{1: (30 + 5 * number, 48)} if 7 <= number <= 11 else {} for number in range(48)])
    frames, labels = ([each[:, n:][:, :112] for n, each in enumerate(clip)] for clip in (frames, labels))
    moving = mh.segment_motion(frames, model="dinov2_small", size=84, method="features").mask("moving")
    assert overlap(moving[8], labels[8] > 0) > 0.6


def moving_masks(frames):
    return mh.segment_motion(frames, model="midway_pico", size=64, progress=False).mask("moving")


def noisy(frames):
    return (frames + np.random.default_rng(0).normal(0, 2, frames.shape)).clip(0, 255).astype(np.uint8)


@pytest.mark.whole
def test_repeated_frames_get_the_same_masks():
    frames = moving_square(4)
    masks = moving_masks(frames)
    assert masks.any()
    np.testing.assert_array_equal(moving_masks(frames.repeat(2, 0)), masks.repeat(2, 0))


@pytest.mark.whole
def test_autocast_changes_nothing():
    with torch.autocast("cpu"):
        masks = moving_masks(moving_square(2))
    np.testing.assert_array_equal(masks, moving_masks(moving_square(2)))


@pytest.mark.parametrize("change", ["noise", "light", "lamp", "pan"])
@pytest.mark.whole
def test_nothing_moves_under(change):
    frames, _ = disc_frames([{}] * 5)
    frames[:, :30] = (130, 170, 220)
    gains = np.linspace(0, 0.5, 5)[:, None, None, None]
    changed = {
        "noise": frames,
        "light": frames * (1 - gains),
        "lamp": frames * (1 - gains * np.exp(-(np.linspace(-2, 3, 160)[:, None] ** 2))),
        "pan": np.stack([frame[:, 9 * number :][:, :120] for number, frame in enumerate(frames)]),
    }
    assert not moving_masks(noisy(changed[change])).any()


@pytest.mark.whole
def test_brief_event_under_a_shaking_camera():
    frames, labels = disc_frames([{1: (20 * n - 180, 50)} if 11 <= n < 14 else {} for n in range(30)])
    corners = np.random.default_rng(0).integers(0, 7, (30, 2))
    frames, labels = (
        np.stack([clip[n, y : y + 88, x : x + 150] for n, (x, y) in enumerate(corners)]) for clip in (frames, labels)
    )
    assert overlap(moving_masks(noisy(frames)), labels > 0) > 0.85


@pytest.mark.parametrize("length", [25, None])
@pytest.mark.slow
@pytest.mark.matrix(keep=1)
def test_iterator_is_read_in_sections(monkeypatch, length):
    monkeypatch.setattr(moving_task, "STREAM_SECTION", 24)
    monkeypatch.setattr(moving_section, "PROBES", 2)
    frames, labels = disc_frames([{1: (20 + 10 * n, 50)} for n in range(12)])
    numbers = itertools.count()
    source = (frames[number % 12] for number in itertools.islice(numbers, length))
    *_, last = itertools.islice(mh.segment_motion(source, model="midway_pico", stream=True, progress=False), 25)
    assert (last.origin.frame, next(numbers)) == (24, length or 48)
    assert overlap(last.mask("moving"), labels[0] > 0) > 0.85


@pytest.mark.parametrize(("count", "step"), [(1, 3), (3, 0)])
def test_clip_without_motion_is_refused(count, step):
    with pytest.raises(NothingMovesError):
        mh.segment_motion(moving_square(count, step), model=make_minimal_net(), progress=False)


@pytest.mark.parametrize(("model", "is_segmenter"), [("midway_pico_untrained", False), ("motion_segmenter_pico", True)])
def test_only_its_name_selects_a_segmenter(model, is_segmenter):
    net, name = get_motion_model(model, MovingOptions())
    assert (isinstance(net, MotionSegmenter), name) == (is_segmenter, model)


@pytest.mark.whole
def test_default_model_finds_the_goat_despite_parallax(real_data):
    davis = real_data("real/davis32")
    result = mh.segment_motion(davis / "JPEGImages/480p/goat", end=4, progress=False)
    truth = np.asarray(Image.open(davis / "Annotations/480p/goat/00002.png").convert("L")) > 127
    moving = result[2].mask("moving")
    assert (moving & truth).sum() / (moving | truth).sum() > 0.6


@pytest.mark.slow
def test_slowly_travelling_camera_marks_nothing():
    shot = {"start": 216, "end": 242, "every": 5, "progress": False}  # after the walker has left
    assert not mh.segment_motion(mh.sample_clip(), **shot).labels.any()


@pytest.mark.parametrize("method", ["background", "median"])
def test_method_that_cannot_run(method):
    with pytest.raises(ValueError, match=method):
        mh.segment_motion(mh.sample_clip(), every=50, method=method, model="midway_pico", progress=False)
