"""Folders that `fit-video` wrote while its field was a canonical volume.

That release wrote the stored folder, with very narrow networks, whose weights were then perturbed so that points move.
`tracks.npz` has that release's tracks of some points of frame 1.
"""

import shutil

import numpy as np
import pytest
from locations import TESTS
from sliding_texture import ShiftFlow, moving

from midway_hub.experimental.fitting import FitSettings, FittedVideo, fit_frames
from midway_hub.experimental.fitting.field import TrackField
from midway_hub.tracking.tracks import Tracks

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
