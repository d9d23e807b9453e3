"""The default models on footage that the benchmarks lack: patterns, text, a roll, panoramas and dashcams."""

import numpy as np
import pytest
from PIL import Image, ImageDraw, ImageFont
from scipy import ndimage
from task_values import frames

import midway_hub as mh

pytestmark = pytest.mark.whole


@pytest.mark.parametrize("square", [13, 35])
def test_flow_on_a_chessboard(square):
    y, x = np.mgrid[:200, :300] * np.pi / square
    board = (125 + 95 * np.tanh(6 * np.sin(x + 0.07 * y)) * np.tanh(6 * np.sin(y - 0.07 * x))).astype(np.uint8)
    result = mh.flow(board[3:195, 5:293], board[:192, :288], progress=False)
    assert np.linalg.norm(result.flow - (5, 3), axis=-1).mean() < 0.5


def test_scrolling_text_is_reliable():
    def page(seed):
        image = Image.new("RGB", (640, 730), "white")
        random = np.random.default_rng(seed)
        for top in range(0, 730, 20):
            words = random.choice(["the", "flow", "of", "a", "video", "network"], random.integers(12, 22))
            ImageDraw.Draw(image).text((20, top), " ".join(words), "black", ImageFont.load_default(15))
        return np.array(image)

    assert mh.flow([page(0)[:720], page(0)[5:725], page(1)[:720]], progress=False).reliable.tolist() == [True, False]


def test_uncertainty_is_high_where_nothing_matches():
    first, second = frames(160, 162).copy()
    second[:, 160:] = frames(10, 11)[0, :, 160:]
    uncertainty = mh.flow(first, second, uncertainty=True, size=96, progress=False).uncertainty
    assert uncertainty.shape == first.shape[:2]
    assert uncertainty[:, 180:].mean() > uncertainty[:, :140].mean() + 1
    assert mh.flow(first, second, progress=False).uncertainty is None
    with pytest.raises(ValueError, match="dis"):
        mh.flow(first, second, model="dis", uncertainty=True)


def test_tracks_follow_a_roll():
    scene = frames(200, 201)[0, :, 100:236]
    clip = [ndimage.rotate(scene, 10 * step, reshape=False, mode="reflect", order=1) for step in range(19)]
    points = np.mgrid[38:99:20, 38:99:20].reshape(2, -1).T
    tracks = mh.track(clip, points, size=136, progress=False).tracks
    assert (np.linalg.norm(tracks[-1] - (135 - points), axis=1) < 2).sum() >= 15


def test_other_is_a_background(tmp_path):
    clip = frames(190, 192)
    result = mh.segment(clip[0], classes=["people"], progress=False)
    everything = mh.segment(clip[0], classes="coco_official", progress=False)
    assert [everything.names[label] for label in (0, 100, 119, 132)] == ["person", "road", "sky", "rug"]
    assert result.areas[0] == pytest.approx(everything.areas[0], rel=0.02)
    assert np.isnan(result.boxes).all(1).tolist() == [False, True]

    with pytest.warns(UserWarning, match="boxes.txt"):
        assert len(result.save(tmp_path / "boxes.txt").read_text().splitlines()) == 1
    followed = mh.propagate(clip, result, size=112, progress=False)
    assert np.array_equal(followed.mask("people")[0], result.mask("people"))
    assert [followed.names[each] for each in followed.ids] == ["people"]


@pytest.mark.parametrize(("width", "size", "height"), [(1400, None, 168), (400, 336, 336)])
def test_the_encoder_gets_the_height_of_a_panorama_or_of_a_given_size(width, size, height):
    net = mh.MidwayNetwork.from_pretrained("midway_dinov2_v3")

    def stop(module, inputs):
        raise InterruptedError(inputs[0].shape[2])

    net.encoder().patch_embed.register_forward_pre_hook(stop)
    with pytest.raises(InterruptedError, match=str(height)):
        mh.segment(np.zeros((168, width, 3), np.uint8), model=net, size=size, progress=False)


def test_dashcam_finds_the_overtaking_car_and_not_the_road(real_data):
    clip = real_data("clips/highway_lane.mp4")
    moving = mh.segment_motion(clip, start=30, end=42, every=3, progress=False).mask("moving")[1]
    vehicles = mh.segment(clip, start=33, end=34, progress=False).mask("vehicle")[0]
    assert moving[~vehicles].mean() < 0.01
    assert moving[vehicles].mean() > 0.5
