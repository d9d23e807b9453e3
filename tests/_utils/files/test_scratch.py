"""What a killed writer leaves is never taken for a result, and the next writer removes it."""

import os
import subprocess
import sys

import pytest

from midway_hub._utils.files import scratch
from midway_hub._utils.files.atomic import write_text

KILLED = """
import os, sys
from pathlib import Path
from midway_hub._utils.files.atomic import whole_file, whole_folder
with whole_file(Path(sys.argv[1], "00004.png")) as file, whole_folder(Path(sys.argv[1], "model")) as folder:
    file.write_bytes(b"half")
    file.with_name(".tmpOfALibrary").touch()
    (folder / "weights").touch()
    os._exit(9)
"""


def names(folder):
    return sorted(path.name for path in folder.iterdir())


def test_next_writer_removes_leftovers(tmp_path):
    assert subprocess.run([sys.executable, "-c", KILLED, tmp_path], check=False).returncode == 9
    assert len(names(tmp_path)) == 2
    assert not [*tmp_path.rglob("*.png")]
    write_text(tmp_path / "other.txt", "")
    assert names(tmp_path) == ["other.txt"]


def test_other_files_stay(tmp_path):
    kept = [".model.0a1b2c3d.old", ".results.partial.csv", ".midway-hub-notes", "a.0a1b2c3d.partial.png"]
    for name in kept:
        (tmp_path / name).touch()
    with scratch.scratch_folder(tmp_path / "busy") as busy:
        write_text(tmp_path / "new", "")
        assert names(tmp_path) == sorted([*kept, busy.name, "new"])


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_other_hosts_get_time(tmp_path, is_abandoned):
    folder = tmp_path / ".a.png.midway-hub-far.away-1-00000000-abc.partial"
    folder.mkdir()
    (folder / "unfinished").touch()
    for path in (folder, folder / "unfinished")[: 1 + is_abandoned]:
        os.utime(path, (0, 0))
    write_text(tmp_path / "new", "")
    assert folder.exists() is not is_abandoned


def test_searches_stay_linear(tmp_path, monkeypatch):
    counts = []
    search = scratch.remove_leftovers
    monkeypatch.setattr(scratch, "ENTRIES_PER_WRITE", 4)
    monkeypatch.setattr(scratch, "remove_leftovers", lambda folder: counts.append(search(folder)) or counts[-1])
    for number in range(200):
        with scratch.scratch_folder(tmp_path / "a"):
            (tmp_path / str(number)).touch()
    assert sum(counts) <= 5 * 200
