"""Everything above the bare network gives one flow."""

import numpy as np
import pytest
import torch

import midway_hub as mh
from midway_hub.experimental.fitting.supervision import flow_between
from midway_hub.registry import FLOW_MODEL
from midway_hub.training.data.flow_provider.providers import MidwayFlow
from midway_hub.training.evaluation.flow import NetworkFlow


def chessboard(shift):
    y, x = np.mgrid[:128, :192]
    board = 40 + 170 * (((x + shift) // 16 + y // 16) % 2)
    return (board[..., None] + np.random.default_rng(shift).normal(0, 2, (128, 192, 3))).astype(np.uint8)


@pytest.mark.whole
@torch.no_grad()
def test_all_paths_agree_on_a_chessboard():
    frames = [chessboard(0), chessboard(3)]
    tensors = torch.from_numpy(np.stack(frames)).movedim(-1, 1)
    provider = MidwayFlow(FLOW_MODEL)
    net = provider.network
    inputs = net.image_processor.normalisation(tensors / 255).split(1)
    stream = mh.MotionStream(net, flow=True)
    flows = {
        "bare network": net.flow(*inputs).flow[0],
        "flow_of_clip": next(net.flow_of_clip(inputs, prefer_nearest=True)).flow[0],
        "MotionStream": [stream.push(frame) for frame in frames][1].flow.transpose(2, 0, 1),
        "evaluate flow": NetworkFlow(net)(*frames),
        "provider": provider(*tensors.split(1))[0],
        "fit-video": flow_between(net, *(tensors / 255).split(1))[0],
    }
    expected = mh.flow(*frames).flow.transpose(2, 0, 1)
    different = [name for name, flow in flows.items() if np.abs(np.asarray(flow) - expected).mean() > 0.01]
    assert different == ["bare network"]
