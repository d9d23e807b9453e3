"""Frames that require gradients get true ones, on the bundled checkpoints and a real frame."""

import warnings
from functools import cache

import pytest
import torch
import torch.nn.functional as F
from torch.testing import assert_close

import midway_hub as mh
from midway_hub.models.processing import IMAGENET
from midway_hub.registry import FLOW_MODEL

PIXEL_HEADS = ["midway_pico_flow_v2", "midway_pico_flow", "midway_pico_fast"]
FLOW = [*PIXEL_HEADS, "midway_pico", "midway_pico_synthetic", pytest.param("midway_dinov2_v2", marks=pytest.mark.whole)]
MOTION = [
    "midway_pico",
    *(pytest.param(name, marks=pytest.mark.whole) for name in ("midway_dino_s16", "midway_dinov2_v2")),
]


@pytest.fixture(scope="module")
def frozen():
    return cache(lambda name: mh.MidwayNetwork.from_pretrained(name).requires_grad_(False))


@cache
def street():
    with mh.open_video(mh.sample_clip()) as video:
        return torch.from_numpy(video.get_frames([220])[:, 20:221, 260:461]).movedim(3, 1) / 255


def shifted(pixels=0.0, side=64):
    """A normalised crop (1, 3, side, side), moved to the right."""
    y, x = torch.meshgrid(*[torch.arange(side) + 40.0] * 2, indexing="ij")
    grid = torch.stack([x - pixels, y], -1)[None] / 100 - 1
    return IMAGENET(F.grid_sample(street(), grid, mode="bicubic", align_corners=True))


def assert_true_derivative(function):
    shift = torch.tensor(2.3, requires_grad=True)
    value = function(shift)
    value.backward()
    assert_close(value.detach(), function(shift.detach()), atol=1e-4, rtol=1e-4)

    # The median of three slopes, since the best match of a cell may jump within one of them
    slopes = torch.stack([function(2.3 + step) for step in (-0.015, -0.005, 0.005, 0.015)]).diff() / 0.01
    assert shift.grad.item() == pytest.approx(slopes.median().item(), rel=0.1)


@pytest.mark.matrix(keep=3)
@pytest.mark.parametrize("name", FLOW)
def test_flow_has_its_true_derivative(frozen, name):
    assert_true_derivative(lambda shift: frozen(name).flow(shifted(-shift / 2), shifted(shift)).flow[:, 0].mean())


@pytest.mark.whole
@pytest.mark.parametrize("name", [FLOW_MODEL, "midway_pico"])
def test_flow_of_clip_has_its_true_derivative(frozen, name):
    def last_flow(shift):
        return [*frozen(name).flow_of_clip([shifted(), shifted(shift), shifted(5)])][-1].flow[:, 0].mean()

    assert_true_derivative(last_flow)


@pytest.mark.parametrize("name", MOTION)
def test_motion_has_its_true_derivative(frozen, name):
    net = frozen(name)
    side = 4 * net.patch_size
    source = shifted(0, side)
    still = net.infer_motion(source, source).latents[-1]
    assert_true_derivative(lambda shift: net.infer_motion(source, shifted(shift, side)).latents[-1].dist(still))
    assert_true_derivative(
        lambda shift: net(torch.stack([source, shifted(shift, side)], 1)).motion.latents[-1].dist(still)
    )


@pytest.mark.whole
@pytest.mark.parametrize("name", FLOW)
def test_gradients_are_finite_on_blank_and_equal_frames(frozen, name):
    frame = shifted(0, 45)
    black = IMAGENET(0 * frame)
    letterboxed = torch.cat([black[:, :, :25], frame[:, :, 25:]], 2)
    source = torch.cat([0 * frame, black, frame, letterboxed, frame]).requires_grad_()
    target = torch.cat([0 * frame, black, frame, letterboxed, black]).requires_grad_()
    options = {"updates": 2} if name in PIXEL_HEADS else {}
    output = frozen(name).flow(source, target, **options)
    (output.flow.sum() + output.uncertainty.sum()).backward()
    assert source.grad.isfinite().all()
    assert target.grad.isfinite().all()


@pytest.mark.whole
def test_sgd_moves_a_frame_to_the_wanted_flow(frozen):
    shift = torch.tensor(1.0, requires_grad=True)
    optimizer = torch.optim.SGD([shift], lr=0.2)
    for _ in range(10):
        optimizer.zero_grad()
        flow = frozen(FLOW_MODEL).flow(shifted(0, 112), shifted(shift, 112)).flow
        (flow[:, 0] - 4).square().mean().backward()
        optimizer.step()
    assert shift.item() == pytest.approx(4, abs=0.2)


def test_training_still_stops_the_gradient_between_iterations():
    net = mh.MidwayNetwork.from_pretrained(FLOW_MODEL)
    last_matching_step = net.flow_head.matching.searches[-1].change.weight
    for needs_gradients in (True, False):
        flow = net.flow(shifted(), shifted(2).requires_grad_(needs_gradients)).flow
        (gradient,) = torch.autograd.grad(flow.sum(), last_matching_step, allow_unused=True)
        assert (gradient is not None) == needs_gradients


def test_dropped_gradients_warn(frozen, tiny_net):
    frame = shifted(0, 32).requires_grad_()
    with pytest.warns(UserWarning, match="flow_of_clip"):
        frozen(FLOW_MODEL).flow_stream().push(frame)
    with pytest.warns(UserWarning, match="freeze_ema"):
        tiny_net.requires_grad_(True).infer_motion(frame.detach(), frame)

    tiny_net.freeze_ema()
    tiny_net.infer_motion(frame.detach(), frame).latents[-1].square().sum().backward()
    assert frame.grad.any()


def test_frames_in_the_unit_range_warn(frozen):
    net = frozen("midway_pico")
    with pytest.warns(UserWarning, match=r"\[0, 1\]"):
        net.encode(street()[..., :32, :32])
    with warnings.catch_warnings(action="error"):
        net.encode(shifted())
        mh.embed(torch.full((3, 32, 32), 0.5), model=net, size=32)
    with pytest.raises(ValueError, match=r"\+ 1\) / 2"):
        net.image_processor(2 * street() - 1)
