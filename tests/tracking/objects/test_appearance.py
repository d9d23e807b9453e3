"""The regression from patch features to an object's mask."""

import pickle
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from disc_clips import disc_frames

import midway_hub as mh
from midway_hub.tracking.objects import track
from midway_hub.tracking.objects.appearance import CELLS, TARGET_CELLS, AppearanceModel, Memory, Sample, View
from midway_hub.tracking.regions import Window

GRID = (4, 5)
SIZE = (CELLS * GRID[0], CELLS * GRID[1])


def random_view():
    features = F.normalize(torch.randn(GRID[0] * GRID[1], 2, 6), dim=2)
    return View(Window(0, 0, SIZE[1], SIZE[0]), GRID, features, torch.rand(1, 3, *SIZE))


def random_samples(count, **options):
    return [Sample.of(random_view(), torch.rand(1, 1, *SIZE), **options) for _ in range(count)]


def kernel(first, second):
    return (-torch.cdist(first.flatten(1).double(), second.flatten(1).double()).square() / 4).exp()


@pytest.mark.parametrize(("num_earlier", "num_recent"), [(0, 0), (2, 0), (0, 1), (2, 3)])
def test_scores_are_those_of_kernel_ridge_regression(num_earlier, num_recent):
    prompts = random_samples(2, is_prompt=True)
    earlier = random_samples(num_earlier)
    recent = random_samples(num_recent)
    view = random_view()
    scores = AppearanceModel(Memory(prompts, earlier), recent)(view, area=100).scores

    samples = [*prompts, *earlier, *recent]
    features = torch.cat([sample.features for sample in samples])
    gram = kernel(features, features) + torch.cat([sample.ridge for sample in samples]).diag()
    weights = torch.linalg.solve(gram, torch.cat([sample.targets for sample in samples]).double())
    targets = (kernel(view.features, features) @ weights).T.reshape(1, -1, *GRID)
    expected = F.interpolate(F.pixel_shuffle(targets, TARGET_CELLS), SIZE, mode="bilinear")
    torch.testing.assert_close(scores.double(), expected, atol=1e-4, rtol=0)


@pytest.mark.whole
def test_memory_is_renewed_only_with_its_samples(monkeypatch):
    monkeypatch.setattr(track, "MEMORY_INTERVAL", 4)
    monkeypatch.setattr(track, "MIN_CONFIDENCE", 1)  # every frame is encoded
    frames, labels = disc_frames([{1: (30 + 4 * number, 30)} for number in range(7)])
    tracker = mh.ObjectTracker("midway_pico", size=64)
    with patch.object(Memory, "__init__", autospec=True, side_effect=Memory.__init__) as made:
        tracker.add(mask=labels[0] > 0)
        for frame in frames[:-1]:
            tracker.step(frame)
    assert made.call_count == 2

    stored = pickle.dumps(tracker)
    assert b"Memory" not in stored
    np.testing.assert_array_equal(pickle.loads(stored).step(frames[-1]).labels, tracker.step(frames[-1]).labels)
