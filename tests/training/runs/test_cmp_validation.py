"""The baseline and the errors of CMP's validation."""

import pytest
import torch

from midway_hub.training.report.guided_flow import GuidedFlow
from midway_hub.training.runs.cmp_validation import nearest_guide_flow


def test_nearest_guide_error():
    flow = torch.zeros(2, 4, 8)
    flow[0, :, 6:] = 3
    flow[1, :, 6:] = 4
    guides = torch.zeros(4, 8, dtype=torch.bool)
    guides[1, [0, 7]] = True
    nearest = nearest_guide_flow(flow, guides)
    assert nearest[0].tolist() == [[0, 0, 0, 0, 3, 3, 3, 3]] * 4

    valid = (torch.arange(8) != 4).expand(4, 8)
    example = GuidedFlow(image=None, guides=guides, valid=valid, target=flow, predicted=flow, nearest=nearest)
    assert example.error(nearest) == pytest.approx(5 / 7)
