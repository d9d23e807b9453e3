"""The documentation as a site: strict, whole, and with nothing fetched from elsewhere."""

import importlib
import inspect
import re
import runpy
import subprocess
import sys

import pytest
from locations import ROOT

HOOKS = ROOT / "docs" / "site" / "hooks.py"
REFERENCE = runpy.run_path(str(HOOKS))["REFERENCE"]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "-f", "docs/site/mkdocs.yml", "-d", str(folder)]
    built = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr
    return folder


@pytest.mark.slow
def test_every_page_is_there_and_fetches_nothing(site):
    pages = [page.relative_to(ROOT).with_suffix(".html") for page in (ROOT / "docs").glob("*.md")]
    assert all((site / page).is_file() for page in pages)
    for page in site.rglob("*.html"):
        fetched = re.findall(r"<(?:script|link|img)[^>]+(?:src|href)=\"?(https?://[^\s\">]+)", page.read_text())
        assert not fetched, page


@pytest.mark.slow
def test_the_reference_shows_signatures_and_examples(site):
    page = (site / "reference" / "the_network.html").read_text()
    assert 'id="midway_hub.MidwayNetwork.infer_motion"' in page
    text = re.sub(r"<[^>]+>", "", page)
    assert "infer_motion(source" in text.replace("\n", "").replace(" ", "")
    assert "MidwayNetwork.from_pretrained" in text


@pytest.mark.slow
def test_the_reference_has_the_tasks(site):
    tasks = (site / "reference" / "tasks.html").read_text()
    assert all(f'id="midway_hub.{name}"' in tasks for name in ("flow", "segment", "track", "embed", "motion"))
    actions = (site / "reference" / "actions.html").read_text()
    assert all(f'id="midway_hub.{name}"' in actions for name in ("classify", "embed_clip"))
    fitting = (site / "reference" / "fitting_a_segmentation_head.html").read_text()
    assert 'id="midway_hub.segmentation.fit_examples"' in fitting


def public(name):
    """The object of a name, and of a module what it defines for others."""
    module, _, last = name.rpartition(".")
    try:
        found = importlib.import_module(name)
    except ModuleNotFoundError:
        found = getattr(importlib.import_module(module), last)
    yield name, found
    if inspect.ismodule(found):
        for inner, value in vars(found).items():
            if not inner.startswith("_") and getattr(value, "__module__", None) == name:
                yield f"{name}.{inner}", value


@pytest.mark.whole
@pytest.mark.parametrize("name", [name for names in REFERENCE.values() for name in names])
def test_what_the_reference_names_is_documented(name):
    for path, found in public(name):
        assert inspect.getdoc(found), path
        if inspect.isclass(found):
            for method, value in vars(found).items():
                if inspect.isfunction(value) and not method.startswith("_"):
                    assert inspect.getdoc(getattr(found, method)), f"{path}.{method}"
