"""Inputs that change their size, do not fit on the disk, or list files of another machine."""

import tempfile

import pytest
from extraction import make_video
from full_disk import file_size_limit

from midway_hub.media.inputs import open_clip
from midway_hub.media.lists.reading import PROBED_LINES, read_clip_list


def test_change_of_size_is_named(tmp_path, caplog):
    parts = [make_video(tmp_path / "part.ts", size=size).read_bytes() for size in ((64, 96), (128, 64))]
    (tmp_path / "both.ts").write_bytes(b"".join(parts))
    with open_clip(tmp_path / "both.ts") as clip:
        assert {frame.array.shape for frame in clip} == {(64, 96, 3)}
    assert caplog.text.count("64x128") == 1


def test_failed_upload_leaves_no_file(tmp_path, monkeypatch):
    data = make_video(tmp_path / "clip.mp4").read_bytes()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with file_size_limit(len(data) // 2), pytest.raises(OSError):
        open_clip(data)
    assert [path.name for path in tmp_path.iterdir()] == ["clip.mp4"]


def test_long_list_of_missing_files_is_not_read_to_its_end(tmp_path):
    (tmp_path / "list.txt").write_text("".join(f"{number}.mp4\n" for number in range(20_000)), encoding="utf-8")
    assert len(read_clip_list(tmp_path / "list.txt", give_up=True).clips) == PROBED_LINES
