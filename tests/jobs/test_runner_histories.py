"""After any history, a plain rerun gives the outputs of a clean run, or it refuses and loses nothing.
No edit is lost without `--overwrite`, and the cache makes no difference.

`MIDWAY_HUB_HISTORIES=200` runs that many seeds for each command.
"""

import itertools
import os
import random
import shutil
import time
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from commands import run_cli
from extraction import forget_cached_receipts, forget_receipts, make_video
from PIL import Image
from safetensors.numpy import load_file, save_file
from tiny_networks import make_minimal_net

from midway_hub._utils.files.listing import files_below
from midway_hub.cli import options
from midway_hub.inference.core.array_files import read_metadata
from midway_hub.jobs.receipts import Receipt
from midway_hub.jobs.truncation import is_readable

parquet = pytest.importorskip("pyarrow.parquet")

SEEDS = int(os.environ.get("MIDWAY_HUB_HISTORIES", 4))
EVENTS = 7  # in a history
COMMANDS = {
    "features": "-o {out}/all",
    "motion": "-o {out}/all --format npz",
    "flow": "-o {out}/all --format flo,kitti",
    "segment": "-o {out}/all --labels {out}/maps",
    "embed": "-o {out}/table.parquet",
    "embed-clip": "-o {out}/table.parquet",
    "index": "-o {out}/all",
}


@pytest.fixture(scope="module")
def networks():
    heads = {
        "flow_head": {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4},
        "segmentation_head": {"classes": ["road", "sky"], "palette": [[128, 64, 128], [70, 130, 180]]},
    }
    nets = {name: make_minimal_net(target_network="shared", **heads).requires_grad_(False) for name in ("old", "new")}
    generator = torch.Generator().manual_seed(0)
    for parameter in nets["new"].parameters():
        parameter += 0.1 * torch.randn(parameter.shape, generator=generator)
    return nets


def results(folder):
    """The files of a folder, without its record and its backups."""
    return sorted(path for path in files_below(Path(folder)) if path.suffix not in ("", ".json"))


def contents(path):
    """What a file contains, without the times of its input."""
    if path.suffix == ".parquet":
        return parquet.read_table(path).to_pydict()
    if path.suffix == ".npz":
        with np.load(path) as file:
            return {name: file[name] for name in file if name != "metadata"}
    return load_file(path) if path.suffix == ".safetensors" else path.read_bytes()


class History:
    """A folder of videos, a folder of outputs, and what may happen to them."""

    def __init__(self, command, seed):
        self.command = command
        self.random = random.Random(f"{command} {seed}")
        self.numbers = itertools.count(10)
        self.model = "old"
        self.may_refuse = False
        self.is_damaged = False
        self.lacks_receipts = False
        for _ in range(3):
            self.add_input()

    def call(self, *more, out="out"):
        Path(out).mkdir(exist_ok=True)
        arguments = [*COMMANDS[self.command].format(out=out).split(), "-m", self.model, "--size", 32, "--batch", 1]
        ran = run_cli(self.command, "videos", *arguments, *more)
        assert ran.exception is None or isinstance(ran.exception, SystemExit), ran.exception
        time.sleep(0.02)  # so that what happens next has a later time, on any file system
        return ran

    def video(self):
        return self.random.choice(sorted(Path("videos").iterdir()))

    def write_video(self, path):
        make_video(path, frames=6 if self.command == "index" else 3, size=(32, 32), seed=next(self.numbers))

    # Events

    def run(self, *more):
        self.call(*more)

    def run_some_shards(self, *more):
        count = self.random.randint(2, 4)
        for shard in self.random.sample(range(count), self.random.randint(1, 2)):
            self.may_refuse |= bool(more) and shard >= len([*Path("videos").iterdir()])  # it overwrites nothing
            self.call("--shard", f"{shard}/{count}", *more)

    def run_and_stop(self, *more):
        """Press Ctrl+C when a file has been written, before or after it gets its receipt."""
        calls = itertools.count(-self.random.randrange(6))
        add = Receipt.add

        def add_or_stop(receipt, files):
            if not next(calls):
                raise KeyboardInterrupt
            add(receipt, files)
            if not next(calls):
                raise KeyboardInterrupt

        with patch.object(Receipt, "add", add_or_stop):
            self.call(*more)

    def overwrite(self):
        self.model = "new" if self.model == "old" else "old"
        self.may_refuse |= self.command not in ("flow", "segment")
        self.random.choice([self.run, self.run_some_shards, self.run_and_stop])("--overwrite")

    def add_input(self):
        self.write_video(Path(f"videos/{next(self.numbers)}.mp4"))

    def remove_input(self):
        if len([*Path("videos").iterdir()]) > 2:
            self.video().unlink()
            self.may_refuse |= self.command.startswith("embed")  # the table may have the only copy of its rows

    def change_input(self):
        self.write_video(self.video())
        self.may_refuse = True

    def copy_inputs(self):
        shutil.copytree(Path("videos").rename("archive"), "videos", copy_function=shutil.copyfile)
        shutil.rmtree("archive")

    def lose_output(self):
        if files := results("out"):
            self.random.choice(files).unlink()

    def damage_output(self):
        if files := results("out"):
            file = self.random.choice(files)
            data = file.read_bytes()
            start = self.random.randrange(len(data) + 1)
            zeroed = (data[:start] + bytes(40) + data[start + 40 :])[: len(data)]
            file.write_bytes(data[: start // 2] if self.lacks_receipts else self.random.choice([data[:start], zeroed]))
            self.is_damaged = True
            self.may_refuse |= self.command not in ("flow", "segment")  # without a receipt, it may be somebody else's

    def lose_receipts(self):
        if not self.is_damaged:  # only a checksum shows damage that leaves a file readable
            self.random.choice([forget_receipts, forget_cached_receipts])("out")
            self.lacks_receipts = True

    def empty_cache(self):
        forget_cached_receipts("out")

    def rename_project(self):
        project = Path.cwd()
        os.chdir("..")
        os.chdir(project.rename(f"project_{next(self.numbers)}"))

    def copy_project(self):
        os.chdir(shutil.copytree(".", f"../project_{next(self.numbers)}", copy_function=shutil.copyfile))

    def lose_folder(self):
        """Delete the previews of `segment`, or the parts of a table."""
        shutil.rmtree("out/all" if self.command == "segment" else "out/table.parts", ignore_errors=True)

    def edit_in_place(self):
        """Change a value without changing the size of its file, and return that file."""
        files = [path for path in results("out") if path.suffix in (".flo", ".safetensors", ".npz", ".parquet")]
        if not files:
            return None
        file = self.random.choice(files)
        data = bytearray(file.read_bytes())
        position = {".npz": data.rfind(b"PK\3\4") - 4, ".parquet": 400}.get(file.suffix, -4)
        data[position] = (data[position] + 1) % 256
        file.write_bytes(data)
        return file

    def edit_table(self):
        file = Path("out/table.parquet")
        if not is_readable(file):
            return self.edit_output()
        parquet.write_table(parquet.read_table(file).slice(1), file)
        return file

    def edit_output(self):
        """Change a file as a user would, and return it; None if no file has a format that is edited here."""
        files = [path for path in results("out") if path.suffix in (".png", ".safetensors") and is_readable(path)]
        if not files:
            return None
        file = self.random.choice(files)
        if file.suffix == ".png":
            Image.new("L", (32, 32), 7).save(file)
        else:
            save_file({**load_file(file), "notes": np.zeros(3)}, file, read_metadata(file))
        return file


RUNS = [History.run, History.run_some_shards, History.run_and_stop]
CHANGES = [History.add_input, History.remove_input, History.change_input, History.copy_inputs]
LOSSES = [History.lose_output, History.damage_output, History.lose_receipts]
MOVES = [History.rename_project, History.copy_project, History.empty_cache]
EDITS = [History.edit_in_place, History.edit_output, History.edit_table]


@pytest.mark.matrix(keep=14)
@pytest.mark.whole
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("command", COMMANDS)
def test_rerun_equals_a_clean_run_or_refuses(command, seed, networks, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(options, "_load", lambda name, **_: (name, networks[name]))
    history = History(command, seed)
    events = [
        history.random.choice(RUNS),
        *history.random.choices([*RUNS, *CHANGES, *LOSSES, *[History.overwrite] * 2], k=EVENTS),
    ]
    story = " ".join(event.__name__ for event in events)
    for event in events:
        event(history)

    before = {path: path.read_bytes() for path in results("out")}
    last = history.call()
    if last.exit_code:
        assert history.may_refuse, f"{story}: {last.output}"
        assert "--overwrite" in last.output, f"{story}: {last.output}"
        assert {path: path.read_bytes() for path in before} == before, story
        again = history.call("--overwrite")
        if again.exit_code and command in ("features", "motion"):
            # The output of a removed input may be of the other model, and a folder of features cannot mix them.
            inputs = {path.name for path in Path("videos").iterdir()}
            (orphan,) = (path for path in results("out") if path.stem not in inputs)
            assert orphan.name in again.output, f"{story}: {again.output}"
            assert {path: path.read_bytes() for path in before} == before, story
            orphan.unlink()
            again = history.call("--overwrite")
        assert again.exit_code == 0, f"{story}: {again.output}"

    assert history.call(out="clean").exit_code == 0
    assert len(results("clean")) >= 2
    for path in results("clean"):
        np.testing.assert_equal(contents("out" / path.relative_to("clean")), contents(path), err_msg=story)
    assert not [*Path("out").rglob(".receipts")], story

    # An edit survives whatever happens next, short of overwriting.
    if edited := history.edit_output():
        work = edited.read_bytes()
        if edited.name != "windows.safetensors" and "overwrite" not in story and not last.exit_code:
            history.lose_receipts()  # otherwise only its receipt tells the file from an outdated one
        history.random.choice([path for path in results("out") if path != edited]).unlink()
        history.random.choice(RUNS)(history)
        history.call()
        assert edited.read_bytes() == work, story


def play_edits(command, seed, *, has_cache):
    """Edit and move a project between runs. Return the exit status and the places of the edits after each run."""
    history = History(command, seed)
    history.run()
    edits = set()
    outcomes = []

    def places():
        files = [path for path in Path("out").rglob("*") if path.is_file()]
        return {path: data for path in files if (data := path.read_bytes()) in edits}

    for _ in range(3):
        if file := history.random.choice(EDITS)(history):
            edits.add(file.read_bytes())
        history.random.choice(MOVES)(history)
        history.random.choice([*CHANGES, *MOVES, History.lose_output, History.lose_folder])(history)
        edits = set(places().values())  # without those that the user has just replaced or deleted

        for run in (history.random.choice(RUNS[1:]), History.call)[history.random.randrange(2) :]:
            if not has_cache:
                history.empty_cache()
            ran = run(history)
            assert set(places().values()) == edits
        outcomes.append((ran.exit_code, sorted(places()), results("out")))
    return outcomes


@pytest.mark.matrix(keep=7)
@pytest.mark.whole
@pytest.mark.parametrize("seed", range(SEEDS // 2))
@pytest.mark.parametrize("command", COMMANDS)
def test_edits_survive_with_and_without_the_cache(command, seed, networks, tmp_path, monkeypatch):
    monkeypatch.setattr(options, "_load", lambda name, **_: (name, networks[name]))
    outcomes = []
    for has_cache in (True, False):
        (tmp_path / "home/project").mkdir(parents=True)
        monkeypatch.chdir(tmp_path / "home/project")
        outcomes.append(play_edits(command, seed, has_cache=has_cache))
        monkeypatch.chdir(tmp_path)
        shutil.rmtree("home")
    assert outcomes[0] == outcomes[1]
