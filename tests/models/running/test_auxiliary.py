"""Which point tracker and which flow between keyframes a network gets, and which checkpoint a call defaults to."""

import json

import numpy as np
import pytest
from commands import run_cli
from PIL import Image
from task_values import frames

import midway_hub as mh
from midway_hub import MidwayNetwork
from midway_hub.inference.core import models as loading
from midway_hub.inference.masks import flow_steps
from midway_hub.inference.objects import tracker as trackers
from midway_hub.models.running.auxiliary import auxiliary_of
from midway_hub.models.storage.identity import network_digest
from midway_hub.registry import DEFAULT_CHECKPOINT, FLOW_MODEL, RELEASES
from midway_hub.tracking.points import flow_tracker as flow_tracking
from midway_hub.tracking.points import online_tracker
from midway_hub.training.data.manifests import read_manifest
from midway_hub.training.runs.chain_config import read_chain

V2 = RELEASES["v2"]
V3 = RELEASES["v3"]

SMALL = {"size": 56, "progress": False}


def test_defaults_have_the_newest_networks():
    assert (V3.full_model, V3.flow_model) == (DEFAULT_CHECKPOINT, FLOW_MODEL)


@pytest.mark.parametrize(
    "name", [DEFAULT_CHECKPOINT, FLOW_MODEL, "midway_pico_fast"]
)  # the last carries FLOW_MODEL's head
def test_training_data_allow_commercial_use_and_derivatives(name):
    manifests = [str(each.prepared) for each in read_chain(name).inputs.values()]
    licences = {row["licence"] for manifest in manifests for row in read_manifest(manifest)}
    assert licences
    assert licences <= {
        "CC-BY-2.0",
        "CC-BY-SA-2.0",
        "CC-BY-4.0",
        "CC0-1.0",
        "Apache-2.0",
        "MIT",
        "no known restrictions",
    }


@pytest.mark.whole
def test_they_follow_the_flow_head(tmp_path):
    net = MidwayNetwork.from_pretrained("midway_pico_fast")
    assert auxiliary_of(net) == V2
    net.attach_head(V3.flow_head).save_pretrained(tmp_path)
    saved = MidwayNetwork.from_pretrained(tmp_path)
    assert auxiliary_of(saved) == V3
    assert auxiliary_of(saved.attach_head(V2.flow_head)) == V2
    saved.remove_head("flow")
    assert auxiliary_of(saved) == auxiliary_of(MidwayNetwork.from_pretrained("timm:test_vit@untrained")) == V3


def test_released_checkpoint_keeps_the_digest_that_folders_record():
    digest = network_digest(MidwayNetwork.from_pretrained(V2.flow_model))
    assert digest == "0d6d6080a69676b724a9700eb9a84bd8270216bfccaf1d2da4e2381bf9ee018f"


@pytest.mark.matrix(keep=1)
@pytest.mark.whole
@pytest.mark.parametrize(("model", "expected"), [(None, V3), ("midway_dinov2_v2", V2)])
def test_tasks_run_only_the_networks_of_their_checkpoint(monkeypatch, model, expected):
    used = []

    def record(module, name, read):
        function = getattr(module, name)
        monkeypatch.setattr(module, name, lambda *arguments: used.append(read(*arguments)) or function(*arguments))

    for module in (flow_steps, flow_tracking, loading):
        record(module, "pixel_flow", lambda device, auxiliary: auxiliary)
    record(online_tracker, "bundled_network", lambda device, auxiliary: auxiliary)
    record(trackers, "ObjectFlow", auxiliary_of)

    clip = frames(190, 195)
    mask = np.zeros(clip.shape[1:3], np.uint8)
    mask[40:100, 120:180] = 1
    tasks = {
        "segment": lambda: mh.segment(clip, model=model, keyframes=4, **SMALL),
        "track": lambda: mh.track(clip, [(150, 60)], model=model, **SMALL),
        "objects": lambda: mh.propagate(clip[:2], mask, model=model, tracker=True, **SMALL),
        "protocol": lambda: mh.propagate(clip, mask, model=model, protocol="dino", keyframes=4, **SMALL),
        "moving": lambda: mh.segment_motion(frames(190, 214), model=model, method="features", keyframes=4, **SMALL),
    }
    for name, task in tasks.items():
        used.clear()
        assert task().model == expected.full_model
        assert set(used) == {expected}, name


@pytest.mark.slow
@pytest.mark.parametrize(("own", "other"), [(V2.full_model, V3.full_model), (V3.full_model, V2.full_model)])
def test_saved_heads_and_their_folders_continue_with_their_model(tmp_path, monkeypatch, own, other):
    monkeypatch.chdir(tmp_path)
    Image.fromarray(frames(190, 191)[0, :56, :56]).save("a.png")
    MidwayNetwork.from_pretrained(own).save_head("segmentation", "head")

    def segment(*arguments):
        ran = run_cli("segment", "a.png", "--head", "head", *arguments, "--json")
        assert ran.exit_code == 0, ran.stderr
        facts = json.loads(ran.stdout)
        return facts["model"], facts["files"]

    assert segment("-o", "own") == (own, 1)
    assert segment("-o", "other", "-m", other) == (other, 1)
    assert segment("-o", "other") == (other, 0)


@pytest.mark.matrix(keep=1)
@pytest.mark.whole
@pytest.mark.parametrize("own", [V2.full_model, V3.full_model])
def test_a_resumed_folder_loads_only_its_own_model(tmp_path, monkeypatch, own):
    monkeypatch.chdir(tmp_path)
    Image.fromarray(frames(190, 191)[0, :56, :56]).save("a.png")
    assert run_cli("segment", "a.png", "-o", "out", "-m", own).exit_code == 0

    loaded, load = [], MidwayNetwork.from_pretrained
    monkeypatch.setattr(
        MidwayNetwork, "from_pretrained", lambda name, **rest: loaded.append(name) or load(name, **rest)
    )
    facts = json.loads(run_cli("segment", "a.png", "-o", "out", "--json").stdout)
    assert (facts["model"], facts["finished_before"], loaded) == (own, 1, [own])
