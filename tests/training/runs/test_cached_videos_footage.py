"""Footage as people have it: edited, damaged, quiet, of more than 8 bits, or in folders of frames."""

import json
import re
import shutil
from pathlib import Path

import av
import numpy as np
import pytest
import torch
from PIL import Image

from midway_hub.media.edits import shows_motion
from midway_hub.media.video import VideoError
from midway_hub.media.video.writer import write_video
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.footage import choose_held_out
from midway_hub.training.data.needs import Frames
from midway_hub.training.data.packs import PackSettings, pack
from midway_hub.training.data.rejections import TooManyRejectedError
from midway_hub.training.data.settings import GapSettings
from midway_hub.training.runs.cached_videos import cache_frames, cache_videos, cached_sources, read_footage
from midway_hub.training.runs.chain import initialise
from midway_hub.training.runs.doctor import examine_run
from midway_hub.training.runs.pretraining import build_parts, open_source
from midway_hub.training.runs.pretraining_config import load_config

RUN = Path("run")
FOLDERS = ("data.source=frames", "data.frame_rate=5")
AS_NANO = ("data.source=videos", "data.gap={frames: null, seconds: [0.15, 0.7]}")
FEATURES = (*AS_NANO, "feature_cache={held_out: 0.1}", "views.size=32")


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


@pytest.fixture(params=["frames", "features"])
def either_cache(request):
    def cache(*overrides):
        if request.param == "frames":
            return cached(*overrides)
        config = configure(*FEATURES, *overrides, recipe="small/projected_dynamics")
        cache_videos(config, build_parts(config).method, RUN, torch.device("cpu"))
        parts = build_parts(config, directory=RUN)
        return parts.batches.source, parts.held_out

    return cache


def pan(count, seed=0):
    coarse = np.random.default_rng(seed).integers(0, 256, (4, 6, 3), np.uint8)
    scene = np.asarray(Image.fromarray(coarse).resize((48, 32)))
    return [np.roll(scene, number, axis=1) for number in range(count)]


def thermal(count, dtype=np.uint16):
    return [7500 + 4 * frame[..., 0].astype(dtype) for frame in pan(count)]


def write_images(frames):
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(f"data/{number:03}.png")


def write_stack(frames):
    first, *others = map(Image.fromarray, frames)
    first.save("data/a.tif", save_all=True, append_images=others)


def damage(path, number):
    with av.open(path) as container:
        position, size = [(packet.pos, packet.size) for packet in container.demux() if packet.size][number]
    with Path(path).open("r+b") as file:
        file.seek(position)
        file.write(bytes(size))


def configure(*overrides, recipe="nano"):
    return load_config(recipe, ["data.path=data", *overrides])


def cached(*overrides, recipe="nano", pairs=1):
    config = configure(*overrides, recipe=recipe)
    cache_frames(config, RUN, pairs)
    return cached_sources(config, RUN, {})


def sample(source, count=100):
    return source.clips(0, count, np.random.default_rng(0))


def advice_of(error):
    return re.findall(r"[\w.]+=(?:null|frames|pack|\[[\d.,]+\])", str(error.value))


@pytest.mark.whole
def test_pairs_stay_within_shots(either_cache):
    write_video("data/a.mp4", [frame for shot in range(16) for frame in pan(6, shot)], fps=5)
    training, held_out = either_cache()
    clips = sample(training) + sample(held_out.source)
    assert all(clip.frames[0] // 6 == clip.frames[1] // 6 for clip in clips)
    assert len({clip.frames[0] // 6 for clip in clips}) >= 14


@pytest.mark.whole
def test_listed_videos_are_cached_inside_the_run(either_cache):
    for path in ("a.mp4", "data/b.mp4"):
        write_video(path, pan(50), fps=5)
    Path("data/list.txt").write_text("../a.mp4\nb.mp4")
    assert sample(either_cache("data.path=data/list.txt")[0])
    assert len(list(RUN.glob("f*s/**/*.safetensors"))) == 2


def test_damaged_images_are_skipped(either_cache):
    write_images(pan(50))
    for number in (0, 20):
        Path(f"data/{number:03}.png").write_bytes(b"broken")
    training, _ = either_cache(*FOLDERS)
    assert list(read_footage(RUN).frames.values()) == [[*range(1, 20), *range(21, 50)]]
    assert len(training.left_out) == 1


@pytest.mark.whole
def test_damaged_video_is_used_and_recorded():
    write_video("data/a.mp4", pan(100), fps=5)
    intact = Path("data/a.mp4").read_bytes()
    damage("data/a.mp4", 80)
    _, held_out = cached()
    footage = read_footage(RUN)
    assert set(range(70)) < set(footage.frames["a.mp4"])
    assert not set(footage.damaged["a.mp4"]) & set(footage.frames["a.mp4"])
    assert sample(held_out.source)
    assert [entry["file"] for entry in build_parts(configure(), directory=RUN).batches.rejected()] == ["a.mp4"]
    with pytest.raises(ConfigError, match=r"a\.mp4"):
        cached(pairs=100)

    Path("data/a.mp4").write_bytes(intact)
    assert not cached(pairs=100)[0].left_out


def test_resume_refuses_new_damage():
    write_video("data/a.mp4", pan(20), fps=5)
    cached()
    (RUN / "checkpoints/step_1").mkdir(parents=True)
    shutil.rmtree(RUN / "frames")
    damage("data/a.mp4", 10)
    with pytest.raises(VideoError, match=r"a\.mp4"):
        cached()


def test_earlier_run_keeps_its_videos():
    write_stack(thermal(40))
    write_video("data/b.mp4", pan(20), fps=5)
    damage("data/b.mp4", 10)
    (RUN / "checkpoints/step_1").mkdir(parents=True)
    record = {"training": {"a.tif": [*range(0, 40, 5)], "b.mp4": [*range(20)]}, "held_out": {}, "rejected": {}}
    (RUN / "footage.json").write_text(json.dumps(record))
    training, _ = cached()
    assert len(training) == 1
    assert np.ptp(sample(training)[0].first) > 150  # every reader scales a narrow range
    assert [name for name, _ in training.left_out] == ["b.mp4"]


def test_earlier_frame_cache_is_replaced():
    write_video("data/long.mp4", pan(20), fps=5)
    (RUN / "frames").mkdir(parents=True)
    for name in ("766f6bbf38db570a6b610ad29c220778.npy", "mine.npy"):
        (RUN / "frames" / name).touch()
    assert sample(cached()[0])
    assert [file.name for file in RUN.rglob("*.npy")] == ["mine.npy"]


@pytest.mark.whole
@pytest.mark.parametrize("max_frames", [48, 1000])
def test_quiet_camera_gives_its_motion(max_frames):
    yard = pan(1)
    write_video("data/a.mp4", yard * 30 + pan(48) + yard * 200, fps=5)
    write_video("data/still.mp4", yard * 10, fps=5)
    training, held_out = cached(
        f"frame_cache.max_frames={max_frames}", "validation.held_out=0.2", "data.max_rejected=0"
    )
    for source in (training, held_out.source):
        assert np.mean([shows_motion(*clip.pictures) for clip in sample(source)]) > 0.7
    assert list(read_footage(RUN).rejected) == ["still.mp4"]


@pytest.mark.whole
def test_half_a_minute_is_enough():
    write_video("data/a.mp4", pan(150), fps=5)
    cached(pairs=10_000)
    assert read_footage(RUN).frames == {"a.mp4": list(range(150))}
    with pytest.raises(ConfigError, match=r"frame_cache\.max_frames"):
        cached("frame_cache.max_frames=64", pairs=10_000)


@pytest.mark.whole
@pytest.mark.parametrize("dtype", [np.uint16, np.float32])
def test_caches_stretch(either_cache, dtype):
    write_stack(thermal(24, dtype))
    assert np.ptp(sample(either_cache()[0], 1)[0].first) > 150


@pytest.mark.parametrize(("write", "overrides"), [(write_stack, ()), (write_images, FOLDERS)])
def test_uncached_sources_stretch(write, overrides):
    write(thermal(24))
    assert np.ptp(sample(open_source(configure("frame_cache=null", *overrides)), 1)[0].first) > 150
    assert np.ptp(sample(cached("frame_cache=null", "frame_cache={}", *overrides)[0], 1)[0].first) > 150


def test_packs_stretch_and_their_advice_works():
    write_stack(thermal(24))
    pack([Path("data")], Path("pack"), PackSettings())
    with pytest.raises(ValueError, match="source=pack") as error:
        cached("data.path=pack")
    assert np.ptp(sample(open_source(configure("data.path=pack", *advice_of(error))), 1)[0].first) > 150


def test_advice_for_images_works():
    write_images(pan(30))
    with pytest.raises(ValueError, match="source=frames") as error:
        cached()
    assert sample(cached(*advice_of(error))[0])


@pytest.mark.parametrize(("fps", "overrides"), [(30, ["data.gap={seconds: null, frames: [1, 3]}"]), (1, [])])
def test_advice_for_the_gap_works(fps, overrides):
    write_video("data/a.mp4", pan(30), fps=fps)
    with pytest.raises(TooManyRejectedError) as error:
        cached(*overrides)
    assert "max_rejected" not in str(error.value)
    assert sample(cached(*overrides, *advice_of(error))[0])


def test_missing_images_separate_pairs():
    write_images(pan(20))
    Path("data/010.png").unlink()
    training, _ = cached(*FOLDERS, "data.gap={seconds: null, frames: [1, 1]}")
    assert (9, 10) not in {clip.frames for clip in sample(training)}


@pytest.mark.whole
@pytest.mark.parametrize(("recipe", "max_stride"), [("small/dora", 4), ("small/dynamo_window", 4), ("small/tcore", 16)])
def test_longer_clips_fit(recipe, max_stride):
    write_video("data/a.mp4", pan(400), fps=5)
    training, held_out = cached(*AS_NANO, "frame_cache.max_frames=80", "validation.held_out=0.1", recipe=recipe)
    strides = np.diff([clip.frames for clip in sample(training)])
    assert strides.max() <= max_stride
    assert (strides > 0).mean() > 0.95
    assert sample(held_out.source)


def test_holding_out_leaves_a_window():
    write_video("a.mp4", pan(16), fps=5)
    arguments = ([("a", "a.mp4")], GapSettings(frames=(2, 2)))
    assert choose_held_out(*arguments, held_out=0.25) == {"a": 12}
    assert choose_held_out(*arguments, held_out=0.25, frames=Frames("window", 8)) == {}


@pytest.mark.whole
@pytest.mark.parametrize(("recipe", "overrides"), [("nano", ()), ("small/projected_dynamics", FEATURES)])
def test_doctor_reads_a_cache(recipe, overrides, monkeypatch):
    monkeypatch.delattr("midway_hub.training.data.sources.videos.VideoSource.clips")
    write_video("data/a.mp4", pan(10), fps=5)
    config = configure(*overrides, "data.visits_per_step=2", "steps=2", recipe=recipe)
    assert "pack" not in examine_run(config, run_dir=RUN, seconds=0.01, progress=lambda _: None).text()


@pytest.mark.whole
def test_doctor_refuses_the_footage_that_the_run_would():
    write_video("data/a.mp4", pan(10), fps=5)
    with pytest.raises(ConfigError, match="150"):
        examine_run(configure(), run_dir=RUN, seconds=0.01, progress=lambda _: None)


@pytest.mark.whole
def test_doctor_computes_flow_once_as_the_run_does(monkeypatch):
    pairs = []

    def estimate(self, first, second):
        pairs.extend(first)
        return torch.zeros(len(first), 2, *first.shape[2:])

    monkeypatch.setattr("midway_hub.training.data.flow_provider.providers.PeerFlow._estimate", estimate)
    write_video("data/a.mp4", pan(10), fps=5)
    config = configure("data.visits_per_step=2", "steps=2", recipe="nano/cmp")
    examine_run(config, run_dir=RUN, seconds=0.01, progress=lambda _: None)
    assert len(pairs) == len({frame.numpy().tobytes() for frame in pairs}) > 0


@pytest.mark.whole
def test_init_needs_no_footage():
    assert initialise("nano", Path("untrained")).config.embed_dim == 96
