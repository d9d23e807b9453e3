"""A real Slurm with the nodes n1 and n2, for `slow` tests: the fixture `slurm`.

It runs in a private network namespace, so jobs cannot download anything. Its GPUs can be requested, but torch sees
none. It needs root, `SCRIPT`, which is not in the repository, and Debian's packages slurmctld, slurmd, slurm-client,
munge and iproute2.
"""

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from locations import MODULES, SHARED

SCRIPT = SHARED / "tools" / "slurm.sh"
PROGRAMS = ("slurmctld", "slurmd", "sbatch", "munged", "ip")
FINAL_STATES = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL")


@dataclass(frozen=True)
class Slurm:
    """The login node of the cluster. `python` is that of the tests, there and in jobs.

    Attributes:
        folder: The cluster's configuration and logs.
        cwd: The working directory of commands and jobs.
    """

    folder: Path
    cwd: Path

    def run(self, *command: object, timeout: float = 600) -> subprocess.CompletedProcess:
        """Run a command such as `srun` or `salloc` to its end, and capture its output."""
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        environment = {**os.environ, "PATH": path, "PYTHONPATH": MODULES, "OMP_NUM_THREADS": "1"}
        return subprocess.run(
            [str(word) for word in (SCRIPT, "run", self.folder, *command)],
            cwd=self.cwd,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout,
        )

    def sbatch(self, *arguments: object) -> Job:
        """Submit a batch job: options, then a script and its arguments."""
        submitted = self.run("sbatch", "--parsable", *arguments)
        assert submitted.returncode == 0, submitted.stderr
        return Job(self, submitted.stdout.strip())


@dataclass(frozen=True)
class Job:
    """A job that was submitted."""

    slurm: Slurm
    id: str

    def field(self, name: str) -> str:
        """Return a field of `scontrol show job`, such as JobState, Restarts or ExitCode."""
        shown = self.slurm.run("scontrol", "show", "job", self.id)
        match = re.search(rf"\b{name}=(\S*)", shown.stdout)
        assert match, shown.stdout + shown.stderr
        return match[1]

    @property
    def output(self) -> str:
        """What the job has written to its output and error files."""
        files = {Path(self.field(name).replace("%j", self.id)) for name in ("StdOut", "StdErr")}
        return "".join(file.read_text() for file in sorted(files) if file.exists())

    def signal(self, name: str) -> None:
        """Signal the job's tasks, as `#SBATCH --signal` does before the time limit."""
        self.slurm.run("scancel", f"--signal={name}", self.id).check_returncode()

    def wait_until(self, condition: Callable[[], object], timeout: float = 600) -> None:
        """Wait for a function to return true while the job is queued or running."""
        deadline = time.monotonic() + timeout
        next_query = 0.0
        while not condition():
            if time.monotonic() > next_query:
                assert self.field("JobState") not in FINAL_STATES or condition(), f"ended too early: {self.output}"
                assert time.monotonic() < deadline, f"did not get there in {timeout} s: {self.output}"
                next_query = time.monotonic() + 2
            time.sleep(0.02)

    def wait(self, timeout: float = 900) -> str:
        """Wait for the job to end without being requeued, and return its state, such as COMPLETED."""
        deadline = time.monotonic() + timeout
        while (state := self.field("JobState")) not in FINAL_STATES:
            assert time.monotonic() < deadline, f"still {state} after {timeout} s: {self.output}"
            time.sleep(1)
        return state


@pytest.fixture(scope="module")
def slurm_folder(tmp_path_factory) -> Iterator[Path]:
    """Start the cluster for the tests of a file, and return its folder."""
    if not SCRIPT.exists() or not all(map(shutil.which, PROGRAMS)) or os.geteuid() != 0:
        pytest.skip("needs root, Slurm and the script that starts it; see tests/support/slurm.py")
    folder = tmp_path_factory.mktemp("slurm")
    try:
        subprocess.run([SCRIPT, "start", folder], check=True, timeout=120)
        yield folder
    finally:
        subprocess.run([SCRIPT, "stop", folder], check=True, timeout=180)


@pytest.fixture
def slurm(slurm_folder, tmp_path) -> Iterator[Slurm]:
    """The cluster, with `tmp_path` as the working directory. Jobs that a test leaves are cancelled."""
    cluster = Slurm(slurm_folder, tmp_path)
    yield cluster
    cluster.run("scancel", "--partition=main")
