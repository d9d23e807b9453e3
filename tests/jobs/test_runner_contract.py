"""Every job survives a kill, a full disk and a second copy of itself, and changes no file that it did not write."""

import functools
import shutil
from pathlib import Path

import pytest
from extraction import make_video
from lerobot_dataset import make_dataset
from processes import Python, run_python
from tiny_networks import make_net_with_heads

pytestmark = [pytest.mark.whole, pytest.mark.posix]

KILLED = -9  # the exit code after SIGKILL, which Windows does not define

JOBS = {
    "features": "features ../videos -o out",
    "motion": "motion ../videos -o out",
    "embed": "embed ../videos -o out.parquet",
    "embed-clip": "embed-clip ../videos -o out.parquet",
    "flow": "flow ../videos -o out --format flo,png",
    "segment": "segment ../videos -o out --labels labels",
    "index": "index ../videos -o out",
    "lerobot": "features ../dataset -o out --format lerobot",
}
JOBS_BY_WRITER = [pytest.param(job, marks=pytest.mark.slow) if job in ("motion", "embed-clip") else job for job in JOBS]
"""All jobs, of which CI runs one per kind of output: `motion` writes like `features`, and `embed-clip` like `embed`."""
NOTES = {"notes.txt": b"mine", "out/.notes": b"mine too", "out.parts/.notes": b"and mine"}

WORKER = """
import os, resource, signal, sys
from midway_hub._utils.console import run
from midway_hub.cli import app

def replace_or_die(source, target, replace=os.replace):
    if str(target).endswith((".safetensors", ".parquet", ".flo", ".png", ".mp4")):
        os.kill(os.getpid(), signal.SIGKILL)
    replace(source, target)

event, _, threads = sys.argv.pop(1).partition(", ")
if threads:  # as beside a GPU
    from midway_hub.jobs.job import Job
    from midway_hub.batching import batcher
    os.process_cpu_count = lambda: 16
    Job.writers = 4
    batcher._count_readers = lambda device: 4
if event == "kill":  # when an output is complete, but does not have its name yet
    os.replace = replace_or_die
if event == "full disk":
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, resource.RLIM_INFINITY))
run(app)
"""


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("jobs")
    for seed, name in enumerate(("a.mp4", "b.mp4", "day/c.mp4")):
        make_video(root / "videos" / name, frames=6, size=(32, 48), seed=seed)
    make_dataset(root / "dataset")
    make_net_with_heads().save_pretrained(root / "net")
    return root


def contents(folder: Path) -> dict[str, bytes]:
    files = (path for path in folder.rglob("*") if path.is_file() and path.suffix != ".lock")
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in files}


def inputs(root):
    return contents(root / "videos") | contents(root / "dataset")


def arguments(job, event):
    return "-c", WORKER, event, *JOBS[job].split(), "-m", "../net", "--size", 32, "--batch", 1, "--device", "cpu"


def new_folder(root):
    folder = root / "work"
    shutil.rmtree(folder, ignore_errors=True)
    for name, content in NOTES.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder


def finish(job, folder):
    ran = run_python(*arguments(job, "none"), cwd=folder)
    assert ran.returncode == 0, ran.stderr
    return contents(folder)


@functools.cache
def undisturbed(job, root):
    """Return the files of a run to which nothing happens."""
    expected = finish(job, new_folder(root))
    assert expected.items() > NOTES.items()
    return expected


@pytest.fixture(autouse=True)
def _inputs_are_unchanged(root):
    before = inputs(root)
    yield
    assert inputs(root) == before


def assert_recovers(root, job, event, exit_code):
    expected = undisturbed(job, root)
    ran = run_python(*arguments(job, event), cwd=new_folder(root))
    assert (ran.returncode, "Traceback" in ran.stderr) == (exit_code, False), ran.stderr
    assert finish(job, root / "work") == expected


@pytest.mark.parametrize("job", JOBS)
def test_killed_job_ends_with_the_same_bytes(root, job):
    assert_recovers(root, job, "kill", KILLED)


@pytest.mark.parametrize("job", JOBS_BY_WRITER)
def test_job_ends_with_the_same_bytes_after_a_full_disk(root, job):
    assert_recovers(root, job, "full disk", 1)


@pytest.mark.matrix
@pytest.mark.parametrize("job", ["features", "flow", "segment"])
@pytest.mark.parametrize(("event", "exit_code"), [("kill", KILLED), ("full disk", 1), ("none", 0)])
def test_job_ends_with_the_same_bytes_in_threads(root, job, event, exit_code):
    assert_recovers(root, job, f"{event}, in threads", exit_code)


@pytest.mark.parametrize("job", JOBS_BY_WRITER)
def test_two_copies_of_a_job_end_with_the_same_bytes(root, job):
    expected = undisturbed(job, root)
    folder = new_folder(root)
    copies = [Python(*arguments(job, "none"), cwd=folder) for _ in range(2)]
    assert [copy.wait() for copy in copies] == [0, 0], [copy.stderr for copy in copies]
    assert contents(folder) == expected
