import pytest
import torch
import torch.nn.functional as F

from midway_hub.export.operations import REPLACEMENTS, ReplacedOperations

CALLS = {
    "shrink": lambda x: F.interpolate(x, (5, 31), mode="bilinear", antialias=True),
    "bicubic": lambda x: F.interpolate(x, (29, 7), mode="bicubic", antialias=True),
    "upsample": lambda x: F.interpolate(x, scale_factor=4, mode="bilinear"),
    "corners": lambda x: F.interpolate(x, scale_factor=2, mode="bilinear", align_corners=True),
    "sample": lambda x: F.grid_sample(x[:, :1], x[:, 1:].movedim(1, -1), padding_mode="border", align_corners=False),
    "softmax": lambda x: (200 * x).softmax(1),
    "mean": lambda x: x.mean(1, keepdim=True) + x.mean(),
    "product": lambda x: torch.baddbmm(x[0, 0, :, 0], x[:1, 0], x[:1, 1].mT),
    "cast": lambda x: x.double().float(),
}


@pytest.mark.parametrize("file_format", REPLACEMENTS)
@pytest.mark.parametrize("name", CALLS)
def test_replacement_equals_torch(name, file_format):
    maps = torch.randn(2, 3, 12, 18)
    with ReplacedOperations(file_format):
        replaced = CALLS[name](maps)
    torch.testing.assert_close(replaced, CALLS[name](maps), atol=1e-4, rtol=1e-4)
