"""Downloading from Hub repositories, with the real client and a server on loopback."""

import contextlib
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from hub_client import Cache, Client, RemoteError
from hub_files import CONFIG, TINY, WEIGHTS, safetensors_bytes, sharded
from hub_server import Hub
from huggingface_hub import hf_hub_url
from transformers import Dinov2Config, Dinov2Model

from midway_hub._utils import retries
from midway_hub.hub import WeightsUnavailableError, repository


@pytest.mark.whole
def test_first_load_downloads_and_hashes(hub: Hub, cache: Cache) -> None:
    commit = hub.put("org/tiny", TINY)
    resolved = cache.resolve("org/tiny")
    assert Path(resolved["directory"], WEIGHTS).read_bytes() == TINY[WEIGHTS]
    assert (resolved["commit"], resolved["source"]) == (commit, "Hub repo org/tiny")
    assert hub.bodies(WEIGHTS) == 1
    assert resolved["hashed"] > 0


def test_cached_load_skips_download_and_hashing(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    first = cache.resolve("org/tiny")
    hub.log.clear()
    second = cache.resolve("org/tiny")
    assert [sent for _, _, sent in hub.log if sent] == []
    assert second["hashed"] == 0
    assert second["sha256"] == first["sha256"]


def test_digests_are_shared_between_processes(hub: Hub, cache: Cache, tmp_path: Path) -> None:
    hub.put("org/tiny", TINY)
    cache.resolve("org/tiny")
    other = Client(hub.url, tmp_path / "home")
    assert other.resolve("org/tiny", cache_dir=str(cache.folder))["hashed"] == 0
    other.close()


def test_cached_commit_needs_no_network(hub: Hub, cache: Cache) -> None:
    commit = hub.put("org/tiny", TINY)
    cache.resolve("org/tiny")
    hub.log.clear()
    assert cache.resolve(f"org/tiny@{commit}")["commit"] == commit
    assert hub.log == []


def test_everything_is_kept_under_cache_dir(hub: Hub, tmp_path: Path) -> None:
    hub.put("org/tiny", TINY)
    client = Client(hub.url, tmp_path / "home")
    client.resolve("org/tiny", cache_dir=str(tmp_path / "cache"))
    client.close()
    assert not (tmp_path / "home").exists()


@pytest.mark.whole
@pytest.mark.parametrize("variable", ["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"])
def test_offline_variables_use_only_the_cache(hub: Hub, cache: Cache, tmp_path: Path, variable: str) -> None:
    hub.put("org/tiny", TINY)
    online = cache.resolve("org/tiny")
    hub.log.clear()
    client = Client(hub.url, tmp_path / "home", **{variable: "1"})
    assert client.resolve("org/tiny", cache_dir=str(cache.folder))["sha256"] == online["sha256"]
    with pytest.raises(RemoteError) as caught:
        client.resolve("org/other", cache_dir=str(cache.folder))
    client.close()
    assert hub.log == []
    assert "FileNotFoundError" in caught.value.kinds
    assert "Offline (HF_HUB_OFFLINE or TRANSFORMERS_OFFLINE is set)" in caught.value.message
    assert f"config.json of Hub repository 'org/other' at revision 'main' is not in the cache {cache.folder}" in str(
        caught.value
    )


def test_local_files_only_uses_the_cache(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    assert "Offline (local_files_only=True)" in cache.refused("org/tiny", local_files_only=True).message
    online = cache.resolve("org/tiny")
    hub.log.clear()
    assert cache.resolve("org/tiny", local_files_only=True)["sha256"] == online["sha256"]
    assert hub.log == []


def test_revision_by_argument_or_name(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", {**TINY, WEIGHTS: safetensors_bytes(2)}, "v2")
    hub.put("org/tiny", TINY)
    by_name = cache.resolve("org/tiny@v2")
    assert by_name["sha256"] == cache.resolve("org/tiny", revision="v2")["sha256"]
    assert by_name["sha256"] != cache.resolve("org/tiny")["sha256"]


def test_moved_branch_is_followed(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    before = cache.resolve("org/tiny")
    commit = hub.put("org/tiny", {**TINY, WEIGHTS: safetensors_bytes(2)})
    after = cache.resolve("org/tiny")
    assert after["commit"] == commit
    assert after["sha256"] != before["sha256"]


def test_wrong_revision_is_named(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    error = cache.refused("org/tiny@v9")
    assert "FileNotFoundError" in error.kinds
    assert "'org/tiny' at revision 'v9'" in error.message


def test_missing_repository_error_names_both_causes(hub: Hub, cache: Cache) -> None:
    error = cache.refused("org/none")
    assert "FileNotFoundError" in error.kinds
    assert "'org/none'" in error.message
    assert "private" in error.message
    assert "no file or folder of that name" in error.message


def test_gated_repository_links_its_terms(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.status["org/tiny"] = (403, {"X-Error-Code": "GatedRepo"})
    error = cache.refused("org/tiny")
    assert "PermissionError" in error.kinds
    assert f"{hub.url}/org/tiny" in error.message


@pytest.mark.parametrize("status", [401, 403])
def test_token_without_access_is_reported(hub: Hub, cache: Cache, status: int) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.status["org/tiny"] = (status, {"X-Error-Message": "Invalid credentials in Authorization header"})
    error = cache.refused("org/tiny", token="hf_wrong")
    assert "PermissionError" in error.kinds
    assert "config.json of Hub repository 'org/tiny' at revision 'main'" in str(error)
    assert f'HTTP {status}: "Invalid credentials in Authorization header"' in str(error)


def test_refusal_without_token_offers_alternatives(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.status["org/tiny"] = (403, {})
    anonymous = cache.refused("org/tiny")
    assert "PermissionError" in anonymous.kinds
    assert "token" not in anonymous.message
    assert all(advice in anonymous.message for advice in ("HTTP 403", "HF_ENDPOINT", "midway-hub download"))


@pytest.mark.whole
def test_refused_external_encoder_gets_same_advice(hub: Hub, cache: Cache) -> None:
    hub.faults.status["org/encoder"] = (403, {})
    with pytest.raises(RemoteError, match=r"HTTP 403.*HF_ENDPOINT"):
        cache.process.call("load_encoder", "transformers:org/encoder")


@pytest.mark.slow  # the client tries for half a minute
def test_hub_outage_fails_unless_cached(hub: Hub, cache: Cache, closed: str, tmp_path: Path) -> None:
    nowhere = Client(closed, tmp_path / "home")
    nowhere.send("resolve", "org/tiny")
    hub.put("org/tiny", TINY)
    online = cache.resolve("org/tiny")
    hub.put("org/other", TINY)
    hub.faults.status.update({"org/tiny": (503, {}), "org/other": (503, {})})
    assert cache.resolve("org/tiny")["sha256"] == online["sha256"]
    error = cache.refused("org/other")
    assert "ConnectionError" in error.kinds
    assert "HTTP 503" in error.message
    with pytest.raises(RemoteError, match=f"WeightsUnavailableError: {closed} could not be reached") as caught:
        nowhere.receive()
    assert "ConnectionError" in caught.value.kinds
    nowhere.close()


@pytest.fixture(scope="module")
def nowhere(closed: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """A process whose Hub refuses connections, and that never waits to try again."""
    client = Client(closed, tmp_path_factory.mktemp("home"))
    client.call("never_wait")
    yield client
    client.close()


@pytest.mark.whole
@pytest.mark.parametrize("door", ["resolve", "load_network"])
@pytest.mark.parametrize("name", ["org/tiny", "org/tiny@v1", f"org/tiny@{'a' * 40}", "midway_vits_bdd100k"])
def test_no_connection_fails_immediately(nowhere: Client, tmp_path: Path, door: str, name: str) -> None:
    with pytest.raises(
        RemoteError, match=r"WeightsUnavailableError: http://127\.0\.0\.1:\d+ could not be reached \(ConnectError: "
    ) as caught:
        nowhere.call(door, name, cache_dir=str(tmp_path))
    assert "ConnectionError" in caught.value.kinds
    assert f"is not in the cache {tmp_path}. Check the connection" in caught.value.message


@pytest.mark.parametrize("revision", [None, "v1"])
def test_cached_load_without_connection_is_immediate(
    hub: Hub, cache: Cache, nowhere: Client, revision: str | None
) -> None:
    hub.put("org/tiny", TINY, ref=revision or "main")
    online = cache.resolve("org/tiny", revision=revision)
    offline = nowhere.resolve("org/tiny", revision=revision, cache_dir=str(cache.folder))
    assert offline["sha256"] == online["sha256"]


@pytest.mark.parametrize(
    ("status", "headers"),
    [
        (429, {"Retry-After": "86400"}),
        (429, {"ratelimit": '"api";r=0;t=86400', "ratelimit-policy": '"fixed window";"api";q=500;w=300'}),
        (503, {"Retry-After": "86400"}),
        (429, {"Retry-After": "99999999999"}),
    ],
)
def test_long_retry_delay_is_not_awaited(hub: Hub, cache: Cache, status: int, headers: dict[str, str]) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.status["org/tiny"] = (status, headers)
    error = cache.refused("org/tiny")
    assert "ConnectionError" in error.kinds
    assert error.message.startswith("config.json of Hub repository 'org/tiny'")
    assert f"returned HTTP {status} (" in error.message
    wait = headers.get("Retry-After", "86400")
    assert f"retry after {wait} seconds" in error.message
    assert "Try again later" in error.message


@pytest.mark.parametrize("encoder", ["transformers:org/busy", "timm:hf-hub:org/busy"])
@pytest.mark.whole
def test_external_encoder_waits_are_bounded(hub: Hub, process: Client, encoder: str) -> None:
    hub.put("org/busy", TINY)
    hub.faults.status["org/busy"] = (503, {"Retry-After": "86400"})
    with pytest.raises(RemoteError, match=f"{encoder} could not be loaded: .*retry after 86400 seconds") as caught:
        process.call("load_encoder", encoder)
    assert "WeightsUnavailableError" in caught.value.kinds


@pytest.mark.whole
def test_external_encoder_licence_is_reported_once(hub: Hub, process: Client, tmp_path: Path) -> None:
    sizes = {"hidden_size": 12, "num_hidden_layers": 1, "num_attention_heads": 1, "patch_size": 14, "image_size": 28}
    Dinov2Model(Dinov2Config(**sizes)).save_pretrained(tmp_path / "dinov2")
    files = {path.name: path.read_bytes() for path in (tmp_path / "dinov2").iterdir()}
    hub.put("facebook/dinov2-small", {**files, "README.md": b"---\nlicense: apache-2.0\n---\n"})
    for said in (1, 0):
        log = process.call("load_encoder", "transformers:facebook/dinov2-small", cache_dir=str(tmp_path / "cache"))[
            "log"
        ]
        assert sum("publisher's licence: apache-2.0" in line for line in log) == said
    assert [path for _, path, _ in hub.log if "facebook/dinov2-small" not in path] == []


@pytest.mark.whole
def test_offline_external_encoder_makes_no_request(hub: Hub, process: Client, tmp_path: Path) -> None:
    sizes = {"hidden_size": 12, "num_hidden_layers": 1, "num_attention_heads": 1, "patch_size": 14, "image_size": 28}
    Dinov2Model(Dinov2Config(**sizes)).save_pretrained(tmp_path / "dinov2")
    hub.put("org/encoder", {path.name: path.read_bytes() for path in (tmp_path / "dinov2").iterdir()})
    load = partial(process.call, "load_encoder", "transformers:org/encoder", cache_dir=str(tmp_path / "cache"))
    with pytest.raises(RemoteError):
        load(local_files_only=True)
    assert hub.log == []

    load()
    hub.log.clear()
    load(local_files_only=True)
    assert hub.log == []


def test_busy_hub_does_not_block_cache(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    online = cache.resolve("org/tiny")
    hub.faults.status["org/tiny"] = (429, {"Retry-After": "86400"})
    assert cache.resolve("org/tiny")["sha256"] == online["sha256"]


def test_busy_hub_is_asked_again_for_half_a_minute(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.faults.status["org/tiny"] = (429, {"Retry-After": "9"})
    waits: list[float] = []
    monkeypatch.setattr(repository, "hf_hub_url", partial(hf_hub_url, endpoint=hub.url))
    monkeypatch.setattr(retries, "time", SimpleNamespace(sleep=waits.append, monotonic=time.monotonic))
    with pytest.raises(WeightsUnavailableError, match="429"):
        repository.Repository("org/tiny", cache_dir=tmp_path, token=False).fetch("config.json")
    assert waits == [9, 9, 9]


@pytest.mark.whole
def test_timeouts_of_years_are_bounded(hub: Hub, tmp_path: Path) -> None:
    hub.put("org/tiny", TINY)
    code = "from midway_hub.hub.repository import Repository; print(Repository('org/tiny').fetch('config.json'))"
    timeouts = dict.fromkeys(("HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"), str(10**9))
    environment = {**os.environ, **timeouts, "HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path), "HF_HUB_OFFLINE": "0"}
    environment["HF_HUB_CACHE"] = str(tmp_path / "hub")
    ran = subprocess.run([sys.executable, "-c", code], env=environment, stdout=subprocess.PIPE, text=True, check=True)
    assert Path(ran.stdout.strip()).read_bytes() == CONFIG


def test_repository_without_safetensors_is_refused(hub: Hub, cache: Cache) -> None:
    hub.put("org/old", {"config.json": CONFIG, "pytorch_model.bin": b"pickle"})
    error = cache.refused("org/old")
    assert "has neither model.safetensors nor model.safetensors.index.json" in error.message
    assert hub.bodies("pytorch_model.bin") == 0


def test_other_model_is_refused_before_download(hub: Hub, cache: Cache) -> None:
    hub.put("org/bert", {**TINY, "config.json": b'{"model_type": "bert"}'})
    assert "model of type 'bert'" in cache.refused("org/bert").message
    assert hub.bodies(WEIGHTS) == 0


def test_encoder_without_prefix_gets_a_hint(hub: Hub, cache: Cache) -> None:
    hub.put("org/vit", {"config.json": b'{"model_type": "vit"}'})
    hub.put("org/timm", {"config.json": b'{"architecture": "vit_tiny_patch16_224", "pretrained_cfg": {}}'})
    assert "'transformers:org/vit'" in cache.refused("org/vit").message
    assert "'timm:hf-hub:org/timm'" in cache.refused("org/timm").message
    assert "'dinov2_small'" in cache.refused("facebook/dinov2-small", local_files_only=True).message


def test_processor_settings_are_downloaded(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", {**TINY, "preprocessor_config.json": b"{}", "training_state.bin": b"x" * 100})
    directory = Path(cache.resolve("org/tiny")["directory"])
    assert sorted(path.name for path in directory.iterdir()) == ["config.json", WEIGHTS, "preprocessor_config.json"]


def test_unknown_processor_settings_are_an_error(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", {**TINY, "preprocessor_config.json": b"{}"})
    (Path(cache.resolve("org/tiny")["directory"]) / "preprocessor_config.json").unlink()
    assert "preprocessor_config.json" in cache.refused("org/tiny", local_files_only=True).message


def test_truncated_download_fails_then_recovers(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.cut[WEIGHTS] = 900
    error = cache.refused("org/tiny")
    assert "CorruptWeightsError" in error.kinds
    assert f"should be of size {len(TINY[WEIGHTS])} but has size 900" in error.message
    assert "try again" in error.message
    hub.faults.cut.clear()
    assert Path(cache.resolve("org/tiny")["directory"], WEIGHTS).read_bytes() == TINY[WEIGHTS]


@pytest.mark.whole
def test_dropped_connection_is_resumed(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.drop_once[WEIGHTS] = 900
    with contextlib.suppress(RemoteError):  # older clients report it, newer ones resume by themselves
        cache.resolve("org/tiny")
    assert Path(cache.resolve("org/tiny")["directory"], WEIGHTS).read_bytes() == TINY[WEIGHTS]
    assert hub.bodies(WEIGHTS) == 2


def test_altered_download_fails_then_recovers(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.flip.add(WEIGHTS)
    error = cache.refused("org/tiny")
    assert "CorruptWeightsError" in error.kinds
    assert "does not match the published file" in error.message
    hub.faults.flip.clear()
    assert Path(cache.resolve("org/tiny")["directory"], WEIGHTS).read_bytes() == TINY[WEIGHTS]


@pytest.mark.parametrize("damage", ["truncated", "altered", "emptied"])
def test_damaged_cached_file_fails_then_recovers(hub: Hub, cache: Cache, damage: str) -> None:
    hub.put("org/tiny", TINY)
    cache.resolve("org/tiny")
    good = TINY[WEIGHTS]
    bad = {"truncated": good[:-50], "altered": good[:-1] + b"\xff", "emptied": b""}[damage]
    cache.blob(WEIGHTS).write_bytes(bad)
    error = cache.refused("org/tiny")
    assert "CorruptWeightsError" in error.kinds
    assert f"{len(bad)} bytes" in error.message
    assert "was removed from the cache; try again" in error.message
    assert Path(cache.resolve("org/tiny")["directory"], WEIGHTS).read_bytes() == good


def test_damaged_cached_config_fails_then_recovers(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    cache.resolve("org/tiny")
    cache.blob("config.json").write_bytes(b'{"model_type": "midway", "embed_dim": 1}')
    assert "CorruptWeightsError" in cache.refused("org/tiny").kinds
    assert Path(cache.resolve("org/tiny")["directory"], "config.json").read_bytes() == CONFIG


def test_cache_without_symlinks_is_verified(hub: Hub, tmp_path: Path) -> None:
    hub.put("org/tiny", TINY)
    client = Client(hub.url, tmp_path / "home", HF_HUB_DISABLE_SYMLINKS="1")
    cache = Cache(client, tmp_path / "cache")
    hub.faults.flip.add(WEIGHTS)
    assert "does not match the published file" in cache.refused("org/tiny").message
    hub.faults.flip.clear()
    resolved = cache.resolve("org/tiny")
    weights = Path(resolved["directory"], WEIGHTS)
    if weights.is_symlink():
        client.close()
        pytest.skip("this huggingface_hub links whatever HF_HUB_DISABLE_SYMLINKS says")
    hub.log.clear()
    assert cache.resolve("org/tiny")["hashed"] == 0
    assert [path for _, path, _ in hub.log] == ["/org/tiny/resolve/main/config.json"]
    weights.write_bytes(TINY[WEIGHTS][:-1] + b"\xff")
    assert "does not match the published file" in cache.refused("org/tiny").message
    assert cache.resolve("org/tiny")["sha256"] == resolved["sha256"]
    client.close()


def test_read_only_cache_is_usable(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    online = cache.resolve("org/tiny")
    shutil.rmtree(cache.folder / "midway_hub")
    (cache.folder / "midway_hub").write_text("a file where the records' folder would be")
    again = cache.resolve("org/tiny", local_files_only=True)
    assert again["sha256"] == online["sha256"]
    assert again["hashed"] > 0


def test_cache_records_are_readable_by_others(hub: Hub, cache: Cache, tmp_path: Path) -> None:
    hub.put("org/tiny", TINY)
    cache.resolve("org/tiny")
    (tmp_path / "plain").touch()
    modes = {path.stat().st_mode for path in (cache.folder / "midway_hub").rglob("*.json")}
    assert modes == {(tmp_path / "plain").stat().st_mode}


def test_all_shards_are_downloaded(hub: Hub, cache: Cache) -> None:
    hub.put("org/big", sharded())
    resolved = cache.resolve("org/big")
    assert sorted(resolved["sha256"]) == [f"model-0000{i}-of-00003.safetensors" for i in (1, 2, 3)]
    hub.log.clear()
    assert cache.resolve("org/big")["sha256"] == resolved["sha256"]
    assert [path for _, path, _ in hub.log] == ["/org/big/resolve/main/config.json"]
    assert cache.resolve("org/big", local_files_only=True)["sha256"] == resolved["sha256"]


def test_missing_remote_shard_is_named(hub: Hub, cache: Cache) -> None:
    name = "model-00003-of-00003.safetensors"
    hub.put("org/big", sharded(without=name))
    assert f"has no {name}" in cache.refused("org/big").message


def test_missing_cached_shard_is_named_offline(hub: Hub, cache: Cache) -> None:
    name = "model-00002-of-00003.safetensors"
    hub.put("org/big", sharded())
    cache.resolve("org/big")
    next(cache.folder.glob(f"models--*/snapshots/*/{name}")).unlink()
    assert name in cache.refused("org/big", local_files_only=True).message
    cache.resolve("org/big")


@pytest.mark.whole
def test_concurrent_processes_both_succeed(hub: Hub, tmp_path: Path) -> None:
    hub.put("org/tiny", TINY)
    clients = [Client(hub.url, tmp_path / "home") for _ in range(2)]
    for client in clients:
        client.send("resolve", "org/tiny")
    results = [client.receive()["value"] for client in clients]
    for client in clients:
        client.close()
    assert results[0] == results[1]
    assert hub.bodies(WEIGHTS) == 1
