"""The paper's recipes take the same step on any number of processes and passes, and so do runs that are resumed."""

import functools
import hashlib
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from tiny_networks import make_minimal_net
from training_runs import command, finish

from midway_hub.training.configuration.text import dump_yaml, read_yaml
from midway_hub.training.migrations import upgrade_engine_state

pytestmark = pytest.mark.whole

ENGINE = (
    "epochs=null steps=2 data.workers=0 engine.accelerator=cpu engine.precision=fp32 engine.log_every=1 "
    "engine.checkpoint_every_steps=1"
)
FINETUNING = (
    f"{ENGINE} start.weights={{data}}/net data.batch_size=8 evaluation.every_steps=0 evaluation.keep_best=null "
    "task.optimization.warmup_epochs=null task.optimization.warmup_steps=0"
)
LINEAR = (
    f"segmentation paper/segmentation_bdd_linear_vits {FINETUNING} data.dataset=folder data.root={{data}}/labelled "
    "data.options.classes=[a,b] data.pipeline.scale=[32,32] data.pipeline.crop=[32,32] task.head.dropout=0"
)
LINES = {
    "pretraining": (
        f"pretrain paper/bdd_vits {ENGINE} data.source=synthetic data.world.size=[48,48] data.world.textures.tiles=2 "
        "data.world.textures.tile_size=64 data.visits_per_step=8 data.pairs_per_visit=1 model.embed_dim=24 "
        "model.depth=2 model.levels=[0] model.motion_dim=12 model.midway_depth=1 model.predictor_depth=1 "
        "method.head.hidden=16 method.head.prototypes=16 method.drop_path=0 method.warmup_epochs=0 "
        "views.global_size=32 views.local_size=16 views.dense_size=32 validation.every_steps=0"
    ),
    "flow": (
        f"flow paper/flow_vits {FINETUNING} data.parts=[{{{{'name':folder}}}}] data.roots.folder={{data}}/pairs "
        "data.crop=[32,32] task.head.layer_dims=[8,8,8,8] task.head.feature_dim=8 task.head.last_dim=8"
    ),
    "all pairs": (
        f"flow paper/flow_mixture {FINETUNING} start.weights=midway_pico_flow_v3 data.crop=[32,32] "
        "data.parts=[{{'name':folder}}] data.roots.folder={data}/pairs"
    ),
    "linear head": LINEAR,
    "linear head over labelled pixels": f"{LINEAR} task.mean_over=valid",
}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """A network, and pairs and images of which every second has few labels."""
    root = tmp_path_factory.mktemp("data")
    make_minimal_net().save_pretrained(root / "net")
    for folder in ("labelled/images", "labelled/labels"):
        (root / folder).mkdir(parents=True)

    for index in range(8):
        rng = np.random.default_rng(index)
        image = np.asarray(Image.fromarray(rng.integers(0, 256, (12, 12, 3), np.uint8)).resize((48, 48)))
        is_labelled = rng.random((48, 48)) < (0.1 if index % 2 else 1)
        Image.fromarray(image).save(root / f"labelled/images/{index}.png")
        labels = np.where(is_labelled, np.uint8(image[..., 0] > 128), 255)
        Image.fromarray(labels).save(root / f"labelled/labels/{index}.png")

        for folder in ("images", "flow"):
            (root / f"pairs/{folder}/{index}").mkdir(parents=True)
        Image.fromarray(image).save(root / f"pairs/images/{index}/0.png")
        Image.fromarray(np.roll(image, 1 + index, axis=1)).save(root / f"pairs/images/{index}/1.png")
        np.save(
            root / f"pairs/flow/{index}/0.npy", np.where(is_labelled[..., None], np.float32([1 + index, 0]), np.nan)
        )
    return root


def arguments(name, data):
    return [word.format(data=data.as_posix()) for word in LINES[name].split()]


def train(name, data, folder, *overrides):
    return command(*arguments(name, data), "engine.devices=1", *overrides, "-o", folder)


def first_step(folder):
    """Return the losses of a run's steps, and its first gradient, of which AdamW's first moment is a multiple."""
    lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    state = torch.load(folder / "checkpoints/step_1/optimizer.pt")["state"]
    gradient = torch.cat([each["exp_avg"].flatten() for each in state.values()])
    return [line["loss"] for line in lines if "loss" in line], gradient


@functools.cache
def undivided(name, data):
    code, _, err = train(name, data, data / name)
    assert code == 0, err
    return data / name


@pytest.mark.parametrize(
    ("processes", "passes"),
    [(2, 2), *(pytest.param(*each, marks=pytest.mark.slow) for each in [(1, 4), (2, 1), (4, 1), (4, 2)])],
)
@pytest.mark.parametrize("name", LINES)
def test_same_step_however_divided(name, processes, passes, data, tmp_path):
    finish(tmp_path / "run", *arguments(name, data), f"engine.accumulate={passes}", processes=processes)
    losses, gradient = first_step(tmp_path / "run")
    expected_losses, expected_gradient = first_step(undivided(name, data))
    assert losses == pytest.approx(expected_losses, rel=1e-4)
    assert (gradient - expected_gradient).norm() < 1e-3 * expected_gradient.norm()


# Runs of 0.5


def as_of_0_5(finished: Path, folder: Path, *, step=1, processes=1, accumulate=1, **state) -> Path:
    """Copy a run as that release would have left it after a step."""
    shutil.copytree(finished, folder)
    if step == 1:
        shutil.rmtree(folder / "checkpoints/step_2")
        shutil.rmtree(folder / "export")

    config = read_yaml(folder / "config.yaml")
    config.get("compat", {}).pop("authors_ranks", None)
    config["engine"]["accumulate"] = accumulate
    (folder / "config.yaml").write_text(dump_yaml(config))

    checkpoint = folder / f"checkpoints/step_{step}"
    state = json.loads((checkpoint / "engine.json").read_text()) | state
    del state["counts_whole_batch"]
    (checkpoint / "engine.json").write_text(json.dumps(state))
    for rank in range(1, processes):
        shutil.copy(checkpoint / "rank_0.safetensors", checkpoint / f"rank_{rank}.safetensors")

    contents = {file.name: file.read_bytes() for file in checkpoint.iterdir() if file.name != "manifest.json"}
    files = {name: {"bytes": len(each), "sha256": hashlib.sha256(each).hexdigest()} for name, each in contents.items()}
    (checkpoint / "manifest.json").write_text(json.dumps({"step": step, "config": config, "files": files}))
    return folder


@pytest.mark.parametrize(
    ("name", "division", "cause"),
    [
        ("pretraining", {"processes": 1}, "compat.authors_ranks=1"),
        ("pretraining", {"processes": 8}, "compat.authors_ranks=8"),
        ("pretraining", {"processes": 2, "accumulate": 2}, "engine.accumulate=2"),
        ("flow", {"processes": 2}, "labelled pixels"),
        ("flow", {"samples_per_pass": 3}, "labelled pixels"),
        ("linear head over labelled pixels", {"accumulate": 2}, "labelled pixels"),
    ],
)
def test_earlier_wrong_run_stops(name, division, cause, data, tmp_path):
    folder = as_of_0_5(undivided(name, data), tmp_path / "run", **division)
    before = {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}
    code, _, err = train(name, data, folder)
    assert code == 1
    assert cause in " ".join(err.split())
    assert {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()} == before


@pytest.mark.parametrize(
    ("name", "division"),
    [
        ("pretraining", {"processes": 2}),
        ("flow", {}),
        ("flow", {"processes": 2, "step": 2}),
        ("linear head", {"processes": 2}),
    ],
)
def test_earlier_right_run_resumes(name, division, data, tmp_path):
    folder = as_of_0_5(undivided(name, data), tmp_path / "run", **division)
    code, _, err = train(name, data, folder)
    assert code == 0, err
    assert first_step(folder)[0] == pytest.approx(first_step(undivided(name, data))[0], rel=1e-5)


def test_earlier_unsupervised_run_resumes(data, tmp_path):
    unsupervised = ("task.supervision=unsupervised", "task.unsupervised.scales=1")
    assert train("all pairs", data, tmp_path / "finished", *unsupervised)[0] == 0
    folder = as_of_0_5(tmp_path / "finished", tmp_path / "run", processes=2)
    code, _, err = train("all pairs", data, folder, *unsupervised)
    assert code == 0, err


@pytest.mark.parametrize(("step", "expected"), [(0, True), (1, False)])
def test_earlier_loss_needs_a_step(step, expected):
    manifest = {"step": step, "config": {}, "files": {"rank_0.safetensors": {}, "rank_1.safetensors": {}}}
    assert upgrade_engine_state({}, manifest) == {"counts_whole_batch": expected}


def test_earlier_run_keeps_its_draws(data, tmp_path):
    folder = as_of_0_5(undivided("pretraining", data), tmp_path / "run")
    code, _, err = command("resume", folder, "compat.authors_ranks=1")
    assert code == 0, err
    assert read_yaml(folder / "config.yaml")["compat"]["authors_ranks"] == 1
