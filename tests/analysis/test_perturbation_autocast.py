"""Analysis inside the caller's autocast gives what it gives outside."""

import pytest
import torch

from midway_hub.analysis.coarse_flow import coarse_flow
from midway_hub.analysis.pca import PcaBasis
from midway_hub.analysis.perturbation import jacobian_heatmaps, perturbation_heatmaps
from midway_hub.tracking.objects.propagation import propagate_maps
from midway_hub.tracking.objects.protocols import PROTOCOLS
from midway_hub.training.evaluation.patch_flow import matching_heatmaps

ANALYSES = {
    "linearised heatmaps": lambda net, motion, maps: perturbation_heatmaps(net, motion),
    "heatmaps by jvp": lambda net, motion, maps: perturbation_heatmaps(net, motion, [0], draws=1),
    "jacobian": lambda net, motion, maps: jacobian_heatmaps(net, motion, [0]),
    "pca": lambda net, motion, maps: PcaBasis.fit(maps).colours(maps[0]),
    "matching": lambda net, motion, maps: coarse_flow(matching_heatmaps(*maps), rule="soft"),
    "propagation": lambda net, motion, maps: [*propagate_maps(maps, maps[0, :2].abs(), next(iter(PROTOCOLS.values())))],
}


@pytest.mark.parametrize("name", ANALYSES)
@torch.no_grad()
def test_autocast_changes_nothing(tiny_net, name):
    pixels = torch.randn(2, 3, 48, 48)
    inputs = (tiny_net, tiny_net.infer_motion(pixels[:1], pixels[1:]), tiny_net.encode(pixels).last)
    expected = ANALYSES[name](*inputs)
    with torch.autocast("cpu", torch.bfloat16):
        torch.testing.assert_close(ANALYSES[name](*inputs), expected)


@torch.no_grad()
def test_motion_inferred_under_autocast_gives_heatmaps_inside_and_outside(tiny_net):
    source, target = torch.randn(2, 1, 3, 48, 48)
    expected = perturbation_heatmaps(tiny_net, tiny_net.infer_motion(source, target))
    with torch.autocast("cpu", torch.bfloat16):
        motion = tiny_net.infer_motion(source, target)
        inside = perturbation_heatmaps(tiny_net, motion)
    torch.testing.assert_close(inside, expected, atol=0.05, rtol=0)
    torch.testing.assert_close(perturbation_heatmaps(tiny_net, motion), inside)
