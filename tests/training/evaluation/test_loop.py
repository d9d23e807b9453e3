"""Tests of an evaluation's output folder: reloading results and reporting damaged files."""

import json

import pytest

from midway_hub._utils.files.json import DamagedFileError
from midway_hub.training.evaluation.loop import EvaluationRecord


def opened(folder):
    return EvaluationRecord(folder, "per_pair.jsonl", protocol={"data": "x"}, methods={"zero": {"name": "zero"}})


@pytest.fixture
def folder(tmp_path):
    opened(tmp_path / "results").add("zero", 0, epe=1.5)
    return tmp_path / "results"


def test_results_are_reloaded(folder):
    assert opened(folder)["zero", 0]["epe"] == 1.5


@pytest.mark.parametrize(
    ("content", "seen"),
    [
        (b"", "it is empty"),
        (b"\0" * 30, "30 bytes."),
        (b"[1]", "a list instead of a mapping"),
        (b'{"protocol": {}}', "no 'measured'"),
        (b'{"protocol": {}, "measured": []}', "a list instead of a mapping"),
        (b'{"protocol": "\xff"}', "UTF-8 at byte 14"),
    ],
)
def test_damaged_configuration_is_reported(folder, content, seen):
    (folder / "configuration.json").write_bytes(content)
    with pytest.raises(DamagedFileError, match=rf"configuration\.json is damaged: .*{seen}; remove the folder"):
        opened(folder)


@pytest.mark.parametrize("line", ["\0\0\0", "[]", '{"index": 3}', "{"])
def test_damaged_line_is_reported_by_number(folder, line):
    items = folder / "per_pair.jsonl"
    items.write_text(items.read_text() + line + "\n" + json.dumps({"measured": "zero", "index": 2}) + "\n")
    with pytest.raises(DamagedFileError, match=r"per_pair\.jsonl is damaged: line 2"):
        opened(folder)
