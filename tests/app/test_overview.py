"""The animation of segmentation, flow and tracks side by side."""

from dataclasses import replace

import numpy as np
import pytest
from PIL import Image
from tiny_networks import make_minimal_net

from midway_hub.app import overview
from midway_hub.app.clips import Clip
from midway_hub.media.video import open_video

RED, BLUE = (255, 0, 0), (0, 0, 255)
FLOW_HEAD = {"layer_dims": (8, 8, 8, 8), "feature_dim": 8, "last_dim": 8}
SEGMENTATION_HEAD = {"classes": ("road", "sky"), "palette": (RED, BLUE)}


class GreyClip(Clip):
    def __init__(self, length, size):
        super().__init__("grey", [number / 10 for number in range(length + 1)], size)

    def frames(self, numbers):
        return (Image.new("RGB", self.size, (128, 128, 128)) for _ in numbers)


def predict(length=3, size=(64, 32), **heads):
    return overview.predict(make_minimal_net(**heads), GreyClip(length, size), range(length))


@pytest.fixture(scope="module")
def predictions():
    return predict(flow_head=FLOW_HEAD, segmentation_head=SEGMENTATION_HEAD)


def written(predictions, folder):
    """The frames of the GIF, after checking that the MP4 has as many."""
    video, gif = overview.write_overview(predictions, folder, model="tiny")
    with open_video(video) as first, open_video(gif) as second:
        assert len(first) == len(second)
        return second.get_frames(range(len(second))).astype(int)


def share(image, colour):
    return (np.abs(image - colour).max(axis=-1) < 40).mean()


def test_segmentation_with_its_legend_flow_and_tracks_stand_side_by_side(predictions, tmp_path):
    sky = replace(predictions.segmentation, labels=np.ones_like(predictions.segmentation.labels))
    right = replace(predictions.flow, flow=np.full_like(predictions.flow.flow, (3, 0)))
    frames = written(replace(predictions, segmentation=sky, flow=right), tmp_path)
    assert len(frames) == 2

    segmentation, flow, tracks = np.array_split(frames[0], 3, axis=1)
    assert share(segmentation, (51, 51, 204)) > 0.6  # blue over grey
    assert share(segmentation, BLUE) > 0  # the legend's box
    assert share(segmentation, RED) == 0  # a class that is absent is not in the legend
    assert share(flow, RED) > 0.6
    assert share(tracks, (128, 128, 128)) > 0.5


def test_panels_that_the_model_has_no_part_for_are_left_out_and_named(tmp_path):
    predictions = predict(length=2)
    assert written(predictions, tmp_path).shape[2] == overview.PANEL_BOX[0]
    assert "no segmentation head" in overview.describe(predictions)
    assert "no flow head" in overview.describe(predictions)


def test_a_tall_pair_of_images_becomes_two_frames_with_room_for_the_legends(tmp_path):
    frames = written(predict(length=2, size=(16, 64), flow_head=FLOW_HEAD), tmp_path)
    assert len(frames) == 2
    assert frames.shape[2] >= 2 * overview.MIN_PANEL_WIDTH


def test_unreliable_flow_is_described(predictions):
    flow = replace(predictions.flow, reliable=np.array([True, False]))
    assert "1 of 2" in overview.describe(replace(predictions, flow=flow))
