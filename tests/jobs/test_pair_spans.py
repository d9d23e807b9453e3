"""The warning of latents that span different times."""

import re

import pytest
from extraction import SMALL
from video_clips import write_clip

from midway_hub.jobs.features import extract_features, extract_motion


@pytest.mark.whole
@pytest.mark.parametrize(
    ("rates", "options", "warnings"),
    [
        ([30, 25, 60, 10], {}, 1),
        ([30, 60], {"every": 2, "gap": 1}, 1),
        ([24, 25], {}, 0),
        ([240, 240], {}, 0),
        ([30, 60], {"sample_fps": 30}, 0),
    ],
)
def test_videos_of_several_rates(tiny_net, tmp_path, caplog, rates, options, warnings):
    videos = [write_clip(tmp_path / f"{number}.mkv", 8, rate=rate) for number, rate in enumerate(rates)]
    extract_motion(tiny_net, videos, tmp_path / "out", **options, **SMALL)
    assert caplog.text.count("--sample-fps") == warnings


@pytest.mark.parametrize("motion", [False, True])
def test_variable_rate(tiny_net, tmp_path, caplog, motion):
    video = write_clip(tmp_path / "clip.mp4", 7, times=[0, 1, 2, 3, 6, 9, 12])
    extract_features(tiny_net, video, tmp_path / "out", motion=motion, **SMALL)
    assert caplog.text.count("0.0333 seconds in clip.mp4 and 0.1 in clip.mp4") == motion


@pytest.mark.parametrize(
    ("rates", "sample_fps", "advised"),
    [([30], 20, 15), ([30, 10], 30, 10), ([25], 10, 25 / 3), ([30, 25], None, 5), ([60, 24], None, 12)],
)
def test_advised_rate_is_even(tiny_net, tmp_path, caplog, rates, sample_fps, advised):
    videos = [write_clip(tmp_path / f"{rate}.mkv", rate // 2 + 1, rate=rate) for rate in rates]
    extract_motion(tiny_net, videos, tmp_path / "uneven", sample_fps=sample_fps, **SMALL)
    (named,) = map(float, re.findall(r"--sample-fps ([\d.]+)", caplog.text))
    assert named == pytest.approx(advised, rel=1e-3)

    caplog.clear()
    extract_motion(tiny_net, videos, tmp_path / "even", sample_fps=named, **SMALL)
    assert "--sample-fps" not in caplog.text


def test_no_rate_is_advised_for_variable_rate(tiny_net, tmp_path, caplog):
    video = write_clip(tmp_path / "clip.mp4", 7, times=[0, 1, 2, 3, 6, 9, 12])
    extract_motion(tiny_net, video, tmp_path / "out", sample_fps=30, **SMALL)
    assert "--sample-fps" in caplog.text
    assert not re.search(r"--sample-fps \d", caplog.text)
