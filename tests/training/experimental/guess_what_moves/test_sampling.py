"""Which frames of a user's videos are sampled."""

import numpy as np
import pytest
from panning_scenes import scene, write_frames, write_scene

from midway_hub.media.video.writer import write_video
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.experimental.guess_what_moves.sampling import Videos
from midway_hub.training.experimental.guess_what_moves.settings import VideoSettings


def select(path, source="frames", **settings):
    return Videos(VideoSettings(source=source, path=path, **settings)).select(scan=True)


def frames_of(samples):
    return {(sample.video, number) for sample in samples for number in (sample.frame, *sample.neighbours)}


@pytest.mark.whole
@pytest.mark.parametrize("gap", [1, 3])
def test_long_video_is_sampled(tmp_path, gap):
    write_video(tmp_path / "long.mp4", (scene(time)[0] for time in range(600)), fps=30)
    selection = select(tmp_path, "videos", max_frames=10, gap=gap)

    assert 7 <= len(selection.training) <= 9
    assert len(selection.held_out) == 1
    assert selection.training[0].frame < 60 < 480 < selection.training[-1].frame < selection.held_out[0].frame
    assert not frames_of(selection.training) & frames_of(selection.held_out)
    for sample in selection.training:
        assert [number - sample.frame for number in sample.neighbours] == [gap, -gap, 2 * gap, -2 * gap]


def test_flow_crosses_no_cut(tmp_path):
    write_frames(tmp_path / "cut", [scene(time)[0] // (1 if time < 15 else 4) for time in range(32)])
    sides = [{number < 15 for _, number in frames_of([sample])} for sample in select(tmp_path).training]
    assert {frozenset(side) for side in sides} == {frozenset([True]), frozenset([False])}


def test_still_footage_is_refused(tmp_path):
    write_frames(tmp_path / "still", [scene(0)[0]] * 24)
    with pytest.raises(ConfigError, match=r"data\.gap=1"):
        select(tmp_path)


def test_footage_too_short_to_hold_out_is_refused(tmp_path):
    write_scene(tmp_path / "short", 6)
    with pytest.raises(ConfigError, match=r"data\.held_out=0\.1"):
        select(tmp_path)


def test_unreadable_video_is_skipped(tmp_path):
    (tmp_path / "broken.mp4").write_bytes(np.random.default_rng(0).bytes(2000))
    with pytest.raises(ConfigError, match=r"broken\.mp4"):
        select(tmp_path, "videos")

    write_video(tmp_path / "good.mp4", (scene(time)[0] for time in range(24)), fps=30)
    selection = select(tmp_path, "videos")
    assert {sample.video for sample in selection.training} == {"good.mp4"}
    assert list(selection.footage.rejected) == ["broken.mp4"]
