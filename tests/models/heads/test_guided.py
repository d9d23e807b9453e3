"""The guided segmentation head, and the bundled one of midway_dinov2."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from tiny_networks import make_tiny_net
from transformers import AutoModel

import midway_hub as mh
from midway_hub import MidwayNetwork
from midway_hub.checkpoints import resolve
from midway_hub.models.heads.guided import refine
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.training.data.segmentation import build_segmentation_dataset
from midway_hub.training.data.segmentation.classes import COCO_STUFF

CLASSES = {"classes": ["a", "b"], "palette": [[0, 0, 0], [1, 1, 1]]}


def test_refinement_moves_a_boundary_to_the_edge_in_the_image():
    truth = (torch.arange(32) >= 15).expand(1, 32, 32)
    frames = F.interpolate(truth[None].float(), scale_factor=4).expand(1, 3, -1, -1)
    logits = 2 * F.one_hot((torch.arange(8) >= 4).long()).T[None, :, None].expand(1, 2, 8, 8).float()

    assert not torch.equal(F.interpolate(logits, (32, 32), mode="bilinear").argmax(1), truth.long())
    refined = refine(logits, frames, (4, 2, 1))
    assert torch.equal(refined.argmax(1), truth.long())
    torch.testing.assert_close(refined.exp().sum(1), torch.ones(1, 32, 32))


@pytest.mark.parametrize(("size", "encoded"), [((60, 90), (64, 96)), ((400, 600), (64, 96)), ((3, 2000), (16, 384))])
def test_the_encoder_sees_at_most_max_patches(size, encoded):
    net = make_tiny_net(segmentation_head={"name": "guided", "max_patches": 24, **CLASSES})
    seen = []
    net.teacher.patch_embed.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0].shape[-2:]))
    with torch.no_grad():
        assert net.segment(torch.randn(1, 3, *size)).logits.shape == (1, 2, *size)
    assert seen == [encoded]


@pytest.mark.slow
def test_midway_dinov2_segments_real_photographs(real_data):
    net = AutoModel.from_pretrained(resolve(DEFAULT_CHECKPOINT).directory)
    assert isinstance(net, MidwayNetwork)
    assert net.segmentation_head.config.classes == COCO_STUFF.names

    folder = real_data("real/coco/val")
    dataset = build_segmentation_dataset("folder", folder, classes="coco_stuff", encoding="coco_stuff")
    samples = [dataset[index] for index in range(4)]
    correct = [(mh.segment(each.image, model=net).labels == each.labels)[each.labels != 255] for each in samples]
    assert np.concatenate(correct).mean() > 0.65


def test_the_groups_are_those_of_coco_stuff(real_data):
    rows = [line.split("\t") for line in real_data("real/coco/classes.tsv").read_text().splitlines()[1:]]
    groups = list(dict.fromkeys(group for _, _, group in rows))
    dataset = build_segmentation_dataset(
        "folder", real_data("real/coco/val"), classes="coco_stuff", encoding="coco_stuff"
    )
    labelled = {value: label for value, label in dataset.encoding.meaning.items() if label != 255}
    assert labelled == {int(value): groups.index(group) for value, _, group in rows}
