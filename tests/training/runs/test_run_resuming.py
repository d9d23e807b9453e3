"""The contract of resuming, which every method and every kind of run keeps."""

import json
import random
import shutil
from pathlib import Path

import pytest
from labelled_scenes import write_labelled
from panning_scenes import write_scene
from small_methods import frozen_for_three_steps, tiny_overrides
from task_values import frames
from tiny_networks import make_minimal_net, make_tiny_net
from training_runs import SMALL, command, finish, kill_after, last_weights, without_plots

from midway_hub.media.video.writer import write_video
from midway_hub.training.methods import all_methods

SCENES = "data.world={size: [64, 64], textures: {tiles: 4, tile_size: 64}}"
DPT = "task.head={layer_dims: [8, 8, 8, 8], feature_dim: 8, last_dim: 8}"
CONTINUED = ("data.visits_per_step=4", "replay.share=0.25", "start.head_warmup_steps=3", "start.layer_decay=0.8")
FOLDER = ("data.root=labelled/train", "evaluation.root=labelled/val", "data.batch_size=2", "task.head.layers=[0]")
FRAMES = ("data.source=frames", "data.path=scenes", "data.size=[64,96]", "data.max_frames=10")
CLIP = ("data.path=clip.mp4", "data.visits_per_step=2")

# The weights in `start/` are deleted before a run resumes
RUNS = {
    **{
        name: ("pretrain", f"small/{name}", *tiny_overrides(name), *frozen_for_three_steps(name))
        for name in sorted(all_methods())
    },
    "continued": ("pretrain", "smoke", SCENES, *CONTINUED, "data.workers=0", "start.weights=./start/minimal"),
    "flow": ("flow", "flow_synthetic_small", *SMALL, DPT, "start.weights=./start/tiny"),
    "segmentation": ("segmentation", "nano/segmentation", *FOLDER, "start.weights=./start/minimal"),
    "moving": ("segment-motion", "guess_what_moves", *FRAMES, "start.weights=midway_pico"),
}
SLOW_RUNS = {
    **{
        f"nano/{name}": ("pretrain", f"nano/{name}", *CLIP)
        for name in sorted(all_methods().keys() - {"latent_dynamics", "projected_dynamics"})  # these train no encoder
    },
    "pyramid": ("flow", "flow_pyramid", *SMALL, "evaluation.every_steps=0", "start.weights=./start/tiny"),
}
CACHES = ("features", "frames", "flow_cache", "video_index")


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    make_minimal_net().save_pretrained(folder / "start/minimal")
    make_tiny_net().save_pretrained(folder / "start/tiny")
    write_labelled(folder / "labelled", {"train": 2, "val": 1})
    (folder / "labelled/classes.txt").write_text("table\nbrick\nsky")
    write_scene(folder / "scenes/wide", 20)
    write_video(folder / "clip.mp4", frames(138, 186), fps=5)
    return folder


@pytest.fixture(autouse=True)
def _among_inputs(inputs, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(inputs, tmp_path / "work"))


def contents(folder):
    return {file: file.read_bytes() for file in Path(folder).rglob("*") if file.is_file()}


def resumes(run_dir):
    return [resume["step"] for resume in json.loads(Path(run_dir, "run.json").read_text())["resumes"]]


@pytest.mark.whole
@pytest.mark.parametrize("name", [*RUNS, *(pytest.param(name, marks=pytest.mark.slow) for name in SLOW_RUNS)])
def test_resumes_exactly(name):
    def train(*overrides):
        line = (*(RUNS | SLOW_RUNS)[name], "steps=4", "engine.checkpoint_every_steps=2", "engine.accelerator=cpu")
        with without_plots():
            return command(*line, *overrides, "-o", "run")

    code, _, err = train()
    assert code == 0, err
    expected = last_weights(Path("run"), 4)

    # A run needs neither its caches nor its initial weights, and leaves the user's files alone
    for folder in ("start", "run/checkpoints/step_4", "run/export", *(f"run/{cache}" for cache in CACHES)):
        shutil.rmtree(folder, ignore_errors=True)
    notes = [folder / "my_notes.txt" for folder in Path("run").glob("**/")]
    for file in notes:
        file.write_text("mine")

    before = contents("run")
    code, _, err = train("seed=7")
    assert code == 1
    assert "seed" in err
    assert contents("run").items() >= before.items()

    code, _, err = train()
    assert code == 0, err
    assert resumes("run") == [2]
    assert last_weights(Path("run"), 4) == expected
    assert Path("run/export/model.safetensors").is_file()
    assert {file.read_text() for file in notes} == {"mine"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "workers", "processes"),
    [
        *((name, workers, 1) for name in RUNS if name != "moving" for workers in (0, 2)),
        ("midway", 0, 2),
        ("midway", 2, 2),
        ("flow", 0, 2),
        ("pyramid", 0, 1),
        ("moving", None, 1),
        ("moving", None, 2),
    ],
)
def test_killed_run_resumes_exactly(name, workers, processes):
    steps = 200 if name in ("moving", "segmentation") else 12  # a step on cached features takes milliseconds
    line = (*(RUNS | SLOW_RUNS)[name], f"steps={steps}", "engine.log_every=1", "engine.checkpoint_every_steps=3")
    line += ("engine.accelerator=cpu",) if workers is None else ("engine.accelerator=cpu", f"data.workers={workers}")
    whole, killed = Path("whole").absolute(), Path("killed").absolute()

    finish(whole, *line, processes=processes)
    kill_after(random.randint(5, 8), killed, *line, processes=processes)  # the first line may be a score
    shutil.rmtree("start")
    finish(killed, *line, processes=processes)
    assert last_weights(killed, steps) == last_weights(whole, steps)
    assert len(resumes(killed)) == 1
