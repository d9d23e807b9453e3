"""Under srun, no input is left to a task that does not run the job."""

from pathlib import Path

import pytest
from extraction import SMALL, make_video

from midway_hub._utils.launch import current_launch
from midway_hub.jobs import sharing
from midway_hub.jobs.features import extract_features


@pytest.fixture(autouse=True)
def second_of_three_tasks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sharing, "PATIENCE", 0)
    for name, value in {"JOB_ID": 5, "STEP_ID": 0, "STEP_NUM_TASKS": 3, "NTASKS": 3, "PROCID": 1}.items():
        monkeypatch.setenv(f"SLURM_{name}", str(value))


def test_one_task_takes_over_an_absent_one():
    tasks = [sharing.ranks_to_do(Path(), work, rank, 3) for rank, work in enumerate(["same", "same", "other"])]
    assert [*map(next, tasks)] == [0, 1, 2]
    assert [*map(list, tasks)] == [[2], [], [0, 1]]


def test_markers_of_another_step_do_not_count(monkeypatch):
    next(sharing.ranks_to_do(Path(), "", 0, 2))
    monkeypatch.setenv("SLURM_STEP_ID", "1")
    assert [*sharing.ranks_to_do(Path(), "", 1, 2)] == [1, 0]


@pytest.mark.whole
def test_lone_process_does_everything(minimal_net):
    for name in "abc":
        make_video(Path(f"videos/{name}.mp4"), frames=2)
    result = extract_features(minimal_net, "videos", "out", **SMALL)
    assert (len(result.done), result.share) == (3, "")

    Path("out/a.mp4.safetensors").unlink()
    assert len(extract_features(minimal_net, "videos", "out", **SMALL).done) == 1
    assert len(extract_features(minimal_net, "videos/a.mp4", "a.npy", **SMALL).done) == 1
    assert len(extract_features(minimal_net, "videos", "explicit", rank=1, world_size=3, **SMALL).done) == 1


def test_batch_job_ignores_the_step_that_submitted_it(monkeypatch):
    monkeypatch.setenv("ENVIRONMENT", "BATCH")
    assert current_launch().world_size == 3
    monkeypatch.setenv("SLURM_NTASKS", "1")
    assert current_launch().world_size == 1


def test_lone_task_reports_all_shares(minimal_net):
    make_video(Path("videos/a.mp4"), frames=2)
    Path("videos/b.mp4").write_bytes(b"no video")
    result = extract_features(minimal_net, "videos", "out", **SMALL)
    assert result.shares.end(len(result.failed)) == 1
