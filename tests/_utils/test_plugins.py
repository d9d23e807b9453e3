"""Modules of others that add to the package, as `docs/extending.md` has them."""

import os
import subprocess
import sys

import pytest
from doc_pages import python_blocks
from hub_client import unregister
from locations import ROOT
from processes import run_python

from midway_hub import list_models
from midway_hub.registry import get_entry, register_checkpoint
from midway_hub.training.data.flow import FLOW_DATASETS, FlowSet, register_flow_dataset
from midway_hub.training.data.flow import registry as datasets

*_, METHOD, _, DATA_SET, CHECKPOINT = python_blocks(ROOT / "docs" / "extending.md")


def training(folder, *arguments, plugins):
    environment = {"MIDWAY_HUB_PLUGINS": plugins, "COLUMNS": "200"}
    return run_python("-m", "midway_hub.training", *arguments, cwd=folder, env=environment)


@pytest.mark.whole
def test_the_command_line_knows_a_data_set_and_a_method_of_ones_own(tmp_path):
    (tmp_path / "my_flow.py").write_text(DATA_SET)
    (tmp_path / "my_method.py").write_text(METHOD)
    (tmp_path / "mine.yaml").write_text("recipe: small/worlds\nsteps: 1\nmethod: {name: middle}\n")
    listed = training(tmp_path, "datasets", plugins="my_flow, my_method")
    assert "shifted/train" in listed.stdout, listed.stderr
    planned = training(tmp_path, "pretrain", "mine.yaml", "--dry-run", plugins="my_method")
    assert planned.returncode == 0, planned.stdout + planned.stderr


@pytest.mark.whole
def test_doors_to_training_leave_every_word_as_it_is():
    said = run_python("-m", "midway_hub.cli", "pack", "-o", "packed", "--", "-clip.mp4")
    assert said.returncode == 1
    assert "-clip.mp4" in said.stderr
    assert "No such option" not in said.stderr


def test_a_plugin_that_cannot_be_imported_is_named(tmp_path):
    (tmp_path / "broken.py").write_text("raise ValueError('no good')")
    command = [sys.executable, "-m", "midway_hub.training", "datasets"]  # ends before it imports torch
    environment = {**os.environ, "MIDWAY_HUB_PLUGINS": "broken", "COLUMNS": "200"}
    said = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert said.returncode == 1
    assert "broken (from MIDWAY_HUB_PLUGINS) cannot be imported: no good" in said.stderr


def test_a_name_is_given_once(request):
    request.addfinalizer(unregister)
    names: dict = {}
    exec(CHECKPOINT, names)
    exec(CHECKPOINT, names)  # importing a module twice does no harm
    assert get_entry("midway_vits_kitchen").repo_id == "you/midway-vits-kitchen"
    assert list_models("*kitchen*") == ["midway_vits_kitchen"]
    entry = get_entry("midway_vits_bdd100k")
    with pytest.raises(ValueError, match="'midway_pico' is already registered"):
        register_checkpoint(type(entry)("midway_pico", "Mine.", ("features",), {}, repo_id="you/it"))
    with pytest.raises(ValueError, match="repo_id"):
        register_checkpoint(type(entry)("mine", "Mine.", ("features",), {}))
    with pytest.raises(ValueError, match="'middlebury/train' is already registered"):
        register_flow_dataset("middlebury/train", FlowSet("Mine", "anywhere", lambda root: ()))
    assert set(FLOW_DATASETS) == set(datasets._SETS)
