"""The `init` command, which saves the untrained network of a recipe."""

import re

import pytest
import torch
from commands import run_training
from safetensors.torch import load_file
from typer.testing import Result

from midway_hub import MidwayNetwork
from midway_hub.checkpoints.verify import verify
from midway_hub.registry import get_entry, weights_folder
from midway_hub.training.recipes import list_recipes, load_recipe
from midway_hub.training.runs.chain import initialise


def command(*arguments: str) -> Result:
    return run_training(*arguments)


@pytest.mark.whole
def test_init_matches_bundled_tensor_layout(tmp_path):
    ran = command("init", "pico_untrained", "-o", str(tmp_path / "made"))
    assert ran.exit_code == 0, ran.stderr
    assert "7.41 M parameters, torch.float16, untrained" in ran.stdout
    bundled = load_file(str(weights_folder() / "midway_pico_untrained" / "model.safetensors"))
    made = load_file(tmp_path / "made" / "model.safetensors")
    assert made.keys() == bundled.keys()
    assert all(value.shape == bundled[key].shape and value.dtype == bundled[key].dtype for key, value in made.items())
    assert all(check.passed for check in verify(tmp_path / "made"))


def test_bundled_weights_leave_room_for_heads():
    size = (weights_folder() / "midway_pico_untrained" / "model.safetensors").stat().st_size
    assert size <= 15 * 2**20


def test_every_recipe_names_a_registered_checkpoint():
    for name in list_recipes("init"):
        assert get_entry(load_recipe(name)["model"])


def test_untrained_checkpoint_matches_registry(tmp_path):
    net = MidwayNetwork.from_pretrained("midway_pico_untrained")
    for name, value in get_entry("midway_pico_untrained").architecture.items():
        assert getattr(net.config, name) == value


def test_unknown_recipe_points_to_the_list(tmp_path):
    ran = command("init", "pico", "-o", str(tmp_path / "made"))
    assert ran.exit_code == 1
    assert "unknown recipe 'pico'" in ran.stderr
    assert "midway_hub.training recipes" in ran.stderr
    with pytest.raises(ValueError, match=r"unknown recipe '\.\./x'"):
        load_recipe("../x")


@pytest.mark.whole
def test_init_from_pretraining_recipe_is_reproducible(tmp_path):
    nets = [initialise("smoke", tmp_path / str(number)) for number in range(2)]
    first, second = (load_file(tmp_path / str(number) / "model.safetensors") for number in range(2))
    assert nets[0].config.embed_dim == 48
    assert all((value == second[name]).all() for name, value in first.items())
    assert all(check.passed for check in verify(tmp_path / "0"))


@pytest.mark.whole
def test_minimal_recipe_uses_defaults(tmp_path):
    (tmp_path / "mine.yaml").write_text("kind: init\nmodel: midway_pico_untrained\n")
    assert initialise(str(tmp_path / "mine.yaml"), tmp_path / "made").dtype == torch.float32


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("kind: init\n", "model: missing"),
        ("kind: init\nmodel: midway_pico_untrained\nsede: 1\n", "'seed'"),
        ("kind: init\nmodel: midway_pico_untrained\ndtype: int8\n", "dtype: "),
        ("kind: flow\nbase: flow_synthetic_small\n", r"'flow'.*trained weights"),
    ],
)
def test_invalid_init_recipe_is_explained(tmp_path, text, wanted):
    (tmp_path / "mine.yaml").write_text(text)
    with pytest.raises(ValueError, match=wanted):
        initialise(str(tmp_path / "mine.yaml"), tmp_path / "made")
    assert not (tmp_path / "made").exists()


def test_non_empty_folder_is_not_overwritten(tmp_path):
    (tmp_path / "mine").write_text("mine")
    ran = command("init", "pico_untrained", "-o", str(tmp_path))
    assert ran.exit_code == 1
    assert re.search(r"not empty.*another folder", ran.stderr)
    assert [path.name for path in tmp_path.iterdir()] == ["mine"]
