"""Which long computations of the web app run, and how they are paused and cancelled."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import torch
from tiny_networks import make_tiny_net

from midway_hub._utils.progress import no_progress
from midway_hub.app.work import SLOTS, UPLOAD, WAITING, Scheduler, StoppedError, WorkQueue, stoppable

KINDS = ("flow", "tracks", "latents", "features")


def make_queue(scheduler=None, open_tab=""):
    queue = WorkQueue(scheduler or Scheduler())
    queue.open_tab = open_tab
    return queue


def test_the_newer_work_of_a_kind_ends_the_older_and_leaves_other_kinds_alone():
    works = make_queue()

    def overtaken():
        with works.begin("flow") as older, works.begin("flow") as newer:
            return older, newer

    with works.begin("tracks") as other:
        with pytest.raises(StoppedError):
            overtaken()
        assert not other.stopped
    assert works.stop("flow") is False


def test_the_end_of_the_older_work_leaves_the_newer_one_to_be_stopped():
    works, net = make_queue(), stoppable(torch.nn.Linear(1, 1))
    began = threading.Event()

    def go_on():
        with works.begin("flow"):
            began.set()
            while True:
                net(torch.zeros(1))

    with ThreadPoolExecutor(1) as another:
        older = another.submit(go_on)
        assert began.wait(10)
        begun = works.begin("flow")
        newer = begun.__enter__()
        assert isinstance(older.exception(10), StoppedError)
        assert not newer.stopped
        assert works.stop("flow") is True
        with pytest.raises(StoppedError):
            begun.__exit__(None, None, None)


@pytest.mark.parametrize("trouble", [FileNotFoundError("its file was deleted"), ValueError("of half a file"), None])
def test_stopped_work_is_told_as_such_whatever_came_of_it(trouble):
    works = make_queue()

    def go_wrong():
        with works.begin("tracks"):
            assert works.stop("tracks") is True
            if trouble:
                raise trouble

    with pytest.raises(StoppedError):
        go_wrong()


def test_trouble_of_work_that_was_not_stopped_stays_what_it_is():
    with pytest.raises(FileNotFoundError, match="no such clip"), make_queue().begin("tracks"):
        raise FileNotFoundError("no such clip")


def test_a_network_ends_between_layers_for_the_one_whose_work_was_stopped_alone():
    net, frames = stoppable(make_tiny_net()), torch.zeros(1, 3, 32, 32)

    def encode(another):
        with make_queue().begin("flow") as work:
            net.encode(frames)
            work.stop()
            assert another.submit(net.encode, frames).result() is not None
            net.encode(frames)
            pytest.fail("it continued")

    with ThreadPoolExecutor(1) as another, pytest.raises(StoppedError):
        encode(another)
    assert net.encode(frames) is not None


def test_only_the_open_tab_of_a_page_runs():
    queue = make_queue()
    with ExitStack() as stack:
        works = [stack.enter_context(queue.begin(kind)) for kind in (*KINDS, UPLOAD)]
        for open_tab, expected in (("features", "features"), ("tracks", "tracks"), ("live", "flow")):
            queue.open_tab = open_tab
            assert [work.kind for work in works if not queue.scheduler.must_wait(work)] == [expected, UPLOAD]


def test_open_tabs_of_all_pages_come_first():
    scheduler = Scheduler()
    busy = make_queue(scheduler, "segmentation")
    with ExitStack() as stack:
        hidden = [stack.enter_context(busy.begin(kind)) for kind in KINDS]
        visible = [stack.enter_context(make_queue(scheduler, "flow").begin("flow")) for _ in range(SLOTS + 1)]
        assert [work for work in hidden + visible if not scheduler.must_wait(work)] == visible[:SLOTS]


@pytest.mark.parametrize("device", ["cpu", "mps"])  # only the lock of MPS is used
def test_hidden_work_pauses_and_continues(device):
    queue = make_queue(open_tab="flow")
    has_begun, is_done = threading.Event(), threading.Event()
    steps = []

    def compute():
        with queue.begin("flow", device) as work:
            report = work.watched(lambda *_: steps.append(len(steps)))
            has_begun.set()
            while not is_done.wait(0.001):
                report("flow", 0, 1)
            report("flow", 1, 1)

    with ThreadPoolExecutor(1) as thread:
        hidden = thread.submit(compute)
        assert has_begun.wait(10)
        queue.open_tab = "tracks"
        with queue.begin("tracks", device) as work:
            work.wait_for_turn(no_progress)
            before = len(steps)
            is_done.set()
            with pytest.raises(TimeoutError):
                hidden.result(0.1)
            assert len(steps) <= before + 1  # a step may have been under way
        hidden.result(10)
    assert len(steps) > before


def test_waiting_work_says_so_and_can_be_cancelled():
    scheduler = Scheduler()
    queue = make_queue(scheduler, "flow")
    reports = []

    def cancel(what, done, total):
        reports.append(what)
        queue.stop("flow")

    with ExitStack() as stack:
        for _ in range(SLOTS):
            stack.enter_context(make_queue(scheduler, "flow").begin("flow"))
        with pytest.raises(StoppedError), queue.begin("flow") as work:
            work.wait_for_turn(cancel)
    assert reports == [WAITING]
