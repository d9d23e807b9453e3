"""Clips of collages: their tracks follow what the frames show."""

import numpy as np
import pytest
from collage_files import write_materials
from scipy.ndimage import map_coordinates

from midway_hub.training.data.collages import clips
from midway_hub.training.data.collages.materials import Materials


@pytest.fixture(scope="module")
def materials(tmp_path_factory):
    return Materials(**write_materials(tmp_path_factory.mktemp("materials")))


def draw(materials, seed):
    return clips.draw_clip(materials, np.random.default_rng(seed), size=(64, 96), frames=6, points=200)


def test_a_seed_determines_the_clip(materials):
    first, again, other = draw(materials, 0), draw(materials, 0), draw(materials, 1)
    assert (first.frames.shape, first.tracks.shape, first.visible.shape) == ((6, 3, 64, 96), (6, 200, 2), (6, 200))
    np.testing.assert_array_equal(first.frames, again.frames)
    np.testing.assert_array_equal(first.tracks, again.tracks)
    assert (first.frames != other.frames).mean() > 0.5


def test_visible_points_keep_their_colour_and_hidden_ones_do_not(materials, monkeypatch):
    monkeypatch.setattr(clips, "UNCHANGING", 1.0)
    monkeypatch.setattr(clips, "_record", lambda images, generator: images)
    visible, hidden, unmoved = [], [], []
    for seed in range(6):
        clip = draw(materials, seed)
        assert clip.visible[0].all()

        def colours(time, points, clip=clip):
            return np.stack([map_coordinates(plane, points.T[::-1], order=1) for plane in clip.frames[time]])

        start = colours(0, clip.tracks[0])
        change = np.abs(colours(-1, clip.tracks[-1]) - start).mean(0)
        visible += change[clip.visible[-1]].tolist()
        hidden += change[~clip.visible[-1]].tolist()
        unmoved += np.abs(colours(-1, clip.tracks[0]) - start).mean(0).tolist()
    assert np.median(visible) < 2
    assert min(np.median(hidden), np.median(unmoved)) > 15
