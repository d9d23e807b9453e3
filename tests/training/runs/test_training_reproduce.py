"""A chain of runs makes one checkpoint, and continues where it was."""

import json
import os
import subprocess
import sys

import pytest
import torch
import yaml
from conftest import ROOT
from training_runs import command

from midway_hub import MidwayNetwork
from midway_hub.training.recipes import list_recipes
from midway_hub.training.recipes.configuration import ConfigError
from midway_hub.training.runs.chain import read_chain, reproduce

TINY = ("engine.checkpoint_every_steps=1", "data.workers=0", "data.world={size: [32, 32], textures: {tiles: 4}}")
CHAIN = {
    "kind": "chain",
    "stages": [
        {
            "name": "first",
            "kind": "pretrain",
            "recipe": "smoke",
            "scales": {"tiny": ["steps=2", *TINY, "views={global_size: 32, local_size: 16, dense_size: 32}"]},
        },
        {
            "name": "flow",
            "kind": "flow",
            "recipe": "flow_synthetic_small",
            "start": "first",
            "scales": {"tiny": ["steps=2", "data.batch_size=2", *TINY]},
        },
        {
            "name": "classes",
            "kind": "segmentation",
            "recipe": "segmentation_synthetic_small",
            "start": "flow",
            "scales": {"tiny": ["steps=2", "data.batch_size=2", *TINY]},
        },
    ],
}


@pytest.fixture
def chain(tmp_path):
    path = tmp_path / "tiny.yaml"
    path.write_text(yaml.safe_dump(CHAIN))
    return path


@pytest.mark.slow
def test_a_chain_ends_in_a_verified_network_with_both_heads(chain, tmp_path):
    code, _, err = command("reproduce", chain, "--scale", "tiny", "--out", tmp_path / "out")
    assert code == 0, err
    net = MidwayNetwork.from_pretrained(tmp_path / "out" / "export")
    assert net.has_flow_head
    assert net.has_segmentation_head
    assert f"reproduce {chain} --scale tiny" in (tmp_path / "out" / "export" / "README.md").read_text()
    again = command("reproduce", chain, "--scale", "tiny", "--out", tmp_path / "out")[1]
    assert again.count("kept") == 3
    made = (tmp_path / "out" / "classes" / "run.json").stat().st_mtime_ns
    assert json.loads((tmp_path / "out" / "classes" / "run.json").read_text())["state"] == "finished"
    assert (tmp_path / "out" / "classes" / "run.json").stat().st_mtime_ns == made
    flow = MidwayNetwork.from_pretrained(tmp_path / "out" / "flow" / "export").state_dict()
    kept = {name: value.half() for name, value in flow.items()}
    assert all(torch.equal(net.state_dict()[name].half(), value) for name, value in kept.items())


def test_an_unknown_scale_names_those_there_are(chain, tmp_path):
    code, _, err = command("reproduce", chain, "--scale", "huge", "--out", tmp_path / "out")
    assert code == 1
    assert "choose from: tiny" in err


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"start": "later"}, "starts from 'later'"),
        ({"kind": "cook"}, "pretrain, flow, segmentation"),
        ({"name": "export"}, "called 'export'"),
        ({"recipes": "x"}, "did you mean 'stages.0.recipe'"),
    ],
)
def test_a_chain_that_is_not_well_made_says_why(tmp_path, change, message):
    path = tmp_path / "chain.yaml"
    path.write_text(yaml.safe_dump({**CHAIN, "stages": [{**CHAIN["stages"][0], **change}]}))
    with pytest.raises(ConfigError, match=message):
        read_chain(str(path))


def test_every_chain_of_the_package_has_recipes_that_load_at_every_scale():
    from midway_hub.training.runs.run import kind

    for name in list_recipes("chain"):
        chain = read_chain(name)
        for stage in chain.stages:
            for scale in (None, *chain.scales()):
                kind(stage.kind).load(stage.recipe, stage.scales.get(scale or "", ()))


@pytest.mark.whole
def test_two_processes_go_through_a_chain_together(tmp_path):
    path, out = tmp_path / "two.yaml", tmp_path / "out"
    path.write_text(yaml.safe_dump({**CHAIN, "stages": CHAIN["stages"][:2]}))
    arguments = ["reproduce", path, "engine.devices=2", "--scale", "tiny", "--out", out]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
    line = [sys.executable, "-m", "midway_hub.training", *arguments]
    process = subprocess.run(line, env=environment, capture_output=True, text=True, timeout=600, check=False)
    assert process.returncode == 0, process.stderr[-3000:]
    assert "Traceback" not in process.stderr
    assert process.stdout.count("flow: finished") == process.stdout.count("load it with") == 1
    assert [json.loads((out / name / "run.json").read_text())["world_size"] for name in ("first", "flow")] == [2, 2]
    assert MidwayNetwork.from_pretrained(out / "export").has_flow_head


def test_a_single_process_stage_after_a_distributed_one_is_refused_before_training(tmp_path):
    first = {**CHAIN["stages"][0], "scales": {"tiny": ["engine.devices=2"]}}
    path = tmp_path / "chain.yaml"
    path.write_text(yaml.safe_dump({**CHAIN, "stages": [first, CHAIN["stages"][1]]}))
    with pytest.raises(ConfigError, match="first uses 2 processes and stage flow uses 1"):
        reproduce(read_chain(str(path)), tmp_path / "out", scale="tiny")
    assert not (tmp_path / "out").exists()
