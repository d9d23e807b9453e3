"""The object tracker's flow, on a pan whose motion is known."""

import numpy as np
import pytest
import torch
from disc_clips import texture

from midway_hub import MidwayNetwork
from midway_hub.batching import Batcher
from midway_hub.media.inputs import open_clip
from midway_hub.registry import FLOW_MODEL
from midway_hub.tracking.objects.flow import ObjectFlow
from midway_hub.tracking.regions import Window, as_image

SPEED = 3  # pixels per frame to the left
FRAMES = [3 * texture(0, 200, 400)[:, SPEED * number :][:, :320] for number in range(5)]
GRID = (32, 32)


@pytest.fixture(scope="module")
def net():
    return MidwayNetwork.from_pretrained(FLOW_MODEL)


@torch.inference_mode()
def flows_on(net, windows, batch):
    """Return the flow from each window to the one before it."""
    flow = ObjectFlow(net)
    flows = []
    for number, frame in enumerate(flow.read_ahead(open_clip(FRAMES[: len(windows)]), Batcher(net.device, batch))):
        if flow.advance(as_image(frame.pixels)) is not None:
            flows.append(flow.to_previous(windows[number - 1], windows[number], GRID))
    return torch.cat(flows)


@pytest.mark.whole
@pytest.mark.parametrize(
    ("side", "lefts"),
    [(128, [100, 96, 98]), (48, [100, 96, 94, 112, 128])],
    ids=["whole frames", "a small object that turns"],
)
def test_flow_is_right_with_any_batch(net, side, lefts):
    windows = [Window(left, 40, left + side, 40 + side) for left in lefts]
    alone, batched = (flows_on(net, windows, batch) for batch in (1, 4))
    torch.testing.assert_close(batched, alone, atol=1e-3, rtol=0)

    pixels = batched.flatten(2).median(2).values * side / GRID[0]
    np.testing.assert_allclose(pixels[:, 0], SPEED + np.diff(lefts), atol=0.3)
    np.testing.assert_allclose(pixels[:, 1], 0, atol=0.3)
