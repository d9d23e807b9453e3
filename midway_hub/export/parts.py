"""The parts of a network that can be exported, each as a module."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.export.operations import ReplacedOperations
from midway_hub.inference.flow.function import FlowInput, restore_flow
from midway_hub.inference.masks.per_frame import SegmentOptions, segmentation_sizes, slide_for
from midway_hub.media.clip import size_of
from midway_hub.models.heads.staleness import refuse_stale_head
from midway_hub.models.layers.windows import Size, round_up
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing.geometry import place, to_model
from midway_hub.models.running.flow import FlowEstimator, predict_flow
from midway_hub.models.running.segmentation import predict_classes

PARTS = ("encoder", "motion", "flow", "segmentation")


class PartOfNetwork(nn.Module):
    """A module whose forward pass is one part of a network; `names` are those of its outputs.

    Args:
        net: The network.
        part: One of `PARTS`.
        is_static: Resize, pad and tile frames as the part's task does, which can be traced only for one size.
            Otherwise the network runs once, on frames that consist of whole patches.
        file_format: The key of `FORMATS` whose operations a static part uses.

    Raises:
        MissingHeadError: The network lacks that head.
        ValueError: The part is unknown, or is `motion` and the network has no dynamics.
    """

    def __init__(
        self, net: MidwayNetwork, part: str, *, is_static: bool = True, file_format: str = "torch-export"
    ) -> None:
        super().__init__()
        if part not in PARTS:
            raise ValueError(f"part must be one of {', '.join(PARTS)}, got {part!r}")
        if part in ("flow", "segmentation"):
            net.require_head(part)
            refuse_stale_head(net, part)
        if part == "motion" and not net.config.dynamics:
            raise ValueError("this checkpoint is an encoder without dynamics, so the motion part cannot be exported")
        self.net = net
        self.part = part
        self.is_static = is_static
        self.file_format = file_format
        self.frames = 2 if part in ("motion", "flow") else 1
        latents = tuple(f"{what}_{level}" for what in ("latents", "predicted") for level in net.config.levels)
        names = {"encoder": ("last", "cls"), "motion": latents, "flow": ("flow",), "segmentation": ("logits",)}
        self.names = names[part]
        self._cells_per_patch = self._measure_cells_per_patch() if part == "segmentation" else 1.0

    def forward(self, *frames: Tensor) -> tuple[Tensor, ...]:
        """Compute the part's outputs from one or two normalised frames (B, 3, H, W)."""
        if not self.is_static:
            return self._run_once(*frames)
        with ReplacedOperations(self.file_format):
            if self.part == "flow":
                return (self._flow(*frames),)
            if self.part == "segmentation":
                return (self._logits(*frames),)
            whole_patches = round_up(size_of(frames[0]), self.net.patch_size)
            return self._run_once(*(self._resize(each, whole_patches) for each in frames))

    def example(self, size: Size, batch: int = 2) -> tuple[Tensor, ...]:
        """Return fixed inputs with smooth moving blobs; on white noise, flow is too unstable to compare."""
        rows, columns = (max(side // 8, 1) for side in size)
        blobs = torch.randn(batch, 3, rows, columns, generator=torch.Generator().manual_seed(0))
        source = F.interpolate(blobs, size=size, mode="bicubic")
        return tuple(source.roll((2 * moved, 3 * moved), (-2, -1)) for moved in range(self.frames))

    def _run_once(self, *frames: Tensor) -> tuple[Tensor, ...]:
        if self.part == "encoder":
            features = self.net.encode(*frames)
            return features.last, features.cls
        if self.part == "motion":
            motion = self.net.infer_motion(*frames)
            return *motion.latents, *motion.predicted
        return (predict_flow(self.net, *frames)[:, :2] if self.part == "flow" else predict_classes(self.net, *frames),)

    def _flow(self, *frames: Tensor) -> Tensor:
        """Return the flow (B, 2, H, W) of `midway_hub.flow`."""
        placement = FlowInput(self.net, size_of(frames[0])).placement
        estimator = FlowEstimator(self.net, prefer_nearest=True)
        source, target = (estimator.frame(self._resize(each, placement.resized)) for each in frames)
        flow = estimator.flow(source, target)
        return flow if placement.resized == placement.source else restore_flow(flow, placement).movedim(-1, 1)

    def _logits(self, frames: Tensor) -> Tensor:
        """Return the logits of `midway_hub.segment`; for frames of whole patches, on the head's grid."""
        head = self.net.segmentation_head
        size, input_size = segmentation_sizes(self.net, size_of(frames), None)
        grid = tuple(side / self.net.patch_size for side in size)
        is_one_window = head.config.slide is None or head.config.slide[0] >= max(size)
        if input_size == size and head.patch_grid(size) == grid and is_one_window:
            return predict_classes(self.net, frames)

        slide = slide_for(self.net, input_size, SegmentOptions())
        logits = self.net.segment(self._resize(frames, input_size), slide=slide).logits
        if size != round_up(size, self.net.patch_size):
            return logits
        return F.interpolate(logits, [round(self._cells_per_patch * side) for side in grid], mode="bilinear")

    def _resize(self, frames: Tensor, size: Size) -> Tensor:
        """Resize normalised frames as the processor does before it normalises them."""
        if size_of(frames) == size:
            return frames
        processor = self.net.image_processor
        placement, _ = place(size_of(frames), "resize", size, multiple=1)
        pixels = processor.normalisation.undo(frames)
        return processor.normalisation(to_model(pixels, placement, size, processor.resample))

    @torch.no_grad()
    def _measure_cells_per_patch(self, patches: int = 8) -> float:
        side = patches * self.net.patch_size
        return predict_classes(self.net, *self.example((side, side), 1)).shape[-1] / patches
