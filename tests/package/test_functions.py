"""The five top-level functions."""

import io
import itertools
import pickle

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.numpy import load_file
from tiny_networks import make_tiny_net

import midway_hub as mh
from midway_hub._utils import progress as _progress
from midway_hub.inference.core import collecting
from midway_hub.inference.core import models as loading
from midway_hub.jobs.features import extract_features, extract_motion
from midway_hub.media.flow import read_flow
from midway_hub.media.video.writer import write_video
from midway_hub.registry import FLOW_MODEL
from midway_hub.tracking.points.tracks import Tracks

HEIGHT, WIDTH = 64, 80
SHIFT = 2  # pixels that the scene moves to the left per frame
HEAD = {"classes": ("road", "sky", "tree"), "palette": ((90, 90, 90), (0, 0, 255), (0, 255, 0))}
CELLS = np.random.default_rng(0).integers(0, 256, (12, 18, 3), dtype=np.uint8)
SCENE = np.asarray(Image.fromarray(CELLS).resize((96, HEIGHT), Image.Resampling.BICUBIC))
FRAMES = np.stack([SCENE[:, SHIFT * number :][:, :WIDTH] for number in range(3)])


@pytest.fixture(scope="module")
def net():
    return make_tiny_net(target_network="shared", segmentation_head=HEAD)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    (folder / "frames").mkdir()
    for number, frame in enumerate(FRAMES):
        Image.fromarray(frame).save(folder / "frames" / f"{number}.png")
    (folder / "list.txt").write_text("frames/0.png\nframes/1.png\nframes/2.png\n")
    write_video(folder / "clip.mp4", FRAMES, fps=10)
    return folder


@pytest.fixture(scope="module")
def video_flow(files):
    return mh.flow(files / "clip.mp4")


@pytest.fixture(scope="module")
def tracks(files):
    return mh.track(files / "clip.mp4", [(40, 30, 0), (20, 20, 1)], model=FLOW_MODEL, size=96)


def test_flow_of_two_images_is_in_their_pixels_at_any_size(files, tmp_path):
    result = mh.flow(str(files / "frames" / "0.png"), Image.fromarray(FRAMES[1]), size=96)
    assert (result.flow.shape, result.model, bool(result.reliable)) == ((HEIGHT, WIDTH, 2), FLOW_MODEL, True)
    assert np.median(result.flow, axis=(0, 1)) == pytest.approx([-SHIFT, 0], abs=0.2)
    assert np.array_equal(read_flow(result.save(tmp_path / "a.flo")).flow, result.flow)


def test_a_stream_yields_the_rows_of_the_whole_result(files, video_flow):
    streamed = list(mh.flow(files / "clip.mp4", stream=True))
    assert video_flow.flow.shape == (2, HEIGHT, WIDTH, 2)
    assert np.array_equal([each.flow for each in streamed], video_flow.flow)
    assert streamed[1].plot().size == video_flow.plot(1).size


def test_flow_across_a_cut_is_flagged(caplog):
    result = mh.flow(FRAMES[0], np.random.default_rng(1).permutation(FRAMES[0]))
    assert not result.reliable
    assert "result.reliable" in caplog.text


def test_every_kind_of_clip_gives_the_same_embeddings(net, files):
    expected = mh.embed(FRAMES, model=net, size=32)
    assert (expected.shape, expected.dtype) == ((3, 48), np.float32)
    rgba = np.dstack([FRAMES[2], np.full((HEIGHT, WIDTH), 255, np.uint8)])
    for clip in (
        files / "frames",
        str(files / "list.txt"),
        FRAMES / 255,
        torch.from_numpy(FRAMES).movedim(-1, 1).div(255).requires_grad_(),
        [files / "frames" / "0.png", Image.fromarray(FRAMES[1]), rgba],
        iter(FRAMES),
    ):
        np.testing.assert_allclose(mh.embed(clip, model=net, size=32), expected, atol=1e-5)
    np.testing.assert_allclose(mh.embed(FRAMES, model=net, size=32, every=2), expected[::2], atol=1e-5)
    np.testing.assert_allclose(mh.embed(FRAMES[0], model=net, size=32), expected[0], atol=1e-5)
    assert mh.embed([FRAMES[0, ..., 0], FRAMES[0, :40]], model=net, size=32).shape == (2, 48)


def test_embeddings_and_motion_are_those_of_the_commands(net, files, tmp_path):
    clip = files / "clip.mp4"
    extract_features(net, clip, tmp_path / "features.safetensors")
    extract_motion(net, clip, tmp_path / "motion.npy")
    embeddings = mh.embed(clip, model=net)
    np.testing.assert_allclose(embeddings, load_file(tmp_path / "features.safetensors")["cls"], atol=1e-5)
    np.testing.assert_allclose(mh.motion(clip, model=net), np.load(tmp_path / "motion.npy"), atol=1e-5)
    assert mh.motion(FRAMES[0], FRAMES[1], model=net, size=32).shape == (10, 24)


def test_an_endless_iterator_is_read_only_as_far_as_needed(net):
    camera = (FRAMES[number % 3] for number in itertools.count())
    assert next(mh.motion(camera, model=net, size=32, stream=True)).shape == (10, 24)
    assert next(mh.segment(camera, model=net, stream=True)).labels.shape == (HEIGHT, WIDTH)
    assert torch.is_grad_enabled()
    assert np.array_equal(next(camera), FRAMES[0])


def test_segmentation_of_an_image_and_of_images_that_differ_in_size(net, tmp_path):
    result = mh.segment(FRAMES[0], model=net, size=32)
    assert result.names == {0: "road", 1: "sky", 2: "tree"}
    assert np.array_equal(result.labels, mh.segment(FRAMES[0], model=net, size=32).labels)

    (tmp_path / "photos").mkdir()
    Image.fromarray(FRAMES[0]).save(tmp_path / "photos" / "cat.png")
    Image.fromarray(FRAMES[0, :33]).save(tmp_path / "photos" / "dog.png")
    several = mh.segment(tmp_path / "photos", model=net)
    assert [labels.shape for labels in several.labels] == [(HEIGHT, WIDTH), (33, WIDTH)]
    assert np.array_equal(Image.open(several.save(tmp_path / "maps") / "dog.png"), several.labels[1])
    with pytest.raises(ValueError, match="differ in size"):
        several.save(tmp_path / "labels.npy")


@pytest.mark.whole
def test_a_head_is_fitted_to_examples_without_changing_the_network(net, tmp_path):
    mask = (FRAMES[0, ..., 0] > 128).astype(np.uint8)
    for name, pixels in (("images", FRAMES[0]), ("labels", mask)):
        (tmp_path / name).mkdir()
        Image.fromarray(pixels).save(tmp_path / name / "a.png")
    (tmp_path / "classes.txt").write_text("other\nred\n")
    result = mh.segment(FRAMES[0], model=net, examples=tmp_path)
    assert result.names == {0: "other", 1: "red"}
    assert (result.labels == mask).mean() > max(mask.mean(), 1 - mask.mean())
    assert net.segmentation_head.config.classes == HEAD["classes"]


def test_keyframes_of_a_stream_are_drawn_on_their_own_frames(net, files):
    whole = mh.segment(files / "clip.mp4", model=net, keyframes=2)
    streamed = list(mh.segment(files / "clip.mp4", model=net, keyframes=2, stream=True))
    assert whole.labels.shape == (3, HEIGHT, WIDTH)
    assert all(np.array_equal(each.plot(), whole.plot(number)) for number, each in enumerate(streamed))


def test_points_are_tracked_from_their_frames(tracks, tmp_path):
    assert tracks.visible.tolist() == [[True, False], [True, True], [True, True]]
    np.testing.assert_allclose(tracks.tracks[-1], [(40 - 2 * SHIFT, 30), (20 - SHIFT, 20)], atol=0.5)
    np.testing.assert_allclose(Tracks.load(tracks.save(tmp_path / "a.csv")).positions, tracks.tracks, atol=1e-3)


@pytest.mark.whole
def test_points_may_be_a_grid_a_file_or_a_mask(tmp_path):
    def start(points):
        return next(mh.track(FRAMES, points, model=FLOW_MODEL, size=64, stream=True)).tracks

    mask = np.zeros((HEIGHT, WIDTH), bool)
    mask[10:12, 30:32] = True
    Image.fromarray(mask).save(tmp_path / "mask.png")
    (tmp_path / "points.csv").write_text("y,x\n7,5\n")
    assert (len(start(None)), len(start(5))) == (80, 20)
    for points in (tmp_path / "points.csv", (5, 7), torch.tensor([[5.0, 7.0]])):
        np.testing.assert_allclose(start(points), [[5, 7]], atol=1e-3)
    for points in (mask, 255 * mask, Image.fromarray(mask), tmp_path / "mask.png"):
        np.testing.assert_allclose(start(points), [[30, 10], [31, 10], [30, 11], [31, 11]], atol=1e-3)


def test_results_are_drawn_saved_and_pickled(net, files, video_flow, tracks, tmp_path):
    segmentation = mh.segment(files / "clip.mp4", model=net)
    for result, array in ((video_flow, video_flow.flow), (segmentation, segmentation.labels), (tracks, tracks.tracks)):
        assert np.array_equal(Image.open(io.BytesIO(result._repr_png_())), result.plot())
        assert np.array_equal(Image.open(result.save(tmp_path / "a.png")), pickle.loads(pickle.dumps(result)).plot())
        assert np.array_equal(np.load(result.save(tmp_path / "a.npy")), array)
        assert any(np.array_equal(each, array) for each in dict(np.load(result.save(tmp_path / "a.npz"))).values())
        with mh.open_video(result.save(tmp_path / "a.mp4")) as video:
            assert (len(video), video.fps) == (len(array), pytest.approx(10))
        assert str(array.shape) in repr(result)
        with pytest.raises(ValueError, match=r"a\.xyz.*\.npy"):
            result.save(tmp_path / "a.xyz")
        with pytest.raises(ValueError, match="overwrite the input"):
            result.save(files / "clip.mp4")
        with pytest.raises(IndexError, match="got 3"):
            result.plot(3)


def test_a_result_that_is_too_large_is_refused_and_streams(net, files, monkeypatch):
    monkeypatch.setattr(collecting, "total_memory", lambda: 4 * HEIGHT * WIDTH)
    for source in (files / "clip.mp4", FRAMES):
        with pytest.raises(MemoryError, match="stream=True"):
            mh.segment(source, model=net)
    assert len(list(mh.segment(FRAMES, model=net, stream=True))) == 3


def test_the_arrays_of_a_result_count_together(monkeypatch):
    frames = [FRAMES[0]] * 101
    flow_bytes = 100 * HEIGHT * WIDTH * 8
    monkeypatch.setattr(collecting, "total_memory", lambda: 3 * flow_bytes)
    with pytest.raises(MemoryError, match="stream=True"):
        mh.flow(frames, bidirectional=True)


def test_flow_of_48_megapixels_is_refused():
    image = np.zeros((6000, 8000, 3), np.uint8)
    with pytest.raises(MemoryError, match="6000×8000"):
        mh.flow(image, image)


def test_progress_goes_to_stderr_or_to_a_function(net, monkeypatch, capsys):
    monkeypatch.setattr(_progress, "FIRST", 0.0)
    calls = []
    mh.embed(FRAMES, model=net, size=32, progress=lambda *call: calls.append(call))
    mh.embed(FRAMES, model=net, size=32, progress=False)
    assert (calls[-1], capsys.readouterr().err) == (("embed", 3, 3), "")
    mh.embed(FRAMES, model=net, size=32)
    assert "embed: 3 of 3" in capsys.readouterr().err


def test_a_model_is_loaded_once_and_again_when_its_files_change(net, tmp_path):
    net.save_pretrained(tmp_path)
    first, _ = loading.get_model(tmp_path, "cpu")
    assert loading.get_model(str(tmp_path), "cpu")[0] is first
    (tmp_path / "README.md").write_text("changed")
    assert loading.get_model(tmp_path, "cpu")[0] is not first


@pytest.mark.parametrize(
    ("function", "arguments", "options", "error", "text"),
    [
        ("flow", [FRAMES[0]], {}, ValueError, "one image"),
        ("flow", [FRAMES], {"every": 5, "stream": True}, ValueError, "every=5"),
        ("flow", [FRAMES[0], "missing.png"], {}, FileNotFoundError, "missing.png"),
        ("motion", [FRAMES[0], FRAMES[1, :40]], {}, ValueError, "40×80"),
        ("embed", ["missing.mp4"], {"stream": True}, FileNotFoundError, "missing.mp4"),
        ("embed", [[]], {}, ValueError, "empty list"),
        ("embed", [3], {}, TypeError, "int"),
        ("embed", [FRAMES[None]], {}, ValueError, r"\(1, 3, 64, 80, 3\)"),
        ("embed", [FRAMES], {"every": 0}, ValueError, "every.*0"),
        ("embed", [FRAMES], {"model": 3}, TypeError, "model.*int"),
        ("segment", [FRAMES], {"size": (4, 4)}, ValueError, r"\(4, 4\)"),
        ("track", [FRAMES[0]], {}, ValueError, "one image"),
        ("track", [FRAMES, "10,20@x"], {}, ValueError, "10,20@x"),
        ("track", [FRAMES, np.ones((2, 5))], {}, ValueError, r"\(2, 5\)"),
        ("track", [FRAMES, [(1, 2, 7)]], {"stream": True}, ValueError, "frame 7"),
    ],
)
def test_mistakes_are_named(net, function, arguments, options, error, text):
    with pytest.raises(error, match=text):
        getattr(mh, function)(*arguments, **{"model": net, **options})


def test_paths_given_to_a_network_point_to_the_functions(net):
    with pytest.raises(TypeError, match=r"normalised tensor, got str.*midway_hub\.flow, segment, track, embed or"):
        net.segment("street.jpg")
