"""Refinement of displacements to a fraction of a patch."""

import pytest
import torch
import torch.nn.functional as F

from midway_hub.models.dynamics.subpatch import GROUP, MATCH, SubpatchRefinement

GRID = (6, 9)


@pytest.fixture
def refinement():
    """A refinement whose features are its descriptors, and which takes whole steps to the best match."""
    module = SubpatchRefinement(4 * MATCH + GROUP).requires_grad_(False)
    torch.nn.init.eye_(module.describe.weight)
    for step in module.steps:
        step.predict.weight.zero_()
        step.predict.bias.copy_(torch.tensor([0, 0, 0, 0, 0, -20]))
    return module


def features(quarters):
    return F.pad(F.pixel_unshuffle(quarters, 2).flatten(2).mT, (0, GROUP))


@pytest.mark.parametrize(("truth", "voted"), [((0.5, 0.0), (0.0, 0.0)), ((1.5, -0.5), (1.0, -1.0))])
def test_half_a_patch_is_found(refinement, truth, voted):
    quarters = torch.randn(1, MATCH, 2 * GRID[0], 2 * GRID[1], generator=torch.Generator().manual_seed(0))
    moved = quarters.roll((int(2 * truth[1]), int(2 * truth[0])), (2, 3))
    motion = torch.tensor([*voted, 0.3, -0.7]).expand(1, GRID[0] * GRID[1], 4)

    queries, group = refinement.descriptors(features(quarters), GRID)
    keys, _ = refinement.descriptors(features(moved), GRID)
    refined = refinement(queries, keys, group, motion).view(*GRID, 4)[1:, :-2]
    torch.testing.assert_close(refined, torch.tensor([*truth, 0.3, -0.7]).expand_as(refined), atol=0.01, rtol=0)
