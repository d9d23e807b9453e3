import numpy as np
import torch
import torch.nn.functional as F

from midway_hub.models.layers.flow import warp
from midway_hub.tracking.moving.by_features import Appearance, MotionCues, MovingObjectModel, barrier_distance


def box(top, left, side=16, size=(64, 96)):
    mask = torch.zeros(size)
    mask[top : top + side, left : left + side] = 1
    return mask


def test_barrier_follows_paths_around_corners():
    values = np.full((1, 1, 7, 7), 5, np.float32)
    values[0, 0, 1, :6] = values[0, 0, 1:6, 5] = values[0, 0, 5, 3:6] = 0  # a corridor from the border
    values[0, 0, 3, 2] = 2  # an island
    distance = barrier_distance(values)[0]
    assert distance[3, 2] == 3
    assert np.count_nonzero(distance) == 1


def cues_of(flows, contrast=1.0):
    """The cues of a frame that is its neighbour, warped by the first flow."""
    neighbour = contrast * F.interpolate(
        torch.rand(1, 3, 16, 24, generator=torch.manual_seed(0)), (64, 96), mode="bicubic"
    )
    frame = warp(neighbour, flows[:1].nan_to_num(), outside="border")[0]
    return MotionCues.of(frame, neighbour.expand(len(flows), -1, -1, -1), flows)


def cells(mask):
    return F.avg_pool2d(mask[None], 4)[0] > 0


def test_parallax_and_occlusions_are_not_salient():
    subject = box(16, 40)
    foreground = box(48, 0, side=96)
    flow = torch.stack([2 + 6 * foreground - 5 * subject, 0 * subject])
    occluded = flow + 9 * box(16, 56)
    assert torch.equal(cues_of(torch.stack([occluded, -flow])).saliency > 0.5, cells(subject))
    assert cues_of(torch.full((1, 2, 64, 96), torch.nan)).saliency.max() == 0


def test_slow_objects_are_as_salient_as_fast_ones():
    speed = box(16, 8) + 20 * box(16, 48)
    assert torch.equal(cues_of(speed.expand(1, 2, -1, -1)).saliency == 1, cells(speed))


def test_flow_on_a_plain_surface_is_ignored():
    assert cues_of(5 * box(16, 40).expand(1, 2, -1, -1), contrast=0.005).saliency.max() == 0


def test_resting_parts_count_and_parked_twins_do_not():
    def frame(left):
        moving, parked = box(16, left), box(16, 72)
        features = F.avg_pool2d(torch.stack([moving, parked, 1 - moving - parked, torch.ones_like(moving)]), 4)
        pixels = F.interpolate((moving + parked).expand(1, 3, -1, -1), scale_factor=2)
        return Appearance(features, torch.stack([moving + parked, 1 - moving - parked]), pixels), moving

    frames, masks = zip(*map(frame, (8, 16, 24)), strict=True)
    upper_half = torch.arange(64)[:, None] < 24
    model = MovingObjectModel.fit(frames, [mask * upper_half for mask in masks])
    unseen, expected = frame(40)
    assert torch.equal(F.avg_pool2d(model.soft_mask(unseen), 2)[0, 0] > 0.5, expected > 0)


def test_slow_parts_count_beside_fast_ones():
    body = box(16, 40)
    rows = torch.arange(64)[:, None]
    parts = [body * ((rows >= top) & (rows < top + 4)) for top in (16, 20, 24, 28)]
    features = F.avg_pool2d(torch.stack([*parts, 1 - body, torch.ones_like(body)]), 4)
    pixels = F.interpolate(body.expand(1, 3, -1, -1), scale_factor=2)
    frame = Appearance(features, torch.stack([body, 1 - body]), pixels)

    saliency = sum(speed * part for speed, part in zip((0.25, 0.45, 0.45, 1.0), parts, strict=True))
    model = MovingObjectModel.fit([frame], [saliency])
    assert torch.equal(F.avg_pool2d(model.soft_mask(frame), 2)[0, 0] > 0.5, body > 0)
