"""Flow is judged by whether it explains the frames, whatever estimated it."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image

import midway_hub as mh
from midway_hub import MidwayNetwork, open_video
from midway_hub.inference.core.pairs import first_frames
from midway_hub.inference.flow.drawing import FlowStyle
from midway_hub.inference.flow.function import estimate_flow
from midway_hub.inference.flow.reliability import unexplained_share, unreliable_pairs
from midway_hub.inference.flow.writer import write_flow_video
from midway_hub.media.inputs import open_clip
from midway_hub.media.samples import sample_clip
from midway_hub.models.running.flow_baselines import make_peer


def texture(seed, size=(96, 320)):
    coarse = torch.rand(1, 3, size[0] // 4, size[1] // 4, generator=torch.Generator().manual_seed(seed))
    return F.interpolate(coarse, size=size, mode="bilinear")


def pan(shift, width=160):
    """Frames between which everything moves right by `shift` pixels, and that flow."""
    scene = texture(0)
    flow = torch.zeros(1, 2, 96, width)
    flow[:, 0] = shift
    return scene[..., shift : shift + width], scene[..., :width], flow


@pytest.mark.parametrize("shift", [0, 3, 20, 80])
def test_correct_flow_is_reliable_however_long(shift):
    assert unexplained_share(*pan(shift)).item() == 0


@pytest.mark.parametrize("factor", [-1, 0, 0.1, 50])
def test_wrong_flow_is_unreliable_however_short(factor):
    source, target, flow = pan(20)
    assert unreliable_pairs(source, target, factor * flow).tolist() == [True]


@pytest.mark.parametrize(("gain", "offset"), [(255, 0), (4, -2), (0.002, 0.5)])
def test_the_range_of_values_does_not_matter(gain, offset):
    source, target, flow = pan(20)
    source, target = gain * source + offset, gain * target + offset
    assert unreliable_pairs(source, target, flow).tolist() == [False]
    assert unreliable_pairs(source, target, 0 * flow).tolist() == [True]


def test_a_change_of_exposure_and_some_noise_are_not_a_cut():
    source, target, flow = pan(3)
    noise = 0.03 * torch.randn(target.shape, generator=torch.Generator().manual_seed(1))
    assert unreliable_pairs(source, 0.7 * target + 0.1 + noise, flow).tolist() == [False]


def test_each_pair_of_a_batch_is_judged_alone():
    scene, black = texture(0), torch.zeros(1, 3, 96, 320)
    pairs = [(scene, scene), (scene, texture(1)), (black, scene), (scene, black), (black, black)]
    sources, targets = (torch.cat(side) for side in zip(*pairs, strict=True))
    shares = unexplained_share(sources, targets, torch.zeros(5, 2, 96, 320))
    assert (shares > 0.5).tolist() == [False, True, True, True, False]


@pytest.mark.parametrize("size", [(1, 1), (3, 300), (300, 5)])
def test_tiny_frames_are_judged_too(size):
    frame = torch.rand(1, 3, *size)
    assert unreliable_pairs(frame, frame, torch.zeros(1, 2, *size)).tolist() == [False]


@pytest.fixture(scope="module", params=["midway_pico_fast", "dis"])
def estimator(request):
    if request.param == "dis":
        pytest.importorskip("cv2")
        return make_peer("dis")
    return MidwayNetwork.from_pretrained(request.param)


def test_a_real_cut_is_noted_and_its_neighbours_are_not(estimator):
    with open_video(sample_clip()) as video:
        frames = video.get_frames(range(185, 189))[:, ::2, ::2]  # frame 187 begins another scene
    assert [estimate.out_of_reach for estimate in estimate_flow(estimator, frames)] == [False, True, False]


def test_a_black_or_unrelated_first_frame_does_not_make_the_video_pale(estimator, tmp_path):
    def pixels(scene, left):
        return (255 * scene[0, :, :, left : left + 128].movedim(0, -1)).byte().numpy()

    frames = [pixels(texture(0), 2 * number) for number in range(4)]
    scales = {}
    for name, first in {"plain": [], "black": [np.zeros_like(frames[0])], "other": [pixels(texture(1), 0)]}.items():
        (tmp_path / name).mkdir()
        for number, frame in enumerate(first + frames):
            Image.fromarray(frame).save(tmp_path / name / f"{number}.png")
        with open_clip(tmp_path / name) as clip:
            results = mh.flow(clip, model=estimator, stream=True)
            facts = write_flow_video(results, first_frames(clip, "flow"), tmp_path / f"{name}.mp4", FlowStyle())
        assert ("note" in facts) == bool(first)
        scales[name] = facts["colours_full_at"]
    assert scales["black"] == scales["other"] == scales["plain"] <= 3
