"""Semantic segmentation with a linear or UperNet head and cross-entropy (paper App. B.4; mmsegmentation)."""

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn

from midway_hub import MidwayNetwork
from midway_hub.media.labels import IGNORE
from midway_hub.models.heads.segmentation import AuxiliaryHead, SegmentationHeadConfig
from midway_hub.models.running.encoded_frame import EncodedFrame
from midway_hub.models.running.segmentation import head_features
from midway_hub.segmentation.crops import crop_loss
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.segmentation import coco_panoptic
from midway_hub.training.data.segmentation.classes import COCO_OFFICIAL, COCO_PANOPTIC, COCO_STUFF
from midway_hub.training.engine.protocol import RunLength, StepOutput
from midway_hub.training.engine.whole_batch import batch_share
from midway_hub.training.methods.optimization import OptimizationSettings
from midway_hub.training.tasks.base import HeadKeywords, Task, TaskNetwork

# Keys that `task.head` must not set, each with the explanation for the error
DATASET_KEYS = dict.fromkeys(
    ("classes", "palette", *SegmentationHeadConfig.omitted), "the classes come from the dataset"
)
DATASET_KEYS["scale"] = "it comes from data.pipeline.scale"


def _check_head(**keywords: Any) -> None:
    """Validate a head's keywords with placeholder classes, since the dataset is not known yet."""
    SegmentationHeadConfig.of({**keywords, "classes": ("a", "b"), "palette": ((0, 0, 0), (1, 1, 1))})


class AuxiliarySettings(Settings):
    """UperNet's auxiliary head, which adds a loss during training and is not exported."""

    weight: float = Field(0.4, ge=0)
    """Weight of the auxiliary loss; 0 disables the auxiliary head."""

    index: int = Field(2, ge=0, le=3)
    """Which of the four feature maps it reads, starting from the finest."""

    channels: int = Field(256, ge=1)
    """Number of channels."""


class SegmentationSettings(Settings):
    """Hyperparameters of segmentation training."""

    name: Literal["segmentation"] = "segmentation"

    head: Annotated[dict[str, Any], HeadKeywords("segmentation", without=DATASET_KEYS, check=_check_head)] = Field(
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
    """A network with a segmentation head and an optional auxiliary head, which computes the cross-entropy losses.

    Args:
        model: The network, with a segmentation head.
        settings: The run's `task` section.
        freeze: Keep everything but the head in eval mode.
        first_unlisted: For cached features, the first class that partly labelled images do not distinguish; see
            `crop_loss`.
        label_names: The dataset's classes, which may be the head's groups; default: those that the head predicts.
    """

    def __init__(
        self,
        model: MidwayNetwork,
        settings: SegmentationSettings,
        *,
        freeze: bool,
        first_unlisted: int | None = None,
        label_names: Sequence[str] = (),
    ) -> None:
        super().__init__(model, "segmentation_head", freeze=freeze)
        self.first_unlisted = first_unlisted
        self.settings = settings

        head = model.segmentation_head.config
        self.classes = head.class_set(head.selection_for(label_names)) if label_names else head.trained_classes

        num_classes = len(self.classes.names)
        has_auxiliary = model.segmentation_head.has_auxiliary_loss and settings.auxiliary.weight > 0
        self.auxiliary = (
            AuxiliaryHead(model.config.embed_dim, num_classes, settings.auxiliary.channels) if has_auxiliary else None
        )

    def dummy_batch(self) -> dict[str, Tensor]:
        side = 4 * self.model.config.patch_size
        device = self.model.device
        labels = torch.zeros(1, side, side, dtype=torch.uint8, device=device)
        return {"image": torch.zeros(1, 3, side, side, device=device), "labels": labels}

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Classify every pixel and compute the losses.

        Args:
            batch: Normalised `image` (B, 3, H, W) and `labels` (B, H, W), with 255 for ignored pixels; or `features`,
                `labels` and `weights` from `CachedExamples`.

        Returns:
            The loss `segmentation`. For images, also the loss `auxiliary` if there is an auxiliary head, and the pixel
            `accuracy` as a diagnostic.
        """
        labels = batch["labels"].long()
        head = self.model.segmentation_head

        # Cached features skip the encoder; the layers are concatenated along the channels
        if "features" in batch:
            feature_maps = head.pyramid(batch["features"].float().chunk(len(head.config.layers), dim=1))
            logits = head.decode_merged(feature_maps, self.classes)
            share = batch_share(batch["weights"].sum(), minimum=1e-6)
            loss = share * crop_loss(logits, labels, batch["weights"], self.first_unlisted)
            return StepOutput({"segmentation": loss})

        # `segmentation_features` would wait for the device to check the values; the engine catches a non-finite loss
        features = head_features(EncodedFrame(self.model, batch["image"].to(self.model.dtype)), head)

        # Main loss, at the resolution of the labels
        pixels = self.model.head_pixels("segmentation", batch["image"])
        feature_maps = head.pyramid(features, pixels)
        logits = _resize_to_labels(head.decode_merged(feature_maps, self.classes), labels)
        losses = {"segmentation": self._cross_entropy(logits, labels)}

        # Auxiliary loss, on one level of the feature pyramid
        if self.auxiliary is not None:
            auxiliary_logits = _resize_to_labels(self.auxiliary(feature_maps[self.settings.auxiliary.index]), labels)
            losses["auxiliary"] = self.settings.auxiliary.weight * self._cross_entropy(auxiliary_logits, labels)

        with torch.no_grad():
            labelled = labels != IGNORE
            num_correct = ((logits.argmax(dim=1) == labels) & labelled).sum()
        return StepOutput(losses, {"accuracy": num_correct / labelled.sum().clamp(min=1)})

    def _cross_entropy(self, logits: Tensor, labels: Tensor) -> Tensor:
        # The fused reduction has no deterministic kernel on CUDA.
        total = F.cross_entropy(logits.float(), labels, ignore_index=IGNORE, reduction="none").sum()
        if self.settings.mean_over == "all":
            return total / labels.numel()
        labelled = (labels != IGNORE).sum()
        return total / labelled.clamp(min=1) * batch_share(labelled)


class SegmentationTask(Task):
    """Training of a segmentation head, on a frozen or finetuned backbone, or on its `cached` features."""

    network: SegmentationNetwork
    unit = "images"

    def __init__(
        self,
        model: MidwayNetwork,
        settings: SegmentationSettings,
        run_length: RunLength,
        *,
        freeze: bool = False,
        first_unlisted: int | None = None,
        label_names: Sequence[str] = (),
        cached: bool = False,
    ) -> None:
        self.counts_pixels = cached or settings.mean_over == "valid"
        network = SegmentationNetwork(
            model, settings, freeze=freeze, first_unlisted=first_unlisted, label_names=label_names
        )
        super().__init__(network, settings.optimization, run_length)

    def auxiliary_module(self) -> nn.Module | None:
        return self.network.auxiliary


def head_config(
    settings: SegmentationSettings, classes: Sequence[str], palette: Sequence[Sequence[int]]
) -> SegmentationHeadConfig:
    """Return the head's configuration, with the dataset's classes and palette; COCO's 133 come with their groups."""
    keywords: dict[str, Any] = {"classes": tuple(classes), "palette": tuple(map(tuple, palette))}
    if keywords["classes"] in (COCO_PANOPTIC.names, COCO_OFFICIAL.names):
        colours = dict(zip(classes, keywords["palette"], strict=True))
        keywords = {
            "classes": COCO_STUFF.names,
            "palette": COCO_STUFF.palette,
            "fine_classes": COCO_PANOPTIC.names,
            "fine_palette": tuple(colours[name] for name in COCO_PANOPTIC.names),
            "fine_groups": coco_panoptic.GROUPS,
        }
    return SegmentationHeadConfig.of({**settings.head, **keywords})


def _resize_to_labels(logits: Tensor, labels: Tensor) -> Tensor:
    return F.interpolate(logits, size=labels.shape[-2:], mode="bilinear", align_corners=False)
