"""Narrow dynamics on a projection of a frozen encoder's features."""

import pytest
import torch
import torch.nn.functional as F
from tiny_networks import PROJECTED, make_projected_net

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.analysis.perturbation import jacobian_heatmaps, perturbation_heatmaps


@pytest.fixture(scope="module")
def net():
    return make_projected_net()


@pytest.mark.parametrize("grid", [(4, 4), (3, 7)])
@torch.no_grad()
def test_predictions_at_any_size(net, grid):
    source, target = torch.randn(2, 2, 3, 8 * grid[0], 8 * grid[1])
    motion = net.infer_motion(source, target)
    features = net.prediction_targets(net.dynamics_tokens(target, "teacher"), grid)[0]
    assert motion.predicted[-1].shape == features.shape == (2, 1 + grid[0] * grid[1], 10)
    torch.testing.assert_close(net.predict(source, motion), motion.predicted)


@torch.no_grad()
def test_projection_is_saved(net, tmp_path):
    net.save_pretrained(tmp_path)
    frames = torch.randn(2, 1, 3, 32, 40)
    loaded = MidwayNetwork.from_pretrained(tmp_path)
    torch.testing.assert_close(loaded.infer_motion(*frames).predicted, net.infer_motion(*frames).predicted)


@torch.no_grad()
def test_signs_reach_only_the_midway_path(net):
    frames = torch.randn(2, 1, 3, 32, 32)
    pair = [net.dynamics.project(net.dynamics_tokens(frame, "teacher"), (4, 4)) for frame in frames]
    flipped = net.dynamics.forward_projected(*pair, (4, 4), signs=-torch.ones(1, 1, 10))
    negated = net.dynamics.forward_projected(*({key: -value for key, value in each.items()} for each in pair), (4, 4))
    torch.testing.assert_close(flipped.latents[0], negated.latents[0])
    torch.testing.assert_close(flipped.predicted, net.predict(frames[0], flipped))


def test_heatmaps_match_autograd(net):
    motion = net.infer_motion(*torch.randn(2, 1, 3, 24, 24))
    latents = net.dynamics.motion_proj(motion.latents[-1])
    jacobian = torch.autograd.functional.jacobian(
        lambda source: net.dynamics.levels["0"].predict(latents, source)[0, 1:], motion.source[-1]
    )[:, :, 0, 1 + 4]
    share = jacobian.diagonal(dim1=1, dim2=2)[:, :10].mean(1)
    torch.testing.assert_close(perturbation_heatmaps(net, motion, [4], draws=10).flatten(), share)
    alignment = F.cosine_similarity(jacobian.flatten(1), torch.eye(16).flatten()[None])
    torch.testing.assert_close(jacobian_heatmaps(net, motion, [4]).flatten(), alignment)
    with pytest.raises(ValueError, match="'norm'"):
        perturbation_heatmaps(net, motion, score="norm")


@pytest.mark.whole
@pytest.mark.parametrize("entry", ["raw", "projected"])
def test_dpt_head(entry, tmp_path):
    head = {"layer_dims": [4] * 4, "feature_dim": 4, "last_dim": 4, "midway_entry": entry}
    net = MidwayNetwork(MidwayConfig(**{**PROJECTED, "motion_dim": 12}, flow_head=head)).eval()
    source, target = torch.randn(2, 1, 3, 24, 40)
    flow = net.flow(source, target).flow
    assert flow.shape == (1, 2, 24, 40)

    flow.sum().backward()
    assert net.dynamics.motion_tokens.grad.any()
    net.save_pretrained(tmp_path)
    torch.testing.assert_close(MidwayNetwork.from_pretrained(tmp_path).flow(source, target).flow, flow)


@pytest.mark.parametrize(
    "change", [{"position_dim": 0}, {"projection_dim": 500}, {"flow_head": {"kind": "correlation", "dynamics": True}}]
)
def test_invalid_configuration(change):
    with pytest.raises(ValueError, match="projection_dim"):
        MidwayConfig(**{**PROJECTED, **change})
