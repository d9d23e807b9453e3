import numpy as np
import pytest
from PIL import Image
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub import motion_masks
from midway_hub.inference.moving import MovingOptions, get_motion_model
from midway_hub.models.motion_segmenter import MotionSegmenter


def moving_square(count, step=3):
    generator = np.random.default_rng(0)
    ground = np.asarray(Image.fromarray(generator.integers(0, 90, (16, 24, 3), np.uint8)).resize((96, 64)))
    square = np.asarray(Image.fromarray(generator.integers(160, 255, (6, 6, 3), np.uint8)).resize((24, 24)))
    frames = np.stack([ground] * count)
    for number, frame in enumerate(frames):
        frame[20:44, 20 + step * number :][:, :24] = square
    return frames


def test_square_is_found_in_frames_without_flow(monkeypatch):
    monkeypatch.setattr(motion_masks, "MAX_FRAMES", 3)
    frames = moving_square(7)
    moving = mh.segment_motion(frames, model="midway_pico", size=64, progress=False).mask("moving")
    truth = frames[..., 0] > 120
    assert ((moving & truth).sum((1, 2)) / (moving | truth).sum((1, 2))).min() > 0.6


@pytest.mark.parametrize(("count", "step"), [(1, 3), (3, 0)])
def test_clip_without_motion_is_refused(count, step):
    with pytest.raises(motion_masks.NothingMovesError):
        mh.segment_motion(moving_square(count, step), model=make_minimal_net(), progress=False)


@pytest.mark.parametrize(
    ("model", "options", "is_segmenter"),
    [
        ("midway_pico_untrained", {}, False),
        ("midway_pico_untrained", {"lr": 1e-4}, True),
        ("motion_segmenter_pico", {}, True),
        (None, {"steps": 0}, True),
    ],
)
def test_training_options_select_a_segmenter(model, options, is_segmenter):
    net, name = get_motion_model(model, MovingOptions(**options))
    assert (isinstance(net, MotionSegmenter), name) == (is_segmenter, model or "motion_segmenter_pico")


def test_loaded_network_is_not_trained():
    with pytest.raises(ValueError, match="steps"):
        get_motion_model(make_minimal_net(), MovingOptions(steps=5))


@pytest.mark.whole
def test_default_model_finds_the_goat_despite_parallax(shared):
    davis = shared / "data/real/davis32"
    result = mh.segment_motion(davis / "JPEGImages/480p/goat", end=4, progress=False)
    truth = np.asarray(Image.open(davis / "Annotations/480p/goat/00002.png").convert("L")) > 127
    moving = result[2].mask("moving")
    assert (moving & truth).sum() / (moving | truth).sum() > 0.6
