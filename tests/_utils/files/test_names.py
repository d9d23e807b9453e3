"""Names that are made from other names, none longer than the file system takes."""

import errno
import os
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from midway_hub._utils.files.atomic import DiskFullError, remove_partials, whole_file, whole_folder
from midway_hub._utils.files.changes import changes
from midway_hub._utils.files.json import read_json, write_json
from midway_hub._utils.files.names import name_with_suffix
from midway_hub.media.flow import read_flow, write_flow
from midway_hub.media.outputs import save_picture
from midway_hub.training.evaluation.loop import picture_file

LONG = [
    "x" * 240 + ".mp4",
    "走" * 80 + ".mp4",
    "y" * 246 + ".png",
    "é" * 120 + "." + "z" * 14,
    "n" * 255,
    "." + "a" * 254,
]


@pytest.mark.parametrize("name", ["clip.mp4", "a", "x" * 239 + ".mp4", ".hidden", "a.b.c", "名前.mov"])
def test_a_name_that_fits_stays_as_it_is(tmp_path, name):
    assert name_with_suffix(name, ".safetensors", tmp_path) == f"{name}.safetensors"


@pytest.mark.parametrize("name", LONG)
def test_a_long_name_is_shortened_to_one_of_its_own_that_can_be_written(tmp_path, name):
    short = name_with_suffix(name, ".safetensors", tmp_path)
    (tmp_path / short).write_bytes(b"")
    assert len(os.fsencode(short)) <= 255
    assert short[:40] == name[:40]
    assert short.endswith(".safetensors")
    assert name_with_suffix(name, ".safetensors", tmp_path) == short
    others = {name_with_suffix(name[:-1] + letter, ".safetensors", tmp_path) for letter in "123"} | {short}
    assert len(others) == 4


def test_a_shortened_name_keeps_its_ending_and_whole_letters(tmp_path):
    short = name_with_suffix("走" * 83 + ".mp4", ".npz", tmp_path)
    assert short.startswith("走走")
    assert short.endswith(".mp4.npz")
    assert short.partition("~")[0].strip("走") == ""


@pytest.mark.posix
def test_names_that_are_no_text_are_shortened_too(tmp_path):
    name = os.fsdecode(b"\xff" * 250)
    assert len(os.fsencode(name_with_suffix(name, ".npz", tmp_path))) <= 255


def test_a_folder_that_takes_less_is_asked(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "pathconf", lambda folder, name: 143, raising=False)
    assert len(os.fsencode(name_with_suffix("x" * 200, ".npz", tmp_path))) <= 143


@pytest.mark.parametrize("stem", ["x" * 250, "走" * 83, "é" * 125])
@pytest.mark.parametrize("ending", [".flo", ".npz"])
def test_what_is_written_whole_may_have_the_longest_name_there_is(tmp_path, stem, ending):
    flow = np.ones((2, 3, 2), np.float32)
    write_flow(tmp_path / f"{stem}{ending}", flow)
    assert (read_flow(tmp_path / f"{stem}{ending}").flow == flow).all()
    save_picture(Image.new("RGB", (2, 2)), tmp_path / f"{stem}.png")
    assert {path.name for path in tmp_path.iterdir()} == {f"{stem}{ending}", f"{stem}.png"}


def test_unfinished_file_has_no_extension(tmp_path):
    with whole_file(tmp_path / ("x" * 251 + ".mp4")) as beside:
        beside.write_bytes(b"x")
        assert not [*tmp_path.rglob("*.mp4")]
    assert [path.suffix for path in tmp_path.iterdir()] == [".mp4"]


@pytest.mark.parametrize("name", ["走" * 200, "é" * 130, "x" * 300, "day/clip 走走"])
def test_pictures_of_items_have_names_that_fit(tmp_path, name):
    file = picture_file(tmp_path, 7, name)
    file.write_bytes(b"")
    assert file.name.startswith("000007_")
    assert file.suffix == ".png"


def test_a_name_that_is_no_utf8_comes_back_from_a_json_record(tmp_path):
    record = {"sources": ["caf\udce9.mp4", "Straße.mp4"]}
    write_json(tmp_path / "record.json", record)
    assert read_json(tmp_path / "record.json", "") == record


@pytest.mark.parametrize("fails", [None, "writing", "renaming"])
def test_a_folder_is_replaced_whole_or_stays_as_it_was(tmp_path, monkeypatch, fails):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    def replace():
        with whole_folder(tmp_path / "out") as folder:
            (folder / "new").touch()
            if fails == "writing":
                full()

    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "old").touch()
    if fails == "renaming":
        monkeypatch.setattr(Path, "replace", full)
    with pytest.raises(DiskFullError, match="MiB free") if fails else nullcontext():
        replace()
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["old" if fails else "new", "out"]


def test_only_unfinished_files_and_folders_are_removed_as_leftovers(tmp_path):
    (tmp_path / ".export.0a1b2c3d.partial").mkdir()
    for name in (".export.0a1b2c3d.partial/weights", ".run.0a1b2c3d.partial.json", "mine.partial", ".hidden"):
        (tmp_path / name).touch()
    remove_partials(tmp_path, older_than=60)
    assert len([*tmp_path.iterdir()]) == 4
    remove_partials(tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == [".hidden", "mine.partial"]


def test_a_request_is_compared_with_a_record_as_json_would_store_it():
    assert changes({"tile": [32, 32], "head": {"width": 8}}, {"tile": (32, 32), "head": {"width": 8}}) == ""
    assert changes({"head": {"width": 8}, "gone": 1}, {"head": {"width": 9}}) == (
        "head.width was 8, now 9; gone was 1, now None"
    )
    assert changes({}, dict.fromkeys("abcdefghij", 1)).endswith("h was None, now 1 and 2 more")
