"""No command loses its inputs, or a user's files in or beside its outputs. A new command has to be listed here."""

import gzip
import json
import os
import re
import shutil
from collections import Counter
from contextlib import chdir, contextmanager
from itertools import product
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import yaml
from authors_checkpoint import build_authors_checkpoint
from collage_files import write_materials
from commands import run_cli, run_training
from doc_pages import HEIGHT, WIDTH, write_example_datasets, write_example_files
from huggingface_hub import constants
from label_exports import LabelledSet, coco, labelme, yolo
from locations import ROOT
from panning_scenes import write_scene
from PIL import Image
from pyarrow import parquet
from safetensors.numpy import save_file
from small_demo import shrink_demo
from tiny_networks import make_minimal_net, make_net_with_heads
from training_runs import SHALLOW, with_small_golden_outputs
from typer.main import get_command

from midway_hub.cli import app
from midway_hub.media.flow import write_flow
from midway_hub.media.video import open_video
from midway_hub.media.video.writer import write_video
from midway_hub.training.__main__ import app as training
from midway_hub.training.comparison import motion_pairs
from midway_hub.training.data import manifests
from midway_hub.training.evaluation import objects
from midway_hub.training.refiner import training as refiner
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
    "train export": ("run -o OUT", "--dtype float16"),
    "train flow": (f"flow_synthetic_small {FINETUNING}", "seed=1"),
    "train init": ("pico_untrained -o OUT", ""),
    "train pack": ("actions -s processes=1 -o OUT", "-s short_side=32"),
    "train prepare-data": ("complete --coco coco -o OUT", ""),
    "train pretrain": (
        f"nano/midway data.path=videos frame_cache.fps=12 data.visits_per_step=2 {SHORT} -o OUT",
        "seed=1",
    ),
    "train reproduce": ("chain.yaml --scale tiny -o OUT", "seed=1"),
    "train reproduce-refiner": ("--data things -o OUT", "--data things --data things"),
    "train reproduce-tracker": ("--photographs photographs --things things -o OUT", "--photographs things/images"),
    "train resume": ("OUT steps=3", "steps=4"),
    "train segment-motion": (
        "guess_what_moves start.weights=midway_pico data.source=frames data.path=moving_scenes data.size=[64,96] "
        "data.max_frames=10 steps=2 engine.checkpoint_every_steps=1 engine.keep_last=1 -o OUT",
        "seed=1",
    ),
    "train segmentation": (f"segmentation_synthetic_small {FINETUNING}", "seed=1"),
}
"""The arguments of each command that writes a folder, and the further options of its reruns."""

HEADS = "-m ./heads --size 32"
SEGMENT = f"{HEADS} --keyframes 1"
MASK_OUTPUTS = "-o --cutout --tracks"

FILE_WRITERS = {
    "classify": {
        f"clip.mp4 --examples actions {TINY}": "-o --save-classifier",
        f"clips.csv --examples examples.csv {TINY}": "-o",
        "frames --classifier actions.safetensors -m ./tiny": "-o",
    },
    "convert": {"flow.pickle": "-o", "pickled.npz -o other.npz --overwrite": "-o"},
    "curate": {"frames_index --keep 1": "-o --preview", "frames_index --keep 1 -o trip.txt": "--preview"},
    "embed": {f"clip.mp4 {TINY}": "-o", f"clips.csv {TINY}": "-o", f"images.txt {TINY}": "-o"},
    "export": {"./tiny --size 32x32 --format openvino": "-o", "./tiny --size 32x32 -o encoder.xml": "-o"},
    "features": {f"clips.csv {TINY} -o out": "-o --table"},
    "flow": {
        f"a.png b.png {HEADS} --bidirectional": "-o --preview",
        f"a.png b.png {HEADS} --bidirectional -o out.flo": "--preview",
        f"pair.txt {HEADS} --compare dis": "-o",
        f"frames {HEADS}": "-o",
    },
    "live": {"clip.mp4 --headless --points 8,8 -m ./heads --size 64": "-o --tracks"},
    "motion": {f"clips.csv {TINY} -o out.safetensors": "-o"},
    "pca": {f"images.txt {TINY}": "-o", f"frames {TINY}": "-o", f"clip.mp4 {TINY}": "-o"},
    "perturb": {f"{source} --at 8,8 --draws 1 {TINY}": "-o" for source in ("a.png b.png", "frames", "images.txt")},
    "propagate": {
        f"frames --mask mask.png@0 {HEADS} --tracker": MASK_OUTPUTS,
        f"clip.mp4 --end 2 --mask labelme/a.json {SEGMENT} --protocol dino": MASK_OUTPUTS,
    },
    "search": {
        "frames_index --like frames -m ./tiny": "-o",
        "frames_index --like clip.mp4 --by appearance -m ./tiny": "-o",
    },
    "segment": {
        f"image.txt {SEGMENT}": f"{MASK_OUTPUTS} --labels",
        f"clip.mp4 --end 2 --head ./head {SEGMENT}": MASK_OUTPUTS,
        f"frames {SEGMENT} -o out.mp4 --tracks out.json": f"{MASK_OUTPUTS} --labels --images",
        f"b.png --examples labelled {SEGMENT}": f"{MASK_OUTPUTS} --labels --save-head",
        **{f"b.png --examples {tool} {SEGMENT}": MASK_OUTPUTS for tool in ("annotated", "labelme", "yolo")},
    },
    "segment-motion": {f"frames --flow ./heads {TINY} -o out": "--cutout --tracks"},
    "track": {
        f"clip.mp4 --end 2 --points points.csv --features ./tiny {HEADS} --method flow": "-o --tracks",
        f"frames --mask labelme/a.json {HEADS}": "-o --tracks",
        "clip.mp4 --from fitted": "-o --tracks",
    },
    "train compare": {"./tiny --labels labels": "-o"},
    "train report": {"run -o out.html": "-o"},
    "train write-tapvid": {"--dataset world:run/config.yaml --scenes 1 --clip-frames 3 --clip-points 2": "-o"},
    "trajectories": {f"frames {TINY}": "-o"},
}
"""For each command that writes single files, some arguments and the options that then name outputs."""

LISTED_FILES = {
    "clips.csv": ("clip.mp4",),
    "examples.csv": ("clip.mp4", "frames"),
    "frames_index": ("clip.mp4", "frames"),
    "image.txt": ("a.png",),
    "images.txt": ("a.png", "b.png"),
    "index": ("videos",),
    "pair.txt": ("a.png", "b.png"),
}
"""The further inputs that a list, a table or an index names."""

NOT_READ = {Path("fitted/preview.mp4"), Path("run/report.html")}
"""Earlier outputs inside the folders that commands read. They are replaced if the user names them."""

WITHOUT_OUTPUT = {
    *("doctor", "info", "list", "train recipes", "train trace", "train walking-tours"),
    *("train bdd100k", "train check-flow", "train check-labels", "train check-pack", "train datasets", "train doctor"),
    *("app", "download", "publish", "verify"),  # they write only to the cache and to temporary folders
}
LAUNCHERS = {"evaluate", "pack", "train", "train submit"}
"""These start one of the other commands."""

USUAL_FOLDERS = ("frames", "features", "flow", "labels", "masks", "videos", "data", "cache", "tmp")


def commands_below(group, prefix=""):
    for name, inner in group.commands.items():
        yield from commands_below(inner, f"{prefix}{name} ") if hasattr(inner, "commands") else [(prefix + name, inner)]


OPTIONS = {
    name: {word for parameter in command.params for word in parameter.opts}
    for name, command in (*commands_below(get_command(app)), *commands_below(get_command(training), "train "))
}


def test_every_command_is_listed():
    assert sorted(OPTIONS) == sorted([*WRITERS | FILE_WRITERS, *WITHOUT_OUTPUT, *LAUNCHERS])
    assert [name for name in WITHOUT_OUTPUT if "--out" in OPTIONS[name]] == []


def run(line):
    words = line.split()
    return run_training(*words[1:]) if words[0] == "train" else run_cli(*words)


def write_benchmarks():
    write_scene(Path("moving_scenes/first"), 20)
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
        "width": WIDTH,
        "height": HEIGHT,
        "points": [[(30 + 4 * time, 40) for time in range(9)]],
        "occluded": [[False] * 9],
    }
    Path("davis/tracks.json").write_text(json.dumps({"walk": track}))

    for folder in ("images", "annotations"):
        Path(f"coco/{folder}/train2017").mkdir(parents=True)
    for name in ("coco_stuff", "coco_things", "coco_held_out", "coco133", "coco133_things", "coco133_held_out"):
        Path(f"{name}.tsv").write_text(f"name\tsource\tlicence\n{name}\tcoco\tCC-BY-2.0\n")
        shutil.copy("street.jpg", f"coco/images/train2017/{name}.jpg")
        Image.fromarray(156 * np.tri(HEIGHT, WIDTH, dtype=np.uint8)).save(f"coco/annotations/train2017/{name}.png")


@pytest.fixture(scope="module")
def _inputs(tmp_path_factory):
    """Work in a folder with small inputs for all commands."""
    folder = tmp_path_factory.mktemp("inputs")
    with pytest.MonkeyPatch.context() as patch, with_small_golden_outputs():
        patch.chdir(folder)
        patch.setattr(constants, "HF_ASSETS_CACHE", folder / "cache")
        patch.setattr(manifests, "FOLDER", folder)

        # `reproduce-refiner` and `reproduce-tracker` have no option for their length.
        brief = refiner.RefinerSettings(windows=1, held_out_windows=1, steps=2, batch_size=1)
        patch.setattr(refiner, "RefinerSettings", lambda: brief)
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


@contextmanager
def created_folders():
    """Yield a list of the folders that are created in this context, if only for a while."""
    created = []
    mkdir = os.mkdir
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "mkdir", lambda path, *more: created.append(Path(path).resolve()) or mkdir(path, *more))
        yield created


def assert_notes_survive(command, finished, created, fresh):
    """Check that a user's notes stay, whether they are there before the first run or are added to its results.

    Args:
        command: A key of `WRITERS`. It may refuse to run.
        finished: Its output folder after a run.
        created: The folders that this run created.
        fresh: An output folder beside `finished`, for another first run.
    """
    arguments, *reruns = WRITERS[command]
    below = {path.relative_to(finished.resolve()) for path in created if path.is_relative_to(finished.resolve())}
    names = {".", *USUAL_FOLDERS, *(path for path in below if not any(part[0] == "." for part in path.parts))}
    files = add_user_files({finished.parent, *finished.glob("**/"), *(fresh / name for name in names)})
    for out, options in [(fresh, ""), *((finished, options) for options in reruns)]:
        ran = run(f"{command} {arguments.replace('OUT', Path(os.path.relpath(out)).as_posix())} {options}")
        assert ran.exit_code in (0, 1), ran.output
        assert sum(file.read_text() == "mine" for file in finished.parent.rglob("*my_notes*")) == len(files), options


@pytest.mark.whole
@pytest.mark.usefixtures("_inputs")
def test_resume_spares_user_files(tmp_path):
    first, second = (shutil.copytree("run", tmp_path / name) for name in ("first", "second"))
    with created_folders() as created:
        ran = run_training("resume", first, "steps=3")
    assert ran.exit_code == 0, ran.output
    assert_notes_survive("train resume", first, created, second)


@pytest.mark.whole
@pytest.mark.usefixtures("_inputs")
@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("demo", "index.html"),
        ("fit-video", "preview.mp4"),
        ("train evaluate flow", "results.json"),
        ("train evaluate flow", "pictures/000000_midway_pico.png"),
        ("train evaluate propagation", "predictions/walk/1.png"),
        ("train pretrain", "metrics.jsonl"),
    ],
)
def test_file_with_an_outputs_name_survives(command, name, tmp_path):
    (tmp_path / "out" / name).parent.mkdir(parents=True)
    (tmp_path / "out" / name).write_text("mine")
    run(f"{command} {WRITERS[command][0].replace('OUT', os.path.relpath(tmp_path / 'out'))}")
    assert b"mine" in [file.read_bytes() for file in tmp_path.rglob(name)]


@pytest.mark.whole
@pytest.mark.usefixtures("_inputs")
def test_second_demo_spares_its_input(tmp_path):
    (tmp_path / "index.html").write_text("midway-hub demo")
    video = Path(shutil.copy("actions/forward/walk.mp4", tmp_path / "flow.mp4"))
    before = video.read_bytes()
    assert run_cli("demo", video, "-m", "midway_pico", "--frames", 2, "-o", tmp_path).exit_code == 1
    assert video.read_bytes() == before


@pytest.mark.whole
@pytest.mark.usefixtures("_inputs")
def test_second_try_of_pretraining_spares_user_files(tmp_path):
    files = add_user_files([tmp_path / "frames", tmp_path / "features"])
    for videos in ("videos/walk.mp4", "videos"):  # both are too short
        assert run_training("pretrain", "nano", f"data.path={videos}", "-o", tmp_path).exit_code == 1
    assert all(file.is_file() for file in files)


# Output folders that contain other data

JOBS = {command: f"{command} {arguments}" for command, (arguments, *_) in WRITERS.items() if command != "train resume"}
JOBS |= {f"features {format}": f"{JOBS['features']} --format {format}" for format in ("npz", "parquet")}
JOBS["features lerobot"] = f"features robot {TINY} --format lerobot -o OUT"

REPLACED = {
    "demo": ("*",),
    "propagate": ("*",),
    "segment-motion": ("*",),
    "index": ("index.json", "windows.safetensors"),
}
"""The files of its own output for another input that a job writes again, because it starts over or adds that input."""

NAMED_BY_CONTENT = ("curate", "train prepare-data")
"""Jobs that keep an existing file, because its name stands for a moment of a video, or for a row of a manifest."""


def write_robot_dataset(root):
    """Write a LeRobot dataset of one episode with two frames."""
    episode = {"episode_index": [0], "videos/top/from_timestamp": [0.0]}
    episode |= {f"{part}/{unit}_index": [0] for part in ("data", "videos/top") for unit in ("chunk", "file")}
    info = {"codebase_version": "v3.0", "features": {"top": {"dtype": "video"}}}
    info |= {"data_path": "data/rows.parquet", "video_path": "videos/top.mp4"}
    for folder in ("data", "meta/episodes", "videos"):
        (root / folder).mkdir(parents=True)
    (root / "meta/info.json").write_text(json.dumps(info))
    parquet.write_table(pa.table(episode), root / "meta/episodes/all.parquet")
    parquet.write_table(pa.table({"episode_index": [0, 0], "timestamp": [0.0, 0.0]}), root / info["data_path"])
    shutil.copy("actions/forward/walk.mp4", root / info["video_path"])


@pytest.fixture(scope="module")
def other_inputs(_inputs, tmp_path_factory):
    """A folder with inputs of the same names and other contents."""
    write_robot_dataset(Path("robot"))
    folder = tmp_path_factory.mktemp("other") / "inputs"
    shutil.copytree(".", folder, ignore=shutil.ignore_patterns("cache", "index", "run"))
    for file in folder.rglob("*.mp4"):
        with open_video(file) as video:
            frames, fps = video.get_frames(range(len(video))), video.fps
        write_video(file, frames[:, ::-1], fps=fps)
    for file in (*folder.rglob("*.jpg"), *folder.rglob("*.png")):
        with Image.open(file) as image:
            image.transpose(Image.Transpose.FLIP_TOP_BOTTOM).save(file)

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        net = make_minimal_net().requires_grad_(False)
        net.teacher.norm.bias += 1
        net.save_pretrained("tiny")
        build_authors_checkpoint(Path("authors.pth"), embed_dim=48, motion_dim=24, dynamics_depth=1)
        Path("chain.yaml").write_text(Path("chain.yaml").read_text().replace("steps=2", "steps=3"))
        for line in (f"index videos {TINY} -o index", f"train pretrain smoke {SMOKE} seed=1 -o run"):
            assert run(line).exit_code == 0
    return folder


def input_of(job):
    """Return the first file or folder among a job's arguments; None if it renders its own data."""
    if job in ("train flow", "train segmentation"):  # whose path is that of the initial weights
        return None
    arguments = JOBS[job].removeprefix(job if job in WRITERS else "features").split()
    return next(filter(Path.exists, (Path(word.rpartition("=")[2]) for word in arguments)), None)


def write_like_another_program(file):
    """Write a readable file of the format that a name has."""
    values = np.ones((8, 8, 2), np.float32)
    file.parent.mkdir(parents=True, exist_ok=True)
    match file.suffix:
        case ".png" | ".jpg" | ".gif":
            Image.new("L", (8, 8), 1).save(file)
        case ".mp4":
            write_video(file, [np.zeros((16, 16, 3), np.uint8)], fps=1)
        case ".flo" | ".npy" | ".npz":
            write_flow(file, values)
        case ".safetensors":
            save_file({"mine": values}, file)
        case ".parquet":
            parquet.write_table(pa.table({"mine": [1]}), file)
        case _:
            file.write_text('{"mine": 1}\n')


def contents(folder):
    return {file.relative_to(folder): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def run_and_lose_nothing(job, out, options="", replaced=()):
    """Run a job onto a folder, whose files must stay, or be moved aside with their names."""
    before = contents(out)
    ran = run(f"{JOBS[job].replace('OUT', Path(os.path.relpath(out)).as_posix())} {options}")
    assert ran.exit_code in (0, 1), ran.output

    after = contents(out)
    changed = [name for name in before if after.get(name) != before[name] and not any(map(name.match, replaced))]
    aside = Counter((name.name, data) for name, data in contents(out.parent).items() if ".replaced" in str(name))
    assert [name for name in changed if not aside[name.name, before[name]]] == []
    if ran.exit_code == 0 and job not in NAMED_BY_CONTENT:
        assert after != before, "the files that were there were taken for its results"
    return ran


@pytest.mark.whole
@pytest.mark.parametrize("job", JOBS)
def test_job_refuses_other_files_or_keeps_them(job, other_inputs, tmp_path):
    source = input_of(job)

    # A copy of its own input. The checks below share this run, or the one in an empty folder if it is refused.
    out = tmp_path / "copy/out"
    out.mkdir(parents=True)
    if source is not None:
        shutil.copytree(source, out, dirs_exist_ok=True) if source.is_dir() else shutil.copy(source, out)
    copied = contents(out)
    with created_folders() as created:
        if run_and_lose_nothing(job, out).exit_code:
            out = tmp_path / "empty/out"
            out.mkdir(parents=True)
            copied = {}
            ran = run_and_lose_nothing(job, out)
            assert ran.exit_code == 0, ran.output
    outputs = [name for name, data in contents(out).items() if copied.get(name) != data]

    # Its output for another input
    with chdir(other_inputs):
        run_and_lose_nothing(job, out, "" if source else WRITERS[job][1], REPLACED.get(job, ()))

    # The user's notes in and beside its output
    if job in WRITERS:
        assert_notes_survive(job, out, created, out.with_name("second"))

    # Another program's files with the names of its outputs
    out = tmp_path / "foreign/out"
    for name in outputs:
        if name.parts[0] != "embeddings":  # a cache whose names are hashes
            write_like_another_program(out / name)
    run_and_lose_nothing(job, out)


# Inputs as outputs, default names and side files

LINES = [(command, *case) for command, cases in FILE_WRITERS.items() for case in cases.items()]
LINES += [
    (command, arguments.replace(" -o OUT/table.parquet", "").replace(" -o OUT", "").replace("OUT/", ""), "-o")
    for command, (arguments, *_) in WRITERS.items()
    if command not in ("convert", "curate", "segment", "train resume")
]
LINES += [
    ("convert", "authors.pth", "-o"),
    ("curate", "index --keep 1 --cut moments", "--cut"),
    ("segment", f"videos {SEGMENT} --end 2", "-o --labels"),
    ("segment", f"labelled/images --examples labelled {SEGMENT} -o out", "-o --labels"),
]
LINES_WITH_INPUTS = [line for line in LINES if line[0] != "train init" and "--dataset world " not in line[1]]
QUICK_LINES = ("classify clips.csv", "curate frames_index", "features clips.csv", "trajectories")


def cases_of(lines):
    """Make test cases of command lines. CI runs those of a few quick commands."""
    for line in lines:
        name = f"{line[0]} {line[1][:40]}"
        yield pytest.param(*line, id=name, marks=() if name.startswith(QUICK_LINES) else pytest.mark.slow)


@pytest.fixture(scope="module")
def all_inputs(_inputs):
    """The folder of `_inputs`, with lists, annotations and stored results."""
    shutil.copytree("flow/train/images", "frames")
    texts = {
        "clips.csv": "path,label\nclip.mp4,walk\n",
        "examples.csv": "path,label\nclip.mp4,walk\nframes,pan\n",
        "image.txt": "a.png\n",
        "images.txt": "a.png\nb.png\n",
        "pair.txt": "a.png b.png\n",
        "points.csv": "x,y\n8,8\n",
        "labelled/classes.txt": "ground\nthing\n",
    }
    for name, text in texts.items():
        Path(name).write_text(text)
    labels = LabelledSet([Path("a.png")], [np.array(Image.open("mask.png"))], ["ground", "thing"], [(9, 9, 9)] * 2)
    for folder, export in {"annotated": coco, "labelme": labelme, "yolo": yolo}.items():
        export(Path(folder), labels)
    for name in ("flow.pickle", "pickled.npz"):
        Path(name).write_bytes(gzip.decompress((ROOT / "tests/data/releases/7e08dfe/flow_pair.pickle.gz").read_bytes()))

    net = make_net_with_heads()
    net.save_pretrained("heads")
    net.save_head("segmentation", "head")
    for line in (
        f"index clip.mp4 frames {TINY} --length 0.2 --step 0.2 --frame-interval 0.05 -o frames_index",
        f"classify clip.mp4 --examples actions {TINY} --save-classifier actions.safetensors -o classified.csv",
        "fit-video clip.mp4 --frames 3 --size 32 --steps 2 -o fitted",
    ):
        ran = run(line)
        assert ran.exit_code == 0, ran.output
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("midway_hub.segmentation.fitting.STEPS", 2)
        patch.setattr(motion_pairs, "TRAIN_PAIRS", 16)
        patch.setattr(motion_pairs, "TEST_PAIRS", 16)
        yield Path.cwd()


def copy_inputs(arguments, source, target):
    """Copy the files and folders that some arguments name, directly or through a list, to a new folder."""
    target.mkdir()
    words = [word.rpartition("=")[2].removeprefix("world:").partition("@")[0] for word in arguments.split()]
    names = {*words, *(name for word in words for name in LISTED_FILES.get(word, ()))}
    for name in names:
        if (source / name).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(source / name, target / name)
        elif (source / name).is_dir():
            shutil.copytree(source / name, target / name, dirs_exist_ok=True)
    return target


def one_of_each_kind(paths):
    """Return the first of the numbered files or folders of each kind in each folder, and all other paths."""
    kinds = {(path.parent, re.sub(r"\d+", "", path.name)): path for path in sorted(paths, reverse=True)}
    return sorted(kinds.values())


def lost_files(before, folder):
    """Return the files that are neither in their place nor among the backups."""
    after = contents(folder)
    aside = {(name.name, data) for name, data in after.items() if ".replaced" in str(name)}
    return [name for name, data in before.items() if after.get(name) != data and (name.name, data) not in aside]


@pytest.mark.whole
@pytest.mark.parametrize(("command", "arguments", "outputs"), [*cases_of(LINES_WITH_INPUTS)])
def test_no_input_is_lost_as_an_output(command, arguments, outputs, all_inputs, tmp_path):
    inputs = copy_inputs(arguments, all_inputs, tmp_path / "inputs")
    before = contents(inputs)
    pattern = "**/*" if command in FILE_WRITERS else "*"  # the others would run in full for each subfolder
    paths = one_of_each_kind({path.relative_to(inputs) for path in inputs.glob(pattern)} - NOT_READ)
    assert paths
    overwrite = "--overwrite" * ("--overwrite" in OPTIONS[command])

    lost = {}
    for number, (option, path) in enumerate(product(outputs.split(), paths)):
        with chdir(shutil.copytree(inputs, tmp_path / str(number))):
            ran = run(f"{command} {arguments} {option} {path.as_posix()} {overwrite}")
            assert ran.exit_code in (0, 1), ran.output
            lost[f"{option} {path}"] = lost_files(before, Path())
    assert {case: files for case, files in lost.items() if files} == {}


@pytest.mark.whole
@pytest.mark.parametrize(("command", "arguments"), [*cases_of(line[:2] for line in LINES)])
def test_no_file_is_lost_at_an_unnamed_output(command, arguments, all_inputs, tmp_path):
    with chdir(copy_inputs(arguments, all_inputs, tmp_path / "first")):
        known = {*Path().iterdir(), *map(Path, arguments.split())}
        ran = run(f"{command} {arguments}")
        assert ran.exit_code == 0, ran.output
        unnamed = sorted(set(Path().iterdir()) - known)

    for number, name in enumerate(unnamed):
        with chdir(copy_inputs(arguments, all_inputs, tmp_path / str(number))):
            write_like_another_program(name)
            before = contents(Path())
            ran = run(f"{command} {arguments}")
            assert ran.exit_code in (0, 1), ran.output
            assert lost_files(before, Path()) == []


@pytest.mark.whole
def test_rerun_replaces_its_own_default_output(all_inputs, tmp_path):
    """The overlay is inside the folder of examples, but it is none of them."""
    with chdir(shutil.copytree(all_inputs / "labelme", tmp_path / "examples")):
        overlays = set()
        for image in ("a.png", "b.png"):
            ran = run_cli("segment", all_inputs / image, "--examples", ".", "-m", all_inputs / "tiny", "--size", 32)
            assert ran.exit_code == 0, ran.output
            overlays.add(Path("segmentation.png").read_bytes())
        assert (len(overlays), [*Path().glob("*.replaced")]) == (2, [])
