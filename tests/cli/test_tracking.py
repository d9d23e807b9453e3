import csv
import json
import re

import numpy as np
import pytest
from commands import run_cli
from PIL import Image
from tiny_networks import make_tiny_net
from video_clips import HEIGHT, WIDTH, write_clip

from midway_hub.inference.points.drawing import TrackStyle, point_colours
from midway_hub.media.video import open_video
from midway_hub.tracking.points.backend import grid_points, track_points
from midway_hub.tracking.points.tracks import TrackedFrame, Tracks


@pytest.fixture(scope="module")
def net():
    return make_tiny_net()


@pytest.fixture
def model(net, monkeypatch):
    """The network's name, without the seconds that loading takes."""
    monkeypatch.setattr("midway_hub.cli.options.load_network", lambda name, **options: net)
    return "in memory"


@pytest.fixture(scope="module")
def clip(tmp_path_factory):
    return write_clip(tmp_path_factory.mktemp("clip") / "clip.mp4", frames=7, rate=12)


def run(*arguments):
    return run_cli("track", "-m", "midway_pico_flow", *arguments, "--device", "cpu")


def facts_of(*arguments):
    ran = run(*arguments, "--json")
    assert ran.exit_code == 0, ran.stderr
    return json.loads(ran.stdout)


# -- the command ---------------------------------------------------------------------------------------------------


def test_tracks_of_a_video_are_a_video_with_every_frame(tmp_path, model, clip):
    out = tmp_path / "out.mp4"
    facts = facts_of(clip, "--points", "20,30;60,40.5", "-o", out, "--method", "similarity", "--size", 32, "-m", model)
    with open_video(out) as video:
        assert len(video) == facts["frames"] == 7
        assert video.width == WIDTH
        assert video.height > HEIGHT  # by the caption
        assert video.fps == pytest.approx(12)
    assert facts["points"] == 2
    assert [path.name for path in tmp_path.iterdir()] == ["out.mp4"]


@pytest.mark.parametrize("suffix", [".json", ".npz"])
def test_the_numbers_are_those_of_the_library(tmp_path, net, model, clip, suffix):
    place = tmp_path / f"tracks{suffix}"
    options = ("--every", 3, "--size", 32, "--draws", 1, "--top-k", 2, "--seed", 4, "--when-lost", "ignore", "--refine")
    facts = facts_of(clip, "--grid", 2, "--tracks", place, *options, "-m", model)
    tracks = Tracks.load(place)
    with open_video(clip) as video:
        frames = list(video.get_frames([0, 3, 6]))
    rule = {"draws": 1, "top": 2, "seed": 4, "when_lost": "ignore", "refine": True}
    expected = Tracks.collect(track_points(net, frames, tracks.positions[0], size=32, **rule), every=3)
    np.testing.assert_allclose(tracks.positions, expected.positions, rtol=0, atol=1e-2)
    np.testing.assert_allclose(tracks.confidence, expected.confidence, rtol=1e-3, atol=1e-5)
    assert tracks.frames.tolist() == [0, 3, 6]
    assert tracks.about["video"] == "clip.mp4"
    assert tracks.about["options"]["seed"] == 4
    assert facts["frames"] == 3
    assert facts["out"] is None
    assert [path.name for path in tmp_path.iterdir()] == [place.name]


def test_without_a_place_the_video_is_tracks_mp4(tmp_path, monkeypatch, model, clip):
    monkeypatch.chdir(tmp_path)
    facts = facts_of(clip, "--grid", 2, "--method", "similarity", "--size", 32, "--every", 6, "-m", model)
    assert facts["out"] == "tracks.mp4"
    assert [path.name for path in tmp_path.iterdir()] == ["tracks.mp4"]


QUICK = ("--method", "similarity", "--size", 32)


def test_the_default_is_a_grid_and_csv_has_a_row_per_frame_and_point(tmp_path, model, clip):
    facts = facts_of(clip, "--tracks", tmp_path / "t.csv", "--every", 3, *QUICK, "-m", model)
    with (tmp_path / "t.csv").open(newline="") as file:
        header, *rows = csv.reader(file)
    grid = grid_points((HEIGHT, WIDTH), 10)
    assert header == ["frame", "time", "point", "x", "y", "visible", "confidence"]
    assert facts["points"] == len(grid)
    assert len(rows) == 3 * len(grid)
    np.testing.assert_allclose(np.float64(rows[0]), [0, 0, 1, *grid[0], 1, 1], atol=1e-3)
    np.testing.assert_allclose(np.float64(rows[-1][:3]), [6, 0.5, len(grid)], atol=1e-3)


def test_points_of_all_options_and_files_are_tracked_from_their_frames(tmp_path, model, clip):
    (tmp_path / "points.csv").write_text("Frame;X;Y\n6;10,5;12\n", encoding="utf-8-sig")
    given = ("--points", "20,30;25,35@4", "--points", tmp_path / "points.csv", "--query-frame", 2, "--every", 2)
    facts_of(clip, *given, "--tracks", tmp_path / "t.npz", "--when-lost", "ignore", *QUICK, "-m", model)
    tracks = Tracks.load(tmp_path / "t.npz")
    np.testing.assert_allclose(tracks.positions[[1, 2, 3], [0, 1, 2]], [(20, 30), (25, 35), (10.5, 12)], atol=1e-3)
    assert tracks.lost.sum(axis=0).tolist() == [1, 2, 3]

    both = ("--backward", "-o", tmp_path / "t.mp4")
    facts_of(clip, *given, *both, "--tracks", tmp_path / "t.npz", "--when-lost", "ignore", *QUICK, "-m", model)
    assert not Tracks.load(tmp_path / "t.npz").lost.any()


def test_a_mask_selects_points_and_must_fit_the_frames(tmp_path, model, clip):
    mask = np.zeros((HEIGHT, WIDTH), np.uint8)
    mask[10:30, 20:50] = 255
    Image.fromarray(mask).save(tmp_path / "mask.png")
    facts_of(clip, "--mask", tmp_path / "mask.png", "--tracks", tmp_path / "t.npz", "--every", 6, *QUICK, "-m", model)
    x, y = Tracks.load(tmp_path / "t.npz").positions[0].round().astype(int).T
    assert len(x) > 30
    assert mask[y, x].all()

    Image.fromarray(mask[:-1]).save(tmp_path / "mask.png")
    ran = run(clip, "--mask", tmp_path / "mask.png", "--tracks", tmp_path / "t.npz", "-m", model)
    assert ran.exit_code == 1
    assert f"{HEIGHT - 1}×{WIDTH}" in ran.stderr


def test_the_file_of_queries_is_not_overwritten(tmp_path, model, clip):
    file = tmp_path / "points.csv"
    file.write_text("x,y\n1,2\n")
    assert run(clip, "--points", file, "--tracks", file, *QUICK, "-m", model).exit_code == 1
    assert file.read_text() == "x,y\n1,2\n"


@pytest.mark.parametrize("kind", ["folder", "tiff"])
def test_folders_and_tiff_stacks_are_clips(tmp_path, net, model, kind):
    pages = [Image.fromarray(page) for page in np.random.default_rng(0).integers(0, 256, (4, 32, 48), np.uint8)]
    source = tmp_path / ("frames" if kind == "folder" else "stack.tif")
    if kind == "folder":
        source.mkdir()
        for number, page in enumerate(pages):
            page.save(source / f"{number}.png")
    else:
        pages[0].save(source, save_all=True, append_images=pages[1:])
    assert facts_of(source, "--grid", 2, "-o", tmp_path / "t.mp4", *QUICK, "-m", model)["frames"] == 4
    assert len(list(track_points(net, str(source), [(5, 5)], method="similarity", size=32))) == 4


@pytest.mark.parametrize("option", ["--grid", "--size", "--draws"])
def test_absurd_numbers_are_refused_by_name(clip, option):
    ran = run(clip, option, 100_000)
    assert ran.exit_code != 0
    assert option[2:] in ran.stderr


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("CLIP", "--points", "1,1", "--grid", "2"), "got both"),
        (("CLIP", "--points", "1,1", "--mask", "m.png"), "got both"),
        (("CLIP", "--points", "1,1@soon"), "'1,1@soon'"),
        (("CLIP", "--points", "@3"), "'@3'"),
        (("CLIP", "--points", "1,1@7"), "query frame 7"),
        (("CLIP", "--query-frame", "3", "--every", "2"), "query frame 3"),
        (("CLIP", "--points", "nothing.csv"), r"nothing\.csv"),
        (("CLIP", "--mask", "nothing.png"), r"nothing\.png"),
        (("CLIP", "--points", "1"), "points.*X,Y;X,Y.*120,80;300,95.*'1'"),
        (("CLIP", "--points", ";"), "points.*one or more"),
        (("CLIP", "--points", "9999,1"), r"point 1.*\(9999, 1\).*outside"),
        (("CLIP", "--grid", "0"), "grid.* 1 to"),
        (("CLIP", "--grid", "2", "--every", "0"), "at least 1, got 0"),
        (("CLIP", "--grid", "2", "--method", "luck"), "method.*flow.*dynamics.*similarity.*'luck'"),
        (("CLIP", "--grid", "2", "--level", "7"), "level 7 .*levels"),
        (("CLIP", "--grid", "2", "--occlusion-threshold", "-1"), r"occluded_beyond.* 0 .*-1\.0"),
        (("CLIP", "--grid", "2", "--trail", "-1"), "trail.* 0 .*-1"),
        (("CLIP", "--grid", "2", "-o", "out.avi"), r"\.avi"),
        (("CLIP", "--grid", "2", "--tracks", "out.xlsx"), r"out\.xlsx"),
        (("CLIP", "--grid", "2", "-o", "CLIP"), r"clip\.mp4"),
        (("nothing.mp4", "--grid", "2"), r"nothing\.mp4"),
    ],
)
def test_what_cannot_be_tracked_is_said_and_nothing_is_written(tmp_path, monkeypatch, model, clip, arguments, message):
    monkeypatch.chdir(tmp_path)
    ran = run(*(clip if argument == "CLIP" else argument for argument in arguments), "-m", model)
    assert ran.exit_code == 1
    assert re.search(message, ran.stderr)
    assert list(tmp_path.iterdir()) == []


# -- pictures ------------------------------------------------------------------------------------------------------


def way(*positions, lost=(False, False)) -> list[TrackedFrame]:
    """Two points, one on its way and one that stays in a corner."""
    return [
        TrackedFrame(number, np.float32([place, (150, 100)]), np.ones(2, np.float32), np.array(lost))
        for number, place in enumerate(positions)
    ]


def drawn(tracked, **look) -> np.ndarray:
    return np.asarray(TrackStyle(**look).picture(np.full((120, 160, 3), 128, np.uint8), tracked, ["frame 0"]))


def test_a_point_is_a_disc_of_its_colour_where_it_is():
    pixels = drawn(way((40, 60)))
    assert pixels[60, 40].tolist() == list(point_colours(2)[0])
    assert pixels[100, 150].tolist() == list(point_colours(2)[1])
    assert pixels[20, 20].tolist() == [128, 128, 128]


def test_the_trail_leads_back_as_far_as_is_wanted():
    tracked = way((20, 30), (60, 30), (100, 30))
    for trail, seen in ((2, (True, True)), (1, (False, True)), (0, (False, False))):
        pixels = drawn(tracked, trail=trail).astype(int)
        assert tuple(bool(np.ptp(pixels[30, x]) > 20) for x in (40, 80)) == seen


def test_a_lost_point_is_a_faint_cross_without_a_trail():
    followed = drawn(way((20, 30), (60, 30)), numbers=False).astype(int)
    lost = drawn(way((20, 30), (60, 30), lost=(True, False)), numbers=False).astype(int)
    assert np.ptp(followed[30, 40]) > 20
    assert np.ptp(lost[30, 40]) == 0
    assert 0 < np.ptp(lost[30, 60]) < np.ptp(followed[30, 60])


def test_all_pictures_of_a_video_have_one_size():
    look, frame = TrackStyle(), np.zeros((37, 53, 3), np.uint8)
    pictures = [look.picture(frame, way((9, 9)), [f"frame {number}", "x" * 99]) for number in (1, 10_000)]
    assert len({picture.size for picture in pictures}) == 1
    assert pictures[0].width == 53


def test_points_have_different_colours_that_do_not_depend_on_how_many_there_are():
    assert len(set(point_colours(60))) == 60
    assert point_colours(60)[:3] == point_colours(3)


def test_points_carry_numbers_unless_there_are_very_many():
    with_numbers, without = drawn(way((40, 60))), drawn(way((40, 60)), numbers=False)
    assert (with_numbers != without).any()
    assert Image.fromarray(with_numbers).size == Image.fromarray(without).size
