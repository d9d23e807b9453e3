"""The batch scripts for extraction in the manual, on a real Slurm."""

import re
import time

import pytest
from doc_pages import DOCS, blocks_of
from extraction import make_video
from slurm import slurm, slurm_folder  # noqa: F401

from midway_hub.inference.retrieval.index import MomentIndex

parquet = pytest.importorskip("pyarrow.parquet")
pytestmark = pytest.mark.slow

NAMES = [f"{number}.mp4" for number in range(5)]
SMALL = ("-m", "midway_pico", "--size", 32)


@pytest.fixture(autouse=True)
def videos(tmp_path):
    for name in NAMES:
        make_video(tmp_path / "videos" / name, frames=6)
    (tmp_path / "videos" / "broken.mp4").write_bytes(b"no video")


def save_script(job_name, folder):
    blocks = (block.code for block in blocks_of(DOCS / "clusters.md"))
    (script,) = (code for code in blocks if f"#SBATCH --job-name={job_name}\n" in code)
    path = folder / f"{job_name}.sbatch"
    path.write_text(script)
    return path


def test_srun_shares_the_videos_between_nodes(slurm, tmp_path):  # noqa: F811
    job = slurm.sbatch("--ntasks-per-node=1", save_script("extract", tmp_path), "embed", "videos", *SMALL)
    assert job.wait() == "FAILED", job.output
    assert sorted(re.findall(r"(\d) done .* (\d) failed", job.output)) == [("2", "1"), ("3", "0")]
    assert "broken.mp4" in job.output
    files = parquet.read_table(tmp_path / "embeddings.parquet")["file"].to_pylist()
    assert files == [name for name in NAMES for _ in range(6)]


def test_a_job_array_ends_in_one_table(slurm, tmp_path):  # noqa: F811
    slurm.sbatch("--array=0-1", save_script("extract-array", tmp_path), "embed-clip", "videos", *SMALL)
    deadline = time.monotonic() + 600
    while slurm.run("squeue", "--noheader").stdout:
        assert time.monotonic() < deadline
        time.sleep(1)

    output = "".join(path.read_text() for path in tmp_path.glob("slurm-*.out"))
    assert sorted(re.findall(r"(\d) done .* (\d) failed", output)) == [("2", "1"), ("3", "0")], output
    assert parquet.read_table(tmp_path / "clips.parquet")["file"].to_pylist() == NAMES


def test_index_under_torchrun_skips_a_broken_video(slurm, tmp_path):  # noqa: F811
    ran = slurm.run("torchrun", "--nproc-per-node", 2, "-m", "midway_hub.cli", "index", "videos", *SMALL)
    assert ran.returncode == 1, ran.stderr
    assert "broken.mp4" in ran.stderr
    assert MomentIndex.open(tmp_path / "index").videos == tuple(str(tmp_path / "videos" / name) for name in NAMES)


@pytest.mark.parametrize(
    ("command", "done"),
    [
        ("midway-hub features videos", [1, 1, 1, 2]),
        ("midway-hub features videos/$SLURM_PROCID.mp4 own$SLURM_PROCID.mp4", [2, 2, 2, 2]),
        ("test $SLURM_PROCID != 2 || midway-hub features videos", [5]),
    ],
    ids=["same inputs", "own inputs", "lone process"],
)
def test_four_tasks_do_every_video_once(slurm, tmp_path, command, done):  # noqa: F811
    (tmp_path / "videos" / "broken.mp4").unlink()
    for rank in range(4):
        make_video(tmp_path / f"own{rank}.mp4", frames=2)
    ran = slurm.run("srun", "-n4", "--overcommit", "sh", "-c", " ".join(map(str, [command, *SMALL])))
    assert ran.returncode == 0, ran.stderr
    assert sorted(map(int, re.findall(r"(\d) done", ran.stdout))) == done, ran.stderr
    assert len([*tmp_path.glob("features/*.safetensors")]) == sum(done)
