"""The notebooks in `examples/`: they run from top to bottom, and what is stored in them is what they show."""

import json
import runpy

import pytest
from locations import ROOT

EXAMPLES = ROOT / "examples"
NOTEBOOKS = sorted(path.stem for path in EXAMPLES.glob("*.ipynb"))
SOON_DONE = "features"


def kinds(notebook) -> list[list[str]]:
    """What every cell shows: text, a picture, or nothing."""
    cells = [cell for cell in notebook["cells"] if cell["cell_type"] == "code"]
    return [[output["output_type"], *output.get("data", {})] for cell in cells for output in cell["outputs"]]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.whole if name == SOON_DONE else pytest.mark.slow)
        for name in NOTEBOOKS
        if name != "lesson"  # which has tests of its own
    ],
)
def test_a_notebook_runs_and_shows_what_is_stored(name):
    path = EXAMPLES / f"{name}.ipynb"
    stored = json.loads(path.read_text(encoding="utf-8"))
    assert any("image/jpeg" in shown for shown in kinds(stored)) or name == "pretrain"
    assert kinds(runpy.run_path(str(EXAMPLES / "run.py"))["run"](path)) == kinds(stored)


def test_every_notebook_is_on_the_examples_page_and_on_the_site():
    page, site = ((ROOT / file).read_text() for file in ("examples/README.md", "docs/site/mkdocs.yml"))
    assert all(f"({name}.ipynb)" in page and f"examples/{name}.ipynb" in site for name in NOTEBOOKS)
