"""Blank frames and openings, and what the tasks make of them."""

import numpy as np
import pytest
from editing import black, fade_in, walking_man
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub.media.edits import first_full_frame, is_blank
from midway_hub.media.inputs import open_clip
from midway_hub.media.video.writer import write_video

FLOW = "midway_pico_flow_v3"


@pytest.fixture(scope="module")
def shot():
    return walking_man()


def blank(image):
    return is_blank(open_clip([image]).frame(0))


@pytest.mark.parametrize("colour", [(0, 0, 0), (16, 16, 16), (255, 255, 255), (0, 0, 200)])
def test_one_colour_with_noise_is_blank(colour):
    noisy = np.random.default_rng(0).normal(colour, 4, size=(360, 640, 3))
    assert blank(noisy.clip(0, 255).astype(np.uint8))


@pytest.mark.whole
def test_dark_scenes_and_small_lights_are_not_blank(shot):
    night = np.zeros((720, 1280, 3), np.uint8)
    night[300:302, 500:502] = 60
    assert not blank(night)
    assert not blank(shot[0] // 12)
    assert not blank(20_000 + 8 * shot[0, ..., 1].astype(np.uint16))  # a thermal camera's 3% of the scale
    assert not blank(shot[0, :5, :7] * np.arange(7, dtype=np.uint8)[:, None])


@pytest.mark.whole
@pytest.mark.parametrize("fade", [0, 12, 50])
def test_first_full_frame_follows_the_opening(shot, tmp_path, fade):
    opening = np.concatenate([black(shot, 3), *([fade_in(shot[0], fade)] if fade else [])])
    write_video(tmp_path / "clip.mp4", np.concatenate([opening, shot]), fps=25)
    with open_clip(tmp_path / "clip.mp4") as clip:
        assert first_full_frame(clip) == pytest.approx(len(opening), abs=fade / 10)


def test_other_clips_start_with_their_first_frame(shot):
    assert first_full_frame(open_clip(shot)) == 0
    assert first_full_frame(open_clip(black(shot, 4))) == 0
    assert first_full_frame(open_clip(np.concatenate([shot[:1] // 2, shot]))) == 0


@pytest.mark.parametrize("grey", [0, 128])
def test_object_that_enters_a_plain_scene_is_no_fade(grey):
    frames = np.full((12, 120, 200, 3), grey, np.uint8)
    for number, frame in enumerate(frames[3:]):
        frame[50:70, : 3 * number + 3] = (255, 0, 0)
    assert first_full_frame(open_clip(frames)) == 0


@pytest.mark.whole
def test_grid_of_track_starts_after_the_opening(shot, caplog):
    plain = mh.track(shot[:4], model=FLOW)
    assert not caplog.text
    edited = mh.track(np.concatenate([black(shot, 2), shot[:4]]), model=FLOW)
    assert "frame 2" in caplog.text
    assert not edited.visible[:2].any()
    np.testing.assert_array_equal(edited.visible[2:], plain.visible)
    np.testing.assert_allclose(edited.tracks[2:], plain.tracks, atol=0.05)


@pytest.mark.whole
@pytest.mark.parametrize("options", [{"query_frame": 0}, {"points": [(20, 30)]}, {"stream": True, "query_frame": 0}])
def test_chosen_blank_frame_is_kept_with_a_warning(shot, caplog, options):
    frames = iter(np.concatenate([black(shot, 1), shot[:2]]))
    first, *_ = mh.track(frames, model=FLOW, **options)
    assert first.visible.all()
    assert caplog.text.count("query_frame") == 1


@pytest.mark.whole
def test_prompt_in_a_blank_frame_warns(shot, caplog):
    mask = np.zeros(shot.shape[1:3], bool)
    mask[40:80, 40:80] = True
    mh.propagate(np.concatenate([black(shot, 1), shot[:1]]), mask, model="midway_pico")
    assert caplog.text.count("query_frame") == 1


def test_stream_takes_its_colours_from_after_the_opening(shot):
    net = make_minimal_net()

    def last_image(frames):
        *_, last = mh.features(iter(frames), model=net, size=64, stream=True)
        return np.array(last.plot(), int)

    edited = np.concatenate([black(shot, 2), fade_in(shot[0], 4), shot[:3]])
    assert np.abs(last_image(edited) - last_image(shot[:3])).max() <= 1


def test_blank_frames_do_not_choose_the_colours(shot):
    net = make_minimal_net()
    plain, edited = (mh.features(each, model=net, size=64) for each in (shot[:3], [*black(shot, 2), *shot[:3]]))
    assert np.abs(np.array(edited[-1].plot(), int) - np.array(plain[-1].plot())).max() <= 1
