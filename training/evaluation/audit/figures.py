"""The figures of an audit: the estimates of its motion probe, and examples of its transfer test."""

import io
from collections.abc import Sequence

import numpy as np
import torch
import torch.nn.functional as F
from matplotlib.figure import Figure
from PIL import Image
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.media.drawing import stacked, strip
from midway_hub.training.evaluation.audit import measure
from midway_hub.training.evaluation.audit.inference import encode_scenes, transfer_predictions
from midway_hub.training.evaluation.audit.scenes import Scenes

PANEL_SIZE = 150  # pixels
NUM_EXAMPLES = 3  # synthetic scenes in the figure of the transfer test


def draw_level(
    net: MidwayNetwork, audit: measure.Audit, samples: measure.AuditSamples, index: int
) -> dict[str, Image.Image]:
    """Draw the figures `probe`, `scenes` and, if there are any, `videos` of the unmodified network's level `index`."""

    def draw_examples(scenes: Scenes, rows: Sequence[int], decoded: Tensor | None = None) -> Image.Image:
        frames = scenes.transfer_frames()
        return stacked(
            [_draw_transfer(net, frames[row], index, None if decoded is None else decoded[row]) for row in rows]
        )

    rows = _choose_examples(samples.worlds, net.config.patch_size, NUM_EXAMPLES)
    figures = {
        "probe": _plot_motion(audit.levels[index]),
        "scenes": draw_examples(samples.worlds, rows, samples.drawn[index]),
    }
    if samples.videos is not None:
        count = len(samples.videos)
        figures["videos"] = draw_examples(samples.videos, sorted({0, count // 3, count // 2}))
    return figures


@torch.no_grad()
def _draw_transfer(net: MidwayNetwork, frames: Tensor, level_index: int, decoded: Tensor | None) -> Image.Image:
    """Draw one level's predictions for one scene with its own latents, the donor's and the control's.

    Predicted features are visualised by retrieval: each patch is drawn as the image patch with the most similar
    features, taken from the subject's two frames and the targets of the donor and the control.

    Args:
        frames: One row (6, 3, H, W) of `Scenes.transfer_frames`.
        decoded: The donor's target as decoded by the appearance probe, (3, h, w), to draw as the last panel.
    """
    tokens = encode_scenes(net, frames[None])
    predicted = torch.cat([levels[level_index][:, 1:] for levels in transfer_predictions(tokens)]).float()

    # Assemble three images from the patches whose features are nearest to the predicted ones.
    bank = [0, 1, 3, 5]
    patch_size = net.config.patch_size
    features = torch.cat([tokens[index].features[level_index][0, 1:] for index in bank]).float()
    nearest = (predicted @ F.normalize(features).T).argmax(dim=-1).cpu()
    patches = F.unfold(frames[bank].float(), patch_size, stride=patch_size).mT.flatten(0, 1)
    with_own, with_donor, with_control = F.fold(patches[nearest].mT, frames.shape[2:], patch_size, stride=patch_size)

    images = {
        "frame": frames[0],
        "target": frames[1],
        "own latents": with_own,
        "donor's latents": with_donor,
        "control's latents": with_control,
        "donor's source": frames[2],
        "donor's target": frames[3],
    }
    if decoded is not None:
        images["decoded image"] = decoded
    size = (PANEL_SIZE, PANEL_SIZE)
    panels = [(caption, _to_image(image).resize(size, Image.Resampling.NEAREST)) for caption, image in images.items()]
    return strip(panels, width=PANEL_SIZE)


def _to_image(frame: Tensor) -> Image.Image:
    """Convert a frame (3, H, W) with values from 0 to 255 to a PIL image."""
    return Image.fromarray(frame.clamp(0, 255).round().to(torch.uint8).permute(1, 2, 0).contiguous().numpy())


def _choose_examples(scenes: Scenes, patch_size: int, count: int) -> list[int]:
    """Return the indices of the clearest scenes: donor and subject have high contrast, and move by a patch or more."""
    assert scenes.motion is not None
    contrast = torch.minimum(
        measure.patch_contrast(scenes.frames[:, 0], patch_size),
        measure.patch_contrast(scenes.transfer_frames()[:, 0], patch_size),
    )
    magnitude = scenes.motion[:, -1].norm(dim=1) / patch_size
    return (contrast * magnitude.clamp(max=1)).argsort(descending=True)[:count].tolist()


def _plot_motion(result: measure.LevelAudit) -> Image.Image:
    """Draw one scatter plot per component, of the probed motion against the true motion."""
    figure = Figure(figsize=(2.3 * len(result.points), 2.5), layout="constrained")
    for axes, (name, points) in zip(figure.subplots(1, len(result.points)), result.points.items(), strict=True):
        true, probed = np.array(points).T
        extent = 1.05 * max(np.abs(true).max(), np.abs(probed).max())
        axes.axline((0, 0), slope=1, color="silver", zorder=0)
        axes.scatter(true, probed, s=7)
        limits = (-extent, extent)
        axes.set(title=name, xlabel="true (pixels)", ylabel="probed (pixels)", xlim=limits, ylim=limits, aspect="equal")

    buffer = io.BytesIO()
    figure.savefig(buffer, dpi=110)
    return Image.open(buffer).convert("RGB")
