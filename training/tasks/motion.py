"""Segmentation learned from motion alone: masks of single frames that explain flow (Guess What Moves)."""

from collections.abc import Mapping
from itertools import permutations
from typing import Any, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from midway_hub.models.motion_segmenter import MotionSegmenter, MotionSegmenterConfig
from midway_hub.motion_masks import RIDGE, left_of_flow
from midway_hub.processing import IMAGENET, Normalisation
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.clip import ClipSource
from midway_hub.training.data.loader import ClipBatches
from midway_hub.training.data.needs import Crops, Frames, Needs, ShareRange, ViewSize
from midway_hub.training.data.settings import DataSettings, GapSettings
from midway_hub.training.data.views import apply_views, draw_views
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.engine.protocol import Batch, RunLength, StepOutput
from midway_hub.training.methods.optimization import OptimizationSettings
from midway_hub.training.tasks.base import Task, TaskNetwork

# The `data` section of a run that segments by motion: a few frames that follow each other, and how each moves.

FRAMES, FLOW = "frames", "flow"
ANY_ASPECT = (0.01, 100.0)


class MotionData(DataSettings):
    """Clips of two or three frames that follow each other, and the flow from each to the others."""

    frames: int = Field(default=3, ge=2, le=3)
    """Frames per clip. Each frame's masks must explain its flow to every other frame; the paper uses 2."""

    gap: GapSettings = GapSettings(frames=(1, 1))
    """Gap between consecutive frames of a clip. With a gap of 1, a clip of three has flow at offsets 1, 2, -1 and -2.
    Use more for slow motion (FBMS: 3).
    """

    pairs_per_visit: int = Field(default=2, ge=1)
    """Clips sampled from a video each time it is opened."""

    visits_per_step: int = Field(default=4, ge=1)
    """Videos opened per optimizer step, across all processes and micro-batches."""

    size: tuple[ViewSize, ViewSize] = (128, 224)
    """Input height and width in pixels, multiples of the patch size. The input is the largest centre crop with this
    aspect ratio, or a part of it (see `area`).
    """

    area: ShareRange = (1.0, 1.0)
    """Crop area as a fraction of the frame; below 1, the crop's position is random."""

    flow_size: tuple[ViewSize, ViewSize] | None = None
    """Height and width at which flow is compared, and in whose pixels it is measured; null: `size`."""

    def needs(self) -> Needs:
        """Return the group `frames`, without augmentation, and flow from each of them to the others."""
        height, width = self.size
        aspect = (width / height, width / height)
        crops = {
            FRAMES: Crops(self.size, area=self.area, aspect=aspect, same_box=True),
            # The same box once more: the largest within, whatever its proportions.
            FLOW: Crops(
                self.flow_size or self.size, area=(1, 1), aspect=ANY_ASPECT, within=FRAMES, same_box=True, pixels=False
            ),
        }
        flow = tuple(permutations(range(self.frames), 2))
        return Needs(Frames("window", self.frames), crops, flow=flow, flow_on=FLOW)


class MotionBatches(ClipBatches):
    """Clips for the engine, normalised as an encoder wants them; other options are those of `ClipBatches`."""

    def __init__(
        self, source: ClipSource, *, data: MotionData, normalisation: Normalisation = IMAGENET, **options: Any
    ) -> None:
        self._needs, self._normalisation = data.needs(), normalisation
        super().__init__(source, data=data, needs=self._needs, **options)

    def sample(self, index: int, generator: np.random.Generator) -> dict[str, Tensor]:
        """Return a clip of an item as `finish` gives it, but for frames in grey levels and without the first axis."""
        (clip,) = self.source.clips(index, 1, generator)
        draw = draw_views(self._needs, (clip.first.shape[0], clip.first.shape[1]), generator)
        assert self._flow is not None
        return apply_views(clip, draw) | self._flow.of_clip(clip, draw)

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        """Return `frames` (B, T, 3, H, W), `flow/i/j` (B, 2, h, w) and `valid/i/j` (B, h, w) on `device`."""
        views = batch["payload"].views_on(device, self._flow)
        return {name: normalise(t, self._normalisation) if name == FRAMES else t for name, t in views.items()}


class MaskDecoderSettings(Settings):
    """What reads masks off the encoder: numbers of `MotionSegmenterConfig`."""

    layers: tuple[int, ...] = (-1,)
    """Encoder blocks to read; negative indices count from the end."""

    reads: Literal["tokens", "keys"] = "tokens"
    """Read the blocks' outputs (after the final norm) or their attention keys."""

    encoder_stride: int | None = Field(None, ge=1)
    """Patch stride in pixels; null: the patch size. A smaller stride gives overlapping patches and finer masks."""

    queries: int = Field(4, ge=2)
    """Number of masks per frame."""

    dim: int = Field(64, ge=8)
    """Embedding dimension of the decoder."""

    blocks: int = Field(2, ge=0)
    """Number of decoder blocks, each with cross-attention and self-attention."""

    heads: int = Field(4, ge=1)
    """Number of attention heads."""


class MotionSettings(Settings):
    """Numbers of the task."""

    name: Literal["segment_motion"] = "segment_motion"

    decoder: MaskDecoderSettings = MaskDecoderSettings()
    """The mask decoder. If `start.weights` is a segmenter, its decoder is used instead."""

    weight: float = Field(1.0, gt=0)
    """Weight of the loss."""

    relative: bool = True
    """Divide the flow residual by that of a single whole-frame motion, so that clips with large and small motion count
    equally. The paper uses the raw squared error.
    """

    largest_flow: float | None = Field(None, gt=0)
    """Clip flow to this many pixels per axis; null: no clipping."""

    ridge: float = Field(RIDGE, gt=0)
    """Ridge regularisation, which keeps the fit solvable for empty masks; the paper's code has none."""

    optimization: OptimizationSettings = OptimizationSettings()
    """Learning rate, schedule and weight decay."""


class MotionNetwork(TaskNetwork):
    """A segmenter, and how well its masks explain flow; with `freeze` the decoder alone is trained."""

    model: MotionSegmenter  # type: ignore[assignment]

    def __init__(self, model: MotionSegmenter, settings: MotionSettings, *, freeze: bool = False) -> None:
        super().__init__(model, "decoder", freeze=freeze)  # type: ignore[arg-type]  # no network with heads
        self.settings = settings
        model.student.requires_grad_(not freeze)

    def small_batch(self) -> dict[str, Tensor]:
        side, device = 4 * self.model.patch_size, self.model.device
        batch = {FRAMES: torch.zeros(1, 2, 3, side, side, device=device)}
        for i, j in ((0, 1), (1, 0)):
            batch[f"flow/{i}/{j}"] = torch.ones(1, 2, side, side, device=device)
            batch[f"valid/{i}/{j}"] = torch.ones(1, side, side, dtype=torch.bool, device=device)
        return batch

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Mark what moves in every frame, and compare its flow to the other frames with what the masks make of it.

        Args:
            batch: `frames` (B, T, 3, H, W), normalised; by pair of them `flow/i/j` (B, 2, h, w) in pixels and
                `valid/i/j` (B, h, w) bool.

        Returns:
            The loss `motion`; as diagnostics `left`, the share of flow that the masks leave of what one motion of the
            whole frame leaves, and `largest_mask`, the share of the frame that the largest mask covers.
        """
        frames, size = batch[FRAMES], batch["flow/0/1"].shape[-2:]
        count = frames.shape[1]
        masks = self.model.masks(frames.flatten(0, 1), size=(size[0], size[1]))
        others = [[other for other in range(count) if other != frame] for frame in range(count)]
        flow = [torch.cat([batch[f"flow/{i}/{j}"] for j in others[i]], dim=1) for i in range(count)]
        valid = [torch.stack([batch[f"valid/{i}/{j}"] for j in others[i]]).all(dim=0) for i in range(count)]
        left, whole = left_of_flow(
            torch.stack(flow, dim=1).flatten(0, 1),
            masks,
            torch.stack(valid, dim=1).flatten(0, 1),
            largest=self.settings.largest_flow,
            ridge=self.settings.ridge,
        )
        loss = (left / whole if self.settings.relative else left).mean()
        covered = masks.detach().mean(dim=(-2, -1)).amax(dim=-1).mean()
        return StepOutput(
            {"motion": self.settings.weight * loss}, {"left": (left / whole).detach().mean(), "largest_mask": covered}
        )


class MotionTask(Task):
    """Training of a motion segmenter, with or without its encoder."""

    network: MotionNetwork

    def __init__(
        self, model: MotionSegmenter, settings: MotionSettings, run_length: RunLength, *, freeze: bool = False
    ) -> None:
        super().__init__(MotionNetwork(model, settings, freeze=freeze), settings.optimization, run_length)

    def export(self) -> MotionSegmenter:  # type: ignore[override]
        model = self.network.model
        exported = MotionSegmenter(MotionSegmenterConfig.from_dict(model.config.to_dict()))
        exported.load_state_dict(model.state_dict())
        return exported.eval()
