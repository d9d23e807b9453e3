"""An image of what CMP has learned: the flow that it spreads from a few guides."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from PIL import Image, ImageDraw
from torch import Tensor

from midway_hub.inference.flow.drawing import FlowStyle
from midway_hub.media.drawing import stacked, strip
from midway_hub.registry import IMAGENET_MEAN, IMAGENET_STD

TILE = 200  # pixels of width
MIN_SCALE = 1.0  # pixels of flow at which the colours saturate, at least


@dataclass(frozen=True)
class GuidedFlow:
    """An image with its guides, and three flow fields (2, H, W) in pixels."""

    image: Tensor  # (3, H, W), with ImageNet's normalisation
    guides: Tensor  # (H, W) bool
    valid: Tensor  # (H, W) bool, where `target` is known
    target: Tensor  # of the run's flow provider
    predicted: Tensor  # by the network, from the image and the flow at the guides
    nearest: Tensor  # of the nearest guide

    def error(self, flow: Tensor) -> float:
        """Return the mean end-point error of a flow field over the valid pixels."""
        return (flow - self.target).norm(dim=0)[self.valid].mean().item()


def draw_guided_flow(examples: Sequence[GuidedFlow]) -> Image.Image:
    """Draw one row for each example. Its fields share a colour scale, and invalid target pixels are white."""
    rows = []
    for example in examples:
        fields = {
            f"network, error {example.error(example.predicted):.2f}": example.predicted,
            f"nearest guide, error {example.error(example.nearest):.2f}": example.nearest,
            "flow provider": example.target,
        }
        largest = max(MIN_SCALE, example.target.norm(dim=0).max().item())
        panels = [(text, FlowStyle().colours(flow.movedim(0, -1).numpy(), largest)) for text, flow in fields.items()]
        rows.append(strip([("image and guides", _draw_guides(example)), *panels], width=TILE))
    return stacked(rows)


def _draw_guides(example: GuidedFlow) -> Image.Image:
    colours = example.image.movedim(0, -1) * torch.tensor(IMAGENET_STD) + torch.tensor(IMAGENET_MEAN)
    height, width = example.guides.shape
    scale = TILE / width
    tile = Image.fromarray((255 * colours.clamp(0, 1)).byte().numpy()).resize((TILE, round(height * scale)))

    draw = ImageDraw.Draw(tile)
    for row, column in example.guides.nonzero().tolist():
        start = (torch.tensor([column, row]) + 0.5) * scale
        _draw_arrow(draw, start, example.target[:, row, column] * scale)
    return tile


def _draw_arrow(draw: ImageDraw.ImageDraw, start: Tensor, step: Tensor) -> None:
    """Draw a dot at `start` (x, y), and an arrow from there."""
    along = 6 * torch.nn.functional.normalize(step, dim=0)
    across = torch.stack([-along[1], along[0]]) * 0.6
    end = start + step
    draw.line([*start.tolist(), *end.tolist()], "yellow", width=2)
    draw.polygon(torch.cat([end + along, end + across, end - across]).tolist(), "yellow")
    draw.ellipse([*(start - 3).tolist(), *(start + 3).tolist()], "red", outline="white")
