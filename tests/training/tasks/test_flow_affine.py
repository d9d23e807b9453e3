"""Training the affine head: initialisation from a pyramid head, losses, synthetic scenes and degradations."""

import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from small_scenes import FEW_TILES, SHIFTING

from midway_hub import MidwayNetwork
from midway_hub.models.heads.affine import AffineHeadConfig
from midway_hub.models.heads.flow import Matching
from midway_hub.models.layers.flow import warp
from midway_hub.training.data.flow.degrade import DegradedExamples, FlowDegradation
from midway_hub.training.data.synthetic import WorldSettings, render_pairs
from midway_hub.training.data.synthetic.settings import CLEAR, PLANES, SHIFT_ONLY, STILL
from midway_hub.training.tasks.base import StartSettings, freeze_unused_parameters, starting_network
from midway_hub.training.tasks.data import FlowData
from midway_hub.training.tasks.flow import FlowNetwork, FlowSettings
from midway_hub.training.tasks.supervised_losses import balancing_weights, matching_cross_entropy


def started(weights="midway_pico_fast", **settings):
    return starting_network(StartSettings(weights=weights), AffineHeadConfig(**settings), which="flow_head", seed=0)


def example(seed=0, **degrade):
    examples = FlowData(world=SHIFTING, reuse=True, degrade=degrade).examples()
    return examples.example(0, np.random.default_rng(seed))


@pytest.mark.whole
def test_initialises_from_pyramid_or_own_weights(tmp_path):
    pyramid = MidwayNetwork.from_pretrained("midway_pico_fast").flow_head.state_dict()
    net = started()
    torch.testing.assert_close(net.flow_head.coarse.local.state_dict(), pyramid, rtol=0, atol=0)
    torch.testing.assert_close(net.flow_head.fine.local.state_dict(), pyramid, rtol=0, atol=0)

    net.flow_head.coarse.local.stem.weight.data.add_(1)
    net.save_pretrained(tmp_path)
    torch.testing.assert_close(started(str(tmp_path)).flow_head.state_dict(), net.flow_head.state_dict())


@pytest.mark.whole
@pytest.mark.parametrize(
    ("networks", "frozen", "trained"),
    [
        ("both", (), {"coarse", "fine"}),
        ("coarse", (), {"coarse"}),
        ("fine", (), {"fine"}),
        ("both", ("coarse",), {"fine"}),
    ],
)
def test_only_active_unfrozen_networks_are_trained(networks, frozen, trained):
    net = started(networks=networks)
    freeze_unused_parameters(FlowNetwork(net, FlowSettings(updates=2, frozen=frozen), freeze=False))
    for name, parameter in net.flow_head.named_parameters():
        if not name.startswith(("coarse.local.scale", "coarse.local.weights", "fine.read_scale")):
            assert parameter.requires_grad == (name.split(".")[0] in trained), name


@pytest.mark.whole
def test_unknown_frozen_submodule_lists_choices():
    with pytest.raises(ValueError, match=r"task\.frozen.*'corse'.*coarse, fine"):
        FlowNetwork(started(), FlowSettings(frozen=("corse",)), freeze=False)


def test_matching_loss_is_masked_cross_entropy():
    source = torch.eye(24).view(1, 24, 4, 6)
    matching = Matching(queries=3 * source, keys=source.roll(1, 3))
    flow = torch.zeros(1, 2, 16, 24)
    flow[:, 0] = 4
    flow[..., 16:] = torch.nan
    visible = torch.ones(1, 16, 24, dtype=torch.bool)
    log_partition = math.log(math.exp(3) + 23)
    assert float(matching_cross_entropy([matching], flow, visible)) == pytest.approx(log_partition - 3, abs=1e-4)
    assert float(matching_cross_entropy([matching], 0 * flow, visible)) == pytest.approx(log_partition, abs=1e-4)
    assert float(matching_cross_entropy([matching], flow, ~visible)) == 0


def test_balancing_downweights_hard_pairs():
    flow = torch.tensor([0.1, 10.0, 0.1]).view(3, 1, 1, 1).repeat(1, 2, 4, 4)
    flow[2, :, 0] = torch.nan
    easy, hard, holed = balancing_weights(torch.zeros_like(flow), flow, flow[:, 0].isfinite())
    assert (easy > 10 * hard).all()
    torch.testing.assert_close(holed, easy)


def test_faint_layers_lose_contrast_not_motion():
    plain, faint = (
        render_pairs(
            WorldSettings.model_validate({**SHIFT_ONLY.model_dump(), "textures": {**FEW_TILES, "faint": share}}), [3]
        )
        for share in (0, 1)
    )
    assert faint.first.float().std((2, 3)).max() < 0.45 * plain.first.float().std((2, 3)).max()
    assert torch.equal(faint.flow, plain.flow)


def test_streaks_hide_forward_motion():
    driving = STILL.model_dump() | {"camera_forward": 1.0, "still_camera": 0.0}
    changes = []
    for share in (0, 1):
        textures = {**FEW_TILES, "streaks": share}
        settings = WorldSettings(objects=(0, 0), ground_probability=1, motion=driving, effects=CLEAR, textures=textures)
        pairs = render_pairs(settings, range(4))
        changes.append(
            (pairs.first.float() - pairs.second).abs().mean(1)[pairs.labels == PLANES.index("ground")].mean()
        )
    assert changes[1] < 0.5 * changes[0]


@pytest.mark.whole
def test_lane_markings_move_with_the_ground():
    driving = STILL.model_dump() | {"camera_forward": 1.0, "still_camera": 0.0}
    settings = {"objects": (0, 0), "ground_probability": 1, "motion": driving, "effects": CLEAR}
    plain, marked = (
        render_pairs(WorldSettings(**settings, textures={**FEW_TILES, "markings": share}), range(4)) for share in (0, 1)
    )
    assert torch.equal(marked.flow, plain.flow)

    first = marked.first.float() - plain.first
    second = marked.second.float() - plain.second
    painted = first.mean(1) > 20
    ground = plain.labels == PLANES.index("ground")
    assert first.min() >= -1
    assert 0.005 < painted[ground].float().mean() < 0.1
    assert painted[~ground].float().mean() < 1e-3  # pixels at the ground's edge

    visible = painted & ~plain.occluded
    errors = [(each - first).abs().mean(1)[visible].mean() for each in (warp(second, marked.flow), second)]
    assert errors[0] < 0.5 * errors[1]


def test_bonnet_is_static_and_covers_motion():
    frames = example()
    road = np.stack([np.zeros((64, 64)), np.linspace(-8, 8, 64).clip(0)[:, None].repeat(64, 1)]).astype(np.float32)
    clean = {**frames, "flow": road}
    source = SimpleNamespace(example=lambda index, generator: clean, fingerprint=dict)
    covered = DegradedExamples(source, FlowDegradation(bonnet=1)).example(0, np.random.default_rng(0))
    assert not covered["flow"][:, -1, 32].any()
    assert not covered["occluded"][-1, 32]
    np.testing.assert_equal(covered["source"][:, -1, 32], covered["target"][:, -1, 32])
    for key in ("source", "target", "flow"):
        np.testing.assert_equal(covered[key][:, :48], clean[key][:, :48])
        assert covered[key].dtype == clean[key].dtype


@pytest.mark.parametrize(("horizontal", "vertical"), [(1, 0), (0, 1)])
def test_reused_examples_are_flipped(horizontal, vertical):
    def flow(**augment):
        examples = FlowData(
            world=WorldSettings(size=(32, 32), textures=FEW_TILES), reuse=True, augment=augment
        ).examples()
        return examples.example(0, np.random.default_rng(0))["flow"]

    x, y = 1 - 2 * horizontal, 1 - 2 * vertical
    expected = flow(horizontal_flip=0, vertical_flip=0)[:, ::y, ::x] * np.array([x, y]).reshape(2, 1, 1)
    np.testing.assert_equal(flow(horizontal_flip=horizontal, vertical_flip=vertical), expected)


def test_no_bonnet_without_a_road():
    np.testing.assert_equal(example(bonnet=1), example())


@pytest.mark.parametrize("name", ["grey", "fog", "defocus", "exposure", "reflection", "shadows", "noise"])
def test_corruption_is_reproducible_and_keeps_labels(name):
    clean = example(seed=1)
    degraded = example(seed=1, **{name: 1})
    np.testing.assert_equal(degraded, example(seed=1, **{name: 1}))
    for key, values in clean.items():
        assert (degraded[key].shape, degraded[key].dtype) == (values.shape, values.dtype)
        assert np.array_equal(degraded[key], values) == (key not in ("source", "target"))


def test_still_pairs_have_zero_flow():
    pairs = [example(seed, still=1) for seed in range(8)]
    assert all(np.array_equal(pair["source"], pair["target"]) and not pair["flow"].any() for pair in pairs)
    assert {bool(np.ptp(pair["source"])) for pair in pairs} == {False, True}


def test_unlabelled_videos_cannot_be_degraded():
    with pytest.raises(ValueError, match=r"data\.degrade"):
        FlowData(source="videos", path="clips", degrade={"fog": 0.5})
