"""How far apart keyframes are."""

from types import SimpleNamespace

import pytest
import torch

from midway_hub.inference.masks.spacing import MAX_CHANGE, Spacing, keyframe_spacing, unexplained_change


@pytest.mark.parametrize(
    ("width", "keyframes", "every", "expected"),
    [
        (384, None, 1, (5, 15)),
        (384, None, 2, (2, 7)),
        (384, None, 30, (1, 1)),
        (64, None, 1, (1, 1)),
        (384, 8, 2, (8, 8)),
        (64, 8, 1, (8, 8)),
    ],
)
def test_keyframes_are_the_default_only_for_large_encoders_and_nearby_frames(width, keyframes, every, expected):
    net = SimpleNamespace(config=SimpleNamespace(embed_dim=width))
    assert keyframe_spacing(net, keyframes, every=every) == expected


def first_interval(spacing, change):
    """Return the first interval, and how many frames were read to decide on it."""
    return next((interval, count) for count in range(1, 99) if (interval := spacing.next_interval([change] * count)))


@pytest.mark.parametrize(("change", "expected"), [(0, (15, 15)), (MAX_CHANGE / 7.5, (8, 11)), (100, (5, 8))])
def test_changes_add_up_within_the_bounds(change, expected):
    assert first_interval(Spacing(5, 15), change) == expected


@pytest.mark.parametrize("change", [0, 100])
def test_a_fixed_interval_reads_no_further(change):
    assert first_interval(Spacing(5, 5), change) == (5, 5)


@pytest.mark.parametrize("size", [(1, 1), (3, 50), (64, 64)])
def test_a_still_picture_does_not_change(size):
    frames = torch.ones(2, 3, *size)
    assert unexplained_change(frames, frames, torch.zeros(2, 2, *size)).tolist() == [0, 0]


@pytest.mark.parametrize("size", [(1, 1), (3, 50), (64, 64)])
def test_a_rigid_shift_counts_only_as_travel(size):
    frames = torch.ones(2, 3, *size)
    travel = 3 / size[0] + 3 / size[1]
    changes = unexplained_change(frames, frames, torch.full((2, 2, *size), 3.0))
    assert changes.tolist() == pytest.approx([2 * MAX_CHANGE * travel] * 2)


@pytest.mark.parametrize("shift", [(10, 0), (-10, 0), (0, 5), (5, -2.5)])
def test_a_keyframe_is_due_after_a_pan_over_half_the_frame(shift):
    frames = torch.ones(1, 3, 60, 120)
    flow = torch.tensor(shift).float().view(1, 2, 1, 1).expand(1, 2, 60, 120)
    assert 6 * unexplained_change(frames, frames, flow).item() == pytest.approx(MAX_CHANGE)


def test_a_small_object_counts_at_least_as_much_as_a_large_one():
    flow = torch.zeros(2, 2, 128, 128)
    flow[0, 0, 32:48, 32:48] = flow[1, 0, 32:96, 32:96] = 2
    frames = torch.zeros(2, 3, 128, 128)
    small, large = unexplained_change(frames, frames, flow)
    assert small > large > 0
