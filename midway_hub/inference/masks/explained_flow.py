"""The plot of how much flow the masks of moving objects explain."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from PIL import Image

from midway_hub.inference.masks.drawing import MOVING_COLOUR
from midway_hub.media.drawing import plotted

GREY = (130, 130, 135)


def plot_explained(frames: Sequence[int], shares: Mapping[str, np.ndarray]) -> Image.Image:
    """Plot `explained_shares` over frame numbers."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 3.4), layout="constrained")
    axes = figure.subplots()
    for name, colour in (("one motion", GREY), ("masks", MOVING_COLOUR)):
        axes.plot(frames, 100 * shares[name], color=np.divide(colour, 255), label=f"by {name}")
    axes.set(xlabel="frame", ylabel="flow explained (% of squared magnitude)", ylim=(None, 100))
    axes.grid(alpha=0.3)
    axes.legend()
    return plotted(figure)
