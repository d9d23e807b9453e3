from pathlib import Path

import pytest

from midway_hub.media.outputs import check_places, replaced_inputs


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.png").write_text("input")


def test_input_is_recognised_in_any_spelling(tmp_path):
    Path("below").mkdir()
    for output in (tmp_path / "a.png", Path("below/../a.png")):
        with pytest.raises(ValueError, match=r"a\.png"):
            check_places(["a.png"], [output])


def test_other_case_counts_only_for_the_same_file():
    if not Path("A.PNG").exists():
        Path("A.PNG").write_text("another file")
        assert replaced_inputs(["a.png"], ["A.PNG"]) == []
        Path("A.PNG").unlink()
        Path("A.PNG").hardlink_to("a.png")  # as a file system that ignores case shows it
    assert replaced_inputs(["a.png"], ["A.PNG"]) == [Path("A.PNG")]


def test_inputs_are_not_listed_for_new_outputs():
    inputs = iter(["a.png"])
    check_places(inputs, ["new.png", None])
    assert [*inputs] == ["a.png"]
