"""Finetuning the segmentation of the default checkpoint."""

import pytest
import torch
import torch.nn.functional as F

from midway_hub import MidwayNetwork
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.training.data.segmentation.classes import CLASS_LISTS
from midway_hub.training.tasks.base import StartSettings, starting_network
from midway_hub.training.tasks.segmentation import SegmentationNetwork, SegmentationSettings, head_config

pytestmark = pytest.mark.whole


@torch.no_grad()
@pytest.mark.parametrize(("classes", "labels"), [(None, "coco_stuff"), ("coco_official", "coco_official")])
def test_training_starts_from_the_heads_answers(classes, labels):
    net = MidwayNetwork.from_pretrained(DEFAULT_CHECKPOINT)
    old = net.segmentation_head.config
    settings = SegmentationSettings(head={"name": "guided", "layers": old.layers, "dilations": old.dilations})
    start = StartSettings(weights=DEFAULT_CHECKPOINT, freeze=True)
    model = starting_network(
        start,
        head_config(settings, CLASS_LISTS[labels].names, CLASS_LISTS[labels].palette),
        which="segmentation_head",
        seed=0,
    )

    image = torch.randn(1, 3, 56, 56)
    before = net.segment(image, classes=classes)
    network = SegmentationNetwork(model, settings, freeze=True, label_names=CLASS_LISTS[labels].names).eval()
    loss = network({"image": image, "labels": before.labels}).losses["segmentation"]
    assert float(loss) == pytest.approx(float(F.cross_entropy(before.logits, before.labels)), rel=1e-3)


@pytest.mark.parametrize("is_frozen", [False, True])
def test_an_encoder_that_was_saved_unfrozen(tmp_path, caplog, is_frozen):
    MidwayNetwork.from_pretrained(DEFAULT_CHECKPOINT).unfreeze_encoder(blocks=1).save_pretrained(tmp_path)
    head = head_config(SegmentationSettings(), ["a", "b"], [(0, 0, 0), (1, 1, 1)])
    start = StartSettings(weights=str(tmp_path), freeze_encoder=is_frozen)
    model = starting_network(start, head, which="segmentation_head", seed=0)
    assert {parameter.requires_grad for parameter in model.student.parameters()} == {not is_frozen}
    assert model.has_flow_head == is_frozen
    assert "start.unfreeze_encoder" not in caplog.text
