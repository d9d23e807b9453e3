"""Beside a GPU, threads finish the tasks of a job. Its order, failures and files are those of one thread."""

import threading

import pytest
from extraction import make_video

from midway_hub.inference.core.array_files import Spool
from midway_hub.inference.flow.function import FlowOptions
from midway_hub.jobs.features import extract_features
from midway_hub.jobs.flow import run_flow_job
from midway_hub.jobs.job import Job
from midway_hub.jobs.receipt_store import RECEIPTS
from midway_hub.media.clip import Reading
from midway_hub.media.sources import Source
from midway_hub.models.running.flow_baselines import make_peer

NAMES = ["a.mp4", "b.mp4", "c.mp4", "d.mp4"]


@pytest.fixture(autouse=True)
def threads(monkeypatch):
    monkeypatch.setattr("os.process_cpu_count", lambda: 16)
    monkeypatch.setattr(Job, "writers", 4)


@pytest.fixture
def videos(tmp_path):
    for seed, name in enumerate(NAMES):
        make_video(tmp_path / "videos" / name, frames=3, seed=seed)
    return tmp_path / "videos"


def before_saving(monkeypatch, action):
    save = Spool.save
    monkeypatch.setattr(Spool, "save", lambda spool, path, *more: action(path.name[0]) or save(spool, path, *more))


def test_slow_and_broken_tasks_keep_their_order(minimal_net, videos, tmp_path, monkeypatch):
    last_is_there = threading.Event()

    def hold_back_or_fail(name):
        if name == "a":
            assert last_is_there.wait(30)
        elif name == "c":
            raise ValueError(name)
        else:
            last_is_there.set()

    (videos / "b.mp4").write_bytes(b"no video")
    before_saving(monkeypatch, hold_back_or_fail)
    events = []
    result = extract_features(minimal_net, videos, tmp_path / "out", progress=events.append)

    assert [written.source.name for written in result.done] == ["a.mp4", "d.mp4"]
    assert [failure.source.name for failure in result.failed] == ["b.mp4", "c.mp4"]
    assert [event.state for event in events if event.state != "working"] == ["done", "failed", "failed", "done"]
    assert [event.file for event in events] == sorted(event.file for event in events)
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == ["a.mp4.safetensors", "d.mp4.safetensors"]


def test_interrupt_keeps_what_was_computed(minimal_net, videos, tmp_path, monkeypatch):
    is_interrupted = threading.Event()
    append = Spool.append
    spools = []

    def interrupt_the_third(spool, *row):
        spools.extend({spool} - {*spools})
        if len(spools) == 3:
            is_interrupted.set()
            raise KeyboardInterrupt
        append(spool, *row)

    with monkeypatch.context() as patch:
        patch.setattr(Spool, "append", interrupt_the_third)
        before_saving(patch, lambda name: not is_interrupted.wait(30))
        with pytest.raises(KeyboardInterrupt):
            extract_features(minimal_net, videos, tmp_path / "out")

    assert {path.name for path in (tmp_path / "out").iterdir()} == {RECEIPTS, "a.mp4.safetensors", "b.mp4.safetensors"}
    assert len(extract_features(minimal_net, videos, tmp_path / "out").skipped) == 2


@pytest.mark.whole
def test_receipt_lists_the_files_of_all_threads(tmp_path):
    source = Source((make_video(tmp_path / "a.mp4", frames=40),), "a.mp4", "video")

    def run():
        return run_flow_job(make_peer("dis"), [source], tmp_path / "out", FlowOptions(), Reading())

    assert run().facts["pairs"] == 39
    (tmp_path / "out" / "a.mp4" / "00007.flo").unlink()
    facts = run().facts
    assert (facts["pairs"], facts["finished_before"]) == (1, 38)
