"""Semantic segmentation as a task: a linear or UperNet head, cross-entropy (paper App. B.4; mmsegmentation)."""

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn

from midway_hub import MidwayNetwork
from midway_hub.models.heads import IGNORE
from midway_hub.models.heads.segmentation import AuxiliaryHead, SegmentationHeadConfig
from midway_hub.segmentation.crops import crop_loss
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.engine.protocol import RunLength, StepOutput
from midway_hub.training.methods.optimization import OptimizationSettings
from midway_hub.training.tasks.base import HeadKeywords, Task, TaskNetwork

DATA_DECIDES = dict.fromkeys(("classes", "palette"), "the classes come from the dataset")


def _check_head(**keywords: Any) -> None:
    SegmentationHeadConfig.of({**keywords, "classes": ("a", "b"), "palette": ((0, 0, 0), (1, 1, 1))})


class AuxiliarySettings(Settings):
    """A second, smaller head that helps UperNet while it trains, and is not exported."""

    weight: float = Field(0.4, ge=0)
    """Weight of the auxiliary loss; 0 disables the auxiliary head."""

    index: int = Field(2, ge=0, le=3)
    """Which of the four feature maps it reads, starting from the finest."""

    channels: int = Field(256, ge=1)
    """Number of channels."""


class SegmentationSettings(Settings):
    """Numbers of the task."""

    name: Literal["segmentation"] = "segmentation"

    head: Annotated[dict[str, Any], HeadKeywords("segmentation", without=DATA_DECIDES, check=_check_head)] = Field(
        default_factory=dict
    )
    """The head: keyword arguments of `SegmentationHeadConfig`. Classes and palette come from the dataset; `slide`
    defaults to that of the checkpoint's head.
    """

    auxiliary: AuxiliarySettings = AuxiliarySettings()
    """The auxiliary head, for UperNet only."""

    mean_over: Literal["all", "valid"] = "all"
    """Pixels to average the cross-entropy over: all of them including ignored ones (as in mmsegmentation), or only
    labelled ones.
    """

    optimization: OptimizationSettings = OptimizationSettings(
        lr=3e-5, schedule="poly", warmup_epochs=None, warmup_steps=1500, warmup_start=1e-6, betas=(0.9, 0.999)
    )
    """Learning rate, schedule and weight decay."""


class SegmentationNetwork(TaskNetwork):
    """A network with a segmentation head, its auxiliary head, and the loss."""

    def __init__(
        self, model: MidwayNetwork, settings: SegmentationSettings, *, freeze: bool, first_unlisted: int | None = None
    ) -> None:
        super().__init__(model, "segmentation_head", freeze=freeze)
        self.first_unlisted = first_unlisted
        self.settings = settings
        config = model.segmentation_head.config
        wanted = model.segmentation_head.has_auxiliary_loss and settings.auxiliary.weight > 0
        self.auxiliary = (
            AuxiliaryHead(model.config.embed_dim, len(config.classes), settings.auxiliary.channels) if wanted else None
        )

    def small_batch(self) -> dict[str, Tensor]:
        side, device = 4 * self.model.config.patch_size, self.model.device
        labels = torch.zeros(1, side, side, dtype=torch.uint8, device=device)
        return {"image": torch.zeros(1, 3, side, side, device=device), "labels": labels}

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Classify every pixel and compare it with its label.

        Args:
            batch: `image` (B, 3, H, W) normalised, `labels` (B, H, W), 255 where no class counts.
                Or what `CachedExamples` returns.

        Returns:
            The loss `segmentation`, and `auxiliary` with UperNet; as a diagnostic the pixel `accuracy`.
        """
        labels = batch["labels"].long()
        head = self.model.segmentation_head
        if "features" in batch:
            logits = head(batch["features"].float().chunk(len(head.config.layers), dim=1))
            return StepOutput({"segmentation": crop_loss(logits, labels, batch["weights"], self.first_unlisted)})

        pixels = self.model.head_pixels("segmentation", batch["image"])
        maps = head.pyramid(self.model.segmentation_features(batch["image"]), pixels)
        logits = _at_size(head.decode(maps), labels)
        losses = {"segmentation": self._cross_entropy(logits, labels)}
        if self.auxiliary is not None:
            extra = _at_size(self.auxiliary(maps[self.settings.auxiliary.index]), labels)
            losses["auxiliary"] = self.settings.auxiliary.weight * self._cross_entropy(extra, labels)
        with torch.no_grad():
            counted = labels != IGNORE
            right = ((logits.argmax(dim=1) == labels) & counted).sum()
        return StepOutput(losses, {"accuracy": right / counted.sum().clamp(min=1)})

    def _cross_entropy(self, logits: Tensor, labels: Tensor) -> Tensor:
        # The fused reduction has no deterministic kernel on CUDA.
        total = F.cross_entropy(logits.float(), labels, ignore_index=IGNORE, reduction="none").sum()
        counted = labels.numel() if self.settings.mean_over == "all" else (labels != IGNORE).sum().clamp(min=1)
        return total / counted


class SegmentationTask(Task):
    """Training of a segmentation head, with or without what it stands on."""

    network: SegmentationNetwork

    def __init__(
        self,
        model: MidwayNetwork,
        settings: SegmentationSettings,
        run_length: RunLength,
        *,
        freeze: bool = False,
        first_unlisted: int | None = None,
    ) -> None:
        network = SegmentationNetwork(model, settings, freeze=freeze, first_unlisted=first_unlisted)
        super().__init__(network, settings.optimization, run_length)

    def beside(self) -> nn.Module | None:
        return self.network.auxiliary


def head_config(
    settings: SegmentationSettings, classes: Sequence[str], palette: Sequence[Sequence[int]]
) -> SegmentationHeadConfig:
    """Return the head for a dataset's classes."""
    return SegmentationHeadConfig.of(
        {**settings.head, "classes": tuple(classes), "palette": tuple(map(tuple, palette))}
    )


def _at_size(logits: Tensor, labels: Tensor) -> Tensor:
    return F.interpolate(logits, size=labels.shape[-2:], mode="bilinear", align_corners=False)
