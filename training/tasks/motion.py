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
    """Frames of a clip: masks of a frame explain its flow to all others, of 2 to the one other, as in the paper."""

    gap: GapSettings = GapSettings(frames=(1, 1))
    """Distance of neighbours: with one frame, flow of a clip of three is of the gaps 1, 2, -1 and -2; where little
    moves from frame to frame take more (FBMS: 3)."""

    pairs_per_visit: int = Field(default=2, ge=1)
    """Clips taken each time a video is opened."""

    visits_per_step: int = Field(default=4, ge=1)
    """Videos opened for one optimizer step, over all processes and accumulated micro-batches."""

    size: tuple[ViewSize, ViewSize] = (128, 224)
    """Height and width in pixels that frames are seen at, whole patches: of the largest centred part of a frame that
    has these proportions, or of a part of that."""

    area: ShareRange = (1.0, 1.0)
    """Area of what is seen as a share of the frame; below 1 its place is drawn."""

    flow_size: tuple[ViewSize, ViewSize] | None = None
    """Height and width that flow is compared at, in whose pixels it then is; null: `size`."""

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
    """Encoder blocks that are read; negatives count from the last."""

    reads: Literal["tokens", "keys"] = "tokens"
    """What the blocks give, through the final norm, or the keys of their attention."""

    encoder_stride: int | None = Field(None, ge=1)
    """Pixels from a patch to the next; null: the patch size. Less makes patches overlap, and maps finer."""

    queries: int = Field(4, ge=2)
    """Masks of a frame."""

    dim: int = Field(64, ge=8)
    """Width."""

    blocks: int = Field(2, ge=0)
    """Blocks in which queries look at the frame and at each other."""

    heads: int = Field(4, ge=1)
    """Their attention heads."""


class MotionSettings(Settings):
    """Numbers of the task."""

    name: Literal["segment_motion"] = "segment_motion"

    decoder: MaskDecoderSettings = MaskDecoderSettings()
    """What reads masks off the encoder; a segmenter in `start.weights` brings its own."""

    weight: float = Field(1.0, gt=0)
    """What the loss is multiplied by."""

    relative: bool = True
    """Divide what masks leave of flow by what one motion of the whole frame leaves: clips in which much moves then
    count as those in which little does. The paper takes squared pixels as they are."""

    largest_flow: float | None = Field(None, gt=0)
    """Pixels that flow is cut off at, along either axis; null: it is taken as it is."""

    ridge: float = Field(RIDGE, gt=0)
    """What keeps the fit of empty masks solvable; the paper's code has none."""

    optimization: OptimizationSettings = OptimizationSettings()
    """Learning rate, schedule, decay."""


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
