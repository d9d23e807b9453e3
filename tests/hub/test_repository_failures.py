"""Refusals, busy and blocked storage hosts, mirrors, interrupted updates, and files that other libraries cached."""

import hashlib
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hub_client import Cache, Client, RemoteError
from hub_files import CONFIG, TINY, WEIGHTS, safetensors_bytes, sharded
from hub_server import Hub
from huggingface_hub import constants
from transformers import Dinov2Config, Dinov2Model

from midway_hub.hub import CorruptWeightsError
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.libraries import load_external

UPDATE = {"config.json": CONFIG + b"\n", WEIGHTS: safetensors_bytes(2)}


@pytest.fixture(scope="module")
def process(shared_hub: Hub, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    client = Client(shared_hub.url, tmp_path_factory.mktemp("home"))
    client.call("skip_waits")
    yield client
    client.close()


@pytest.fixture(scope="module")
def encoder_files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, bytes]:
    folder = tmp_path_factory.mktemp("dinov2")
    sizes = {"hidden_size": 12, "num_hidden_layers": 1, "num_attention_heads": 1, "patch_size": 14, "image_size": 28}
    Dinov2Model(Dinov2Config(**sizes)).save_pretrained(folder)
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def changed(data: bytes) -> bytes:
    return data[:-2] + bytes([data[-2] ^ 1]) + data[-1:]


def weights_of(cache: Cache, **options: bool) -> bytes:
    return Path(cache.resolve("org/tiny", **options)["directory"], WEIGHTS).read_bytes()


@pytest.mark.parametrize(
    ("status", "code", "reason"),
    [
        (403, "GatedRepo", "Your request awaits a review."),
        (403, "", "Access to this resource is disabled."),
        (403, "EgressLimitReached", "The egress limit was reached."),
        (401, "", "The token named laptop is expired."),
        (404, "RevisionNotFound", "Invalid rev id."),
        (451, "", "Not available in your region."),
        (503, "", "Down for maintenance."),
    ],
)
def test_error_quotes_the_server(hub: Hub, cache: Cache, status: int, code: str, reason: str) -> None:
    hub.faults.status["org/tiny"] = (status, {"X-Error-Code": code, "X-Error-Message": reason})
    message = cache.refused("org/tiny", token="hf_example").message
    assert all(fact in message for fact in (hub.url, str(status), reason))


@pytest.mark.parametrize("status", [403, 404, 503, None])
def test_error_names_the_storage_host(hub: Hub, cache: Cache, closed: str, status: int | None) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.storage = hub.url.replace("127.0.0.1", "localhost") if status else closed
    hub.faults.transfers[WEIGHTS] = [(status or 200, {})] * 20
    message = cache.refused("org/tiny", token="hf_example").message
    assert hub.faults.storage in message
    assert not any(word in message for word in (hub.url, "token", "secret"))


@pytest.mark.parametrize("name", [WEIGHTS, "config.json"])
@pytest.mark.parametrize("status", [408, 429, 502, 503])
def test_busy_transfer_is_retried(hub: Hub, cache: Cache, name: str, status: int) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.transfers[name] = [(status, {})] * 2
    assert weights_of(cache) == TINY[WEIGHTS]


@pytest.mark.parametrize("status", [408, 429, 503])
def test_transfer_awaits_no_long_delay(hub: Hub, cache: Cache, status: int) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.transfers[WEIGHTS] = [(status, {"Retry-After": "300"})]
    error = cache.refused("org/tiny")
    assert "WeightsUnavailableError" in error.kinds
    assert "300 seconds" in error.message


@pytest.mark.parametrize(
    "etag",
    [
        lambda data: hashlib.sha1(data).hexdigest(),
        lambda data: hashlib.sha3_256(data).hexdigest(),
        lambda data: f"v1-{len(data)}",
    ],
    ids=["sha1", "sha3", "opaque"],
)
def test_mirror_etag_is_no_checksum(hub: Hub, cache: Cache, etag: Callable[[bytes], str]) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.etag = etag
    assert weights_of(cache) == weights_of(cache, local_files_only=True) == TINY[WEIGHTS]

    cache.blob(WEIGHTS).write_bytes(changed(TINY[WEIGHTS]))
    assert "CorruptWeightsError" in cache.refused("org/tiny").kinds
    assert weights_of(cache) == TINY[WEIGHTS]


def test_damaged_transfer_from_mirror_is_repeated(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    hub.faults.etag = lambda data: hashlib.sha256(data).hexdigest()
    hub.faults.flip_once.add(WEIGHTS)
    assert weights_of(cache) == TINY[WEIGHTS]
    assert (hub.bodies(WEIGHTS), hub.bodies("config.json")) == (2, 1)


def test_registry_checksum_verifies_a_mirror(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    sha256 = hashlib.sha256(TINY[WEIGHTS]).hexdigest()
    cache.process.call("register", name="tiny", repo_id="org/tiny", filename=WEIGHTS, sha256=sha256)
    hub.faults.etag = lambda data: f"v1-{len(data)}"
    hub.faults.flip_once.add(WEIGHTS)
    assert "CorruptWeightsError" in cache.refused("tiny").kinds
    assert cache.resolve("tiny")["sha256"] == {WEIGHTS: sha256}


def test_renamed_repository_is_verified(hub: Hub, cache: Cache) -> None:
    hub.put("org/new", TINY)
    hub.faults.renamed["org/tiny"] = "org/new"
    hub.faults.flip.add(WEIGHTS)
    assert "CorruptWeightsError" in cache.refused("org/tiny").kinds
    hub.faults.flip.clear()
    assert weights_of(cache) == TINY[WEIGHTS]


@pytest.mark.parametrize("fault", ["refused", "damaged", "missing shard"])
def test_failed_update_keeps_earlier_revision(hub: Hub, cache: Cache, fault: str) -> None:
    hub.put("org/tiny", TINY)
    cache.resolve("org/tiny")
    hub.put("org/tiny", sharded(without="model-00003-of-00003.safetensors") if fault == "missing shard" else UPDATE)
    hub.faults.transfers[WEIGHTS] = [(403, {})] * (fault == "refused")
    hub.faults.flip.add(WEIGHTS)
    cache.refused("org/tiny")
    assert weights_of(cache, local_files_only=True) == TINY[WEIGHTS]

    hub.faults.flip.clear()
    hub.put("org/tiny", UPDATE)
    assert weights_of(cache) == weights_of(cache, local_files_only=True) == UPDATE[WEIGHTS]


@pytest.mark.whole
def test_failed_update_keeps_earlier_encoder(hub: Hub, cache: Cache, encoder_files: dict[str, bytes]) -> None:
    def load(**options: bool) -> None:
        cache.process.call("load_encoder", "transformers:org/encoder", cache_dir=str(cache.folder), **options)

    hub.put("org/encoder", encoder_files)
    load()
    commit = hub.put("org/encoder", {**encoder_files, WEIGHTS: changed(encoder_files[WEIGHTS])})
    hub.faults.transfers[WEIGHTS] = [(403, {})]
    with pytest.raises(RemoteError, match="403"):
        load()
    load(local_files_only=True)

    load()
    assert (cache.folder / "models--org--encoder/refs/main").read_text() == commit


def test_other_librarys_download_is_verified(hub: Hub, cache: Cache) -> None:
    hub.put("org/tiny", TINY)
    cache.resolve("org/tiny")
    shutil.rmtree(cache.folder / "midway_hub")
    cache.blob(WEIGHTS).write_bytes(changed(TINY[WEIGHTS]))
    assert "CorruptWeightsError" in cache.refused("org/tiny", local_files_only=True).kinds
    assert weights_of(cache) == TINY[WEIGHTS]


@pytest.mark.parametrize(("has_links", "is_damaged"), [(True, True), (False, True), (True, False)])
def test_only_damaged_encoder_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoder_files: dict[str, bytes], has_links: bool, is_damaged: bool
) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    commit = "a" * 40
    folder = tmp_path / "models--org--encoder"
    snapshot = folder / "snapshots" / commit
    snapshot.mkdir(parents=True)
    for name, data in encoder_files.items():
        (snapshot / name).write_bytes(data)
    weights = snapshot / WEIGHTS
    if has_links:
        (folder / "blobs").mkdir()
        weights.symlink_to(weights.rename(folder / "blobs" / hashlib.sha256(encoder_files[WEIGHTS]).hexdigest()))
    if is_damaged:
        weights.write_bytes(changed(encoder_files[WEIGHTS]))

    with pytest.raises(CorruptWeightsError):
        load_external(FrozenEncoderConfig("transformers:org/encoder", commit, "0" * 64), cache_dir=tmp_path)
    assert weights.exists() != is_damaged
