"""Motion segmentation without labels (Guess What Moves): single-frame masks are trained to explain optical flow.

It differs from that paper in four ways: a light decoder instead of MaskFormer, normalised cuts without a neighbour
graph, a linearly decaying learning rate, and uniformly drawn frame gaps.
"""

from collections.abc import Mapping
from itertools import permutations
from typing import Any, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from midway_hub.experimental.motion_segmenter import MotionSegmenter, MotionSegmenterConfig
from midway_hub.processing import IMAGENET, Normalisation
from midway_hub.tracking.explained_flow import RIDGE, left_of_flow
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

# Names of the groups of views
FRAMES = "frames"  # the network's input
FLOW = "flow"  # the grid on which flow is compared

ANY_ASPECT = (0.01, 100.0)  # range of width / height that constrains nothing in practice


class MotionData(DataSettings):
    """The `data` section: clips of two or three consecutive frames, with the flow from each frame to the others."""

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
        """Request unaugmented crops of a clip's frames, and the flow for every ordered pair of them."""
        height, width = self.size
        aspect = (width / height, width / height)
        crops = {
            FRAMES: Crops(self.size, area=self.area, aspect=aspect, same_box=True),
            # A full-area crop of any aspect ratio within the frames' box is the same box, at the size of the flow
            FLOW: Crops(
                self.flow_size or self.size, area=(1, 1), aspect=ANY_ASPECT, within=FRAMES, same_box=True, pixels=False
            ),
        }
        frame_pairs = tuple(permutations(range(self.frames), 2))
        return Needs(Frames("window", self.frames), crops, flow=frame_pairs, flow_on=FLOW)


class MotionBatches(ClipBatches):
    """Batches of clips with flow, normalised for the encoder; `options` are passed to `ClipBatches`."""

    def __init__(
        self, source: ClipSource, *, data: MotionData, normalisation: Normalisation = IMAGENET, **options: Any
    ) -> None:
        self._needs = data.needs()
        self._normalisation = normalisation
        super().__init__(source, data=data, needs=self._needs, **options)

    def sample(self, index: int, generator: np.random.Generator) -> dict[str, Tensor]:
        """Return one clip of item `index` with the keys of `finish`, but unnormalised and without the batch axis."""
        (clip,) = self.source.clips(index, 1, generator)
        draw = draw_views(self._needs, (clip.first.shape[0], clip.first.shape[1]), generator)
        assert self._flow is not None
        return apply_views(clip, draw) | self._flow.of_clip(clip, draw)

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        """Return `frames` (B, T, 3, H, W), `flow/i/j` (B, 2, h, w) and `valid/i/j` (B, h, w) on `device`."""
        views = batch["payload"].views_on(device, self._flow)
        return {name: normalise(view, self._normalisation) if name == FRAMES else view for name, view in views.items()}


class MaskDecoderSettings(Settings):
    """The decoder that predicts masks from encoder features: keyword arguments of `MotionSegmenterConfig`."""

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
    """Hyperparameters of motion segmentation training."""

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
    """A motion segmenter that computes its loss; with `freeze`, only the decoder is trained."""

    model: MotionSegmenter  # type: ignore[assignment]

    def __init__(self, model: MotionSegmenter, settings: MotionSettings, *, freeze: bool = False) -> None:
        super().__init__(model, "decoder", freeze=freeze)  # type: ignore[arg-type]  # not a MidwayNetwork
        self.settings = settings
        model.student.requires_grad_(not freeze)

    def dummy_batch(self) -> dict[str, Tensor]:
        side = 4 * self.model.patch_size
        device = self.model.device
        batch = {FRAMES: torch.zeros(1, 2, 3, side, side, device=device)}
        for i, j in ((0, 1), (1, 0)):
            batch[f"flow/{i}/{j}"] = torch.ones(1, 2, side, side, device=device)
            batch[f"valid/{i}/{j}"] = torch.ones(1, side, side, dtype=torch.bool, device=device)
        return batch

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Predict masks for every frame, and compute how much of its flow a motion model per mask leaves unexplained.

        Args:
            batch: Normalised `frames` (B, T, 3, H, W). For each ordered pair of frames, `flow/i/j` (B, 2, h, w) in
                pixels and `valid/i/j` (B, h, w) bool.

        Returns:
            The loss `motion`. The diagnostics are `left`, the masks' residual relative to that of a single motion for
            the whole frame, and `largest_mask`, the fraction of the frame that the largest mask covers.
        """
        frames = batch[FRAMES]
        num_frames = frames.shape[1]
        height, width = batch["flow/0/1"].shape[-2:]

        # Segment each frame on its own
        masks = self.model.masks(frames.flatten(0, 1), size=(height, width))

        # Concatenate each frame's flows to all other frames; a pixel must be valid in all of them
        flows = []
        valid = []
        for i in range(num_frames):
            others = [j for j in range(num_frames) if j != i]
            flows.append(torch.cat([batch[f"flow/{i}/{j}"] for j in others], dim=1))
            valid.append(torch.stack([batch[f"valid/{i}/{j}"] for j in others]).all(dim=0))

        # Fit one motion per mask, and one for the whole frame as a reference
        residual, global_residual = left_of_flow(
            torch.stack(flows, dim=1).flatten(0, 1),
            masks,
            torch.stack(valid, dim=1).flatten(0, 1),
            largest=self.settings.largest_flow,
            ridge=self.settings.ridge,
        )
        loss = (residual / global_residual if self.settings.relative else residual).mean()

        largest_mask = masks.detach().mean(dim=(-2, -1)).amax(dim=-1).mean()
        return StepOutput(
            losses={"motion": self.settings.weight * loss},
            diagnostics={"left": (residual / global_residual).detach().mean(), "largest_mask": largest_mask},
        )


class MotionTask(Task):
    """Training of a motion segmenter, on a frozen or finetuned encoder."""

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
