"""Tests of FlowE's losses and modules against reference formulas and worked examples."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from small_methods import make
from torch import nn

from midway_hub.training.data.views import draw_views
from midway_hub.training.methods.baselines.flowe import (
    FlowAlignedCompat,
    FloweNetwork,
    FloweSettings,
    affine_valid_mask,
    apply_affine,
    invert_affine,
    undo_affine,
)


@pytest.mark.parametrize("name", ["flowe", "poodle"])
def test_teacher_momentum_follows_planned_length(name):
    ends = [make(name, planned=planned).values(20)["momentum"] for planned in (1, 3, 15)]
    assert ends == pytest.approx([1, 0.997, 0.99604], abs=1e-5)  # after 300, 100 and 20 epochs of 300


def affines(count, **options):
    from midway_hub.training.data.needs import PAIR, Crops, Needs

    crops = Crops((32, 48), aspect=(1.5, 1.5), same_box=True, **options)
    draws = [draw_views(Needs(PAIR, {"c": crops}), (90, 120), np.random.default_rng(n)) for n in range(count)]
    return torch.from_numpy(np.stack([draw.groups["c"].affine[0] for draw in draws]))


def test_affine_round_trip():
    smooth = F.interpolate(torch.randn(6, 1, 5, 7), size=(32, 48), mode="bicubic")
    affine = affines(6, rotate=15, scale=(0.9, 1.1), affine_flip=0.5)
    back = undo_affine(apply_affine(smooth, affine), affine, (32, 48))
    kept = affine_valid_mask(affine, (32, 48))
    assert 0.5 < kept.float().mean() < 0.98
    assert (back - smooth)[:, 0][kept].abs().mean() < 0.03
    full = torch.cat([affine, torch.tensor([0.0, 0.0, 1.0]).expand(6, 1, 3)], dim=1)
    again = torch.cat([invert_affine(affine), torch.tensor([0.0, 0.0, 1.0]).expand(6, 1, 3)], dim=1)
    torch.testing.assert_close(full @ again, torch.eye(3).expand(6, 3, 3), atol=1e-5, rtol=0)


class Pixels(nn.Module):
    """An encoder whose features are the pixels themselves."""

    dims, strides = (3,), (1,)

    def __init__(self):
        super().__init__()
        self.nothing = nn.Parameter(torch.zeros(()))

    def maps(self, images):
        return [images + self.nothing]


def shifted_pair(dx=3, dy=-2):
    """Two frames of which the second is the first moved by whole pixels, and the flow both ways."""
    large = F.interpolate(torch.randn(1, 3, 12, 16, generator=torch.Generator().manual_seed(0)), size=(48, 64))
    first, second = large[..., 8:40, 8:56], large[..., 8 - dy : 40 - dy, 8 - dx : 56 - dx]
    flow = torch.tensor([dx, dy]).float().view(1, 2, 1, 1).expand(1, 2, 32, 48)
    known = torch.ones(1, 32, 48, dtype=torch.bool)
    identity = torch.tensor([[1.0, 0, 0], [0, 1, 0]]).expand(1, 2, 2, 3)
    return {
        "crops": torch.stack([first, second], dim=1),
        "crops/affine": identity.clone(),
        "flow/0/1": flow,
        "flow/1/0": -flow,
        "valid/0/1": known,
        "valid/1/0": known,
    }


def pixel_flowe(**compat):
    network = FloweNetwork(Pixels(), FloweSettings(head={"hidden": 4, "out": 3}), FlowAlignedCompat(**compat))
    network.projector = network.teacher_projector = network.predictor = nn.Identity()
    return network


def test_integer_shift_aligns_exactly():
    output = pixel_flowe()(shifted_pair())
    assert output.losses["alignment"] < 1e-5
    assert 0.75 < output.diagnostics["aligned_pixels"] < (1 - 3 / 48) * (1 - 2 / 32) + 1e-6
    wrong = shifted_pair()
    wrong["flow/0/1"], wrong["flow/1/0"] = wrong["flow/1/0"], wrong["flow/0/1"]
    assert pixel_flowe()(wrong).losses["alignment"] > 0.1


def test_chunking_keeps_results_and_saves_memory(monkeypatch):
    def loss_gradients_and_saved_values():
        network, saved = make("flowe", head={"hidden": 8, "out": 64}).network, []
        with torch.autograd.graph.saved_tensors_hooks(
            lambda kept: saved.append(kept.numel()) or kept, lambda kept: kept
        ):
            loss = network(shifted_pair()).losses["alignment"]
        return loss, torch.autograd.grad(loss, [*network.projector.parameters()]), max(saved)

    *expected, together = loss_gradients_and_saved_values()
    monkeypatch.setattr("midway_hub.training.methods.baselines.flowe.MAX_CHUNK_ELEMENTS", 1)
    *found, apart = loss_gradients_and_saved_values()
    torch.testing.assert_close(found, expected)
    assert apart < 64 * 32 * 48 < together


def test_warp_quirks_misalign_frames():
    batch = shifted_pair(6, 4)
    batch["crops/affine"] = affines(2, rotate=15, scale=(0.9, 1.1), affine_flip=0.5)[None]
    right, released = (pixel_flowe(**each)(batch).losses["alignment"] for each in ({}, {"warps_before_undoing": True}))
    assert right < 0.25 * released
    ends = pixel_flowe(grid_ends_at_centers=True)(shifted_pair()).losses["alignment"]
    assert ends > 1e-3  # off by up to half a pixel


def test_alignment_is_exact_under_autocast():
    batch = {**shifted_pair(), "crops/affine": affines(2, rotate=10, scale=(0.9, 1.1), affine_flip=0.5)[None]}
    exact = pixel_flowe()(batch).losses["alignment"]
    with torch.autocast("cpu", torch.bfloat16):
        half = pixel_flowe()(batch).losses["alignment"]
    torch.testing.assert_close(half, exact, rtol=1e-2, atol=1e-5)
    images, affine = torch.randn(2, 3, 64, 1024), affines(2, rotate=10)
    with torch.autocast("cpu", torch.bfloat16):
        found = apply_affine(images, affine)
    torch.testing.assert_close(found, apply_affine(images, affine))


def test_inconsistent_flow_is_excluded():
    batch = shifted_pair()
    batch["flow/1/0"] = batch["flow/1/0"].clone()
    batch["flow/1/0"][..., 20:] += 5  # there and back leads 7 pixels away
    share = pixel_flowe()(batch).diagnostics["aligned_pixels"]
    assert share < 0.6


def test_loss_stride_keeps_the_alignment():
    network = pixel_flowe()
    network.settings = network.settings.model_copy(update={"loss_stride": 4})
    batch = shifted_pair(8, -4)
    output = network(batch)
    assert output.losses["alignment"] < 1e-5
    assert output.diagnostics["aligned_pixels"] == pytest.approx((1 - 8 / 48) * (1 - 4 / 32))

    batch["valid/0/1"] = batch["valid/0/1"] & (torch.arange(48) >= 24)
    assert network(batch).diagnostics["aligned_pixels"] < 0.8 * output.diagnostics["aligned_pixels"]
    batch["flow/0/1"], batch["flow/1/0"] = batch["flow/1/0"], batch["flow/0/1"]
    assert network(batch).losses["alignment"] > 0.1
