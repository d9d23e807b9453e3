"""The warning that the outputs of a job will not fit on the disk."""

import re
import shutil

import pytest
from commands import run_cli
from extraction import SMALL
from PIL import Image
from tiny_networks import make_net_with_heads
from video_clips import numbered_frame, write_clip

from midway_hub.jobs.features import extract_features

WARNING = "the rest needs about"


@pytest.fixture
def videos(tmp_path):
    (tmp_path / "videos").mkdir()
    return [write_clip(tmp_path / "videos" / f"{number}.mp4", 3) for number in range(4)]


@pytest.fixture
def set_free(monkeypatch):
    usage = shutil.disk_usage(".")
    return lambda free: monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=int(free)))


@pytest.mark.whole
@pytest.mark.parametrize(
    ("free_outputs", "options", "warnings"),
    [(3.1, {}, 0), (2.9, {}, 1), (0, {}, 1), (1.9, {"world_size": 2}, 1), (2.1, {"world_size": 2}, 0)],
)
def test_warns_once_if_too_large(tiny_net, videos, tmp_path, set_free, caplog, free_outputs, options, warnings):
    (written,) = extract_features(tiny_net, videos[0], tmp_path / "one", **SMALL).done
    set_free(free_outputs * written.output.stat().st_size)
    assert not extract_features(tiny_net, videos, tmp_path / "out", **options, **SMALL).failed
    assert caplog.text.count(WARNING) == warnings


def test_existing_outputs_need_no_room(tiny_net, videos, tmp_path, set_free, caplog):
    extract_features(tiny_net, videos[1:], tmp_path / "out", **SMALL)
    set_free(0)
    assert len(extract_features(tiny_net, videos, tmp_path / "out", **SMALL).done) == 1
    assert len(extract_features(tiny_net, videos, tmp_path / "out", every=2, overwrite=True, **SMALL).done) == 4
    assert WARNING not in caplog.text


@pytest.mark.whole
def test_images_are_not_taken_for_videos(tiny_net, tmp_path, set_free, caplog):
    videos = [write_clip(tmp_path / f"{name}.mp4", 30) for name in "ab"]
    images = [tmp_path / f"photo_{name}.png" for name in "abcd"]
    for image in images:
        Image.fromarray(numbered_frame(0)).save(image)
    (written,) = extract_features(tiny_net, videos[0], tmp_path / "one", **SMALL).done
    set_free(2 * written.output.stat().st_size)
    extract_features(tiny_net, [*videos, *images], tmp_path / "out", **SMALL)
    assert WARNING not in caplog.text

    set_free(0)
    extract_features(tiny_net, images, tmp_path / "images", **SMALL)
    assert "--keep cls" in caplog.text
    assert "--sample-fps" not in caplog.text


@pytest.mark.whole
@pytest.mark.parametrize(
    ("command", "named"),
    [
        ("features", ["--sample-fps", "--keep", "--dtype"]),
        ("features --motion --keep cls", ["--sample-fps", "--dtype"]),
        ("motion --dtype bfloat16", ["--sample-fps"]),
        ("embed", ["--sample-fps", "--dtype"]),
        ("embed-clip", []),
        ("flow", ["--sample-fps"]),
        ("segment", ["--sample-fps"]),
    ],
)
def test_names_the_options_that_apply(command, named, videos, tmp_path, set_free, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    make_net_with_heads().save_pretrained("net")
    set_free(100)
    ran = run_cli(*command.split(), "videos", "-m", "./net", "--size", 48)
    assert ran.exit_code == 0
    assert caplog.text.count(WARNING) == 1
    assert re.findall(r"--[a-z-]+", caplog.text.partition("Make room")[2]) == named
