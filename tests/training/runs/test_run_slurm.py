"""Training on a real Slurm with two nodes, mostly through the batch script of the manual."""

import json
import re
import shlex
import shutil
import time
from pathlib import Path

import pytest
from doc_pages import blocks_of
from locations import ROOT
from paper_chain import SMALL_CHAIN, STAGES, assert_scores_equal_evaluate, write_datasets
from slurm import Job, Slurm
from training_runs import finish
from video_clips import write_clip

pytestmark = pytest.mark.slow

TRAIN = ("python", "-m", "midway_hub.training")
TWO_NODES = ("--nodes=2", "--ntasks-per-node=1")
STEPS = 60
# A run that caches its features, so that it has every stage
RUN = (
    "small/projected_dynamics", f"steps={STEPS}", "data.source=videos", "data.gap.frames=[1,3]", "data.workers=0",
    "views.size=32", "feature_cache.held_out=0.25", "engine.log_every=1", "engine.accelerator=cpu",
)  # fmt: skip

# Makes a stage last until the test has sent its signal. Python imports `sitecustomize` from the PYTHONPATH.
PAUSE = """
import os, pathlib, sys, time

def pause(event, arguments):
    if event == {event!r} and {text!r} in str(arguments[0]) and not os.path.exists("signalled"):
        pathlib.Path("paused").touch()
        while not os.path.exists("signalled"):
            time.sleep(0.05)

if "SLURM_STEP_ID" in os.environ and os.environ["SLURM_PROCID"] == {rank!r}:
    sys.addaudithook(pause)
"""
MOMENTS = {
    "interpreter": {"event": "import", "text": "typer", "rank": "1"},
    "imports": {"event": "import", "text": "lightning_fabric", "rank": "1"},
    "caching": {"event": "os.rename", "text": "features/", "rank": "0"},
    "opening": {"event": "open", "text": "footage.json", "rank": "1"},
    "training": {"event": "os.mkdir", "text": "step_20", "rank": "0"},
    "export": {"event": "os.mkdir", "text": ".export", "rank": "0"},
}


@pytest.fixture(scope="module")
def arguments(tmp_path_factory) -> tuple[str, ...]:
    videos = tmp_path_factory.mktemp("videos")
    for name in "abc":
        write_clip(videos / f"{name}.mp4", 80)
    return (*RUN, f"data.path={videos}", "engine.checkpoint_every_steps=20")


@pytest.fixture(scope="module")
def uninterrupted(arguments, tmp_path_factory) -> bytes:
    """The exported weights of the run in two processes."""
    run_dir = tmp_path_factory.mktemp("uninterrupted") / "run"
    finish(run_dir, "pretrain", *arguments, processes=2)
    return exported(run_dir)


def exported(run_dir: Path) -> bytes:
    return (run_dir / "export" / "model.safetensors").read_bytes()


def record(run_dir: Path) -> dict:
    return json.loads((run_dir / "run.json").read_text())


def pausing(slurm: Slurm, moment: str) -> str:
    """Return the PYTHONPATH under which a job waits at a moment."""
    (slurm.cwd / "sitecustomize.py").write_text(PAUSE.format(**MOMENTS[moment]))
    return f"PYTHONPATH={slurm.cwd}:{ROOT}"


def submit_manual_script(slurm: Slurm, options: tuple[str, ...], arguments: tuple[str, ...], moment: str) -> Job:
    """Submit the batch script of the manual, and wait until it pauses."""
    blocks = (block.code for block in blocks_of(ROOT / "docs" / "clusters.md"))
    (slurm.cwd / "job.sh").write_text(next(code for code in blocks if "#SBATCH --job-name=pretrain" in code))
    job = slurm.sbatch(*options, f"--export=ALL,{pausing(slurm, moment)}", "job.sh", *arguments, "--run-dir", "run")
    job.wait_until((slurm.cwd / "paused").exists)
    return job


def suggested_command(output: str) -> list[str]:
    return shlex.split(re.findall(r"^  (?:resume with: )?(.* -m midway_hub\.training .*)$", output, re.MULTILINE)[-1])


@pytest.mark.parametrize("moment", MOMENTS)
def test_signal_at_any_moment(slurm, arguments, uninterrupted, tmp_path, moment):
    job = submit_manual_script(slurm, TWO_NODES, arguments, moment)
    if moment == "export":
        assert record(tmp_path / "run")["state"] == "running"
    if moment in ("interpreter", "imports", "opening"):
        time.sleep(20)  # so that the other rank is waiting for this one
    job.signal("USR1")
    (tmp_path / "signalled").touch()

    assert job.wait() == "COMPLETED", job.output
    assert job.field("Restarts") == ("0" if moment == "export" else "1")
    assert exported(tmp_path / "run") == uninterrupted
    assert record(tmp_path / "run")["state"] == "finished"
    assert ("resuming from step 21" in job.output) == (moment == "training")
    assert "broadcast_buffers" not in job.output


def test_scancel_saves(slurm, arguments, tmp_path):
    job = submit_manual_script(slurm, ("--nodes=1", "--ntasks-per-node=2"), arguments, "training")
    slurm.run("scancel", job.id)
    job.wait_until(lambda: "SIGTERM" in job.output)
    time.sleep(10)  # a slow step, which outlasts the batch script
    (tmp_path / "signalled").touch()

    assert (job.wait(), job.field("Restarts")) == ("CANCELLED", "0")
    assert record(tmp_path / "run")["state"] == "interrupted", job.output
    assert (tmp_path / "run" / "checkpoints" / "step_21").is_dir()


def test_printed_resume_command(slurm, arguments, uninterrupted, tmp_path):
    # Interrupt a submitted job without requeueing it
    options = ("--nodes", 2, "--no-gpus", "--cpus", 2, "--partition", "main", "--run-dir", "run")
    submitted = slurm.run("env", pausing(slurm, "training"), *TRAIN, "submit", *arguments, *options)
    job = Job(slurm, re.search(r"job (\d+)", submitted.stdout)[1])
    job.wait_until((tmp_path / "paused").exists)
    slurm.run("scancel", job.id)
    (tmp_path / "signalled").touch()
    job.wait()
    command = suggested_command("".join(path.read_text() for path in tmp_path.glob("run/slurm/*/*_0_log.out")))
    assert {"submit", "--partition", "--no-gpus"} <= set(command)

    # `resume` would wait for the other node
    refused = slurm.run(*TRAIN, "resume", "run")
    assert refused.returncode == 1
    assert suggested_command(refused.stderr) == command

    job = Job(slurm, re.search(r"job (\d+)", slurm.run(*command).stdout)[1])
    assert job.wait() == "COMPLETED", job.output
    assert exported(tmp_path / "run") == uninterrupted


@pytest.mark.parametrize("allocation", [(), ("salloc", "--job-name=interactive", "--nodes=1", "--ntasks=2")])
def test_colliding_tasks_get_a_command_that_works(slurm, arguments, uninterrupted, tmp_path, allocation):
    refused = slurm.run(*allocation, "srun", "--ntasks=2", *TRAIN, "pretrain", *arguments, "--run-dir", "run")
    assert refused.returncode == 1
    shutil.rmtree(tmp_path / "run")  # the task that got the lock has trained alone

    ran = slurm.run(*allocation, *suggested_command(refused.stderr))
    assert ran.returncode == 0, ran.stderr
    assert exported(tmp_path / "run") == uninterrupted


def test_salloc_shell_is_one_process(slurm, arguments, tmp_path):
    allocation = ("salloc", "--job-name=interactive", *TWO_NODES)
    ran = slurm.run(*allocation, *TRAIN, "pretrain", *arguments, "steps=2", "engine.devices=auto", "--run-dir", "run")
    assert ran.returncode == 0, ran.stderr
    assert record(tmp_path / "run")["world_size"] == 1


def test_resume_without_a_shared_folder_is_refused(slurm, arguments, tmp_path):
    for node in ("n1", "n2"):
        (tmp_path / node).mkdir()
    finish(tmp_path / "n1" / "run", "pretrain", *arguments, "steps=2")

    resume = f'cd "$SLURMD_NODENAME" && exec {shlex.join(TRAIN)} resume run steps=4'
    refused = slurm.run("srun", *TWO_NODES, "bash", "-c", resume)
    assert refused.returncode == 1
    assert refused.stderr.count("rank 1 on n2") == 2
    assert record(tmp_path / "n1" / "run")["heartbeat"]["step"] == 2


@pytest.mark.parametrize(
    "rendezvous",
    ["--rdzv-backend c10d --rdzv-endpoint n1:29400", "--master-addr n1 --node-rank $SLURM_NODEID"],
    ids=["c10d", "static"],
)
def test_torchrun_restarts_a_killed_rank(slurm, arguments, uninterrupted, tmp_path, rendezvous):
    # Each worker records its process ID, and the first worker to write a checkpoint pauses
    (tmp_path / "sitecustomize.py").write_text(
        PAUSE.format(event="os.mkdir", text="step_40", rank="0").replace(
            'os.environ["SLURM_PROCID"]', 'os.getenv("RANK")'
        )
        + 'if "RANK" in os.environ:\n    pathlib.Path("pid_" + os.environ["RANK"]).write_text(str(os.getpid()))\n'
    )
    train = shlex.join([*TRAIN[1:], "pretrain", *arguments, "--run-dir", "run"])
    torchrun = f"torchrun --nnodes 2 --max-restarts 2 {rendezvous} {train}"
    (tmp_path / "job.sh").write_text(f"#!/bin/bash\nsrun bash -c {shlex.quote(torchrun)}\n")
    job = slurm.sbatch(*TWO_NODES, f"--export=ALL,PYTHONPATH={tmp_path}:{ROOT}", "job.sh")
    job.wait_until((tmp_path / "paused").exists)
    slurm.run("bash", "-c", 'kill -KILL "$(cat pid_1)"').check_returncode()
    (tmp_path / "signalled").touch()

    assert job.wait() == "COMPLETED", job.output
    assert len(record(tmp_path / "run")["resumes"]) == 1
    assert exported(tmp_path / "run") == uninterrupted


# Makes the first checkpoint of each stage wait for the test's signal
PAUSE_IN_EACH_STAGE = """
import os, pathlib, sys, time

def pause(event, arguments):
    path = pathlib.Path(str(arguments[0])) if event == "os.mkdir" else None
    if path and "step_1" in path.name and path.parent.name == "checkpoints":
        pathlib.Path(f"paused_{path.parent.parent.name}").touch()
        while not os.path.exists(f"signalled_{path.parent.parent.name}"):
            time.sleep(0.05)

if "SLURM_STEP_ID" in os.environ:
    sys.addaudithook(pause)
"""


def test_chain_is_requeued_in_every_stage(slurm, tmp_path):
    stages = ("pretrain", "segmentation", "flow", "both_heads")
    chain = ("midway_vits", "--scale", "smoke", "steps=3", "engine.checkpoint_every_steps=1")
    whole = slurm.run(*TRAIN, "reproduce", *chain, "engine.devices=2", "-o", "whole")
    assert whole.returncode == 0, whole.stderr

    (tmp_path / "sitecustomize.py").write_text(PAUSE_IN_EACH_STAGE)
    path = f"PYTHONPATH={tmp_path}:{ROOT}"
    submitted = slurm.run("env", path, *TRAIN, "submit", *chain, "--nodes=2", "--no-gpus", "--cpus=1", "-o", "run")
    assert submitted.returncode == 0, submitted.stderr
    job = Job(slurm, re.findall(r"job (\d+)", submitted.stdout)[0])
    for stage in stages:
        job.wait_until((tmp_path / f"paused_{stage}").exists)
        job.signal("USR1")
        time.sleep(1)  # for the signal to arrive
        (tmp_path / f"signalled_{stage}").touch()

    assert job.wait() == "COMPLETED", job.output
    assert job.field("Restarts") == "4"
    for stage in stages:
        assert [resume["step"] for resume in record(tmp_path / "run" / stage)["resumes"]] == [2]
    for folder in (*stages, "."):
        assert exported(tmp_path / "run" / folder) == exported(tmp_path / "whole" / folder)


# Makes an evaluation wait for the test's signal, before it records its second pair
PAUSE_IN_EVALUATION = """
import os, pathlib, sys, time

def pause(event, arguments):
    if event == "open" and str(arguments[0]).endswith("sintel-subval-clean/per_pair.jsonl") and arguments[1] == "a":
        if os.path.exists(arguments[0]) and os.path.getsize(arguments[0]) and not os.path.exists("signalled"):
            pathlib.Path("paused").touch()
            while not os.path.exists("signalled"):
                time.sleep(0.05)

if "SLURM_STEP_ID" in os.environ:
    sys.addaudithook(pause)
"""


def test_chain_is_requeued_in_an_evaluation(slurm, tmp_path):
    write_datasets(tmp_path / "data")
    overrides = [override for override in SMALL_CHAIN if ".engine.devices=" not in override]
    (tmp_path / "sitecustomize.py").write_text(PAUSE_IN_EVALUATION)
    submit = ("env", f"PYTHONPATH={tmp_path}:{ROOT}", *TRAIN, "submit", "midway_vits", *overrides)
    submitted = slurm.run(*submit, "--nodes=2", "--no-gpus", "-o", "run")
    assert submitted.returncode == 0, submitted.stderr

    job = Job(slurm, re.findall(r"job (\d+)", submitted.stdout)[0])
    job.wait_until((tmp_path / "paused").exists)
    lines = tmp_path / "run/flow/scores/sintel-subval-clean/per_pair.jsonl"
    before = lines.read_text()
    job.signal("USR1")
    job.wait_until(lambda: job.field("Restarts") == "1")
    (tmp_path / "signalled").touch()

    assert (job.wait(), job.field("Restarts")) == ("COMPLETED", "1"), job.output
    assert lines.read_text().startswith(before)  # with the seconds of each pair, so they were not scored again
    assert all(record(tmp_path / "run" / stage)["resumes"] == [] for stage in STAGES)
    printed = "".join(file.read_text() for file in tmp_path.glob("run/slurm/*/*_log.out"))
    assert printed.count("Results of midway_vits") == 1
    assert_scores_equal_evaluate(tmp_path / "run", tmp_path / "data", printed)
