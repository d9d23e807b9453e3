"""An image of what a network has learned: its features, and where its predictor moves each patch."""

import torch
from PIL import Image, ImageDraw, ImageFont
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.analysis.coarse_flow import coarse_flow
from midway_hub.analysis.pca import PcaBasis
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.registry import IMAGENET_MEAN, IMAGENET_STD

ROWS = (
    "first frame",
    "its features\n(principal\ncomponents)",
    "second frame,\nand the motion\nof patches\n(perturbation\npeaks)",
)
TILE = 160  # pixels
GAP = 4  # pixels between tiles
LABEL_WIDTH = 104  # pixels
DRAWS = 4  # perturbations per patch


@torch.no_grad()
def draw_learning(net: MidwayNetwork, pairs: Tensor) -> Image.Image:
    """Draw one column for each pair of frames (B, 2, 3, H, W), which have ImageNet's normalisation."""
    sheet = Image.new("RGB", (LABEL_WIDTH + len(pairs) * (TILE + GAP), len(ROWS) * (TILE + GAP)), "white")
    for row, label in enumerate(ROWS):
        ImageDraw.Draw(sheet).text((GAP, row * (TILE + GAP) + GAP), label, "black", ImageFont.load_default(14))

    features = net.encode(pairs[:, 0]).last
    basis = PcaBasis.fit(features)
    for column, pair in enumerate(pairs):
        first, second = map(_tile, pair.movedim(1, -1) * torch.tensor(IMAGENET_STD) + torch.tensor(IMAGENET_MEAN))
        heatmaps = perturbation_heatmaps(net, net.infer_motion(*pair.split(1)), draws=DRAWS)
        _draw_steps(second, coarse_flow(heatmaps, patch_size=1))
        components = _tile(basis.colours(features[column]), Image.Resampling.NEAREST)
        for row, tile in enumerate((first, components, second)):
            sheet.paste(tile, (LABEL_WIDTH + column * (TILE + GAP), row * (TILE + GAP)))
    return sheet


def _tile(colours: Tensor, resample: Image.Resampling = Image.Resampling.BICUBIC) -> Image.Image:
    return Image.fromarray((255 * colours.clamp(0, 1)).byte().numpy()).resize((TILE, TILE), resample)


def _draw_steps(tile: Image.Image, steps: Tensor) -> None:
    """Draw steps (2, h, w) in patches, as lines that end in a dot. Every other patch is left out."""
    draw = ImageDraw.Draw(tile)
    rows, columns = steps.shape[1:]
    scale = TILE / torch.tensor([columns, rows])
    for cell in torch.cartesian_prod(torch.arange(1, columns, 2), torch.arange(1, rows, 2)):
        start = (cell + 0.5) * scale
        end = start + steps[:, cell[1], cell[0]] * scale
        draw.line([*start.tolist(), *end.tolist()], "yellow", width=2)
        draw.ellipse([*(end - 3).tolist(), *(end + 3).tolist()], "red", outline="white")
