"""Motion latents that lie on a grid, drawn over their frames."""

import math
from collections.abc import Sequence

import numpy as np
from PIL import Image
from torch import Tensor

from midway_hub.analysis.pca import PcaBasis
from midway_hub.media.flow import draw_arrows

TINT = 0.25  # opacity of the latents' colours over the frame
ARROW_COLOUR = (255, 235, 0)


def draw_latent_grids(frames: Sequence[Image.Image], latents: Tensor, patch_share: float) -> list[Image.Image]:
    """Draw the displacements of warping dynamics as arrows, and the latents' principal components as colours.

    Args:
        frames: The T source frames.
        latents: (T, M, 4), on a square grid.
        patch_share: The side of a patch, relative to the short side of the network's input.
    """
    side = math.isqrt(latents.shape[1])
    grids = latents.float().cpu().mT.unflatten(2, (side, side))
    basis = PcaBasis.fit(grids)

    width, height = frames[0].size
    rows, columns = (((np.arange(side) + 0.5) * length / side).astype(int) for length in (height, width))
    centres = np.ix_(rows, columns)
    is_centre = np.zeros((height, width), bool)
    is_centre[centres] = True
    pixels_per_patch = patch_share * min(width, height)

    images = []
    for frame, grid in zip(frames, grids, strict=False):
        colours = Image.fromarray((basis.colours(grid) * 255).byte().numpy())
        tinted = Image.blend(frame, colours.resize(frame.size, Image.Resampling.NEAREST), TINT)
        flow = np.zeros((height, width, 2), np.float32)
        flow[centres] = grid[:2].movedim(0, -1).numpy() * pixels_per_patch
        images.append(draw_arrows(tinted, flow, valid=is_centre, step=1, colour=ARROW_COLOUR))
    return images
