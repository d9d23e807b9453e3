"""The pairs of the motion probe: where they come from, and their flow."""

import numpy as np
import pytest
from scipy import ndimage

from midway_hub._utils.files.json import write_json
from midway_hub.media.video.writer import write_video
from midway_hub.training.comparison.motion_pairs import label_pairs
from midway_hub.training.report.record import read_run

HEIGHT, WIDTH = 80, 112
CROP_SIDE = 48


def film(path, *, speed, frames=24, red_from=None):
    """A texture that moves to the left by `speed` pixels per frame. Later frames can be marked by their colour."""
    texture = ndimage.gaussian_filter(np.random.default_rng(0).normal(size=(HEIGHT, WIDTH + speed * frames)), 2)
    texture = np.repeat((110 + 30 * texture / texture.std()).clip(0, 200).astype(np.uint8)[..., None], 3, axis=2)
    images = [texture[:, speed * number :][:, :WIDTH].copy() for number in range(frames)]
    for image in images[frames if red_from is None else red_from :]:
        image[..., 0] += 50
    write_video(path, images, fps=5)


def pairs_of(folder, data, first_held_out=None):
    run_dir = folder / "run"
    run_dir.mkdir()
    write_json(run_dir / "config.yaml", {"data": {"gap": {"frames": [1, 1]}} | data})
    if first_held_out:
        write_json(run_dir / "held_out_frames.json", first_held_out)
    return label_pairs(read_run(run_dir), lambda *_: None)


def is_red(image):
    return image[..., 0].mean() > image[..., 1].mean() + 25


@pytest.mark.whole
def test_held_out_frames_are_only_scored(tmp_path):
    film(tmp_path / "pan.mp4", speed=3, red_from=12)
    pairs = pairs_of(tmp_path, {"source": "videos", "path": str(tmp_path / "pan.mp4")}, {"pan.mp4": 12})
    assert not any(is_red(crop.source) or is_red(crop.target) for crop in pairs.train)
    assert all(is_red(crop.source) and is_red(crop.target) for crop in pairs.test)
    assert "model-labelled" in pairs.description

    # The flow is that from the source to the target, and both directions occur
    shifts = [round(CROP_SIDE * crop.flow[0].mean()) for crop in pairs.train]
    assert set(shifts) == {-3, 3}
    for crop, shift in zip(pairs.train, shifts, strict=True):
        moved = np.roll(crop.source, shift, axis=1).astype(int)
        assert np.abs(moved - crop.target)[:, 3:-3].mean() < 4
        assert np.abs(CROP_SIDE * crop.flow[1]).max() < 0.5


@pytest.mark.whole
def test_without_held_out_frames_other_videos_are_scored(tmp_path):
    (tmp_path / "videos").mkdir()
    film(tmp_path / "videos/grey.mp4", speed=3, frames=12)
    film(tmp_path / "videos/red.mp4", speed=3, frames=12, red_from=0)
    pairs = pairs_of(tmp_path, {"source": "videos", "path": str(tmp_path / "videos")})
    assert {is_red(crop.source) for crop in pairs.train} == {False}
    assert {is_red(crop.source) for crop in pairs.test} == {True}


@pytest.mark.whole
@pytest.mark.parametrize(("speed", "frames", "named"), [(0, 24, "0%"), (3, 15, "2 to score")])
def test_still_or_short_footage_is_refused(tmp_path, speed, frames, named):
    film(tmp_path / "clip.mp4", speed=speed, frames=frames)
    with pytest.raises(ValueError, match=named):
        pairs_of(tmp_path, {"source": "videos", "path": str(tmp_path / "clip.mp4")}, {"clip.mp4": 12})


def test_streamed_data_are_not_fetched(tmp_path):
    with pytest.raises(ValueError, match="streams"):
        pairs_of(tmp_path, {"source": "webdataset", "path": str(tmp_path)})
