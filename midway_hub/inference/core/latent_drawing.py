"""Drawing motion latents: over their frames if they lie on a grid, and as a path over time."""

import math
from collections.abc import Sequence

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub.analysis.pca import MotionPath, PcaBasis, motion_path, nearest_moments
from midway_hub.media import drawing
from midway_hub.media.clip import FrameOrigin
from midway_hub.media.flow import draw_arrows

TINT = 0.25  # opacity of the latents' colours over the frame
ARROW_COLOUR = (255, 235, 0)
MOST_MOMENTS = 4000  # beyond that, the distances between all of them take too much memory
APART = 0.25  # seconds: moments closer in time than that move alike by themselves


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


def plot_latent_path(latents: np.ndarray, origins: Sequence[FrameOrigin], level: int) -> Image.Image:
    """Plot the latents (T, M, D) of one level over time; `origins` are those of their source frames."""
    seconds = [origin.time for origin in origins]
    if not 2 <= len(latents) <= MOST_MOMENTS or seconds[-1] <= seconds[0]:
        raise ValueError(
            f"these latents have no coordinates, so they are plotted over time. That needs 2 to {MOST_MOMENTS} pairs "
            f"of frames in their order, got {len(latents)}"
        )
    step = (seconds[-1] - seconds[0]) / (len(seconds) - 1)
    return plot_trajectories({level: motion_path(torch.tensor(latents))}, [*seconds, seconds[-1] + step], 1 / step)


def similar_moments(path: MotionPath, fps: float) -> Tensor:
    """Return for every moment the most similar one that is at least `APART` seconds away, or -1."""
    return nearest_moments(path.distances, apart=max(1, round(APART * fps)))[:, 0]


def plot_trajectories(paths: dict[int, MotionPath], seconds: Sequence[float], fps: float) -> Image.Image:
    """Plot of every level the moments along two principal components, and the distances between all of them.

    Args:
        paths: By level, the T-1 moments.
        seconds: The times of their T frames.
        fps: The rate of these frames.
    """
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9.6, 4.2 * len(paths)), layout="constrained")
    half = (seconds[-1] - seconds[0]) / (len(seconds) - 1) / 2
    times, ends = seconds[:-1], (seconds[0] - half, seconds[-2] + half)
    for (way, matrix), (level, path) in zip(figure.subplots(len(paths), 2, squeeze=False), paths.items(), strict=True):
        (x, y), shares = path.points.numpy().T[:2], 100 * path.explained.numpy()
        way.plot(x, y, color="0.8", linewidth=1, zorder=1)
        figure.colorbar(way.scatter(x, y, c=times, cmap="viridis", s=20), ax=way, label="seconds")
        way.set_title(f"level {level}: motion latents")
        way.set_xlabel(f"first component ({shares[0]:.0f}% of the variance)")
        way.set_ylabel(f"second component ({shares[1]:.0f}%)")
        shown = matrix.imshow(path.distances.numpy(), cmap="inferno", extent=(*ends, *ends[::-1]), aspect="auto")
        figure.colorbar(shown, ax=matrix, label="RMS difference of latents")
        matrix.set(title=f"level {level}: distance between frame pairs", xlabel="seconds", ylabel="seconds")
        nearest = similar_moments(path, fps)
        known = (nearest >= 0).nonzero()[:, 0]
        if len(known):
            first = int(known[path.distances[known, nearest[known]].argmin()])
            a, b = sorted((first, int(nearest[first])))
            ring = {"s": 160, "facecolors": "none", "edgecolors": "red", "zorder": 3}
            way.scatter(x[[a, b]], y[[a, b]], **ring)
            for moment, name in ((a, "a"), (b, "b")):
                way.annotate(name, (x[moment], y[moment]), (8, 8), textcoords="offset points", color="red")
            matrix.scatter([times[b]], [times[a]], **ring)
    text = (
        f"a, b: the two frame pairs at least {APART:g} s apart with the most similar motion; also circled on the right."
    )
    return drawing.captioned_sheet(drawing.plotted(figure), [text])
