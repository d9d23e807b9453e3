"""The notebooks in `examples/`: they run from top to bottom, and what is stored in them is what they show."""

import base64
import io
import json
import re
import runpy

import numpy as np
import pytest
import torch
from locations import ROOT
from PIL import Image

EXAMPLES = ROOT / "examples"
NOTEBOOKS = sorted(path.stem for path in EXAMPLES.glob("*.ipynb"))
NUMBER = r"\d+(?:\.\d+)?"


def outputs_of(notebook):
    """Return all text that a notebook shows, and its images."""
    text, images = "", []
    for output in (output for cell in notebook["cells"] for output in cell.get("outputs", [])):
        data = output.get("data", {})
        if "image/jpeg" in data:
            images.append(np.asarray(Image.open(io.BytesIO(base64.b64decode("".join(data["image/jpeg"])))), float))
        elif output.get("name") != "stderr":  # a first download reports there
            text += "".join(output.get("text") or data.get("text/plain", ""))
    return text, images


@pytest.mark.slow
@pytest.mark.parametrize("name", NOTEBOOKS)
def test_stored_outputs_are_current(name):
    path = EXAMPLES / f"{name}.ipynb"
    stored_text, stored_images = outputs_of(json.loads(path.read_text(encoding="utf-8")))
    text, images = outputs_of(runpy.run_path(str(EXAMPLES / "run.py"))["run"](path))

    assert re.split(NUMBER, text) == re.split(NUMBER, stored_text)
    numbers, stored_numbers = (np.array(re.findall(NUMBER, each), float) for each in (text, stored_text))
    np.testing.assert_allclose(numbers, stored_numbers, rtol=0.02, atol=0.02)
    assert images
    for image, stored in zip(images, stored_images, strict=True):
        assert np.abs(image - stored).mean() < 3


def test_every_notebook_is_on_the_examples_page_and_on_the_site():
    page, site = ((ROOT / file).read_text() for file in ("examples/README.md", "docs/site/mkdocs.yml"))
    assert all(f"({name}.ipynb)" in page and f"examples/{name}.ipynb" in site for name in NOTEBOOKS)


@pytest.mark.whole
def test_planning_reaches_the_goal(capsys):
    with torch.enable_grad():  # restores the mode that the script sets
        runpy.run_path(str(EXAMPLES / "plan_by_rollouts.py"))
    remaining = json.loads(capsys.readouterr().out.rpartition(":")[2])
    assert max(map(abs, remaining)) <= 3
