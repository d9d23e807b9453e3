"""Check a head for moving objects without labels: against the flow of held-out frames."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import cast

import torch
from PIL import Image

from midway_hub import MidwayNetwork
from midway_hub.inference.masks.drawing import overlay_moving
from midway_hub.media.drawing import stacked, strip
from midway_hub.media.flow import flow_picture
from midway_hub.media.outputs import save_picture
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.engine.protocol import Review, Trainable
from midway_hub.training.experimental.guess_what_moves.cache import CELLS, CachedFrame
from midway_hub.training.experimental.guess_what_moves.loss import moving_cells
from midway_hub.training.experimental.guess_what_moves.sampling import Sample, evenly_spaced
from midway_hub.training.experimental.guess_what_moves.task import RegionNetwork
from midway_hub.training.report.page import LEARNING_IMAGES
from midway_hub.training.runs.scores import MIN_MIOU_GAIN, Score, ScoreMonitor

SCORE = Score("flow_iou", "held-out IoU with what moves in the flow", min_gain=MIN_MIOU_GAIN)
MARKED = "marked_share"  # the metric that reveals a collapse
MIN_MARKED = 0.001  # of the training frames' area; a head that marks less has found nothing
MAX_MARKED = 0.75  # a head that marks more has not found the background
MEASURED_FRAMES = 64  # training frames on which that share is measured
DRAWN_FRAMES = 6
EVERY_STEPS = 100

Files = Mapping[Sample, Path]


class FlowAgreement:
    """A `Probe` that compares the head's masks with the cells that move against the camera's motion."""

    name = "held_out"
    every = EVERY_STEPS

    def __init__(self, training: Files, held_out: Files) -> None:
        self._training = evenly_spaced([*training.values()], MEASURED_FRAMES)
        self._held_out = [*held_out.values()]

    @torch.no_grad()
    def __call__(self, trainable: Trainable) -> dict[str, float]:
        """Return the IoU in percent over all held-out frames, and the share of the training frames that is marked."""
        network = cast(RegionNetwork, trainable.network)
        intersection = 0
        union = 0
        for frame in map(CachedFrame.load, self._held_out):
            marked = _marked_cells(network, frame)
            moving = moving_cells(torch.from_numpy(frame.flow)[None])[0]
            intersection += int((marked & moving).sum())
            union += int((marked | moving).sum())

        shares = [_marked_cells(network, CachedFrame.load(file)).float().mean().item() for file in self._training]
        return {SCORE.key: 100 * intersection / max(1, union), MARKED: fmean(shares)}


class HeadMonitor(ScoreMonitor):
    """Reports `FlowAgreement`. After the last step, it draws held-out frames and warns of a collapse."""

    def __init__(self, net: MidwayNetwork, training: Files, held_out: Files, directory: Path, steps: int) -> None:
        super().__init__(FlowAgreement(training, held_out), SCORE, directory, measured_on=len(held_out))
        self._net = net
        self._held_out = held_out
        self._image = directory / LEARNING_IMAGES["after training"]
        self._steps = steps

    def review(self, step: int, metrics: Mapping[str, float]) -> Review:
        review = super().review(step, metrics)
        if step < self._steps or MARKED not in metrics:
            return review

        samples = evenly_spaced([*self._held_out], DRAWN_FRAMES)
        frames = [CachedFrame.load(self._held_out[sample]) for sample in samples]
        rows = [
            strip([*panels_of(*each), _mask_panel(self._net, each[1])]) for each in zip(samples, frames, strict=True)
        ]
        save_picture(stacked(rows), self._image)

        warning = describe_collapse(metrics[MARKED])
        return Review(summary=review.summary, warnings={"collapse": warning} if warning else {})


def describe_collapse(marked: float) -> str | None:
    """Return a warning if a head that marks this share of its training frames is useless."""
    if marked < MIN_MARKED:
        return (
            f"the head marks almost nothing ({marked:.2%} of the training frames); use footage in which things move "
            "more often, or lower task.area_cost and task.border_cost"
        )
    if marked > MAX_MARKED:
        return (
            f"the head marks almost everything ({marked:.0%} of the training frames); use footage with more "
            "background, train for more steps, or raise task.area_cost"
        )
    return None


def count_moving(files: Sequence[Path]) -> int:
    """Count the cached frames in which something moves against the camera's motion."""
    masks = (moving_cells(torch.from_numpy(CachedFrame.load(file).flow)[None])[0] for file in files)
    inner = slice(CELLS, -CELLS)  # the flow of what leaves the frame is often wrong
    return sum(bool(mask[inner, inner].float().mean() >= MIN_MARKED) for mask in masks)


def panels_of(sample: Sample, frame: CachedFrame) -> list[tuple[str, Image.Image]]:
    """Return a frame and the flow to its first neighbour, with captions."""
    image = Image.fromarray(frame.image)
    flow = flow_picture(frame.flow[:2].transpose(1, 2, 0)).resize(image.size, Image.Resampling.NEAREST)
    return [(f"{sample.video}, frame {sample.frame}", image), (f"flow to frame {sample.neighbours[0]}", flow)]


@torch.no_grad()
def _mask_panel(net: MidwayNetwork, frame: CachedFrame) -> tuple[str, Image.Image]:
    pixels = torch.from_numpy(frame.image).permute(2, 0, 1)[None].to(net.device)
    labels = net.segment(normalise(pixels, net.image_processor.normalisation)).labels[0]
    return "marked in the frame alone", overlay_moving(frame.image, labels.bool().cpu().numpy())


def _marked_cells(network: RegionNetwork, frame: CachedFrame) -> torch.Tensor:
    features = torch.from_numpy(frame.features)[None].to(network.model.device)
    return network.regions(features, frame.flow.shape[-2:])[0, 0].cpu() < 0.5
