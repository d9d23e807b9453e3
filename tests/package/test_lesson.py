"""The lesson in `examples/`: it runs, draws what it says it draws, and its steps get better."""

import json

import pytest
import torch
from locations import ROOT
from PIL import Image

pytestmark = pytest.mark.whole  # every test runs whole commands or processes

LESSON = ROOT / "examples" / "lesson.ipynb"


def test_the_lesson_runs_and_its_steps_get_better():
    cells = [cell for cell in json.loads(LESSON.read_text(encoding="utf-8"))["cells"] if cell["cell_type"] == "code"]
    names: dict = {}
    for cell in cells:
        *lines, last = "".join(cell["source"]).splitlines(keepends=True)
        shown = any("image/jpeg" in output.get("data", {}) for output in cell["outputs"])
        exec(compile("".join([*lines, f"shown = {last}" if shown else last]), LESSON.name, "exec"), names)
        if shown:
            assert isinstance(names["shown"], Image.Image)
            assert len(names["shown"].getcolors(2**24)) > 10
    errors = {name: names["photometric_error"](flow) for name, flow in names["results"].items()}
    assert errors["arg max over all pairs"] > errors["within a window"] > errors["coarse to fine"]
    assert errors["coarse to fine"] > errors["after 8 updates"] > errors["full resolution"]
    assert torch.equal(names["results"]["zero flow"], torch.zeros(1, 2, 32, 56))


def test_its_outputs_are_stored():
    cells = json.loads(LESSON.read_text(encoding="utf-8"))["cells"]
    assert all(cell["outputs"] or "import" in "".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
