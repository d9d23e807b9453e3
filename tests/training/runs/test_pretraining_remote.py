"""Pretraining on shards from loopback servers: credentials, replay, and broken or missing shards."""

import json
import re
from pathlib import Path

import pytest
import training_runs
from shard_server import serving, serving_s3, write_shards
from training_runs import finish, kill_after, last_weights

from midway_hub.training.runs.pretraining import build_parts
from midway_hub.training.runs.pretraining_config import load_config

STEPS = 12
SLOW, BROKEN, MISSING = "01.tar", "03.tar", "05.tar"


def training(path: str, *options: str) -> tuple[str, ...]:
    data = ("data.source=webdataset", f"data.path={path}", "data.gap.frames=[2,4]", "data.retries=1")
    engine = (f"steps={STEPS}", "engine.log_every=1", "engine.checkpoint_every_steps=3")
    return ("pretrain", "smoke", *data, *engine, *options)


def command(*arguments) -> tuple[int, str]:
    """Run a command in this process; its exit code, and all that it says."""
    code, said, errors = training_runs.command(*arguments)
    return code, said + errors


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    """Data settings for shards that are behind a token."""
    folder = tmp_path_factory.mktemp("guarded")
    with serving(write_shards(folder / "shards", 2, 3), token="very-secret") as server:
        path = f"{server.url}/{{00..01}}.tar?token=very-secret"
        yield "data.source=webdataset", f"data.path={path}", "data.gap.frames=[2,4]", f"data.cache={folder / 'cache'}"


def test_dry_run_counts_videos_in_shards(guarded):
    code, said = command("pretrain", "smoke", *guarded, "--dry-run")
    assert code == 0, said
    assert re.search(r"items in the data\W+6\W+data.source=webdataset", said)


@pytest.mark.whole
def test_remote_shards_can_be_replayed(guarded, tmp_path):
    source, path, gap, cache = guarded
    old = [source.replace("data", "replay", 1), path.replace("data", "replay", 1), "replay.share=0.5"]
    config = load_config("smoke", [*old, gap, cache, "data.workers=0", "data.world.textures.tiles=2"])
    assert config.model_dump(mode="json")["replay"]["path"].endswith("?token=REMOVED")
    first, second = build_parts(config, directory=tmp_path).batches.iterate(0, 2)
    assert {clip[0].split()[0] for clip in first["new"]["clips"]} == {"world"}
    videos = [clip[0] for clip in first["old"]["clips"] + second["old"]["clips"]]
    assert {re.sub(r"\d\d", "N", name) for name in videos} == {"N.tar/N_N.mp4"}
    (again,) = build_parts(config, directory=tmp_path).batches.iterate(1, 2)
    assert again["old"]["clips"] == second["old"]["clips"]
    assert (tmp_path / "shards" / "replay" / "shards.json").exists()


@pytest.mark.slow
def test_doctor_measures_shards(guarded):
    code, said = command("doctor", "smoke", *guarded, "--seconds", 0.05)
    assert code == 0, said
    assert "pairs" in said


@pytest.mark.slow
def test_run_leaks_no_credentials(guarded, tmp_path, caplog):
    run = tmp_path / "run"
    code, said = command("pretrain", "smoke", *guarded, "steps=2", "data.workers=0", "--run-dir", run)
    assert code == 0, said
    assert "token=REMOVED" in (run / "config.yaml").read_text()
    assert [file for file in run.rglob("*") if file.is_file() and b"very-secret" in file.read_bytes()] == []
    assert "very-secret" not in said + caplog.text
    code, said = command("resume", run, "steps=4")
    assert code == 1
    assert "without its credentials" in " ".join(said.split())
    code, said = command("resume", run, "steps=4", guarded[1])
    assert code == 0, said


def test_missing_shards_give_a_short_error(tmp_path):
    code, said = command(
        "pretrain", "smoke", "data.source=webdataset", "data.path=nowhere", "--run-dir", tmp_path / "a"
    )
    assert code == 1
    assert "data.path: nowhere not found" in said
    assert "Traceback" not in said
    assert not (tmp_path / "a").exists()


@pytest.mark.slow
def test_faulty_shards_are_reported_and_resume_exactly(tmp_path):
    """One from a web server, and one from a bucket that is killed and continues: both come to the same weights."""
    shards = write_shards(tmp_path / "shards", 6, 4)
    with serving(shards, **faults()) as web:
        said = finish(tmp_path / "web", *training(f"{web.url}/{{00..05}}.tar", f"data.cache={tmp_path / 'one'}"))
    assert f"{MISSING}: was not found" in said
    keys = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "very-secret", "AWS_DEFAULT_REGION": "us-east-1"}
    with serving_s3(shards, **faults()) as s3:
        asked = (tmp_path / "s3", *training("s3://bucket/{00..05}.tar", f"data.cache={tmp_path / 'other'}"))
        environment = {"AWS_ENDPOINT_URL": s3.url, **keys}
        kill_after(8, *asked, **environment)
        s3.status.clear()  # what was missing is back, and the run continues without it as it began
        finish(*asked, **environment)
    for run in (tmp_path / "web", tmp_path / "s3"):
        rejected = json.loads((run / "data.json").read_text())["rejected"]
        assert {Path(entry["file"]).name for entry in rejected} == {BROKEN, MISSING}
        assert [file for file in run.rglob("*") if file.is_file() and b"very-secret" in file.read_bytes()] == []
    assert last_weights(tmp_path / "s3", STEPS) == last_weights(tmp_path / "web", STEPS)


def faults() -> dict[str, object]:
    """All answers slow, one shard slower, one missing, one broken: whole once, for its list, then always cut off."""
    return {"latency": 0.01, "silent": {SLOW: 0.3}, "status": {MISSING: 404}, "cut": {BROKEN: 1}}
