import numpy as np
import torch
import torch.nn.functional as F

from midway_hub.tracking.moving_objects import Appearance, MovingObjectModel, barrier_distance, motion_saliency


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


def test_parallax_and_occlusions_are_not_salient():
    subject = box(16, 40)
    foreground = box(48, 0, side=96)
    flow = torch.stack([2 + 6 * foreground - 5 * subject, 0 * subject])
    occluded = flow + 9 * box(16, 56)
    saliency = motion_saliency(torch.stack([occluded, -flow]))
    assert torch.equal(saliency > 0.5, F.avg_pool2d(subject[None], 4)[0] > 0)
    assert motion_saliency(torch.full((1, 2, 8, 8), torch.nan)).max() == 0


def test_resting_parts_count_and_parked_twins_do_not():
    def frame(left):
        moving, parked = (F.avg_pool2d(box(16, each)[None], 4)[0] for each in (left, 72))
        features = torch.stack([moving, parked, 1 - moving - parked, torch.ones_like(moving)])
        return Appearance(features, classes=torch.stack([moving + parked, 1 - moving - parked])), moving

    frames, masks = zip(*map(frame, (8, 16, 24)), strict=True)
    upper_half = torch.arange(16)[:, None] < 6
    model = MovingObjectModel.fit(frames, [mask * upper_half for mask in masks])
    unseen, expected = frame(40)
    assert torch.equal(model.mask(unseen, (16, 24)), expected > 0)
