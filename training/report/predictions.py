"""An image of a finetuned head's predictions, beside their inputs and the ground truth."""

import numpy as np
import torch
from PIL import Image

from midway_hub import MidwayNetwork
from midway_hub.media.drawing import stacked
from midway_hub.training.data.flow import FlowDataset
from midway_hub.training.data.segmentation import SegmentationDataset
from midway_hub.training.evaluation.flow import flow_strip
from midway_hub.training.evaluation.loop import inputs_of
from midway_hub.training.evaluation.segmentation import pipeline_of, predict_labels, segmentation_strip

DRAWN_SAMPLES = 4
PANEL_WIDTH = 260  # pixels


@torch.no_grad()
def draw_segmentation(net: MidwayNetwork, dataset: SegmentationDataset, limit: int) -> Image.Image:
    """Draw one row for each of a few of the first `limit` images, which are segmented as in the run's evaluation."""
    classes = net.segmentation_head.config.selection_for(dataset.classes)
    rows = []
    for index in _spread(min(len(dataset), limit)):
        sample = dataset[index]
        labels = predict_labels(net, sample, pipeline_of(net), slide="default", classes=classes)
        rows.append(segmentation_strip(sample, labels, dataset.classes, dataset.palette, width=PANEL_WIDTH))
    return stacked(rows)


@torch.no_grad()
def draw_flow(net: MidwayNetwork, dataset: FlowDataset, limit: int) -> Image.Image:
    """Draw one row for each of a few of the first `limit` pairs."""
    rows = []
    for index in _spread(min(len(dataset), limit)):
        sample = dataset[index]
        flow = net.flow(*inputs_of(net, sample.first, sample.second), prefer_nearest=True).flow[0]
        rows.append(flow_strip(sample, flow.float().cpu().numpy(), estimator="prediction", width=PANEL_WIDTH))
    return stacked(rows)


def _spread(length: int) -> list[int]:
    return np.linspace(0, length - 1, min(length, DRAWN_SAMPLES)).round().astype(int).tolist()
