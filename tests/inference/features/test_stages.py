"""Features and motion latents: whole patches, one pass for both, gaps, and folders of videos."""

import pickle

import numpy as np
import pytest
from commands import run_cli
from extraction import decode, make_video
from PIL import Image
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub.inference.features.video_folders import JoinedClips, open_videos
from midway_hub.media.clip import Reading
from midway_hub.media.video import VideoError, open_video

SMALL = {"size": 32, "progress": False}


def assert_close(values, expected):
    np.testing.assert_allclose(np.asarray(values), np.asarray(expected), atol=1e-4)


def frame_numbers(result):
    return [origin.frame for origin in result.origins]


@pytest.fixture(scope="module")
def net():
    return make_minimal_net()


@pytest.fixture(scope="module")
def videos(tmp_path_factory):
    folder = tmp_path_factory.mktemp("videos")
    (folder / "more").mkdir()
    make_video(folder / "a.mp4", frames=11)
    make_video(folder / "more/a.mp4", frames=4, seed=1)
    return folder


@pytest.fixture(scope="module")
def clip(videos):
    return videos / "a.mp4"


@pytest.mark.parametrize("size", [32, "original"])
def test_frames_are_resized_to_whole_patches(net, size):
    image = np.random.default_rng(0).integers(0, 256, (40, 66, 3), dtype=np.uint8)
    grid = (32, 64) if size == 32 else (48, 80)
    pixels = mh.MidwayImageProcessor(fit="resize", size=grid)(image)["pixel_values"]
    expected = net.encode(pixels).detach()
    assert_close(mh.features(image, model=net, size=size).features, expected.last[0])
    assert_close(mh.embed(image, model=net, size=size), expected.cls[0])


def test_assigned_processor_gives_padded_features():
    net = make_minimal_net()
    net.image_processor = net.image_processor.with_short_side(32, pad=True)
    image = np.random.default_rng(0).integers(0, 256, (32, 40, 3), dtype=np.uint8)
    padded = np.pad(image, ((0, 0), (0, 8), (0, 0)), "edge")
    for size in (None, 32, "original"):
        assert_close(mh.features(image, model=net, size=size).features, mh.features(padded, model=net).features)


@pytest.mark.matrix
@pytest.mark.parametrize(("every", "gap"), [(1, 1), (1, 3), (3, 1), (4, 2), (2, 3), (3, None)])
@pytest.mark.parametrize("form", [lambda clip: clip, decode, lambda clip: iter(decode(clip))])
def test_gap_pairs_selected_frames_with_later_ones(net, clip, every, gap, form):
    frames = decode(clip)
    selected = range(1, 10, every)
    firsts = [number for number in selected if number + (gap or every) < 10]
    seconds = [number + (gap or every) for number in firsts]
    expected = mh.motion(frames[firsts], frames[seconds], model=net, **SMALL)

    options = {"model": net, "start": 1, "end": 10, "every": every, "gap": gap, "batch": 3, **SMALL}
    latents = mh.motion(form(clip), **options)
    result = mh.features(form(clip), motion=True, **options)
    for each in (latents, result.latents):
        assert_close(each, expected)
        assert frame_numbers(each) == firsts
    assert frame_numbers(result) == list(selected)
    assert_close(result.features, mh.features(frames[selected], model=net, **SMALL).features)


@pytest.mark.whole
def test_default_model_encodes_each_frame_once(clip):
    net = mh.MidwayNetwork.from_pretrained("midway_dinov2_v3")
    options = {"model": net, "size": 56, "end": 4, "layer": 3}
    result = mh.features(clip, motion=True, **options)
    assert_close(result.features, mh.features(clip, **options).features)
    assert_close(result.latents, mh.motion(clip, model=net, size=56, end=4))

    batches = []
    net.encoder().blocks[0].register_forward_hook(lambda module, inputs, output: batches.append(len(output)))
    mh.features(clip, motion=True, **options)
    assert sum(batches) == 4


def test_parts_keep_their_latents(net, clip, tmp_path):
    result = mh.features(clip, model=net, motion=True, gap=2, **SMALL)
    assert (len(result), len(result.latents)) == (11, 9)
    assert_close(result[3].latents, result.latents[3])
    assert result[9].latents is None
    assert frame_numbers(result[-5::2].latents) == [6, 8]
    assert_close(pickle.loads(pickle.dumps(result)).latents, result.latents)

    streamed = list(mh.features(clip, model=net, motion=True, gap=2, stream=True, **SMALL))
    assert_close([each.latents for each in streamed[:9]], result.latents)
    assert [each.latents for each in streamed[9:]] == [None, None]

    assert_close(np.load(result.save(tmp_path / "both.npz"))["latents"], result.latents)
    assert_close(np.load(result.save(tmp_path / "folder") / "00008_latents.npy"), result.latents[8])


def test_folder_pairs_frames_within_each_video(net, videos, tmp_path):
    files = [videos / "a.mp4", videos / "more/a.mp4"]
    singles = [mh.features(file, model=net, motion=True, **SMALL) for file in files]
    result = mh.features(videos, model=net, motion=True, **SMALL)
    assert result.origins == singles[0].origins + singles[1].origins
    assert_close(result.features, np.concatenate([each.features for each in singles]))
    assert_close(result.features, mh.features(videos, model=net, **SMALL).features)
    for latents in (result.latents, mh.motion(videos, model=net, **SMALL)):
        assert_close(latents, np.concatenate([each.latents for each in singles]))
        assert [origin.file for origin in latents.origins] == [files[0]] * 10 + [files[1]] * 3

    assert result[10].latents is None
    assert_close(result[11].latents, singles[1].latents[0])
    np.testing.assert_array_equal(result[12].frame, singles[1][1].frame)
    assert len(list(result.save(tmp_path / "rows").iterdir())) == 15 + 13


def test_joined_videos_are_opened_once(videos, monkeypatch):
    opened = []
    monkeypatch.setattr("midway_hub.media.clip.open_video", lambda path, **_: opened.append(path) or open_video(path))
    clip = JoinedClips(open_videos(videos, Reading(every=2))).part(slice(1, None))
    expected = np.concatenate([decode(videos / "a.mp4")[2::2], decode(videos / "more/a.mp4")[::2]])

    for read in (lambda: [frame.pixels for frame in clip], lambda: clip.read(clip.numbers)):
        opened.clear()
        np.testing.assert_array_equal(read(), expected)
        assert opened == [videos / "a.mp4", videos / "more/a.mp4"]


def test_folder_names_a_broken_video(net, tmp_path, caplog):
    make_video(tmp_path / "a.mp4", frames=3)
    Image.new("RGB", (32, 32)).save(tmp_path / "cover.jpg")
    (tmp_path / "broken.mp4").write_bytes(b"no video")
    with pytest.raises(VideoError, match=r"broken\.mp4"):
        mh.motion(tmp_path, model=net, **SMALL)
    assert len(mh.motion(tmp_path, model=net, skip_broken=True, **SMALL)) == 2
    assert "broken.mp4" in caplog.text


@pytest.mark.parametrize(
    ("call", "value"),
    [
        (lambda clip, **options: mh.features(clip, gap=2, **options), "gap=2"),
        (lambda clip, **options: mh.features(decode(clip)[0], motion=True, **options), "two"),
        (lambda clip, **options: mh.motion(clip, gap=0, **options), "got 0"),
        (lambda clip, **options: mh.motion(clip, gap=11, **options), "11 apart"),
        (lambda clip, **options: mh.motion(*decode(clip)[:2], gap=2, **options), "gap=2"),
    ],
)
def test_invalid_pairs_are_refused(net, clip, call, value):
    with pytest.raises(ValueError, match=value):
        call(clip, model=net, **SMALL)


@pytest.fixture(scope="module")
def checkpoint(net, tmp_path_factory):
    folder = tmp_path_factory.mktemp("checkpoint")
    net.save_pretrained(folder)
    return folder


@pytest.mark.whole
@pytest.mark.parametrize("format", ["safetensors", "npz"])
def test_command_writes_both(net, checkpoint, videos, tmp_path, format):
    options = ["-m", checkpoint, "--size", 32, "--every", 2, "--gap", 3, "--format", format]
    assert run_cli("features", videos, "--motion", "-o", tmp_path / "both", *options).exit_code == 0
    assert run_cli("motion", videos, "-o", tmp_path / "motion", *options).exit_code == 0

    latents = mh.motion(videos, model=net, every=2, gap=3, **SMALL)
    for folder in ("both", "motion"):
        table = mh.load_motion(tmp_path / folder)
        assert table.pairs.tolist() == [[0, 3], [2, 5], [4, 7], [6, 9], [0, 3]]
        assert_close(table.timestamps[:, 0], [origin.time for origin in latents.origins])
        assert_close(table.latents[min(table.latents)], latents)
    table = mh.load_features(tmp_path / "both", kind="mean")
    assert table.frames.tolist() == [0, 2, 4, 6, 8, 10, 0, 2]
    assert_close(table.features, mh.features(videos, model=net, every=2, **SMALL).features.mean((2, 3)))


@pytest.mark.parametrize(
    ("options", "value"),
    [
        (["--gap", 2], "--motion"),
        (["--motion", "--format", "parquet"], "parquet"),
        (["--motion", "-o", "both.npy"], "both.npy"),
    ],
)
def test_command_refuses_what_it_cannot_store(checkpoint, clip, tmp_path, monkeypatch, options, value):
    monkeypatch.chdir(tmp_path)
    ran = run_cli("features", clip, "-m", checkpoint, *options)
    assert ran.exit_code == 1
    assert value in ran.output
    assert not list(tmp_path.iterdir())


def test_another_gap_does_not_resume(checkpoint, clip, tmp_path):
    line = ["motion", clip, "-m", checkpoint, "--size", 32, "-o", tmp_path]
    assert run_cli(*line).exit_code == run_cli(*line, "--gap", 1).exit_code == 0
    ran = run_cli(*line, "--gap", 2)
    assert ran.exit_code == 1
    assert "gap" in ran.output
