import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import pytest
from conftest import ROOT

from midway_hub import registry
from midway_hub.models.heads import base as heads
from midway_hub.training.data.flow import FLOW_DATASETS
from midway_hub.training.data.flow import registry as datasets
from midway_hub.training.methods import METHODS

PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "SECURITY.md", *sorted((ROOT / "docs").glob("*.md"))]


RUNS_LONG = {"checkpoints.md", "data.md", "training.md"}


def blocks_of(page: Path) -> list[tuple[str, str]]:
    """What of a page is to be run, in order: `python`, and what is marked `bash run`."""
    return re.findall(r"^```(python|bash run)\n(.*?)^```", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def python_blocks(page: Path) -> list[str]:
    return [code for language, code in blocks_of(page) if language == "python"]


@pytest.fixture
def nothing_registered_stays():
    """Pages show how to register things; other tests are not to see these."""
    heads.head_classes("flow")  # imports the built-in heads, which must stay
    with ExitStack() as stack:
        for known in (METHODS, FLOW_DATASETS, datasets._SETS, registry._ENTRIES, heads._registry["flow"]):
            stack.enter_context(patch.dict(known))
        yield


@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=pytest.mark.slow if page.name in RUNS_LONG else pytest.mark.whole, id=page.name)
        for page in PAGES
        if blocks_of(page)
    ],
)
def test_the_code_on_the_page_runs(page, tmp_path, monkeypatch, nothing_registered_stays):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    names: dict = {}
    for language, code in blocks_of(page):
        if language == "python":
            exec(compile(code, page.name, "exec"), names)
        else:
            done = subprocess.run(["bash", "-e", "-c", code], capture_output=True, text=True, check=False)
            assert done.returncode == 0, f"{code}\n{done.stdout}\n{done.stderr}"


def test_every_block_of_the_guide_is_one_that_runs():
    guide = ROOT / "docs" / "guide.md"
    assert guide.read_text().count("```") == 2 * len(blocks_of(guide))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_to_files_lead_somewhere(page):
    links = [link for link in re.findall(r"\]\(([^)]+)\)", page.read_text(encoding="utf-8")) if "://" not in link]
    for file, _, heading in (link.partition("#") for link in links):
        target = page.parent / file if file else page
        assert target.exists()
        assert not heading or heading in headings_of(target)


def headings_of(page):
    """The names under which a page's headings are linked to: lower case, blanks as dashes, other signs left out."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), flags=re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_shapes_named_in_the_readme_are_those_it_prints(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    block = python_blocks(ROOT / "README.md")[0]
    exec(compile(block, "README.md", "exec"), {})
    printed = re.findall(r"torch.Size\(\[([\d, ]+)\]\)", capsys.readouterr().out)
    named = re.findall(r"print\(.*?# \(([\d, ]+)\)", block)
    assert printed == named
