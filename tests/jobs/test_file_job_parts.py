"""Outputs of the parts of videos that a table lists."""

from pathlib import Path

import pytest
from commands import run_cli
from video_clips import write_clip

from midway_hub.inference.core.array_files import read_arrays
from midway_hub.jobs import receipt_store
from midway_hub.media import inputs


@pytest.fixture(autouse=True)
def with_two_seconds(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(receipt_store.ReceiptStore, "_update_cache", lambda *_: None)  # so the files are read again
    write_clip(Path("a.mp4"), 60)


def features(seconds, *options):
    Path("parts.csv").write_text(f"path,time_start,time_end\na.mp4,{seconds}\n")
    return run_cli("features", "parts.csv", "-m", "midway_pico", "--size", 32, "--every", 5, "-o", "out", *options)


def frames():
    (file,) = Path("out").glob("*.safetensors")
    return read_arrays(file, "frame_indices".__eq__)["frame_indices"].tolist()


@pytest.mark.whole
def test_a_part_that_was_read_whole_is_not_kept(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(inputs, "is_trimmed", lambda *_, **__: True)
        assert features("1.5,60").exit_code == 0
    assert frames()[0] == 0

    assert features("1.5,60").exit_code == 1
    assert features("1.5,60", "--overwrite").exit_code == 0
    assert frames() == [45, 50, 55]
    assert features("1.5,60").exit_code == 0


@pytest.mark.whole
def test_the_output_of_a_trimmed_video_is_kept():
    assert [features("30,32").exit_code for _ in range(2)] == [0, 0]
    assert frames()[0] == 0
