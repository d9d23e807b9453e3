"""The frames and points of a clip that the web app shows."""

import numpy as np
import pytest
from app_frames import noise_pair, textures
from PIL import Image

import midway_hub as mh
from midway_hub.app import excerpts
from midway_hub.app.clips import Clip, VideoClip
from midway_hub.app.excerpts import choose_moment, frame_numbers
from midway_hub.media.video.writer import write_video

pytestmark = pytest.mark.usefixtures("small_inputs")


@pytest.mark.parametrize(("own", "size"), [((3840, 2160), (1280, 720)), ((640, 360), (640, 360))])
def test_large_frames_are_reduced_and_small_ones_kept(own, size):
    assert Clip("film", (0.0, 1.0), own).size == size


@pytest.mark.parametrize(("speed", "gap", "far"), [(8, 1, (3, 3)), (0, 2, (4, 4))])
@pytest.mark.whole
def test_neighbouring_frames_are_shown_unless_motion_is_too_slow_to_see(pico, tmp_path, speed, gap, far):
    write_video(tmp_path / "clip.mp4", textures([speed * n for n in range(30)]), fps=10)
    clip = VideoClip(tmp_path / "clip.mp4", "clip")
    moment = choose_moment(pico, clip)
    assert moment.gap == gap
    assert far[0] <= moment.target_gap <= far[1]
    assert moment.source + moment.target_gap < len(clip)


def test_the_part_that_is_shown_moves_and_has_no_cut(tmp_path):
    still, moving = textures([0] * 30), textures(range(0, 90, 3))
    write_video(tmp_path / "clip.mp4", [*(255 - frame for frame in still), *moving], fps=10)
    assert 30 <= VideoClip(tmp_path / "clip.mp4", "clip").find_motion(8) <= 52


def test_a_film_ends_with_its_clip():
    clip = Clip("clip", range(11), (64, 64))
    assert frame_numbers(clip, 2, 1, 4) == range(2, 7)
    assert frame_numbers(clip, 6, 2, 4) == range(6, 10, 2)
    assert frame_numbers(clip, 8, 5, 4) == range(8, 10)


def test_corners_are_chosen_one_per_cell():
    picture = np.zeros((80, 80), dtype=np.uint8)
    for top, left in [(10, 10), (10, 60), (60, 20), (50, 60)]:
        picture[top : top + 8, left : left + 8] = 255
    found = excerpts.corners(Image.fromarray(picture), Image.fromarray(np.roll(picture, 1, axis=1)), columns=2, rows=2)
    for (x, y), (top, left) in zip(found, [(10, 10), (10, 60), (60, 20), (50, 60)], strict=True):
        assert left - 4 <= 80 * x <= left + 12
        assert top - 4 <= 80 * y <= top + 12


@pytest.mark.parametrize("size", [(96, 64), (101, 67), (50, 90)])
def test_a_place_lies_in_the_box_of_its_patch(tiny_net, size):
    places = [(0.0, 0.0), (0.31, 0.77), (0.999, 0.999), (1.0, 1.0)]
    result = mh.perturb(*noise_pair(size), at=excerpts.to_pixels(places, size), model=tiny_net, size=64, draws=1)
    for place, query in zip(places, result._queries, strict=True):
        left, top, right, bottom = query.box
        x, y = (min(max(0, share * side - 0.5), side - 1) for share, side in zip(place, size, strict=True))
        assert left - 1e-4 <= x <= right + 1e-4
        assert top - 1e-4 <= y <= bottom + 1e-4
