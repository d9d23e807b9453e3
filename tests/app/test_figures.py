"""The heatmaps that the web app shows, and the flow that it reads from them."""

import numpy as np
import pytest
import torch
from app_frames import noise_pair

import midway_hub as mh
from midway_hub.app import figures
from midway_hub.media.inputs import open_clip

pytestmark = pytest.mark.usefixtures("small_inputs")


@pytest.mark.parametrize("size", [(96, 64), (101, 67), (50, 90)])
def test_an_enlarged_heatmap_is_hottest_in_the_box_of_its_hottest_patch(tiny_net, size):
    result = mh.perturb(*noise_pair(size), at=(20, 30), model=tiny_net, size=64, draws=1)
    y, x = np.unravel_index(result.heatmaps.argmax(), size[::-1])
    half_patch = 8 * min(size) / 64
    assert (x, y) == pytest.approx(result.peaks[0], abs=half_patch)


def test_the_bundled_models_heatmap_peaks_where_it_was_touched_at_every_level(pico):
    result = mh.perturb(*noise_pair((128, 64)), at=[(25, 19), (102, 44)], model=pico, level="all", draws=6)
    for query in result._queries:
        assert [answer.level for answer in query.answers] == list(pico.config.levels)
        assert {answer.displacement for answer in query.answers} == {(0, 0)}


def test_coarse_flow_is_in_pixels_of_the_frame(tiny_net, monkeypatch):
    rows, columns = 4, 6  # the frames are seen at 96×64: a patch is 32 pixels of the frame

    def one_to_the_right(net, motion, *, level, draws, progress):
        count = rows * columns
        maps = torch.full((count, rows, columns), -100.0)
        for token in range(count):
            progress(token * draws, count * draws)
            maps[token, token // columns, min(token % columns + 1, columns - 1)] = 100.0
        return maps

    monkeypatch.setattr(figures, "perturbation_heatmaps", one_to_the_right)
    seen = []
    (flow,) = figures.flow_from_heatmaps(
        tiny_net, open_clip(noise_pair((192, 128))), lambda *step: seen.append(step)
    ).flow
    assert flow.shape == (128, 192, 2)
    assert np.allclose(flow[:, :160], (32, 0))
    assert np.allclose(flow[:, 160:], 0)
    assert seen == [("heatmaps", 4 * token, 96) for token in range(24)]
