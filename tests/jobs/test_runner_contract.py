"""Every job survives a kill, a full disk and a second copy of itself, and changes no file that it did not write."""

import shutil
import signal
from pathlib import Path

import pytest
from extraction import make_video
from lerobot_dataset import make_dataset
from processes import Python, run_python
from tiny_networks import make_minimal_net

pytestmark = pytest.mark.whole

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
    flow_head = {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4}
    classes = {"classes": ["road", "sky"], "palette": [[128, 64, 128], [70, 130, 180]]}
    make_minimal_net(target_network="shared", flow_head=flow_head, segmentation_head=classes).save_pretrained(
        root / "net"
    )
    return root


def contents(folder: Path) -> dict[str, bytes]:
    files = (path for path in folder.rglob("*") if path.is_file() and path.suffix != ".lock")
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in files}


@pytest.mark.parametrize("job", JOBS)
def test_job_ends_with_the_same_bytes(root, job):
    def arguments(event):
        return "-c", WORKER, event, *JOBS[job].split(), "-m", "../net", "--size", 32, "--batch", 1, "--device", "cpu"

    def new_folder():
        folder = root / "work"
        shutil.rmtree(folder, ignore_errors=True)
        for name, content in NOTES.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)
        return folder

    def finish(folder):
        ran = run_python(*arguments("none"), cwd=folder)
        assert ran.returncode == 0, ran.stderr
        return contents(folder)

    inputs = contents(root / "videos") | contents(root / "dataset")
    expected = finish(new_folder())
    assert expected.items() > NOTES.items()

    events = {"kill": -signal.SIGKILL, "full disk": 1}
    if job in ("features", "flow", "segment"):
        events |= {f"{event}, in threads": code for event, code in events.items()} | {"none, in threads": 0}
    for event, code in events.items():
        ran = run_python(*arguments(event), cwd=new_folder())
        assert (ran.returncode, "Traceback" in ran.stderr) == (code, False), ran.stderr
        assert finish(root / "work") == expected, event

    folder = new_folder()
    copies = [Python(*arguments("none"), cwd=folder) for _ in range(2)]
    assert [copy.wait() for copy in copies] == [0, 0], [copy.stderr for copy in copies]
    assert contents(folder) == expected
    assert contents(root / "videos") | contents(root / "dataset") == inputs
