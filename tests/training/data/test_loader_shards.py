"""Loading from shards: batches do not depend on workers, processes or the cache, and outages are replayed on resume."""

import json
import re
import time
from pathlib import Path

import pytest
from shard_server import serving, write_shards

from midway_hub.training.data import sampler
from midway_hub.training.data.loader import ClipBatches
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.shards import remote
from midway_hub.training.data.sources import build_source
from midway_hub.training.data.views import ViewSettings
from midway_hub.training.engine.protocol import RunLength

PLAIN = {name: {"blur": 0, "solarize": 0} for name in ("global_1", "global_2", "local")}  # colours take longest
SMALL = {"global_size": 16, "local_size": 16, "dense_size": 16, "local_count": 1, "initial_area": None}
VIEWS = ViewSettings(**SMALL, **PLAIN, jitter_probability=0)
SHARDS, VIDEOS, VISITS = 8, 4, 4


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A slow server of eight shards of four videos."""
    with serving(write_shards(tmp_path_factory.mktemp("shards"), SHARDS, VIDEOS), latency=0.005) as served:
        yield served
        served.status.clear()


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch):
    monkeypatch.setattr(remote, "FIRST_WAIT", 0.01)


@pytest.fixture
def batches(server, tmp_path):
    """Make the batches of a run on the server's shards, with what it keeps."""

    def make(run: str = "run", *, workers: int = 0, cache: str = "cache", cache_gib: float = 1.0, **processes):
        settings = DataSettings(
            source="webdataset",
            path=f"{server.url}/{{00..07}}.tar",
            gap={"frames": [2, 4]},
            cache=tmp_path / cache,
            cache_gib=cache_gib,
            retries=0,
            mixed_shards=2,
            max_rejected=0.3,
            workers=workers,
        )
        return ClipBatches(
            build_source(settings, shards=tmp_path / run),
            data=settings,
            needs=VIEWS.needs(),
            seed=1,
            run_length=RunLength(steps=50, steps_per_epoch=10, batch_size=VISITS, visits_per_step=VISITS),
            misses=tmp_path / run / "misses.jsonl",
            **processes,
        )

    return make


def taken(made: ClipBatches, first: int, last: int) -> list[tuple]:
    """What clips make up the micro-batches, and the sums of their views."""
    return [
        (clip, int(view.long().sum()))
        for batch in made.iterate(first, last)
        for clip, view in zip(batch["clips"], batch["payload"].views["globals"], strict=True)
    ]


@pytest.mark.whole
def test_samples_independent_of_workers_and_processes(batches):
    alone = taken(batches(), 0, 10)
    assert len({clip[0] for clip, _ in alone}) == SHARDS * VIDEOS  # a pass takes every video
    assert taken(batches(workers=2, cache="new"), 0, 10) == alone
    two = [taken(batches(rank=rank, world_size=2), 0, 10) for rank in range(2)]
    half = VISITS // 2
    together = [two[rank][step * half + place] for step in range(10) for rank in range(2) for place in range(half)]
    assert together == alone
    assert taken(batches(), 6, 10) == alone[6 * VISITS :]


@pytest.mark.whole
def test_two_shard_cache_is_enough(batches, server, tmp_path):
    largest = max(path.stat().st_size for path in server.folder.iterdir())
    expected = taken(batches(), 0, 8)
    assert taken(batches(cache="small", cache_gib=2.2 * largest / 2**30), 0, 8) == expected
    assert sum(path.stat().st_size for path in (tmp_path / "small").iterdir()) <= 2.2 * largest


@pytest.mark.whole
def test_shards_are_prefetched(batches, server):
    made = batches()
    for number, _ in enumerate(made.iterate(0, 8)):
        time.sleep(0.05)  # a step
        if number == 3:
            server.status[".tar"] = 503  # what comes next is there by now
        if number == 5:
            server.status.clear()
    assert made.rejected() == []


@pytest.mark.whole
def test_resume_skips_the_same_shards(batches, server, tmp_path, monkeypatch):
    whole = taken(batches("other"), 0, 8)
    made = batches(cache="new")
    server.status["03.tar"] = 503
    first = taken(made, 0, 8)
    assert not any(clip[0].startswith("03.tar") for clip, _ in first)
    assert len({clip[0] for clip, _ in first}) == (SHARDS - 1) * VIDEOS  # every other video has had its turn
    assert {Path(entry["file"]).name for entry in made.rejected()} == {"03.tar"}
    server.status.clear()
    monkeypatch.setattr(remote, "ASK_AGAIN", 0.0)
    assert len({clip[0] for clip, _ in taken(made, 8, 16)}) == SHARDS * VIDEOS  # it is taken up when it is back
    assert taken(batches(cache="new"), 0, 8) == first  # though all of it is there again
    assert taken(batches("third", cache="new"), 0, 8) == whole
    lines = (tmp_path / "run" / "misses.jsonl").read_text().splitlines()
    assert all(json.loads(line)[3].startswith("could not be downloaded: 503") for line in lines)


@pytest.mark.slow
def test_transient_failures_expire(batches, server, tmp_path, monkeypatch):
    monkeypatch.setattr(remote, "ASK_AGAIN", 0.0)
    made = batches(cache="new")
    passes = SHARDS * VIDEOS // VISITS
    for turn in range(4):  # half of the shards in all, and never more than data.max_rejected at a time
        server.status = {f"0{2 * turn}.tar": 503}
        assert len(taken(made, turn * passes, (turn + 1) * passes)) == SHARDS * VIDEOS
        for shard in (tmp_path / "new").glob("*.whole"):
            shard.unlink()
    server.status.clear()


@pytest.mark.whole
def test_substitutes_come_from_nearby_shards(batches, server, monkeypatch):
    monkeypatch.setattr(sampler, "LOOKAHEAD", VISITS)

    def shards(clips):
        return [re.search(r"\d\d\.tar", str(clip))[0] for clip, _ in clips]

    planned = shards(taken(batches("intact"), 0, 4))
    made = batches(cache="new")
    server.status[planned[0]] = 503
    read = shards(taken(made, 0, 3))
    assert planned[0] not in read
    for visit, shard in enumerate(read):
        assert shard in planned[visit : visit + VISITS + 1]
    server.status.clear()
