"""The flow of a still scene, from exact flow."""

import pytest
import torch

from midway_hub.models.layers.flow import places
from midway_hub.tracking.moving.parallax import CameraTravel

EVERYWHERE = torch.ones(40, 60)
RAYS = places(EVERYWHERE[None, None])[0] - torch.tensor([36.0, 15.0])[:, None, None]


@pytest.mark.parametrize("speed", [0.3, -0.3])
def test_only_what_overtakes_or_crosses_is_unexplained(speed):
    flow = speed * RAYS * (0.5 + torch.rand(40, 60))
    flow[:, 25:30, 5:10] *= -1
    flow[0, 30:35, 34:38] += 5
    moves = torch.zeros(40, 60, dtype=torch.bool)
    moves[25:30, 5:10] = moves[30:35, 34:38] = True

    camera = CameraTravel.fit(flow, EVERYWHERE)
    assert camera.is_forward
    assert camera.gain > 3
    assert ((flow - camera.still_flow(flow, 0 * EVERYWHERE, EVERYWHERE)).norm(dim=0) > 1).equal(moves)


def test_a_thing_that_keeps_pace_is_unexplained():
    scenery = EVERYWHERE.clone()
    scenery[25:30, 5:10] = 0
    flow = 0.3 * RAYS * (0.5 + torch.rand(40, 60)) * scenery
    still = CameraTravel.fit(flow, scenery).still_flow(flow, scenery, EVERYWHERE)
    assert ((flow - still).norm(dim=0) > 1).equal(scenery == 0)


def test_a_zoom_is_no_travel():
    assert CameraTravel.fit(0.3 * RAYS + 2, EVERYWHERE).gain < 0.5
