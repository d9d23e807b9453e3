from pathlib import Path

import pytest

from midway_hub.inference.core.file_guards import keeping_user_files, model_files


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


def write(text):
    with keeping_user_files(Path("out.csv"), None):
        Path("out.csv").write_text(text)


def backups():
    return [path.read_text() for path in sorted(Path("out.csv.replaced").glob("*/out.csv"))]


def test_user_file_is_moved_aside(caplog):
    Path("out.csv").write_text("the user's")
    write("first")
    assert (Path("out.csv").read_text(), backups()) == ("first", ["the user's"])
    assert "out.csv.replaced" in caplog.text


def test_move_is_announced_before_the_work(caplog):
    Path("out.csv").write_text("the user's")
    with keeping_user_files(Path("out.csv")):
        assert str(Path("out.csv.replaced/1/out.csv")) in caplog.text


def test_reruns_leave_no_copies():
    for text in ("first", "second", "third"):
        write(text)
    assert not Path("out.csv.replaced").exists()


def test_edited_output_is_moved_aside():
    write("first")
    Path("out.csv").write_text("First")
    write("second")
    assert backups() == ["First"]


def test_file_that_was_not_written_stays_the_users():
    Path("out.csv").write_text("the user's")
    with keeping_user_files(Path("out.csv")):
        pass
    with pytest.raises(KeyError), keeping_user_files(Path("out.csv")):
        raise KeyError
    assert (Path("out.csv").read_text(), backups()) == ("the user's", [])
    write("first")
    assert backups() == ["the user's"]


def test_without_a_cache_only_equal_files_are_replaced():
    Path("cache").write_text("not a folder")
    for text in ("first", "first", "second"):
        write(text)
    assert backups() == ["first"]


@pytest.mark.parametrize("name", ["net", "transformers:net", "timm:local-dir:net"])
def test_model_files_are_weights_and_settings(name):
    read = {Path("net", each) for each in ("config.json", "preprocessor_config.json", "model-1-of-2.safetensors")}
    Path("net").mkdir()
    for path in (*read, Path("net/tracks.json")):
        path.touch()
    assert set(model_files(name, None)) == read
