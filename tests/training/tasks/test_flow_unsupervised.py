"""Unsupervised flow training: the losses against their formulas, and complete runs."""

import json

import numpy as np
import pytest
import torch
from small_heads import CORRELATION
from task_recipes import load_task_config
from tiny_networks import make_tiny_net
from training_runs import SMALL, command

from midway_hub import sample_clip
from midway_hub.models.heads.dpt import FlowHeadConfig
from midway_hub.models.processing import IMAGENET
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.recipes.configuration import ConfigError
from midway_hub.training.tasks.base import StartSettings, starting_network
from midway_hub.training.tasks.flow import FlowSettings, FlowTask
from midway_hub.training.tasks.photometric_losses import (
    cut_border,
    photometric,
    photometric_at_scales,
    range_map,
    self_supervision,
    visibility,
)
from midway_hub.training.tasks.unsupervised import UnsupervisedLosses, UnsupervisedSettings

LINE = RunLength(steps=100, steps_per_epoch=10, batch_size=2, visits_per_step=2)
DPT = {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 8}


def constant(x, y, height=32, width=40):
    return torch.tensor([x, y], dtype=torch.float32).view(1, 2, 1, 1).expand(1, 2, height, width).clone()


def square(shift=6):
    """Flow there and back of a square on a still ground, and which of the ground it comes to hide."""
    flow, backward = constant(0, 0), constant(0, 0)
    flow[:, 0, 10:20, 8:18] = shift
    backward[:, 0, 10:20, 8 + shift : 18 + shift] = -shift
    hidden = torch.zeros(1, 32, 40, dtype=torch.bool)
    hidden[:, 10:20, 18 : 18 + shift] = True
    return flow, backward, hidden


def test_range_map_counts_incoming_flow():
    torch.manual_seed(0)
    flow = 3 * torch.randn(2, 2, 7, 9)
    expected = np.zeros((2, 7, 9))
    for batch, row, column in np.ndindex(2, 7, 9):
        x, y = (float(flow[batch, axis, row, column].double()) + at for axis, at in enumerate((column, row)))
        for yy, xx in np.ndindex(7, 9):
            expected[batch, yy, xx] += max(0, 1 - abs(x - xx)) * max(0, 1 - abs(y - yy))
    np.testing.assert_allclose(range_map(flow).numpy(), expected, atol=1e-5)


@pytest.mark.parametrize("occlusion", ["brox", "wang"])
def test_occluded_pixels_are_masked(occlusion):
    flow, backward, hidden = square()
    seen = visibility(flow, backward, occlusion)
    assert torch.equal(seen == 0, hidden)
    assert torch.equal(seen[~hidden], torch.ones_like(seen[~hidden]))


@pytest.mark.parametrize("occlusion", ["brox", "wang"])
def test_large_occlusion_can_be_ignored(occlusion):
    flow, backward = constant(3, 0), constant(40, 40)
    assert not visibility(flow, backward, occlusion).any()
    ignored = visibility(flow, backward, occlusion, ignore_large=True)
    assert torch.equal(ignored, visibility(flow, backward, "none"))
    assert UnsupervisedSettings().ignore_large_occlusion is False


def test_pixels_leaving_the_frame_are_masked():
    seen = visibility(constant(5, 0), constant(-5, 0), "none")
    assert torch.equal(seen[0, 0], (torch.arange(40) < 35).float())


def test_photometric_loss_prefers_the_true_shift():
    torch.manual_seed(0)
    picture = torch.nn.functional.avg_pool2d(torch.rand(1, 3, 36, 48), 5, 1, 2)
    source, target = picture[..., 2:34, 4:44], picture[..., 2:34, 1:41]  # all moves by 3 to the right
    inner = torch.zeros(1, 32, 40, dtype=torch.bool)
    inner[..., 4:28, 4:32] = True
    right = photometric(source, target, constant(3, 0), inner)
    assert float(right) == pytest.approx(0.01**0.4, rel=1e-3)
    assert all(photometric(source, target, constant(x, y), inner) > 2 * right for x, y in ((2, 0), (0, 0), (3, 1)))
    assert photometric(source, target, constant(0, 0), inner.float()) == photometric(
        source, target, constant(0, 0), inner
    )


def test_coarse_scales_capture_larger_shifts():
    torch.manual_seed(0)
    picture = torch.nn.functional.interpolate(torch.rand(1, 3, 8, 10), size=(64, 80), mode="bicubic").clamp(0, 1)
    source, target = picture[..., 16:48, 20:60], picture[..., 16:48, 12:52]  # all moves by 8 to the right
    seen = torch.ones(1, 32, 40)

    def distance(x, scales):
        return float(photometric_at_scales(source, target, constant(x, 0), seen, scales))

    assert distance(5, 1) == pytest.approx(float(photometric(source, target, constant(5, 0), seen)))
    halves = [torch.nn.functional.avg_pool2d(each, 2) for each in (source, target)]
    half = float(photometric(*halves, constant(2.5, 0, 16, 20), torch.ones(1, 16, 20)))
    assert distance(5, 2) == pytest.approx((distance(5, 1) + half) / 2)
    assert distance(8, 3) < distance(6, 3) < distance(3, 3)


def test_self_supervision_matches_full_frame_flow():
    whole, cut = (constant(12, -2), constant(-12, 2)), 4  # what leaves the frame does not count
    scaled = constant(12 * 40 / 32, -2 * 32 / 24)
    unsure = torch.zeros_like(scaled)  # there and back leads elsewhere: all of it counts
    wanted = self_supervision((scaled, scaled), whole, cut)
    assert float(wanted) == pytest.approx(0.002, rel=0.02)  # 0.001 in x and in y
    off = self_supervision((scaled + 4, scaled), whole, cut)  # by 4 pixels, which are one of a quarter of the size
    assert float(off) == pytest.approx(2.0, rel=1e-3)
    assert self_supervision((scaled + 4, scaled), whole, cut, over_all=True) < off
    assert self_supervision((unsure, unsure), whole, cut) == 0  # the student is sure of itself, and left alone


def test_cut_border_is_symmetric():
    frames = torch.arange(20.0).expand(1, 1, 10, 20)
    inner, pixels = cut_border(frames, 0.2)
    assert pixels == 2
    assert inner.shape == frames.shape
    assert float(inner.mean()) == pytest.approx(9.5)


def test_recolor_is_shared_within_a_pair():
    torch.manual_seed(0)
    losses = UnsupervisedLosses(UnsupervisedSettings(), 0.8, IMAGENET)
    frames = torch.rand(3, 3, 8, 8)
    normalised = (frames - torch.tensor(IMAGENET.mean).view(3, 1, 1)) / torch.tensor(IMAGENET.std).view(3, 1, 1)
    torch.testing.assert_close(losses.denormalise(normalised), frames)
    source, target = losses.recolor(*losses.bidirectional_pairs({"source": normalised, "target": normalised}))
    assert torch.equal(source, target)
    assert torch.equal(source[:3], source[3:])
    assert all(not torch.allclose(source[each], normalised[each], atol=0.05) for each in range(3))


@pytest.mark.matrix(keep=1)
@pytest.mark.whole
@pytest.mark.parametrize("head", [DPT, CORRELATION, {"kind": "raft_small", "updates": 2}])
def test_every_head_learns_without_labels(tmp_path, head):
    make_tiny_net().save_pretrained(tmp_path / "net")
    start = StartSettings(weights=str(tmp_path / "net"))
    made = FlowHeadConfig.of({**head, "tile": (32, 48)})
    settings = FlowSettings(supervision="unsupervised")
    task = FlowTask(starting_network(start, made, which="flow_head", seed=0), settings, LINE)
    optimizer = task.make_optimizer()
    batch = {"source": torch.randn(2, 3, 32, 48), "target": torch.randn(2, 3, 32, 48)}
    found = {}
    for step in (0, 55, 99):
        task.schedule(optimizer, step)
        output = task.network(batch)
        sum(output.losses.values()).backward()
        found[step] = output.losses
    assert set(found[0]) == {"photometric", "smoothness"}
    assert set(found[55]) == set(found[99]) == {"photometric", "smoothness", "self_supervision"}
    assert settings.unsupervised.ramp(0.55) == pytest.approx(0.3)
    trained = [each for each in task.network.model.flow_head.parameters() if each.requires_grad]
    assert trained
    assert all(each.grad is not None and each.grad.isfinite().all() for each in trained)


@pytest.mark.whole
def test_unsupervised_run_on_videos(tmp_path):
    options = ("data.source=videos", f"data.path={sample_clip()}", "data.crop=[32,48]", "data.epoch_examples=8")
    unsupervised = ("task.supervision=unsupervised", "task.unsupervised.self_supervision_from=0")
    head = "task.head=" + json.dumps(CORRELATION)
    code, _, err = command(
        "flow",
        "small/flow_unsupervised",
        "steps=3",
        *SMALL,
        *options,
        *unsupervised,
        head,
        "--run-dir",
        tmp_path / "run",
    )
    assert code == 0, err
    lines = [json.loads(line) for line in (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()]
    logged = {key for line in lines for key in line}
    assert any("photometric" in key for key in logged)
    assert any("self_supervision" in key for key in logged)
    assert not any("epe" in key for key in logged if not key.startswith("evaluation/"))  # which has ground truth
    assert list((tmp_path / "run" / "samples").iterdir())


@pytest.mark.parametrize(
    ("overrides", "wanted"),
    [
        (["data.source=videos", "data.path=x"], r"task\.supervision=unsupervised"),
        (["data.source=videos"], r"data\.source=videos needs data\.path"),
        (["data.path=x"], r"data\.source=videos needs data\.path"),
    ],
)
def test_videos_need_path_and_unsupervised_loss(overrides, wanted):
    with pytest.raises(ConfigError, match=wanted):
        load_task_config("flow", "small/flow", overrides)
