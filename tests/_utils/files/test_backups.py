"""Where files go that are moved aside."""

import os
from pathlib import Path

import pytest

from midway_hub._utils.files.backups import MAX_ANNOUNCED, Backup


def replace(output, file):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("corrected")
    with Backup(output) as backup:
        backup.move(file)
        file.write_text("new")


def corrected(folder):
    files = filter(Path.is_file, folder.rglob("*"))
    return [file.relative_to(folder).as_posix() for file in files if file.read_text() == "corrected"]


@pytest.mark.parametrize(
    ("volume", "output", "file", "expected"),
    [
        ("project", "project/out", "project/out/a/0.png", "project/out.replaced/1/a/0.png"),
        ("out", "out", "out/a/0.png", "out/.replaced/1/a/0.png"),
        ("out", "out/0.png", "out/0.png", "out/0.png.replaced/1/0.png"),
        ("labels", "out", "labels/0.png", "labels/.replaced/1/0.png"),
        ("out/labels", "out", "out/labels/0.png", "out/labels/.replaced/1/0.png"),
    ],
)
def test_backup_stays_on_the_volume_of_its_file(volume, output, file, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", lambda path: Path(path) == tmp_path.resolve() / volume)
    replace(tmp_path / output, tmp_path / file)
    assert corrected(tmp_path) == [expected]


def test_backup_needs_no_write_access_beside_the_output(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "access", lambda path, mode: path != tmp_path.resolve())  # permissions do not bind root
    replace(tmp_path / "out", tmp_path / "out/0.png")
    assert corrected(tmp_path) == ["out/.replaced/1/0.png"]


def test_file_that_is_not_written_again_moves_back(tmp_path, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", lambda path: Path(path) == tmp_path.resolve())
    file = tmp_path / "0.png"
    file.write_text("corrected")
    with Backup(tmp_path) as backup:
        backup.move(file)
        assert corrected(tmp_path) == [".replaced/1/0.png"]
    assert [*tmp_path.iterdir()] == [file]


def test_many_files_are_announced_and_then_summed_up(tmp_path, caplog):
    files = [tmp_path / "out" / f"{number}.png" for number in range(MAX_ANNOUNCED + 5)]
    files[0].parent.mkdir()
    with Backup(tmp_path / "out") as backup:
        for file in files:
            file.write_text("corrected")
            backup.move(file)
            file.write_text("new")
        assert len(caplog.records) == MAX_ANNOUNCED
    assert len(caplog.records) == MAX_ANNOUNCED + 1
    assert str(files[MAX_ANNOUNCED]) in caplog.messages[-1]
