"""Folders of images as footage."""

import logging
import shutil

import numpy as np
import pytest
from PIL import Image

from midway_hub.media.video.images import FOLDER_FPS
from midway_hub.media.video.writer import write_video
from midway_hub.training.data.footage import PHOTOGRAPHS
from midway_hub.training.experimental.guess_what_moves.sampling import Videos
from midway_hub.training.experimental.guess_what_moves.settings import VideoSettings
from midway_hub.training.migrations import as_begun
from midway_hub.training.runs.cached_videos import cache_frames, read_footage
from midway_hub.training.runs.pretraining import open_source, pretrain
from midway_hub.training.runs.pretraining_config import load_config


def scene(seed):
    coarse = np.random.default_rng(seed).integers(0, 256, (48, 64, 3), np.uint8)
    return np.asarray(Image.fromarray(coarse).resize((96, 72)))


def configure(folder, images, *overrides):
    for number, image in enumerate(images):
        Image.fromarray(image).save(folder / f"{number}.png")
    return load_config("nano", ["data.source=frames", f"data.path={folder.as_posix()}", "steps=1", *overrides])


@pytest.mark.whole
def test_photographs_are_refused(tmp_path, caplog):
    with caplog.at_level(logging.INFO, "midway_hub"), pytest.raises(ValueError, match=r"photographs.*\.png"):
        pretrain(configure(tmp_path, map(scene, range(12))), tmp_path / "run")
    assert "data.frame_rate" in caplog.text


def as_shard(folder, images):
    (folder / "images").mkdir()
    configure(folder / "images", images)
    shard = shutil.make_archive(folder / "shard", "tar", folder, "images")
    overrides = ["data.source=webdataset", f"data.path={shard}", f"data.cache={folder / 'cache'}", "frame_cache=null"]
    return load_config("nano", [*overrides, "steps=1"])


def test_photographs_in_shards_are_refused(tmp_path):
    with pytest.raises(ValueError, match=r"shard\.tar .*photographs.*images/\d+\.png"):
        pretrain(as_shard(tmp_path, map(scene, range(12))), tmp_path / "run")


def test_pans_in_shards_pass(tmp_path):
    open_source(as_shard(tmp_path, [np.roll(scene(0), number, axis=1) for number in range(12)])).check_continuity()


def test_guess_what_moves_refuses_photographs(tmp_path):
    configure(tmp_path, map(scene, range(60)))
    with pytest.raises(ValueError, match=r"photographs.*\.png"):
        Videos(VideoSettings(source="frames", path=tmp_path)).select(scan=False)


@pytest.mark.whole
def test_frames_with_a_given_rate_are_trusted(tmp_path):
    pretrain(configure(tmp_path, map(scene, range(12)), "data.frame_rate=4", "frame_cache=null"), tmp_path / "run")
    assert (tmp_path / "run/export/model.safetensors").is_file()


@pytest.mark.parametrize("step", [0, 1, 12])
def test_pans_pass(tmp_path, step):
    frames = [np.roll(scene(0), step * number, axis=1) for number in range(12)]
    open_source(configure(tmp_path, frames)).check_continuity()


def test_frame_rate_is_that_of_the_tasks(tmp_path):
    config = configure(tmp_path, [])
    assert config.data.frame_rate == FOLDER_FPS
    assert as_begun(config, configure(tmp_path, [], "data.frame_rate=30"), config.typed_keys).data.frame_rate == 30


@pytest.fixture
def videos(tmp_path):
    """A pan, photographs, photographs of which each is shown twice, and a pan that ends with photographs."""
    pan = [np.roll(scene(0), number, axis=1) for number in range(24)]
    album = [scene(1 + number) for number in range(24)]
    contents = {"pan": pan, "album": album, "slides": np.repeat(album, 2, axis=0), "mixed": pan + album}
    (tmp_path / "videos").mkdir()
    for name, frames in contents.items():
        write_video(tmp_path / f"videos/{name}.mp4", np.array(frames), fps=5)
    return tmp_path / "videos"


@pytest.mark.whole
def test_joined_photographs_are_left_out(videos, tmp_path):
    cache_frames(load_config("nano", [f"data.path={videos.as_posix()}", "validation.held_out=0"]), tmp_path / "run", 1)
    footage = read_footage(tmp_path / "run")
    assert footage.rejected == {"album.mp4": PHOTOGRAPHS, "slides.mp4": PHOTOGRAPHS}
    assert footage.training == {"mixed.mp4": list(range(24)), "pan.mp4": list(range(24))}


def test_uncached_joined_photographs_are_refused(videos, tmp_path):
    with pytest.raises(ValueError, match=r"album\.mp4"):
        pretrain(load_config("nano", [f"data.path={videos.as_posix()}", "frame_cache=null"]), tmp_path / "run")
