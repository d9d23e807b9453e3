"""What latents record of their frames' size: it survives NumPy's conversions, and pictures show a crop."""

import numpy as np
import pytest
import torch
from extraction import decode, make_video
from tiny_networks import WARPING

import midway_hub as mh


@pytest.fixture(scope="module")
def net():
    torch.manual_seed(0)
    return mh.MidwayNetwork(mh.MidwayConfig(**WARPING)).eval().requires_grad_(False)


@pytest.fixture(scope="module")
def video(tmp_path_factory):
    return make_video(tmp_path_factory.mktemp("videos") / "clip.mp4", 3)


@pytest.mark.parametrize(
    "convert",
    [
        lambda latents: latents.astype(np.float32),
        lambda latents: np.astype(latents, np.float64),
        lambda latents: np.asanyarray(latents, np.float64),
        lambda latents: latents.view(),
        lambda latents: latents.reshape(len(latents), -1),
        lambda latents: latents.reshape(len(latents), -1)[:2],
        lambda latents: np.expand_dims(latents, 0)[0],
    ],
)
def test_converted_latents_are_rescaled(net, video, convert):
    latents = mh.motion(video, model=net, size=32, progress=False)
    frame = net.image_processor.with_short_side(64)(decode(video)[0])["pixel_values"]
    expected = net.rollout(frame, latents).state.displacement
    assert not torch.allclose(net.rollout(frame, np.asarray(latents)).state.displacement, expected)
    torch.testing.assert_close(net.rollout(frame, convert(latents)).state.displacement, expected)


def test_astype_keeps_the_origins(net, video):
    latents = mh.motion(video, model=net, size=32, progress=False)
    for result in (latents, mh.embed(video, model=net, size=32, progress=False)):
        converted = result.astype(np.float16)
        assert (converted.dtype, converted.origins, converted.model) == (np.float16, result.origins, result.model)
        assert type(result.astype(np.float16, subok=False)) is np.ndarray
    with pytest.raises(ValueError, match="row 1"):
        net.rollout(torch.zeros(1, 3, 32, 48), latents[::-1].astype(np.float64))


def test_pictures_show_the_crop(net, video, tmp_path):
    result = mh.features(video, model=net, size=(32, 32), motion=True, progress=False)
    assert result.features.shape == (3, 64, 4, 4)
    for each in (result, mh.load_result(result.save(tmp_path / "result.npz"), video)):
        has_colour = np.asarray(each.plot()).any(axis=(0, 2))
        assert np.flatnonzero(has_colour).tolist() == [*range(16, 80)]
        assert each.latents.plot().size == (64, 64)
