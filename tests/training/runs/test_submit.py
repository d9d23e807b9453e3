"""Cluster jobs: the sbatch script, requeueing, validation of resources, and local jobs."""

import json
import os
import stat
import subprocess
import sys
import time
from unittest.mock import Mock

import pytest
from processes import run_python
from training_runs import command

from midway_hub.training.configuration.text import dump_yaml
from midway_hub.training.engine.cluster import LaunchError, check_launch
from midway_hub.training.migrations import with_format
from midway_hub.training.runs.pretraining_config import load_config
from midway_hub.training.runs.submit import Resources, SubmitError, executor_parameters, sbatch_script, submit

pytest.importorskip("submitit")

BIG = Resources(
    nodes=2, processes=8, cpus=12, hours=10, memory_gb=400, partition="gpu", account="lab", save_seconds=240
)


def flags(script):
    lines = [line.removeprefix("#SBATCH --") for line in script.splitlines() if line.startswith("#SBATCH")]
    return dict(line.split("=", 1) if "=" in line else (line, True) for line in lines)


def run_script(script, folder, *, exit_code):
    """Run a batch script with an `srun` that leaves with a code, and return its code and what was requeued."""
    for name, body in (("srun", f"exit {exit_code}"), ("scontrol", f'echo "$@" >> {folder}/requeued')):
        program = folder / name
        program.write_text(f"#!/bin/sh\n{body}\n")
        program.chmod(program.stat().st_mode | stat.S_IXUSR)
    (folder / "job.sh").write_text(script)
    environment = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}", "SLURM_JOB_ID": "4711"}
    done = subprocess.run(["bash", str(folder / "job.sh")], env=environment, capture_output=True, text=True)
    requeued = folder / "requeued"
    return done.returncode, requeued.read_text().strip() if requeued.exists() else None


def test_script_requests_the_resources(tmp_path):
    asked = flags(sbatch_script(tmp_path / "run", BIG))
    wanted = {
        "nodes": "2",
        "ntasks-per-node": "8",
        "gpus-per-node": "8",
        "cpus-per-task": "12",
        "time": "600",
        "mem": "400GB",
        "partition": "gpu",
        "account": "lab",
        "job-name": "midway",
        "signal": "USR1@240",
        "requeue": True,
    }
    assert {name: asked.get(name) for name in wanted} == wanted
    assert "qos" not in asked
    assert str(tmp_path / "run" / "slurm") in asked["output"]


def test_script_without_gpus_requests_none(tmp_path):
    assert "gpus-per-node" not in flags(sbatch_script(tmp_path, Resources(gpus=False)))


def test_tasks_pass_the_launch_check(tmp_path, monkeypatch):
    asked = flags(sbatch_script(tmp_path, BIG))
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", str(int(asked["nodes"]) * int(asked["ntasks-per-node"])))
    monkeypatch.setenv("SLURM_STEP_NUM_NODES", asked["nodes"])
    check_launch(BIG.processes, BIG.nodes, "cpu")
    with pytest.raises(LaunchError, match="started 16"):
        check_launch(4, 2, "cpu")


@pytest.mark.parametrize(("code", "requeued"), [(75, "requeue 4711"), (138, "requeue 4711"), (0, None), (1, None)])
def test_only_saved_runs_are_requeued(tmp_path, code, requeued):
    script = sbatch_script(tmp_path / "run", Resources(gpus=False))
    assert run_script(script, tmp_path, exit_code=code) == (code, requeued)


def test_folder_with_spaces_is_quoted(tmp_path):
    script = sbatch_script(tmp_path / "my run", Resources(gpus=False))
    assert run_script(script, tmp_path, exit_code=0) == (0, None)
    assert "'" in flags(script)["output"]


@pytest.mark.whole
def test_local_job_runs_the_command(tmp_path):
    # Two processes: on this machine one task starts the other itself.
    resources = Resources(gpus=False, processes=2, hours=0.2)
    job = submit(["--help"], run_dir=tmp_path / "run", resources=resources, cluster="local")
    deadline = time.monotonic() + 60
    while not job.done() and time.monotonic() < deadline:
        time.sleep(0.1)
    said = job.paths.stdout.read_text()
    assert "python -m midway_hub.training" in said
    assert str(job.paths.stdout).startswith(str(tmp_path / "run" / "slurm"))
    assert len(list(job.paths.folder.glob("*_log.out"))) == 1


@pytest.mark.slow
def test_local_job_saves_before_time_limit(tmp_path):
    run = tmp_path / "run"
    arguments = ["pretrain", "smoke", "steps=100000", "data.workers=0", "--run-dir", str(run)]
    resources = Resources(gpus=False, hours=2 / 60, save_seconds=60)  # a slow machine takes most of a minute to start
    job = submit(arguments, run_dir=run, resources=resources, cluster="local")
    deadline = time.monotonic() + 160
    while not job.done() and time.monotonic() < deadline:
        time.sleep(0.5)
    assert json.loads((run / "run.json").read_text())["state"] == "interrupted", job.paths.stderr.read_text()
    assert list((run / "checkpoints").glob("step_*"))


@pytest.mark.whole
def test_job_replaces_its_own_process(tmp_path):
    script = (
        "import os, sys\n"
        "from midway_hub.training.runs.submit import TrainingJob\n"
        "before = os.getpid()\n"
        "print(before, flush=True)\n"
        "sys.executable = sys.argv[1]\n"
        "TrainingJob(('pretrain', 'smoke'))()\n"
    )
    shell = tmp_path / "python"
    shell.write_text('#!/bin/sh\necho "$$ $@"\nexit 75\n')
    shell.chmod(0o755)
    done = run_python("-c", script, shell)
    before, after = done.stdout.splitlines()
    assert after == f"{before} -u -m midway_hub.training pretrain smoke"  # the same process, another program
    assert done.returncode == 75


def test_missing_slurm_error_suggests_alternatives(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SubmitError, match=r"Slurm.*not found.*login node.*--dry-run.*--cluster local"):
        submit(["pretrain", "smoke"], run_dir=tmp_path / "run", resources=Resources())


def test_missing_submitit_error_names_the_extra(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "submitit", None)
    with pytest.raises(ImportError, match=r"submitit: pip install .*\[slurm\]"):
        sbatch_script(tmp_path, Resources())


def test_unknown_cluster_is_rejected(tmp_path):
    with pytest.raises(ValueError, match=r"cluster.*'slurm'.*'local'.*got 'cloud'"):
        submit(["pretrain"], run_dir=tmp_path, resources=Resources(), cluster="cloud")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"nodes": 0}, r"nodes.*at least 1.*got 0"),
        ({"processes": 0}, r"processes.*at least 1.*got 0"),
        ({"hours": 0.01}, "save_seconds .*36 s, got 180"),
    ],
)
def test_invalid_resources_are_rejected(changes, message):
    with pytest.raises(ValueError, match=message):
        Resources(**changes)


def test_unset_parameters_are_omitted():
    assert [name for name, value in executor_parameters(Resources()).items() if value is None] == ["slurm_wckey"]


def test_script_names_no_workload_key(tmp_path):
    assert "wckey" not in flags(sbatch_script(tmp_path, Resources()))


def requested(*arguments):
    code, script, errors = command("submit", *arguments, "--dry-run")
    assert code == 0, errors
    return int(flags(script)["cpus-per-task"]), int(flags(script)["mem"].removesuffix("GB")), errors


def test_request_follows_the_settings(tmp_path):
    paper = ("paper/bdd_vits", "data.path=not/on/this/node", "--processes", 2, "-o", tmp_path)
    cores, memory, errors = requested(*paper)
    prefetched = 2 * 21 * 100 * 2 * 1280 * 720 * 3 / 2**30  # processes, batches, pairs, frames
    assert (cores, errors) == (11, "")
    assert prefetched < memory < 4 * prefetched

    cores, less_memory, _ = requested(*paper, "data.workers=3")
    assert cores == 4
    assert less_memory < memory / 2


@pytest.mark.parametrize("gpus", ["--gpus", "--no-gpus"])
def test_request_includes_cached_features(gpus, tmp_path):
    _, memory, _ = requested("segmentation_frozen", gpus, "-o", tmp_path)
    patches = sum((side // 14) * (side * 4 // 3 // 14) for side in (384, 288, 320))
    cached = 2000 * patches * 2 * 384 * 2 / 2**30  # images, patches, blocks, channels, bytes
    assert cached + 2 < memory < 2.5 * cached


def test_smaller_request_is_kept_with_warnings(tmp_path):
    *request, errors = requested("paper/bdd_vits", "data.path=x", "--cpus", 4, "--memory-gb", 16, "-o", tmp_path)
    assert request == [4, 16]
    assert "data.workers=10" in errors
    assert "--memory-gb 16" in errors


def test_changed_run_is_not_queued(tmp_path):
    (tmp_path / "config.yaml").write_text(dump_yaml(with_format(load_config("smoke").to_dict())))
    requested("smoke", "data.workers=3", "-o", tmp_path)
    code, _, errors = command("submit", "smoke", "seed=5", "-o", tmp_path, "--dry-run")
    assert code == 1
    assert "seed: 0 -> 5" in errors


def test_command_sets_memory_constraint_and_signal(tmp_path):
    options = ("--memory-gb", 64, "--constraint", "a100|h100", "--save-seconds", 600)
    code, script, errors = command("submit", "smoke", *options, "--run-dir", tmp_path, "--dry-run")
    assert code == 0, errors
    asked = flags(script)
    assert (asked["mem"], asked["constraint"], asked["signal"]) == ("64GB", "'a100|h100'", "USR1@600")


@pytest.mark.parametrize("field", ["partition", "account", "qos", "constraint", "name"])
def test_line_break_in_resource_is_rejected(field):
    with pytest.raises(ValueError, match=field):
        Resources(**{field: "gpu\necho second line"})


@pytest.mark.parametrize("name", ["two\nlines", "50%j", "back\\slash"])
def test_special_characters_in_run_directory_are_rejected(tmp_path, name):
    with pytest.raises(ValueError, match="run directory"):
        sbatch_script(tmp_path / name, Resources())


def test_shell_syntax_in_run_directory_is_quoted(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    script = sbatch_script(tmp_path / "it's $(touch ran); `touch ran`", Resources(gpus=False))
    assert run_script(script, tmp_path, exit_code=0) == (0, None)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("name", ["midway_vits", "midway_vits_bdd100k"])
def test_chain_is_submitted_as_reproduce(tmp_path, monkeypatch, name):
    submitted = Mock()
    monkeypatch.setattr("midway_hub.training.runs.submit.submit", submitted)
    code, _, errors = command("submit", name, "flow.steps=3", "--scale", "smoke", "--processes", 2, "-o", tmp_path)
    assert code == 0, errors
    expected = f"reproduce {name} flow.steps=3 engine.devices=2 engine.nodes=1 --scale smoke --out"
    assert submitted.call_args.args[0] == (*expected.split(), str(tmp_path))


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("midway_vits", "tartanair="),
        ("midway_vits --scale smoke stpes=1", "stpes"),
        ("smoke --scale cpu", "--scale"),
        ("paper/bdd_vits data.path=videos --processes 3", "data.visits_per_step=40"),
        ("paper/bdd_vits data.path=videos --no-gpus", "engine.accelerator=cuda"),
        ("paper/flow_vits --nodes 2 --processes 8", "data.batch_size=8"),
        ("paper/flow_vits engine.compile=reduce-overhead engine.accumulate=2", "engine.compile"),
        ("paper/segmentation_bdd_upernet_vits data.batch_size=1", "BatchNorm"),
        ("guess_what_moves data.path=videos --processes 3", "data.batch_size"),
        ("midway_vits --scale smoke --processes 2 both_heads.data.batch_size=3", "stage both_heads"),
    ],
)
def test_mistakes_are_reported_before_the_queue(tmp_path, monkeypatch, arguments, named):
    monkeypatch.chdir(tmp_path)
    code, _, errors = command("submit", *arguments.split(), "--dry-run")
    assert code == 1
    assert named in errors
