"""Fitting a motion field to a video: its tracks, resuming, limits, and the commands."""

import json
import signal

import numpy as np
import pytest
import torch
from commands import run_cli
from disc_clips import disc_frames
from PIL import Image
from processes import Python
from sliding_texture import ShiftFlow, moving
from small_heads import CORRELATION
from tiny_networks import make_minimal_net

from midway_hub._utils.files.json import DamagedFileError
from midway_hub.experimental.fitting import FitSettings, FittedVideo, fit_frames, fit_video, video, write_fitted_tracks
from midway_hub.media.video import open_video
from midway_hub.media.video.writer import write_video
from midway_hub.models.running.flow_baselines import DIS
from midway_hub.tracking.points.tracks import Tracks
from midway_hub.training.evaluation.tapvid import Queries
from midway_hub.training.experimental.fitted_tracks import FitTracker

SMALL = FitSettings(steps=6, pairs=2, points=8, hidden=8)
TINY_CLIP = moving(3, (16, 24))


@pytest.fixture(scope="module")
def work(tmp_path_factory):
    """A folder with `clip.mp4`, and the `fit` of its frames 1, 3, 5 and 7 at half their size."""
    folder = tmp_path_factory.mktemp("fitting")
    write_video(folder / "clip.mp4", moving(10), fps=10)
    fit_video(DIS(), folder / "clip.mp4", folder / "fit", settings=SMALL, start=1, every=2, frames=4, size=24)
    return folder


def track_from(work, *options):
    return run_cli("track", work / "clip.mp4", "--from", work / "fit", *options)


def test_fit_of_sampled_frames(work, tmp_path):
    fit_video(DIS(), work / "clip.mp4", tmp_path / "fit", settings=SMALL, start=1, sample_fps=4, frames=3, size=24)
    write_fitted_tracks(tmp_path / "fit", work / "clip.mp4", None, grid=2, tracks_out=tmp_path / "tracks.npz")
    assert Tracks.load(tmp_path / "tracks.npz").frames.tolist() == [1, 3, 6]


@pytest.mark.whole
def test_fit_tracks_a_shift(tmp_path):
    frames = moving()
    facts = fit_frames(DIS(), frames, tmp_path / "fit", settings=SMALL, size=48)
    assert facts["off_the_flow_by_pixels"] < 0.5
    tracks = FittedVideo.load(tmp_path / "fit").track([(40, 20), (50, 30), (3, 30)], frame=2)
    np.testing.assert_allclose(tracks.positions[2], [(40, 20), (50, 30), (3, 30)], atol=1e-3)
    np.testing.assert_allclose(tracks.positions[4, :2], [(36, 20), (46, 30)], atol=0.3)
    np.testing.assert_allclose(tracks.positions[0], [(44, 20), (54, 30), (7, 30)], atol=0.3)
    assert tracks.lost[[0, 5]].tolist() == [[False, False, False], [False, False, True]]
    again = fit_frames(DIS(), frames, tmp_path / "fit", settings=SMALL, size=48)
    assert again["note"] == "already fitted"
    assert {path.name for path in (tmp_path / "fit").iterdir()} == {"field.safetensors", "fit.json", "preview.mp4"}


@pytest.mark.slow
def test_a_point_is_hidden_behind_an_object_and_returns(tmp_path):
    frames, _ = disc_frames([{1: (40 + 6 * number, 48)} for number in range(13)])
    fit_frames(DIS(), frames, tmp_path / "fit")
    tracks = FittedVideo.load(tmp_path / "fit").track([(40, 48), (76, 48)])
    np.testing.assert_allclose(tracks.positions[-1], [(112, 48), (76, 48)], atol=1)
    assert tracks.lost[[1, 6, 12]].tolist() == [[False, False], [False, True], [False, False]]


def test_resume_is_bit_exact_and_repeats_no_stage(tmp_path):
    fit_frames(ShiftFlow(), TINY_CLIP, tmp_path / "whole", settings=SMALL)
    stages = []

    def resume(stop_at=None):
        def progress(stage, done, total):
            stages.append(stage)
            if (stage, done) == stop_at:
                signal.raise_signal(signal.SIGINT)

        stages.clear()
        return fit_frames(ShiftFlow(), TINY_CLIP, tmp_path / "parts", settings=SMALL, progress=progress)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores the signal
    try:
        with pytest.raises(KeyboardInterrupt):
            resume(("tracking backward", 1))
        assert resume(("fitting", 3))["steps"] == 3
    finally:
        signal.signal(signal.SIGINT, before)
    assert stages[0] == "tracking backward"
    with pytest.raises(FileNotFoundError, match="unfinished"):
        FittedVideo.load(tmp_path / "parts")

    resume()
    assert (stages[0], stages.count("fitting")) == ("fitting", 3)
    assert len({(tmp_path / name / "field.safetensors").read_bytes() for name in ("whole", "parts")}) == 1


KILLED = """
import sys
from sliding_texture import moving
from midway_hub.experimental.fitting import FitSettings, fit_frames
from midway_hub.models.running.flow_baselines import DIS
fit_frames(DIS(), moving(3), sys.argv[1], settings=FitSettings(steps=400, pairs=2), size=24)
"""


@pytest.mark.whole
def test_killed_fit_leaves_a_saved_state(tmp_path):
    folder = tmp_path / "fit"
    process = Python("-c", KILLED, folder)
    process.wait_until((folder / "state.pt").is_file)
    process.kill()
    assert torch.load(folder / "state.pt", weights_only=True)["step"] in range(20, 400)


@pytest.mark.whole
def test_fit_and_track_commands(tmp_path):
    write_video(tmp_path / "clip.mp4", moving(), fps=10)
    fit = ["fit-video", str(tmp_path / "clip.mp4"), "-o", str(tmp_path / "fit"), "--flow", "dis", "--size", "48"]
    ran = run_cli(*fit, "--steps", "3", "--json")
    assert ran.exit_code == 0, ran.output
    assert json.loads(ran.stdout)["frames"] == 6
    track = ["track", str(tmp_path / "clip.mp4"), "--from", str(tmp_path / "fit"), "--json"]
    ran = run_cli(*track, "--grid", "3", "-o", str(tmp_path / "out.mp4"), "--tracks", str(tmp_path / "t.npz"))
    assert ran.exit_code == 0, ran.output
    assert (tmp_path / "out.mp4").is_file()
    ran = run_cli(*track, "--grid", "3", "--points", "1,1")
    assert "mutually exclusive" in ran.output
    ran = run_cli(*fit, "--steps", "4")
    assert ran.exit_code != 0
    assert "different settings: steps was" in " ".join(ran.output.split())


def test_points_of_any_frame_are_looked_up(work, tmp_path):
    ran = track_from(work, "--points", "40,20;30,30@5;20,10@7", "--tracks", tmp_path / "tracks.npz")
    assert ran.exit_code == 0, ran.output
    tracks = Tracks.load(tmp_path / "tracks.npz")
    assert tracks.frames.tolist() == [1, 3, 5, 7]
    assert tracks.about["seconds"] == pytest.approx([0.1, 0.3, 0.5, 0.7])
    np.testing.assert_allclose(tracks.positions[..., 0].T, [[40], [38], [32]] - 4 * np.arange(4), atol=1)


def test_a_mask_of_any_frame_is_looked_up(work, tmp_path):
    mask = np.zeros((48, 64), np.uint8)
    mask[20:22, 30:33] = 255
    Image.fromarray(mask).save(tmp_path / "mask.png")
    ran = track_from(work, "--mask", tmp_path / "mask.png", "--query-frame", 5, "--tracks", tmp_path / "tracks.npz")
    assert ran.exit_code == 0, ran.output
    np.testing.assert_allclose(Tracks.load(tmp_path / "tracks.npz").positions[2], np.argwhere(mask)[:, ::-1], atol=1e-3)


def with_object(frames):
    frames = frames.copy()
    frames[5, 16:28, 16:28] = 255
    return frames


@pytest.mark.parametrize(
    ("edit", "is_same"),
    [
        (lambda frames: frames, True),
        (lambda frames: frames // 2 + 40, True),
        (lambda frames: frames[:, ::-1], False),
        (lambda frames: frames[::-1], False),
        (lambda frames: frames[2:], False),
        (with_object, False),
        (np.zeros_like, False),
    ],
    ids=["re-encoded", "narrower range", "another scene", "reversed", "trimmed", "further object", "black"],
)
def test_only_the_fitted_video_gets_tracks(work, tmp_path, edit, is_same):
    with open_video(work / "clip.mp4") as clip:
        write_video(tmp_path / "other.mp4", edit(clip.get_frames(range(10))), fps=10, crf=30)
    ran = run_cli("track", tmp_path / "other.mp4", "--from", work / "fit", "--tracks", tmp_path / "tracks.npz")
    assert (ran.exit_code, (tmp_path / "tracks.npz").exists()) == (int(not is_same), is_same), ran.output


@pytest.mark.parametrize("frame", [4, 9])
def test_a_frame_that_was_not_fitted_is_refused(work, frame):
    with pytest.raises(ValueError, match=f"frame {frame} .* 1, 3, .* 7"):
        write_fitted_tracks(work / "fit", work / "clip.mp4", None, points=[(5, 5, frame)])
    with pytest.raises(ValueError, match=f"frame {frame} .* 4 frames"):
        FittedVideo.load(work / "fit").track([(5, 5)], frame=frame)


def test_a_track_does_not_depend_on_other_queries(work):
    fitted = FittedVideo.load(work / "fit")
    points = np.random.default_rng(0).uniform(0, 47, (8200, 2))  # more than one batch
    together = fitted.track(points, frame=1).positions
    np.testing.assert_allclose(fitted.track(points[-3:], frame=1).positions, together[:, -3:], atol=1e-3)


@pytest.mark.parametrize(
    ("frames", "wanted"),
    [
        (moving()[:1], "needs 3 to 200 frames, .*got 1"),
        ([np.zeros((48, 64, 3), np.uint8)] * 2 + [np.zeros((40, 64, 3), np.uint8)], "different sizes"),
        ([np.zeros((48, 64, 3))] * 2 + [np.full((48, 64, 3), np.nan)], "frame 2"),
    ],
)
def test_invalid_frames_are_refused(tmp_path, frames, wanted):
    with pytest.raises(ValueError, match=wanted):
        fit_frames(DIS(), frames, tmp_path / "fit", settings=SMALL)
    assert not (tmp_path / "fit").exists()


def test_a_long_video_is_cut_or_refused_without_reading_it(tmp_path, monkeypatch, caplog):
    write_video(tmp_path / "long.mp4", TINY_CLIP * 70, fps=10)
    assert fit_video(ShiftFlow(), tmp_path / "long.mp4", tmp_path / "fit", settings=SMALL, frames=3)["frames"] == 3
    assert "210" in caplog.text
    monkeypatch.delattr(video, "FrameSequence")
    with pytest.raises(ValueError, match=r"200 .* 210"):
        fit_video(ShiftFlow(), tmp_path / "long.mp4", tmp_path / "other", frames=100_000)


def test_large_frames_are_reduced_to_the_memory_limit(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(video, "MAX_CLIP_PIXELS", 3 * 12 * 16)
    assert fit_frames(ShiftFlow(), moving(3), tmp_path / "fit", settings=SMALL)["fitted_at"] == "16x12 pixels"
    assert "16x12" in caplog.text


def test_blank_frames_give_a_warning_and_finite_tracks(tmp_path, caplog):
    fit_frames(ShiftFlow(), [np.zeros((16, 24, 3), np.uint8)] * 6, tmp_path / "fit", settings=SMALL)
    assert "17%" in caplog.text
    assert np.isfinite(FittedVideo.load(tmp_path / "fit").track([(5, 5)], frame=1).positions).all()


def test_nan_flow_is_unreliable(tmp_path):
    def broken(first, second):
        return np.full((2, *first.shape[:2]), np.nan, np.float32)

    broken.settings = {"kind": "broken"}
    with pytest.raises(ValueError, match="no reliable flow"):
        fit_frames(broken, moving(), tmp_path / "fit", settings=SMALL)


@pytest.mark.whole
def test_fit_tracker_handles_several_query_frames(tmp_path):
    net = make_minimal_net(flow_head=CORRELATION)
    tracker = FitTracker(net, SMALL, name="fit", size=48, folder=tmp_path)
    queries = Queries(np.array([2, 0, 2]), np.array([(40.0, 20.0), (50.0, 30.0), (-0.4, 3.0)]), both_ways=True)
    places, hidden = tracker(moving(), queries)
    assert (places.shape, hidden.shape) == ((3, 6, 2), (3, 6))
    np.testing.assert_allclose(places[[0, 1], [2, 0]], queries.points[:2], atol=1e-3)
    assert len(list(tmp_path.iterdir())) == 1
    np.testing.assert_array_equal(tracker(moving(), queries)[0], places)


def test_loading_a_missing_fit_fails(tmp_path):
    with pytest.raises(FileNotFoundError, match="no fitted video: create one"):
        FittedVideo.load(tmp_path)


def test_a_damaged_field_is_reported(work, tmp_path):
    for name, length in (("fit.json", None), ("field.safetensors", 1000)):
        (tmp_path / name).write_bytes((work / "fit" / name).read_bytes()[:length])
    with pytest.raises(DamagedFileError, match=r"field\.safetensors"):
        FittedVideo.load(tmp_path)
