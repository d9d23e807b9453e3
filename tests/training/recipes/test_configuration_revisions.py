"""Runs that began with an earlier version of their recipe."""

import pytest

from midway_hub._utils.files import flatten
from midway_hub.training.configuration.text import dump_yaml
from midway_hub.training.recipes import list_recipes, read_recipe
from midway_hub.training.runs.pretraining import Pretraining
from midway_hub.training.runs.pretraining_config import load_config

REVISIONS = [
    ("validation.held_out", 0.0, 0.2),
    ("method.base_lr", 1e-4, 5e-4),
    ("method.teacher_momentum", 0.996, 0.99),
]


def resumed(folder, stored, requested):
    (folder / "config.yaml").write_text(dump_yaml(stored.to_dict()), encoding="utf-8")
    return Pretraining(requested, folder).config


@pytest.mark.parametrize(("key", "old", "new"), REVISIONS)
def test_same_command_resumes(key, old, new, tmp_path):
    recipes = [name for name in list_recipes("pretrain") if flatten(read_recipe(name)).get(key) == new]
    data = ["data.source=videos", "data.path=."]
    stored = load_config(recipes[0], [*data, f"{key}={'null' if old is None else old}"])
    assert resumed(tmp_path, stored, load_config(recipes[0], data)) == stored


def test_override_is_not_taken_for_a_revision(tmp_path):
    requested = load_config("smoke", ["validation.held_out=0.2"])
    assert resumed(tmp_path, load_config("smoke"), requested) == requested


@pytest.mark.parametrize(
    ("key", "old", "new"), [*REVISIONS, ("method.initial.patch_embedding", "normal", "convolution")]
)
def test_typed_value_is_never_replaced(key, old, new, tmp_path):
    stored = load_config("continue", ["data.path=.", f"{key}={old}"])
    nested = new
    for name in reversed(key.split(".")):
        nested = {name: nested}
    (tmp_path / "mine.yaml").write_text(dump_yaml({"base": "continue", **nested}), encoding="utf-8")

    for requested in (
        load_config("continue", ["data.path=.", f"{key}={new}"]),
        load_config(tmp_path / "mine.yaml", ["data.path=."]),
    ):
        assert flatten(resumed(tmp_path, stored, requested).to_dict())[key] == new
