"""No command loses a user's files in or beside its output folder. A new command has to be listed here."""

import json
import os
import shutil
from pathlib import Path

import numpy as np
import pytest
import yaml
from authors_checkpoint import build_authors_checkpoint
from collage_files import write_materials
from commands import run_cli, run_training
from doc_pages import write_example_datasets, write_example_files
from huggingface_hub import constants
from PIL import Image
from small_demo import shrink_demo
from tiny_networks import make_minimal_net
from training_runs import SHALLOW
from typer.main import get_command

from midway_hub.cli import app
from midway_hub.training.__main__ import app as training
from midway_hub.training.data import manifests
from midway_hub.training.evaluation import objects
from midway_hub.training.tracker import clips
from midway_hub.training.tracker.training import TrackerSettings

PICO = "-m midway_pico --size 32"  # for commands that need heads
TINY = "-m ./tiny --size 32"
ANOTHER_SIZE = ("--size 48", "--size 48 --overwrite")
SHORT = "steps=2 data.workers=0 engine.checkpoint_every_steps=1 engine.keep_last=1"
SCENES = f"{SHORT} data.world.size=[32,32] data.world.textures.tiles=4 data.world.textures.tile_size=64"
SMOKE = f"{SCENES} {' '.join(SHALLOW)} data.visits_per_step=1 probes.every_steps=0"
FINETUNING = f"start.weights=./tiny data.batch_size=2 evaluation.limit=1 {SCENES} -o OUT"
EVALUATION = "--dataset world --scenes 1 --scene-size 32x32 -s textures.tiles=2 -m midway_pico -o OUT"
ANOTHER_SCENE = "--scene-size 48x48"

WRITERS = {
    "adapt-flow": ("clip.mp4 --steps 8 --size 64 -o OUT", "--seed 1"),
    "audit": ("./tiny --quick --scenes 40 --size 48 -o OUT", "--size 64"),
    "convert": ("authors.pth OUT", "--keep-heads --overwrite", "--overwrite"),
    "curate": ("index --keep 1 --cut OUT -o kept.txt", "--keep 2"),
    "demo": ("actions/forward/walk.mp4 -m midway_pico --frames 2 -o OUT", "--frames 3"),
    "embed": (f"actions {TINY} -o OUT/table.parquet", *ANOTHER_SIZE),
    "embed-clip": (f"actions {TINY} -o OUT/table.parquet", *ANOTHER_SIZE),
    "features": (f"actions {TINY} -o OUT", *ANOTHER_SIZE),
    "fit-video": ("clip.mp4 --frames 3 --size 32 --steps 2 -o OUT", "--steps 3"),
    "flow": (f"actions {PICO} -o OUT", "--format npy", *ANOTHER_SIZE),
    "index": (f"videos {TINY} -o OUT", *ANOTHER_SIZE),
    "motion": (f"actions {TINY} -o OUT", *ANOTHER_SIZE),
    "propagate": (f"clip.mp4 --mask mask.png --end 2 {PICO} -o OUT", "--size 48"),
    "segment": (f"actions {PICO} -o OUT/previews --labels OUT/labels", *ANOTHER_SIZE),
    "segment-motion": (f"clip.mp4 --end 2 {PICO} -o OUT", "--size 48"),
    "train cache-features": ("small/latent_dynamics data.source=videos data.path=actions -o OUT", "--every 2"),
    "train complete": (
        "./tiny --coco coco --data OUT/data -o OUT steps=2 evaluation.every_steps=2 data.cache.short_sides=[96] "
        "data.cache.partial_short_side=96",
        "steps=3",
    ),
    "train evaluate actions": ("--root splits -m ./tiny -o OUT", "--baselines dis"),
    "train evaluate classification": (f"--root classes {TINY} -o OUT", "--size 48"),
    "train evaluate dynamics": (f"{EVALUATION} --draws 1", ANOTHER_SCENE),
    "train evaluate flow": (EVALUATION, ANOTHER_SCENE),
    "train evaluate objects": ("--root objects --trackers tracker -m midway_pico -o OUT", "--previews 0"),
    "train evaluate perturbation": ("--root davis -m ./tiny -o OUT", "--previews 0"),
    "train evaluate propagation": ("--dataset folder --root davis -m ./tiny -s size=48x64 -o OUT", "--layer 0"),
    "train evaluate segment-motion": (f"{EVALUATION} --size 32", ANOTHER_SCENE),
    "train evaluate segmentation": (EVALUATION, ANOTHER_SCENE),
    "train evaluate tapvid": (f"{EVALUATION} --trackers still --clip-frames 3", ANOTHER_SCENE),
    "train export": ("run OUT", "--dtype float16"),
    "train flow": (f"flow_synthetic_small {FINETUNING}", "seed=1"),
    "train init": ("pico_untrained OUT", ""),
    "train pack": ("actions -s processes=1 -o OUT", "-s short_side=32"),
    "train prepare-data": ("complete --coco coco -o OUT", ""),
    "train pretrain": (
        f"nano/midway data.path=videos frame_cache.fps=12 data.visits_per_step=2 {SHORT} -o OUT",
        "seed=1",
    ),
    "train reproduce": ("chain.yaml --scale tiny -o OUT", "seed=1"),
    "train reproduce-tracker": ("--photographs photographs --things things -o OUT", "--photographs things/images"),
    "train resume": ("OUT steps=3", "steps=4"),
    "train segment-motion": (f"small/segment_motion data.size=[32,32] evaluation.limit=1 {SCENES} -o OUT", "seed=1"),
    "train segmentation": (f"segmentation_synthetic_small {FINETUNING}", "seed=1"),
}
"""The arguments of each command that writes a folder, and the further options of its reruns."""

WITHOUT_FOLDER = {
    *("classify", "doctor", "export", "info", "list", "live", "pca", "perturb", "search", "track", "trajectories"),
    *("train bdd100k", "train check-flow", "train check-labels", "train check-pack", "train datasets", "train doctor"),
    *("train compare", "train recipes", "train report", "train trace", "train walking-tours", "train write-tapvid"),
    *("app", "download", "publish", "verify"),  # they write only to the cache and to temporary folders
}
LAUNCHERS = {"evaluate", "pack", "train", "train segment_motion", "train evaluate segment_motion", "train submit"}
"""These start one of the other commands."""

USUAL_FOLDERS = ("frames", "features", "flow", "labels", "masks", "videos", "data", "cache", "tmp")


def command_names(command, prefix=""):
    for name, inner in command.commands.items():
        yield from command_names(inner, f"{prefix}{name} ") if hasattr(inner, "commands") else [prefix + name]


def test_every_command_is_listed():
    names = [*command_names(get_command(app)), *command_names(get_command(training), "train ")]
    assert sorted(names) == sorted([*WRITERS, *WITHOUT_FOLDER, *LAUNCHERS])


def run(line):
    words = line.split()
    return run_training(*words[1:]) if words[0] == "train" else run_cli(*words)


def write_benchmarks():
    for split in ("train", "test"):
        shutil.copytree("actions", f"splits/{split}")
    Path("objects/walk").mkdir(parents=True)
    shutil.copy("actions/forward/walk.mp4", "objects/walk/clip.mp4")
    Path("objects/walk/boxes.csv").write_text("frame,x0,y0,x1,y1\n0,20,10,60,60\n1,20,10,60,60\n")
    for folder, file, suffix in (("JPEGImages", "a.png", "jpg"), ("Annotations", "mask.png", "png")):
        Path(f"davis/{folder}/480p/walk").mkdir(parents=True)
        for number in range(9):
            Image.open(file).save(f"davis/{folder}/480p/walk/{number}.{suffix}")
    track = {
        "width": 128,
        "height": 128,
        "points": [[(30 + 4 * time, 40) for time in range(9)]],
        "occluded": [[False] * 9],
    }
    Path("davis/tracks.json").write_text(json.dumps({"walk": track}))

    for folder in ("images", "annotations"):
        Path(f"coco/{folder}/train2017").mkdir(parents=True)
    for name in ("coco_stuff", "coco_things", "coco_held_out", "coco133", "coco133_things", "coco133_held_out"):
        Path(f"{name}.tsv").write_text(f"name\tsource\tlicence\n{name}\tcoco\tCC-BY-2.0\n")
        shutil.copy("street.jpg", f"coco/images/train2017/{name}.jpg")
        Image.fromarray(156 * np.tri(128, dtype=np.uint8)).save(f"coco/annotations/train2017/{name}.png")


@pytest.fixture(scope="module")
def _inputs(tmp_path_factory):
    """Work in a folder with small inputs for all commands."""
    folder = tmp_path_factory.mktemp("inputs")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr(constants, "HF_ASSETS_CACHE", folder / "cache")
        patch.setattr(manifests, "FOLDER", folder)

        # `reproduce-tracker` has no option for its length.
        short = TrackerSettings(clips=4, rounds=1, rollouts=2, points=16, steps=2, batch_size=16, encoder="midway_pico")
        patch.setattr(TrackerSettings, "for_folder", lambda out: short)
        patch.setattr(clips, "SIZE", (64, 96))
        patch.setattr(clips, "FRAMES", 4)

        shrink_demo(patch)

        # Tests do not download SAM, so the evaluated tracker keeps its first box.
        patch.setattr(objects, "load_sam", lambda *_: None)
        patch.setattr(objects, "_by_tracker", lambda net, frames, box: [box] * len(frames))

        write_example_files(folder)
        write_example_datasets(folder)
        write_materials(folder)
        write_benchmarks()
        make_minimal_net().save_pretrained("tiny")
        build_authors_checkpoint(Path("authors.pth"), embed_dim=48, motion_dim=24, dynamics_depth=2)
        stage = {"name": "first", "kind": "pretrain", "recipe": "smoke", "scales": {"tiny": SMOKE.split()}}
        Path("chain.yaml").write_text(yaml.safe_dump({"kind": "chain", "stages": [stage]}))
        for line in (f"index videos {TINY} -o index", f"train pretrain smoke {SMOKE} -o run"):
            assert run(line).exit_code == 0
        yield


def add_user_files(folders):
    files = [folder / name for folder in folders for name in ("my_notes.txt", ".my_notes")]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("mine")
    return files


@pytest.mark.whole
@pytest.mark.usefixtures("_inputs")
@pytest.mark.parametrize("command", WRITERS)
def test_user_files_survive(command, tmp_path, monkeypatch):
    arguments, *reruns = WRITERS[command]
    first, second = (Path(os.path.relpath(tmp_path / name)) for name in ("first", "second"))
    for out in (first, second):
        shutil.copytree("run", out) if command == "train resume" else out.mkdir()

    def run_into(out, options=""):
        return run(f"{command} {arguments.replace('OUT', out.as_posix())} {options}")

    # Find the folders that the command creates, if only for a while.
    created = []
    with monkeypatch.context() as patch:
        mkdir = os.mkdir
        patch.setattr(os, "mkdir", lambda path, *more: created.append(Path(path).resolve()) or mkdir(path, *more))
        ran = run_into(first)
    assert ran.exit_code == 0, ran.output
    below = {path.relative_to(first.resolve()) for path in created if path.is_relative_to(first.resolve())}
    names = {".", *USUAL_FOLDERS, *(path for path in below if not any(part[0] == "." for part in path.parts))}

    # The user's files are there before the first run, or are added to its results. The command may refuse.
    files = add_user_files({tmp_path, *first.glob("**/"), *(second / name for name in names)})
    for out, options in [(second, ""), *((first, options) for options in reruns)]:
        ran = run_into(out, options)
        assert ran.exit_code in (0, 1), ran.output
        assert sum(file.read_text() == "mine" for file in tmp_path.rglob("*my_notes*")) == len(files), options


@pytest.mark.whole
@pytest.mark.usefixtures("_inputs")
@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("demo", "index.html"),
        ("fit-video", "preview.mp4"),
        ("train evaluate flow", "results.json"),
        ("train pretrain", "metrics.jsonl"),
    ],
)
def test_file_with_an_outputs_name_survives(command, name, tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / name).write_text("mine")
    run(f"{command} {WRITERS[command][0].replace('OUT', os.path.relpath(tmp_path / 'out'))}")
    assert b"mine" in [file.read_bytes() for file in tmp_path.rglob(name)]


@pytest.mark.whole
@pytest.mark.usefixtures("_inputs")
def test_second_try_of_pretraining_spares_user_files(tmp_path):
    files = add_user_files([tmp_path / "frames", tmp_path / "features"])
    for videos in ("videos/walk.mp4", "videos"):  # both are too short
        assert run_training("pretrain", "nano", f"data.path={videos}", "-o", tmp_path).exit_code == 1
    assert all(file.is_file() for file in files)
