"""The snippets of the documentation run: Python blocks and blocks marked `bash run`, in this process, on tiny files."""

import re
import runpy
import shutil
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from commands import invoke
from doc_pages import DOCS, PAGES, Block, blocks_of, commands_of, write_example_datasets, write_example_files
from locations import ROOT
from PIL import Image

from midway_hub import MidwayNetwork, registry
from midway_hub.cli import app
from midway_hub.models.heads import base as heads
from midway_hub.training.data.flow import FLOW_DATASETS
from midway_hub.training.data.flow import registry as datasets
from midway_hub.training.methods import all_methods

WALKTHROUGHS = {"extending.md", "training.md", "finetuning.md", "data.md", "datasets.md"}
"""Pages whose blocks build on each other. On all others, each block must run by itself."""
OWN_TESTS = {"paper.md", "network.md", "public_datasets.md"}
SLOW = {"training.md", "finetuning.md", "data.md", "evaluation.md"}

README_SNIPPETS = [block for block in blocks_of(ROOT / "README.md") if block.language == "python"]
(README_EXTRACTION,) = (block for block in blocks_of(ROOT / "README.md") if block.language == "bash run")
ONNX_SNIPPET = blocks_of(DOCS / "deployment.md")[1]  # tests/export/test_parts.py exports its file, and runs it

TWO_STEPS = ["steps=2", "data.workers=0"]
SHORTENED = {
    "midway-hub fit-video": ["--frames", "3", "--size", "48", "--steps", "4"],
    "midway-hub segment-motion": ["--size", "56"],
    "midway-hub propagate": ["--size", "112"],
    "midway-hub track": ["--size", "96"],
    "midway-hub segment": ["--size", "56"],
    "midway-hub classify": ["--size", "56"],
    "midway-hub embed": ["--size", "56"],
    "midway-hub features": ["--size", "56"],
    "midway-hub index": ["--size", "56"],
    "midway-hub motion": ["--size", "56"],
    "midway-hub pca": ["--size", "56"],
    "midway-hub trajectories": ["--size", "56"],
    "midway-hub demo": ["--frames", "2", "--model", "midway_pico_flow_v3"],  # test_demo.py runs the default model
    "midway-hub train segment-motion": ["steps=2", "data.size=[56,98]"],
    "midway-hub train pretrain": TWO_STEPS,
    "midway-hub train flow": [*TWO_STEPS, "data.batch_size=1"],
    "midway-hub train segmentation": [
        *TWO_STEPS,
        "data.batch_size=2",
        "data.pipeline={scale: [96, 96], crop: [56, 56]}",
    ],
}
"""Arguments that are added to slow commands."""
LONG_TRAINING, SHORT_TRAINING = "num_samples=300 * 32", "num_samples=2 * 32"  # of the example in datasets.md


def cases():
    for page in PAGES:
        mark = pytest.mark.slow if page.name in SLOW else pytest.mark.whole
        blocks = [] if page.name in OWN_TESTS else blocks_of(page)
        if page.name in WALKTHROUGHS:
            yield pytest.param(blocks, marks=mark, id=page.stem)
            continue
        for block in blocks:
            if block.runs and block not in (*README_SNIPPETS, README_EXTRACTION, ONNX_SNIPPET):
                marks = [mark, pytest.mark.portable] if page.name == "guide.md" else mark
                yield pytest.param([block], marks=marks, id=f"{page.stem}: {block.heading} ({block.language})")


@pytest.fixture(scope="module")
def example_files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("examples")
    write_example_files(folder)
    return folder


@pytest.fixture
def folder(example_files, tmp_path, monkeypatch):
    """A working directory with the example files. torch.hub loads this clone, and registrations are undone."""
    monkeypatch.chdir(shutil.copytree(example_files, tmp_path / "mes vidéos"))
    load = partial(torch.hub.load, str(ROOT), source="local")
    monkeypatch.setattr(torch.hub, "load", lambda repository, *args, **kwargs: load(*args, **kwargs))
    heads.head_classes("flow")  # imports the built-in heads, which must stay registered
    with ExitStack() as stack:
        for known in (all_methods(), FLOW_DATASETS, datasets._SETS, registry.lookup.ENTRIES, heads._registry["flow"]):
            stack.enter_context(patch.dict(known))
        yield Path.cwd()


def run_command(words: list[str]) -> None:
    assert words[0] == "midway-hub"
    name = " ".join(words[: 3 if words[1] == "train" else 2])
    result = invoke(app, *words[1:], *SHORTENED.get(name, []))
    assert result.exit_code == 0, f"{words}\n{result.output}\n{result.exception!r}"


def run_block(block: Block, names: dict) -> None:
    if block.language == "python":
        exec(compile(block.code.replace(LONG_TRAINING, SHORT_TRAINING), block.page.name, "exec"), names)
    elif block.language == "bash run":
        for words in commands_of(block.code):
            run_command(words)
    elif file := re.match(r"# (\w+\.yaml)\n", block.code):
        Path(file[1]).write_text(block.code)


@pytest.mark.parametrize("blocks", list(cases()))
def test_a_snippet_runs(blocks, folder):
    if blocks[0].page.name in WALKTHROUGHS:
        write_example_datasets(folder)
    names: dict = {}
    for block in blocks:
        run_block(block, names)


@pytest.mark.whole
def test_readme_shows_what_its_script_draws(tmp_path):
    runpy.run_path(shutil.copy(DOCS / "pictures/overview.py", tmp_path))
    with Image.open(tmp_path / "overview.gif") as written, Image.open(DOCS / "pictures/overview.gif") as shown:
        assert (written.size, written.n_frames) == (shown.size, shown.n_frames)
        for number in (0, shown.n_frames - 1):
            written.seek(number)
            shown.seek(number)
            assert np.abs(np.array(written.convert("RGB"), int) - np.array(shown.convert("RGB"))).mean() < 4


@pytest.mark.whole
@pytest.mark.portable
@pytest.mark.parametrize("block", README_SNIPPETS, ids=["network", "dataset", "tasks"])
def test_readme_states_the_shapes(block, folder):
    if "FeatureDataset" in block.code:
        run_block(README_EXTRACTION, {})
    code, calls = re.subn(r"(?m)^((?:mh\.|net\.|batch\[).+?) +# (\(.+?\)).*", r"assert \1.shape == \2", block.code)
    assert calls >= 2
    exec(code, {"H": 272, "W": 640, "N": 40})  # a grid of 10 by 4 points


@pytest.mark.whole
@pytest.mark.filterwarnings("ignore:Training the encoder")
def test_network_page_shows_the_outputs(folder, capsys):
    blocks = blocks_of(DOCS / "network.md")
    names: dict = {}
    for code, output in zip(blocks[::2], blocks[1::2], strict=True):
        run_block(code, names)
        assert capsys.readouterr().out.strip() == output.code.strip(), code.heading


@pytest.mark.whole
@pytest.mark.parametrize("name", ["midway_dinov2_v3", "midway_dino_s16", "midway_pico_flow_v3", "midway_vits_bdd100k"])
def test_card_calls_its_model(name, folder):
    from midway_hub.models.storage.untrained import untrained_network

    (block,) = (block for block in blocks_of(ROOT / f"model_cards/{name}.md") if block.heading == "Usage")
    entry = registry.get_entry(name)
    net = MidwayNetwork.from_pretrained(name) if entry.bundled or entry.base else untrained_network(entry).eval()
    code, calls = re.subn(r"(?m)^(net\..+?) +# (\(.+?\)).*", r"assert \1.shape == \2", block.code)
    assert calls
    with torch.no_grad():
        exec(code, {"net": net})


def test_page_shows_the_example_of_training_on_features():
    _, code = (ROOT / "examples/train_on_features.py").read_text(encoding="utf-8").split('"""\n\n', 1)
    assert code.strip() in [block.code.strip() for block in blocks_of(DOCS / "datasets.md")]


def test_every_snippet_of_the_guide_is_run():
    assert {block.language for block in blocks_of(DOCS / "guide.md")} == {"python", "bash run"}


@pytest.mark.whole
def test_the_guide_makes_all_files_that_its_snippets_read(example_files, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(ROOT / "examples/make_files.py"))
    made, supplied = ({path.relative_to(root) for path in root.rglob("*")} for root in (tmp_path, example_files))
    assert made >= supplied
