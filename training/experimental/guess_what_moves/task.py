"""A segmentation head whose regions are trained to explain optical flow."""

from collections.abc import Mapping
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub import MidwayNetwork
from midway_hub.inference.masks.drawing import MOVING
from midway_hub.models.heads.guided import GuidedHead, GuidedHeadConfig, PatchClassifier
from midway_hub.training.engine.protocol import RunLength, StepOutput
from midway_hub.training.experimental.guess_what_moves.loss import motion_loss
from midway_hub.training.experimental.guess_what_moves.settings import MovingObjectsConfig, RegionSettings
from midway_hub.training.tasks.base import Task, TaskNetwork


def network_with_head(config: MovingObjectsConfig) -> MidwayNetwork:
    """Load the run's checkpoint, and give it a new head whose regions are grouped into `background` and `moving`.

    The head is a guided one, for its outlines, but only its linear layer is used.
    """
    others = range(1, config.task.regions)
    background, moving = MOVING.palette
    head_config = GuidedHeadConfig(
        classes=tuple(MOVING.classes),
        palette=(background, moving),
        fine_classes=(MOVING.classes[0], *(f"region {number}" for number in others)),
        fine_palette=(background, *(moving for _ in others)),
        fine_groups=(0, *(1 for _ in others)),
        hidden_dim=1,
    )

    net = MidwayNetwork.from_pretrained(config.start.weights, revision=config.start.revision)
    torch.manual_seed(config.seed)
    head = GuidedHead(head_config, net.config.feature_info)
    nn.init.zeros_(head.classifier.output.weight)
    net.set_head(head)
    return net


class RegionNetwork(TaskNetwork):
    """Computes the losses of the head of `network_with_head` on cached features, and trains its linear layer."""

    def __init__(self, model: MidwayNetwork, settings: RegionSettings) -> None:
        super().__init__(model, "segmentation_head", freeze=True)
        self.settings = settings
        model.requires_grad_(False)
        self.classifier.linear.requires_grad_(True)

    @property
    def classifier(self) -> PatchClassifier:
        return cast(GuidedHead, self.model.segmentation_head).classifier

    def train(self, mode: bool = True) -> RegionNetwork:
        """Keep the head's BatchNorm from gathering statistics; see `scale_features`."""
        super().train(mode)
        self.model.eval()
        return self

    def scale_features(self, mean_square: float) -> None:
        """Make the head bring features to unit scale, without centring them.

        Their common mean lets the first region spread quickly. With centred features, half of a frame stays marked.
        """
        cast(Tensor, self.classifier.norm.running_var).fill_(mean_square)

    def regions(self, features: Tensor, size: tuple[int, ...]) -> Tensor:
        """Return each region's share of each cell, (B, K, *size), for features (B, D, h, w)."""
        logits = self.model.segmentation_head.decode([features.float()])
        return F.interpolate(logits.float().contiguous(), size, mode="bilinear").softmax(dim=1)

    def dummy_batch(self) -> dict[str, Tensor]:
        device = self.model.device
        return {
            "features": torch.zeros(1, self.model.config.embed_dim, 2, 2, device=device),
            "flow": torch.zeros(1, 2, 4, 4, device=device),
        }

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compute the losses for `features` (B, D, h, w) and `flow` (B, C, H, W) in pixels."""
        flow = batch["flow"]
        regions = self.regions(batch["features"], flow.shape[-2:])

        # The flow does not say which region is the background. The first becomes it, because the others cost more.
        moving = 1 - regions[:, 0]
        border = torch.cat([moving[:, 0], moving[:, -1], moving[:, :, 0], moving[:, :, -1]], dim=1)
        return StepOutput(
            {
                "motion": motion_loss(flow, regions),
                "area": self.settings.area_cost * moving.mean(),
                "border": self.settings.border_cost * border.mean(),
            }
        )


class MovingObjectsTask(Task):
    """Training of the head of `network_with_head`."""

    network: RegionNetwork

    def __init__(self, model: MidwayNetwork, settings: RegionSettings, run_length: RunLength) -> None:
        super().__init__(RegionNetwork(model, settings), settings.optimization, run_length)
