"""The linear segmentation head (paper App. B.4)."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.base import register_head
from midway_hub.models.heads.segmentation import Classifier, SegmentationHead, SegmentationHeadConfig


@register_head("segmentation", "linear")
class LinearHead(SegmentationHead):
    """One linear layer on encoder blocks or backward features; its logits are on the patch grid."""

    def __init__(self, config: SegmentationHeadConfig, network: FeatureInfo) -> None:
        super().__init__(config, network)
        width = network.embed_dim * len(config.layers)
        count = len(config.trained_classes.names)
        self.decoder = LinearReadout(width, count, batch_norm=config.batch_norm, dropout=config.dropout)

    def decode(self, maps: Sequence[Tensor]) -> Tensor:
        return self.decoder(maps)

    def exports_any_size(self, file_format: str) -> bool:
        return True


class LinearReadout(nn.Module):
    """One linear layer on the layers' joint channels: optional BatchNorm (DINOv2's), dropout, classifier (App. B.4)."""

    def __init__(self, width: int, classes: int, *, batch_norm: bool, dropout: float) -> None:
        super().__init__()
        self.batch_norm = nn.BatchNorm2d(width) if batch_norm else nn.Identity()
        self.classifier = Classifier(width, classes, dropout)

    def forward(self, features: Sequence[Tensor]) -> Tensor:
        """Map grids, each (B, D, h, w), to logits (B, K, h, w)."""
        return self.classifier(self.batch_norm(torch.cat(list(features), dim=1)))
