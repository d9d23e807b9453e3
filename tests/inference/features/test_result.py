"""`features`, `perturb`, and the plots of motion latents."""

import pickle
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image

import midway_hub as mh

TINY = {"model": "midway_pico", "size": 32}


@pytest.fixture(scope="module")
def shifted():
    """Two frames, in which everything moves 28 pixels to the right."""
    with mh.open_video(mh.sample_clip()) as video:
        frame = video.get_frames([196])[0, ::2, ::2]
    return frame[:112, 28:190], frame[:112, :162]


def test_features_are_the_encoders(shifted):
    net = mh.MidwayNetwork.from_pretrained("midway_pico")
    with torch.no_grad():
        expected = net.encode(net.image_processor.with_short_side(32)(list(shifted))["pixel_values"], layers=[1])
    np.testing.assert_allclose(mh.features(shifted, **TINY).features, expected.last, atol=1e-4)
    np.testing.assert_allclose(mh.features(shifted[0], layer=1, **TINY).features, expected.layers[0][0], atol=1e-4)
    assert [each.features.shape for each in mh.features(iter(shifted), stream=True, **TINY)] == [(64, 4, 6)] * 2
    with pytest.raises(ValueError, match="99"):
        mh.features(shifted, layer=99, **TINY)


def test_features_are_drawn_on_their_patches(shifted, tmp_path):
    result = pickle.loads(pickle.dumps(mh.features(shifted, size="original")))
    assert result.model == "midway_dinov2_v3"
    image = np.asarray(result.plot(1))
    assert image.shape == shifted[1].shape
    edges = np.flatnonzero(np.diff(image, axis=1).any((0, 2))) + 1
    np.testing.assert_allclose(edges, np.arange(1, 12) * 162 / 12, atol=0.5)
    with mh.open_video(result.save(tmp_path / "a.mp4", side_by_side=True)) as video:
        assert (len(video), video.width) == (2, 324)
    np.testing.assert_array_equal(np.load(result.save(tmp_path / "a.npz"))["features"], result.features)


def test_frames_share_their_colours(shifted):
    frames = [shifted[0], 255 - shifted[1]]
    result = mh.features(frames, **TINY)
    for part in (list(result)[1], result[1:], result[1:][0], pickle.loads(pickle.dumps(result[1]))):
        np.testing.assert_array_equal(part.plot(), result.plot(1))
    first, second = mh.features(frames, stream=True, **TINY)
    np.testing.assert_array_equal(second.plot(), replace(first, features=second.features).plot())
    assert second.plot() != mh.features(frames[1], **TINY).plot()


def test_features_of_mixed_sizes_are_saved(shifted, tmp_path):
    result = mh.features([shifted[0], shifted[0][:, :60]], **TINY)
    for file, features in zip(sorted(result.save(tmp_path / "out").iterdir()), result.features, strict=True):
        np.testing.assert_array_equal(np.load(file), features)


def test_layer_is_any_single_integer(shifted):
    np.testing.assert_array_equal(*(mh.features(shifted, layer=each, **TINY).features for each in (1, np.int64(1))))
    with pytest.raises(ValueError, match=r"got \[0, 1\]"):
        mh.features(shifted, layer=[0, 1], **TINY)


def test_layers_are_returned_and_saved(shifted, tmp_path):
    result = mh.features(shifted, layers=[1, -1], **TINY)
    np.testing.assert_array_equal(result.layers[:, 0], mh.features(shifted, layer=1, **TINY).features)
    np.testing.assert_array_equal(result.layers[:, 1], result.features)
    np.testing.assert_array_equal(np.load(result.save(tmp_path / "out") / "00001_layers.npy"), result[1].layers)
    with pytest.raises(ValueError, match="'2,5'"):
        mh.features(shifted, layers="2,5", **TINY)


def test_unknown_option_lists_the_known(shifted, tmp_path):
    with pytest.raises(TypeError, match=r"'alpha'.*side_by_side"):
        mh.features(shifted, **TINY).save(tmp_path / "a.png", alpha=True)


def test_other_options_take_numpy_integers(shifted):
    two = np.int64(2)
    net = mh.MidwayNetwork.from_pretrained("midway_pico")
    assert len(net.get_intermediate_layers(torch.zeros(1, 3, 16, 16), two)) == 2
    assert mh.flow(*shifted, iterations=two, **TINY).flow.shape == (112, 162, 2)
    assert mh.segment(shifted[0], slide=(16 * two, 16 * two), **TINY).labels.shape == (112, 162)


@pytest.mark.whole
def test_perturb_finds_a_shift(shifted, tmp_path):
    result = mh.perturb(*shifted, at=[(60, 50), (90, 75)])
    assert result.displacement.tolist() == [[28, 0], [28, 0]]
    assert result.heatmaps.shape == (2, 112, 162)
    assert mh.perturb(shifted, at=result.peaks[0], pair=(1, 0)).displacement.tolist() == [[-28, 0]]
    assert result.plot().size == (162, 112)
    assert Image.open(result.save(tmp_path / "a.png", heatmaps=True)).height > 2 * 112
    np.testing.assert_array_equal(np.load(result.save(tmp_path / "a.npy")), result.peaks)


def test_perturb_takes_a_dtype(shifted):
    full, half = (mh.perturb(*shifted, at=(60, 50), dtype=dtype, **TINY).heatmaps for dtype in ("float32", "bfloat16"))
    assert 0 < np.abs(half - full).max() < 0.1


@pytest.mark.parametrize(
    ("options", "value"),
    [
        ({"pair": (0, 7)}, "7"),
        ({"pair": 1}, "1"),
        ({"at": (500, 3)}, "500"),
        ({"at": "3,3@4"}, "4"),
        ({"level": 9}, "9"),
    ],
)
def test_perturb_names_a_wrong_value(shifted, options, value):
    with pytest.raises(ValueError, match=value):
        mh.perturb(shifted, **options, **TINY)


def test_latents_are_drawn_over_their_frame(shifted):
    latents = mh.motion(mh.sample_clip(), start=196, end=199, size=56, model="midway_dinov2_v3")
    with mh.open_video(mh.sample_clip()) as video:
        expected = latents.plot(1, image=video.get_frames([197])[0])
    np.testing.assert_array_equal(pickle.loads(pickle.dumps(latents))[1].plot(), expected)
    with pytest.raises(ValueError, match="image="):
        mh.motion(*shifted, size=56, model="midway_dinov2_v3").plot()


def test_what_cannot_be_plotted_is_refused(shifted):
    with pytest.raises(ValueError, match="got 1"):
        mh.motion(*shifted, **TINY).plot()
    with pytest.raises(ValueError, match="features"):
        mh.embed(shifted, **TINY).plot()
