"""What the all-pairs head reads of the encoder."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.heads.base import HeadInput
from midway_hub.models.layers.correlation import unit
from midway_hub.models.layers.products import fast_products

DESCRIPTOR_DIM = 32


class TokenReader(nn.Module):
    """Adds the encoder's tokens to the descriptors and the context that were computed from pixels.

    Descriptors from pixels are precise. Those from tokens still match after a subject has turned or changed its pose.

    Args:
        embed_dim: Width of the tokens.
        layers: Number of encoder blocks that are read.
        context_dim: Width of the context.
    """

    def __init__(self, embed_dim: int, layers: int, context_dim: int) -> None:
        super().__init__()
        self.patches = nn.Linear(layers * embed_dim, DESCRIPTOR_DIM + context_dim, bias=False)
        self.quarters = nn.Linear(embed_dim, 4 * DESCRIPTOR_DIM, bias=False)  # of a patch, from the earliest block
        self.share = nn.Parameter(torch.zeros(1))  # logit of the tokens' share of a cosine
        with torch.no_grad():  # a head that was trained on pixels is disturbed little
            self.patches.weight[DESCRIPTOR_DIM:].mul_(0.1)
            self.quarters.weight.mul_(0.3)

    def forward(self, frame: HeadInput, descriptors: Tensor, context: Tensor) -> tuple[Tensor, Tensor]:
        """Map a frame, its unit descriptors and its context (B, C, h, w) to wider unit descriptors and a context."""
        patches = [frame.tokens[layer][:, 1:] for layer in sorted(frame.tokens)]
        patches = [F.layer_norm(each - each.mean(1, keepdim=True), each.shape[2:]) for each in patches]
        with fast_products(context):
            coarse = self.patches(torch.cat(patches, 2)).mT.unflatten(2, frame.grid)
            fine = F.pixel_shuffle(self.quarters(patches[0]).mT.unflatten(2, frame.grid), 2)

        coarse, fine = (F.interpolate(maps, context.shape[2:], mode="bilinear") for maps in (coarse, fine))
        semantic = unit((coarse[:, :DESCRIPTOR_DIM] + fine).float())
        share = self.share.float().sigmoid()
        descriptors = torch.cat([(1 - share).sqrt() * descriptors, share.sqrt() * semantic], 1)
        return descriptors, context + coarse[:, DESCRIPTOR_DIM:]
