"""The bundled flow heads, on photographs and real videos."""

import numpy as np
import pytest
import torch
from PIL import Image

import midway_hub as mh
from midway_hub import MidwayNetwork, open_video
from midway_hub.models.running.flow_baselines import DIS
from midway_hub.registry import DEFAULT_CHECKPOINT, get_entry
from midway_hub.training.data.flow import PhotographedFlow

OLDER = [
    pytest.param(name, marks=pytest.mark.slow) for name in ("midway_pico_flow_v2", "midway_pico_flow", "midway_dinov2")
]


@pytest.fixture(scope="module", params=["midway_pico_flow_v3", *OLDER])
def bundled(request):
    heads = [head for head in get_entry(request.param).heads if head.task == "flow"]
    return MidwayNetwork.from_pretrained("midway_pico_fast", heads=heads).requires_grad_(False)


@pytest.fixture(scope="module")
def pair():
    return PhotographedFlow()[0]


@pytest.mark.whole
@pytest.mark.matrix(keep=4)
@pytest.mark.parametrize("level", [None, 0, 128, 255])
def test_two_equal_frames_give_no_flow(bundled, pair, level):
    frame = pair.first[:360, :480] if level is None else np.full((360, 480, 3), level, np.uint8)
    assert np.linalg.norm(mh.flow(frame, frame, model=bundled).flow, axis=2).mean() < 0.1


def test_strong_expansion_is_followed_also_where_pixels_leave_the_frame(bundled, pair):
    frame = pair.first[:240, :480]
    zoomed = np.array(Image.fromarray(frame).resize((480, 240), box=(40, 20, 440, 220)))
    y, x = np.mgrid[:240, :480]
    truth = 0.2 * np.stack([x - 239.5, y - 119.5], axis=2)
    errors = np.linalg.norm(mh.flow(frame, zoomed, model=bundled).flow - truth, axis=2)
    assert errors[20:220, 40:440].mean() < 1.5
    assert errors[:, :40].mean() < 0.25 * np.linalg.norm(truth[:, :40], axis=2).mean()


@pytest.mark.whole
@pytest.mark.matrix(keep=2)
def test_a_road_with_shadows_moves_down_to_the_bonnet(bundled, sample_videos):
    with open_video(sample_videos / "udacity_highway_720p.mp4") as video:
        down = mh.flow(*list(video.get_frames([25, 26])), model=bundled).flow[:, 400:900, 1]
    assert 20 < np.median(down[560:600]) < 32
    assert 35 < np.median(down[620:660]) < 65
    assert abs(np.median(down[700:])) < 3


@pytest.mark.whole
def test_it_beats_dis_on_photographs_and_its_uncertainty_ranks_its_errors(bundled, pair):
    frames = torch.from_numpy(np.stack([pair.first, pair.second])).permute(0, 3, 1, 2) / 255
    output = bundled.flow(*bundled.image_processor.normalisation(frames).split(1))
    errors = np.linalg.norm(output.flow[0].permute(1, 2, 0).numpy() - pair.flow, axis=2)[pair.valid]
    dis_errors = np.linalg.norm(mh.flow(pair.first, pair.second, model=DIS()).flow - pair.flow, axis=2)[pair.valid]
    assert errors.mean() < 0.9 * dis_errors.mean()

    uncertainty = output.uncertainty[0].numpy()[pair.valid]
    assert errors[uncertainty < np.median(uncertainty)].mean() < 0.5 * errors.mean()


@pytest.mark.whole
@pytest.mark.parametrize(("subject_step", "pan"), [(2, -8), (-1, 14), (30, 0)])
def test_default_keeps_a_small_subject(pair, subject_step, pan):
    subject = np.asarray(Image.fromarray(pair.first[150:390, 200:560]).resize((36, 24), Image.Resampling.BOX))
    first = pair.first[:256, 100:556].copy()
    second = pair.first[:256, 100 - pan : 556 - pan].copy()
    first[40:64, 200:236] = subject
    second[40:64, 200 + subject_step : 236 + subject_step] = subject

    flow = mh.flow(first, second, progress=False).flow
    assert np.linalg.norm(flow[44:60, 204:232] - [subject_step, 0], axis=2).mean() < 1
    assert np.linalg.norm(flow[100:, 20:-20] - [pan, 0], axis=2).mean() < 0.2


@pytest.mark.whole
def test_latents_resolve_steps_below_a_patch(pair):
    net = MidwayNetwork.from_pretrained(DEFAULT_CHECKPOINT)
    for step in (2, 4):
        first, second = (pair.first[100:324, left : left + 224] for left in (200, 200 - step))
        latents = mh.motion(first, second, model=net)
        assert net.config.patch_size * np.median(latents[:, 0]) == pytest.approx(step, rel=0.3)
