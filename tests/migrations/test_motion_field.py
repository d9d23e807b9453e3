"""Folders that `fit-video` wrote while its field was a canonical volume.

That release wrote the stored folder, with very narrow networks, whose weights were then perturbed so that points move.
`tracks.npz` has that release's tracks of some points of frame 1.
"""

import json
import shutil

import numpy as np
import pytest
from locations import TESTS
from sliding_texture import ShiftFlow, moving

from midway_hub.experimental.fitting import FitSettings, FittedVideo, fit_frames, write_fitted_tracks
from midway_hub.experimental.fitting.field import TrackField
from midway_hub.experimental.fitting.fitted import draw_tracks, preview_tracks
from midway_hub.inference.points.drawing import DEFAULT_LOOK
from midway_hub.media.video.writer import write_video
from midway_hub.tracking.points.tracks import Tracks

STORED = TESTS / "data" / "fitted_0cb1d03d"
FRAMES = moving(3, (16, 24))


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(STORED, tmp_path / "fit")


def contents(folder):
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def test_the_tracks_are_unchanged():
    expected = Tracks.load(STORED / "tracks.npz")
    tracks = FittedVideo.load(STORED).track(expected.about["queries"], frame=1)
    np.testing.assert_allclose(tracks.positions, expected.positions, atol=1e-2)
    np.testing.assert_allclose(tracks.confidence, expected.confidence, atol=1e-2)


def test_the_same_call_keeps_a_finished_fit(folder):
    assert fit_frames(ShiftFlow(), FRAMES, folder)["note"] == "already fitted"
    assert contents(folder) == contents(STORED)


@pytest.mark.whole
def test_the_same_call_finishes_an_unfinished_fit(folder):
    (folder / "field.safetensors").rename(folder / "state.pt")
    (folder / "flow").mkdir()
    for name in ("0001_flow.npy", "0002_trusted.npy", "0003_flow.npy"):  # three frames have no gap of 3
        (folder / "flow" / name).write_text("flow")

    before = contents(folder)
    with pytest.raises(ValueError, match="pixels"):
        fit_frames(ShiftFlow(), FRAMES[::-1], folder)
    with pytest.raises(ValueError, match="steps was 60, now 2"):
        fit_frames(ShiftFlow(), FRAMES, folder, settings=FitSettings(steps=2))
    assert contents(folder) == before

    fit_frames(ShiftFlow(), FRAMES, folder, settings=FitSettings(steps=60))
    assert isinstance(FittedVideo.load(folder).field, TrackField)
    assert set(contents(folder)) == {"field.safetensors", "fit.json", "preview.mp4", "tracks.npz", "flow/0003_flow.npy"}
    moved = {name: before[name] for name in before if name not in ("tracks.npz", "flow/0003_flow.npy")}
    assert contents(folder.with_suffix(".replaced") / "1") == moved


@pytest.mark.whole
def test_the_preview_tells_the_fitted_video(folder, tmp_path, caplog):
    frames = np.stack(moving(3, (64, 96)))
    record = json.loads((folder / "fit.json").read_text())
    (folder / "fit.json").write_text(json.dumps(record | {"size": [64, 96]}))
    write_video(tmp_path / "copy.mp4", frames, fps=10, crf=30)
    write_video(tmp_path / "other.mp4", frames[:, ::-1], fps=10)
    assert write_fitted_tracks(folder, tmp_path / "copy.mp4", None)["frames"] == 3
    assert "preview.mp4" in caplog.text

    previews = draw_tracks(frames, preview_tracks(FittedVideo.load(folder)), "step 60", DEFAULT_LOOK)
    write_video(folder / "preview.mp4", previews, fps=10)
    assert write_fitted_tracks(folder, tmp_path / "copy.mp4", None)["frames"] == 3
    with pytest.raises(ValueError, match=r"other\.mp4"):
        write_fitted_tracks(folder, tmp_path / "other.mp4", None)
