"""Figures of motion latents, for the web app and `midway-hub demo`."""

import math
from collections.abc import Sequence

import numpy as np
import torch
from PIL import Image
from torch import Tensor

import midway_hub as mh
from midway_hub._utils.progress import Progress
from midway_hub.analysis.pca import PcaBasis, motion_path
from midway_hub.app import figures
from midway_hub.inference.pictures import plot_trajectories
from midway_hub.media.flow import draw_arrows
from midway_hub.models.network import MidwayNetwork

TINT = 0.25  # opacity of the latents' colours over the frame
ARROW_COLOUR = (255, 235, 0)

GRID_CAPTION = (
    "Each cell is one latent. Its arrow is the displacement that it encodes, and its colour shows its principal "
    "components."
)
PATH_CAPTION = "Each dot is the motion between two frames. Dots that lie close together stand for similar motion."


def infer(net: MidwayNetwork, frames: Sequence[Image.Image], progress: Progress) -> Tensor:
    """Return the finest level's latents (T-1, M, D) between T frames."""
    return torch.from_numpy(np.array(mh.motion(frames, model=net, size=figures.INPUT_SIDE, progress=progress)))


def draw_grids(net: MidwayNetwork, frames: Sequence[Image.Image], latents: Tensor) -> list[Image.Image]:
    """Draw the latents (T, M, 4) of warping dynamics, which lie on a square grid, over their source frames."""
    side = math.isqrt(latents.shape[1])
    grids = latents.float().cpu().mT.unflatten(2, (side, side))
    basis = PcaBasis.fit(grids)

    width, height = frames[0].size
    rows, columns = (((np.arange(side) + 0.5) * length / side).astype(int) for length in (height, width))
    centres = np.ix_(rows, columns)
    is_centre = np.zeros((height, width), bool)
    is_centre[centres] = True
    pixels_per_patch = net.config.patch_size * min(width, height) / figures.INPUT_SIDE

    images = []
    for frame, grid in zip(frames, grids, strict=False):
        colours = Image.fromarray((basis.colours(grid) * 255).byte().numpy())
        tinted = Image.blend(frame, colours.resize(frame.size, Image.Resampling.NEAREST), TINT)
        flow = np.zeros((height, width, 2), np.float32)
        flow[centres] = grid[:2].movedim(0, -1).numpy() * pixels_per_patch
        images.append(draw_arrows(tinted, flow, valid=is_centre, step=1, colour=ARROW_COLOUR))
    return images


def plot_path(net: MidwayNetwork, latents: Tensor, seconds: Sequence[float]) -> Image.Image:
    """Plot the latents (T-1, M, D) of T frames at these times, as `midway-hub trajectories` does; T is at least 3."""
    fps = len(latents) / (seconds[-1] - seconds[0])
    return plot_trajectories({net.config.levels[-1]: motion_path(latents)}, seconds, fps)
