"""Queries at any frame, from CSV files and from masks, and tracks as CSV."""

import numpy as np
import pytest
import torch
from network_commands import command_on
from PIL import Image
from tiny_networks import make_tiny_net
from video_clips import write_clip

from midway_hub.media.clip import FrameSequence, Reading, VideoClip
from midway_hub.media.video import open_video
from midway_hub.tracking.points.backend import track_points
from midway_hub.tracking.points.queries import mask_points, read_queries
from midway_hub.tracking.points.tracks import Tracks

OPTIONS = {"method": "similarity", "size": None, "when_lost": "ignore"}
FRAMES = list(np.random.default_rng(0).integers(0, 256, (5, 32, 48, 3), np.uint8))


@pytest.fixture(scope="module")
def net():
    return make_tiny_net()


def tracked(net, frames, points, **options) -> Tracks:
    return Tracks.collect(track_points(net, frames, points, **{**OPTIONS, **options}))


@pytest.mark.parametrize("container", [list, iter, np.stack])
def test_a_later_query_is_tracked_as_in_the_clips_that_start_there(net, container):
    both = tracked(net, container(FRAMES), [(30, 20), (8, 8)], query_frames=[3, 0], backward=True)
    assert both.frames.tolist() == [0, 1, 2, 3, 4]
    np.testing.assert_allclose(both.positions[3:, :1], tracked(net, FRAMES[3:], [(30, 20)]).positions)
    np.testing.assert_allclose(both.positions[3::-1, :1], tracked(net, FRAMES[3::-1], [(30, 20)]).positions)
    np.testing.assert_allclose(both.positions[:, 1:], tracked(net, FRAMES, [(8, 8)]).positions)
    assert not both.lost.any()


@pytest.mark.parametrize("method", ["similarity", "dynamics"])
def test_autocast_does_not_change_tracks_by_patches(net, method):
    expected = tracked(net, FRAMES[:2], [(30, 20)], method=method, draws=1)
    with torch.autocast("cpu", torch.bfloat16):
        tracks = tracked(net, FRAMES[:2], [(30, 20)], method=method, draws=1)
    np.testing.assert_allclose(tracks.confidence, expected.confidence, atol=1e-5)


def test_before_its_frame_a_point_is_lost(net):
    tracks = tracked(net, FRAMES, [(30, 20)], query_frames=2)
    assert tracks.lost[:, 0].tolist() == [True, True, False, False, False]
    assert tracks.confidence[:3, 0].tolist() == [0, 0, 1]


@pytest.mark.parametrize("container", [list, iter])
@pytest.mark.parametrize(
    ("options", "value"),
    [
        ({"query_frames": 5}, "frame 5"),
        ({"query_frames": 5, "backward": True}, "frame 5"),
        ({"query_frames": -1}, "-1"),
        ({"query_frames": 1.5}, "1.5"),
        ({"query_frames": [1, 2]}, r"\[1, 2\]"),
        ({"size": 100_000}, "100000"),
    ],
)
def test_invalid_queries_and_sizes_are_refused(net, container, options, value):
    with pytest.raises(ValueError, match=value):
        tracked(net, container(FRAMES), [(1, 1)], **options)


def test_too_many_points_are_refused_before_a_frame_is_read(net):
    with pytest.raises(ValueError, match="562000"):
        track_points(net, iter(()), np.zeros((562_000, 2)))


def test_a_path_is_read_in_both_directions(tmp_path, net, monkeypatch):
    path = write_clip(tmp_path / "clip.mp4", frames=9, rate=12)
    with open_video(path) as video:
        frames = video.get_frames(range(9))
        monkeypatch.setattr("midway_hub.media.clip.BLOCK_PIXELS", 3 * video.height * video.width)
    with VideoClip.open(path, Reading(every=2)) as clip:
        np.testing.assert_array_equal(list(reversed(FrameSequence(clip))), frames[::-2])
    options = {"query_frames": 7, "backward": True, "size": 32}
    of_path, of_frames = (tracked(net, source, [(30, 20)], **options) for source in (str(path), frames))
    np.testing.assert_allclose(of_path.positions, of_frames.positions)


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("frame,x,y\n0,1020.5,30\n4,60,40.25\n", "ascii"),
        ("Frame;X;Y\r\n0;1020,5;30\r\n4;60;40,25\r\n", "utf-8-sig"),
        ("t\tx (px)\ty [px]\n0\t1.020,5\t30\n4\t60\t40,25", "utf-16"),
        ('sep=,\nname, Y, X, FRAME\nMüller,30,"1,020.5",0\n,,,\n"a,b",40.25,60,4.0\n', "cp1252"),
        ('Points; June\n\nframe,x,y,\n0,"1020,5",30,\n# a note\n4,60,"40,25",\n', "ascii"),
    ],
)
def test_csv_files_are_read_as_spreadsheets_save_them(tmp_path, text, encoding):
    (tmp_path / "points.csv").write_bytes(text.encode(encoding))
    points, frames = read_queries(tmp_path / "points.csv")
    assert points.tolist() == [[1020.5, 30], [60, 40.25]]
    assert frames.tolist() == [0, 4]


@pytest.mark.parametrize("text", ["1.234,30\n", "1,234;30,0\n", "x;y\n1,234;30,0\n"])
def test_two_columns_need_no_header_and_get_the_default_frame(tmp_path, text):
    (tmp_path / "points.csv").write_text(text)
    points, frames = read_queries(tmp_path / "points.csv", default_frame=3)
    assert (points.tolist(), frames.tolist()) == ([[1.234, 30]], [3])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("x;y\n1.234;5\n", r"line 2.*1\.234"),
        ("x;y\n1.234;5,5\n", r"line 2.*1\.234"),
        ("x,y\n20,5,30,5\n", "line 2: 4 cells"),
        ("x,y\n1,2\n3,\n", "line 3: y"),
        ("x,y\nnan,2\n", "nan"),
        ("0,20,30\n", "0,20,30"),
        ("x,y\n", "no rows"),
        ("", "header"),
        ("frame,x,y\n1.5,2,3\n", "1.5"),
        ("frame,t,x,y\n1,1,2,3\n", "frame and t"),
        ("time,x,y\n0.5,2,3\n", "time"),
        ("name,x,y\na,1,2\nb,3,4\nTotal,4,6\n", "line 4: 'Total'"),
        ("name,x,y\na,1,2\nb,3,4\nMedian,2,3\n", "line 4: 'Median'"),
        ("PK\0\0", "not a text file"),
    ],
)
def test_ambiguous_csv_files_are_refused_with_the_cause(tmp_path, text, cause):
    (tmp_path / "points.csv").write_text(text)
    with pytest.raises(ValueError, match=cause):
        read_queries(tmp_path / "points.csv")


def test_a_clip_of_one_frame_gets_a_warning(net, tmp_path, caplog, monkeypatch):
    Image.fromarray(FRAMES[0]).save(tmp_path / "photo.png")
    track = command_on(net, monkeypatch, "track")
    _, written, _ = track(tmp_path / "photo.png", "--tracks", tmp_path / "tracks.csv", "--method", "similarity")
    assert written["frames"] == 1
    assert "photo.png has only one frame" in caplog.text


def test_points_of_a_mask_are_inside_it_however_thin_it_is():
    diagonal = np.eye(200, dtype=bool)
    x, y = mask_points(diagonal).T
    assert len(x) >= 64
    assert (x == y).all()
    left = np.arange(40)[None].repeat(20, 0) < 20
    assert mask_points(left, 4).tolist() == [[4.5, 4.5], [14.5, 4.5], [4.5, 14.5], [14.5, 14.5]]
    with pytest.raises(ValueError, match="empty"):
        mask_points(np.zeros((4, 4)))
    with pytest.raises(ValueError, match="1 per row"):
        mask_points(np.pad(np.ones((1, 1)), (0, 8)), 1)


def test_tracks_come_back_from_csv(tmp_path, net):
    tracks = tracked(net, FRAMES, [(30, 20), (8.125, 8)], query_frames=[2, 0])
    tracks.save(tmp_path / "tracks.csv")
    loaded = Tracks.load(tmp_path / "tracks.csv")
    np.testing.assert_allclose(loaded.positions, tracks.positions, atol=1e-4)
    np.testing.assert_allclose(loaded.confidence, tracks.confidence, atol=1e-4)
    assert (loaded.lost.tolist(), loaded.frames.tolist()) == (tracks.lost.tolist(), tracks.frames.tolist())

    lines = (tmp_path / "tracks.csv").read_text().splitlines()
    (tmp_path / "tracks.csv").write_text("\n".join(lines[:-1]))
    with pytest.raises(ValueError, match="5 frames and 2 points"):
        Tracks.load(tmp_path / "tracks.csv")


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("name,x,y\nkerb,10,20\nmedian,30,40\n", "utf-8"),
        ("note,x,y,z\n点1，2,10,20\n左，上,30,40\n", "utf-8"),
        ("name,x,y\n道路、,10,20\n車,30,40\n", "shift_jis"),
    ],
)
def test_names_do_not_change_points(tmp_path, text, encoding):
    (tmp_path / "points.csv").write_text(text, encoding=encoding)
    assert read_queries(tmp_path / "points.csv")[0].tolist() == [[10, 20], [30, 40]]


@pytest.mark.parametrize(
    ("summary", "label"),
    [
        ("Min,10,20\nMax,30,40\nAverage,20,30\n", "Average"),
        ("count,2,2\nmean,20,30\nstd,14.1,14.1\n", "mean"),
        ("dog Total,40,60\nGrand Total,40,60\n", "Grand Total"),
    ],
)
def test_summary_after_other_statistics_is_refused(tmp_path, summary, label):
    (tmp_path / "points.csv").write_text(f"name,x,y\ndog,10,20\ndog,30,40\n{summary}")
    with pytest.raises(ValueError, match=label):
        read_queries(tmp_path / "points.csv")
