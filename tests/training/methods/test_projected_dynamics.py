"""The projection, the initialisation and the augmentation of projected dynamics, and that they learn motion."""

import pytest
import torch
import torch.nn.functional as F
from small_methods import LINE
from tiny_networks import PROJECTED

from midway_hub.models.dynamics.projected import FeatureProjection
from midway_hub.training.methods import make_method
from midway_hub.training.methods.latent_dynamics import WholeFrameViews
from midway_hub.training.methods.projected_dynamics import fit_projection
from midway_hub.training.methods.token_augmentation import TokenAugmentation, augment_tokens, shift_frames


def test_projection_ignores_positions():
    tokens = torch.randn(200, 17, 6) * torch.tensor([1, 1, 9, 1, 4, 1]) + 30 * torch.randn(17, 6)
    projection = FeatureProjection(6, 2, 4)
    fit_projection(projection, tokens, (4, 4))
    expected = torch.tensor([[0, 0, 1 / 3, 0, 0, 0], [0, 0, 0, 0, 1 / 2, 0]])
    torch.testing.assert_close(projection.weight.abs(), expected, atol=0.03, rtol=0)
    assert projection(tokens, (4, 4)).mean(0).abs().max() < 0.3


def test_shifted_frames_compile_as_one_graph():
    torch.manual_seed(0)
    frame = torch.arange(3 * 10 * 12).view(3, 10, 12)
    windows = torch.compile(shift_frames, backend="eager", fullgraph=True)(frame.expand(100, -1, -1, -1), 4, 2)

    corners = [divmod(int(window[0, 0, 0]), 12) for window in windows]
    assert set(corners) == {(top, left) for top in (0, 2, 4) for left in (0, 2, 4)}
    assert torch.equal(windows, torch.stack([frame[:, top : top + 6, left : left + 8] for top, left in corners]))


def test_constant_features_stay_finite():
    projection = FeatureProjection(6, 2, 4)
    fit_projection(projection, torch.ones(2, 7, 6), (2, 3))
    assert projection(torch.ones(1, 7, 6), (2, 3)).isfinite().all()


def numbered_tokens(pairs):
    """Static pairs of 10×10 patches, each with the number of its pair, its row and its column."""
    patches = torch.cartesian_prod(*map(torch.arange, (pairs, 10, 10))).view(pairs, 1, 100, 3)
    return torch.cat([-torch.ones(pairs, 1, 1, 3), patches], dim=2).repeat(1, 2, 1, 1)


def test_windows_are_shifted_rigidly():
    tokens, grid = augment_tokens(numbered_tokens(64), (10, 10), TokenAugmentation(window=(0.6, 0.6), pasted=0))
    shifts = tokens[:, 1, 1:] - tokens[:, 0, 1:]
    assert grid == (6, 6)
    assert (tokens[:, :, 0] == -1).all()
    assert (shifts == shifts[:, :1]).all()
    assert {-1, 0, 1} <= set(shifts.unique().tolist())


def test_pasted_rectangles_move():
    original = numbered_tokens(32)
    tokens, _ = augment_tokens(original, (10, 10), TokenAugmentation(window=(1, 1), pasted=1))
    pasted = tokens[..., 0] != original[..., 0]
    assert torch.equal(original, numbered_tokens(32))
    assert torch.equal(tokens[:, 0][pasted[:, 0]], tokens[:, 1][pasted[:, 1]])
    assert not torch.equal(pasted[:, 0], pasted[:, 1])


@pytest.mark.parametrize(("key", "value"), [("num_motion_tokens", 10), ("motion_dim", 32), ("projection_dim", None)])
def test_unsuitable_architecture(key, value):
    with pytest.raises(ValueError, match=key):
        make_method("projected_dynamics", {}, {**PROJECTED, key: value}, LINE)


@pytest.mark.slow
def test_learns_to_move_noise():
    """Every pair has new random features, so only moving them can beat the best blur."""
    sizes = {"levels": [0], "projection_dim": 22, "position_dim": 10, "motion_dim": 32, "num_motion_tokens": 16}
    settings = {"base_lr": 6e-3, "augmentation": {"window": [0.75, 0.75], "pasted": 0, "camera_shift": 2}}
    method = make_method(
        "projected_dynamics",
        settings,
        PROJECTED | sizes | {"backward": False, "image_size": 64},
        LINE,
        views=WholeFrameViews(size=64),
    )
    optimizer = method.make_optimizer()

    errors = []
    for _ in range(400):
        smooth = F.avg_pool2d(torch.randn(8, 64, 10, 10), 3, stride=1)
        tokens = F.pad(smooth.flatten(2), (1, 0)).mT[:, None].expand(-1, 2, -1, -1)
        output = method.network({"frames/0": tokens, "frames/2": tokens})
        optimizer.zero_grad()
        output.losses["dynamics_0"].backward()
        method.before_update(0)
        optimizer.step()
        method.after_update(0)
        errors.append([output.losses["dynamics_0"].item(), output.diagnostics["copy_error_0"].item()])
    prediction, copying = torch.tensor(errors[-50:]).mean(0)
    assert prediction < 0.8 * copying
