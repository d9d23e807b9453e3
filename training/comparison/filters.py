"""An encoder of fixed colour and edge filters, as a baseline that needs no training."""

from types import SimpleNamespace

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.outputs import Features

PATCH_SIZE = 8  # pixels
OFFSETS = ((0, 1), (1, 0), (1, 1), (1, -1), (0, 2), (2, 0), (2, 2), (2, -2))  # pixels, down and across
MARGIN = 2  # pixels; the largest offset
COLOUR_WEIGHT = 4  # relative to brightness; the weights matter only for nearest neighbours
EDGE_WEIGHT = 3


class FixedFilters:
    """The mean colour and the edge energy in four directions, of each patch and of its 3×3 neighbourhood."""

    config = SimpleNamespace(patch_size=PATCH_SIZE)
    device = torch.device("cpu")

    def encode(self, images: Tensor) -> Features:
        """Encode normalised images (B, 3, H, W); `last` is (B, 26, H/8, W/8)."""
        height, width = images.shape[-2:]
        grey = images.mean(dim=1, keepdim=True)
        padded = F.pad(grey, (MARGIN,) * 4, mode="replicate")
        shifted = [padded.narrow(2, MARGIN - y, height).narrow(3, MARGIN - x, width) for y, x in OFFSETS]
        edges = (torch.cat(shifted, dim=1) - grey).abs().sqrt()
        responses = torch.cat([grey, grey.square() / 2, COLOUR_WEIGHT * (images - grey), EDGE_WEIGHT * edges], dim=1)

        patches = F.avg_pool2d(responses, PATCH_SIZE)
        context = F.avg_pool2d(patches, 3, stride=1, padding=1, count_include_pad=False)
        last = torch.cat([patches, context], dim=1)
        return Features(last=last, cls=last.mean(dim=(2, 3)), layers=(), grid=(last.shape[2], last.shape[3]))
