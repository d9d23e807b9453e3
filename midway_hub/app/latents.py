"""Figures of motion latents, for the web app and `midway-hub demo`."""

from collections.abc import Sequence

import numpy as np
import torch
from PIL import Image
from torch import Tensor

import midway_hub as mh
from midway_hub._utils.progress import Progress
from midway_hub.analysis.pca import motion_path
from midway_hub.app import figures
from midway_hub.inference.drawing.latents import draw_latent_grids, plot_trajectories
from midway_hub.models.network import MidwayNetwork

GRID_CAPTION = "Each cell is one motion latent. Its arrow shows its motion, and similar latents have similar colours."
PATH_CAPTION = "Each dot is the motion between two frames. Dots that lie close together stand for similar motion."


def infer(net: MidwayNetwork, frames: Sequence[Image.Image], progress: Progress) -> Tensor:
    """Return the finest level's latents (T-1, M, D) between T frames."""
    return torch.from_numpy(np.array(mh.motion(frames, model=net, size=figures.INPUT_SIDE, progress=progress)))


def draw_grids(net: MidwayNetwork, frames: Sequence[Image.Image], latents: Tensor) -> list[Image.Image]:
    """Draw the latents (T, M, 4) of warping dynamics, which lie on a square grid, over their source frames."""
    return draw_latent_grids(frames, latents, net.config.patch_size / figures.INPUT_SIDE)


def plot_path(net: MidwayNetwork, latents: Tensor, seconds: Sequence[float]) -> Image.Image:
    """Plot the latents (T-1, M, D) of T frames at these times, as `midway-hub trajectories` does; T is at least 3."""
    fps = len(latents) / (seconds[-1] - seconds[0])
    return plot_trajectories({net.config.levels[-1]: motion_path(latents)}, seconds, fps)
