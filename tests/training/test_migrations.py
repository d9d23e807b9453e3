"""Runs and recipes of earlier releases open, and resume as they began."""

import hashlib
import json
import tarfile

import pytest
import torch
from locations import SHARED
from safetensors.torch import save_file
from training_runs import command

from midway_hub._utils.files.changes import flatten
from midway_hub.models.motion_segmenter import MotionSegmenter, MotionSegmenterConfig
from midway_hub.training import migrations
from midway_hub.training.configuration.text import ConfigError, dump_yaml, overridden
from midway_hub.training.recipes import list_recipes, read_recipe
from midway_hub.training.runs.pretraining import Pretraining
from midway_hub.training.runs.pretraining_config import load_config
from midway_hub.training.runs.run import kind, kind_of_run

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


def write_config(folder, values):
    (folder / "config.yaml").write_text(dump_yaml(values), encoding="utf-8")
    return folder / "config.yaml"


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        ("views.dense_colour", "views.dense_color", "false"),
        ("method.centre_momentum", "method.center_momentum", 0.5),
        ("data.world.textures.recolour", "data.world.textures.recolor", 0.25),
    ],
)
def test_renamed_keys_of_a_recipe(old, new, value, tmp_path):
    recipe = write_config(tmp_path, overridden({"base": "smoke", "recipe": "smoke"}, [f"{old}={value}"], None))
    assert load_config(recipe) == load_config("smoke", [f"{new}={value}"]) == load_config("smoke", [f"{old}={value}"])


def test_old_spelling_within_a_value_is_read():
    old, new = (load_config("smoke", [f"views.global_1={{blur: 0.5, {key}: 0.5}}"]) for key in ("solarise", "solarize"))
    assert old == new
    assert old.views.global_1.solarize == 0.5


def test_unknown_view_is_refused():
    with pytest.raises(ValueError, match="dense_sise"):
        load_config("smoke", ["views.dense_sise=32"])


def test_plugin_keeps_its_spelling():
    recipe = {"method": {"name": "mine", "centre_momentum": 0.5, "neighbours": 4}}
    assert migrations.upgrade_recipe(recipe) == recipe


@pytest.mark.parametrize(
    ("recipe", "removed", "key", "earlier"),
    [
        ("smoke", "method.initial.patch_embedding", "method.initial.patch_embedding", "normal"),
        ("small/dino", "method.initial", "method.initial.patch_embedding", "normal"),
        ("small/tdv", "method.motion.lr_scale", "method.motion.lr_scale", 1.0),
        ("small/dora", "compat", "compat.tracks_by_last_block", True),
    ],
)
def test_missing_key_keeps_the_earlier_behavior(recipe, removed, key, earlier, tmp_path):
    requested = load_config(recipe)
    values = overridden(requested.to_dict(), [f"~{removed}"], None)
    assert flatten(load_config(write_config(tmp_path, values)).to_dict())[key] == earlier
    assert flatten(Pretraining(requested, tmp_path).config.to_dict())[key] == earlier

    # A recipe, and a run of today's format, get today's default
    for newer in (overridden(values, ["~recipe"], None), migrations.with_format(values)):
        assert flatten(load_config(write_config(tmp_path, newer)).to_dict())[key] != earlier


def test_removed_settings(tmp_path, monkeypatch):
    monkeypatch.setattr(migrations, "REMOVED", {"data.harmless": ..., "data.constant": 3})
    recipe = write_config(tmp_path, {"base": "smoke", "data": {"harmless": 7, "constant": 3}})
    assert load_config(recipe).data == load_config("smoke").data
    with pytest.raises(ConfigError, match=r"data\.constant"):
        load_config(write_config(tmp_path, {"base": "smoke", "data": {"constant": 4}}))


def test_later_format_is_refused(tmp_path):
    write_config(tmp_path, {**load_config("smoke").to_dict(), "format": 99})
    with pytest.raises(ValueError, match="99"):
        Pretraining.load_stored(tmp_path)


@pytest.mark.skipif(not (SHARED / "stored").is_dir(), reason="needs the full archive of what earlier releases stored")
@pytest.mark.slow
def test_configurations_of_all_releases(tmp_path):
    with tarfile.open(SHARED / "stored/files.tar.xz") as archive:
        archive.extractall(tmp_path, (each for each in archive if each.name.endswith(".yaml")), filter="data")
    runs = [file.parent for file in tmp_path.glob("*/runs/*/config.yaml") if file.parent.name != "moving"]
    assert len(runs) > 60
    for run in runs:
        kind(kind_of_run(run)).load_stored(run)
    for recipe in tmp_path.glob("*/mine.yaml"):
        load_config(recipe)


ENCODER = {"image_size": 32, "patch_size": 8, "embed_dim": 16, "depth": 1, "num_heads": 2}


@pytest.fixture
def segmenter(tmp_path):
    """Return a segmenter, which `tmp_path / "run"` has as its checkpoint."""
    net = MotionSegmenter(MotionSegmenterConfig(vit=ENCODER, dim=16, heads=2, blocks=1))
    config = {"kind": "segment_motion", "recipe": "small/segment_motion", "steps": 2}
    checkpoint = tmp_path / "run/checkpoints/step_2"
    checkpoint.mkdir(parents=True)
    (tmp_path / "run/config.yaml").write_text(json.dumps(config))
    (tmp_path / "run/architecture.json").write_text(net.config.to_json_string(use_diff=False))

    weights = checkpoint / "network.safetensors"
    save_file(net.state_dict(prefix="model."), weights)
    entry = {"bytes": weights.stat().st_size, "sha256": hashlib.sha256(weights.read_bytes()).hexdigest()}
    (checkpoint / "manifest.json").write_text(json.dumps({"config": config, "files": {weights.name: entry}}))
    return net


def test_segmenter_is_exported(segmenter, tmp_path):
    code, _, err = command("export", tmp_path / "run", "-o", tmp_path / "export")
    assert code == 0, err
    exported = MotionSegmenter.from_pretrained(tmp_path / "export")
    torch.testing.assert_close(exported.state_dict(), segmenter.state_dict(), rtol=0, atol=0)


def test_segmenter_is_not_resumed(segmenter, tmp_path):
    code, _, err = command("resume", tmp_path / "run")
    assert code == 1
    assert "guess_what_moves" in err
