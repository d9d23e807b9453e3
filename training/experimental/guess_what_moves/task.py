"""A segmentation head whose regions are trained to explain optical flow."""

from collections.abc import Mapping

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.models.heads.guided import GuidedHeadConfig
from midway_hub.training.engine.protocol import RunLength, StepOutput
from midway_hub.training.experimental.guess_what_moves.loss import motion_loss
from midway_hub.training.experimental.guess_what_moves.settings import MovingObjectsConfig, RegionSettings
from midway_hub.training.tasks.base import StartSettings, Task, TaskNetwork, set_trainable, starting_network
from midway_hub.visualization.labels import MOVING


def network_with_head(config: MovingObjectsConfig) -> MidwayNetwork:
    """Load the run's checkpoint, and give it a head whose regions are grouped into `background` and `moving`."""
    others = range(1, config.task.regions)
    background, moving = MOVING.palette
    head = GuidedHeadConfig(
        classes=tuple(MOVING.classes),
        palette=(background, moving),
        fine_classes=(MOVING.classes[0], *(f"region {number}" for number in others)),
        fine_palette=(background, *(moving for _ in others)),
        fine_groups=(0, *(1 for _ in others)),
        hidden_dim=1,
    )
    start = StartSettings(weights=config.start.weights, revision=config.start.revision, freeze=True)
    return starting_network(start, head, which="segmentation_head", seed=config.seed)


class RegionNetwork(TaskNetwork):
    """Computes the losses of a head on cached features."""

    def __init__(self, model: MidwayNetwork, settings: RegionSettings) -> None:
        super().__init__(model, "segmentation_head", freeze=True)
        self.settings = settings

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
        set_trainable(model, StartSettings(freeze=True), "segmentation_head")
        super().__init__(RegionNetwork(model, settings), settings.optimization, run_length)
