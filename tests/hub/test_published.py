"""Registry names: pinned revisions, one-time conversion of the authors' pickles, and bundled weights."""

import dataclasses
import hashlib
import io
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from hub_client import Cache, Client
from hub_files import CONFIG, TINY, WEIGHTS, safetensors_bytes, write
from hub_server import Hub
from safetensors.torch import load_file

from midway_hub import registry
from midway_hub.checkpoints import resolve
from midway_hub.hub import CorruptWeightsError
from midway_hub.hub.credits import Origin, find_origins
from midway_hub.hub.weight_files import HEADS
from midway_hub.models.config import MidwayConfig
from midway_hub.models.storage.conversion.authors import expected_shapes

RELEASE = {"repo_id": "authors/release", "filename": "small.pth"}
COMMIT = "0" * 40


def authors_file(seed: int = 0, *, head: bool = False) -> bytes:
    """A checkpoint in the authors' layout that holds a very small teacher alone, with or without its DINO head."""
    generator = torch.Generator().manual_seed(seed)
    config = MidwayConfig(embed_dim=12, depth=1, image_size=32, dynamics=False, target_network="shared")
    teacher = {
        name.replace("student.", "backbone.", 1): torch.randn(shape, generator=generator)
        for name, shape in expected_shapes(config).items()
    }
    if head:
        teacher["dino_head.mlp.0.weight"] = torch.randn(8, 12, generator=generator)
    file = io.BytesIO()
    torch.save({"teacher": teacher, "args": {"arch": "vit_small"}}, file)
    return file.getvalue()


@pytest.fixture(scope="module")
def pth() -> bytes:
    return authors_file()


def register(cache: Cache, **fields: Any) -> None:
    cache.process.call("register", **{"name": "small", **RELEASE, **fields})


@pytest.mark.whole
def test_pickle_is_downloaded_and_converted_once(hub: Hub, cache: Cache, pth: bytes) -> None:
    commit = hub.put("authors/release", {"small.pth": pth})
    register(cache)
    first = cache.resolve("small")
    assert first["converted"]
    assert (first["source"], first["name"], first["commit"]) == ("registry name small", "small", commit)
    assert Path(first["directory"]).is_relative_to(cache.folder)
    assert sorted(path.name for path in Path(first["directory"]).iterdir()) == [
        "config.json",
        "conversion.json",
        WEIGHTS,
        "preprocessor_config.json",
    ]
    hub.log.clear()
    again = cache.resolve("small")
    assert (again["sha256"], again["hashed"]) == (first["sha256"], 0)
    assert [sent for _, _, sent in hub.log if sent] == []


@pytest.mark.whole
def test_conversion_loads_offline_without_pickle(hub: Hub, cache: Cache, pth: bytes) -> None:
    hub.put("authors/release", {"small.pth": pth})
    register(cache)
    online = cache.resolve("small")
    shutil.rmtree(next(cache.folder.glob("models--*")))
    hub.log.clear()
    assert cache.resolve("small", local_files_only=True)["sha256"] == online["sha256"]
    assert hub.log == []


@pytest.mark.whole
def test_pretraining_heads_are_extracted_on_demand(hub: Hub, cache: Cache) -> None:
    hub.put("authors/release", {"small.pth": authors_file(head=True)})
    register(cache)
    folder = Path(cache.resolve("small")["directory"])
    assert not (folder / HEADS).exists()
    found = cache.process.call("resolve_heads", "small", cache_dir=str(cache.folder))["value"]
    assert list(load_file(found)) == ["teacher_head.mlp.0.weight"]
    hub.log.clear()
    again = cache.process.call("resolve_heads", "small", cache_dir=str(cache.folder), local_files_only=True)
    assert (again["value"], hub.log, hub.bodies("small.pth")) == (found, [], 0)


def test_checkpoint_without_pretraining_heads(hub: Hub, cache: Cache, pth: bytes) -> None:
    hub.put("authors/release", {"small.pth": pth})
    register(cache)
    assert cache.process.call("resolve_heads", "small", cache_dir=str(cache.folder))["value"] is None


def test_published_pretraining_heads_are_found(hub: Hub, cache: Cache) -> None:
    folder = {f"small/{name}": data for name, data in {**TINY, HEADS: safetensors_bytes(7)}.items()}
    hub.put("authors/release", folder)
    register(cache, filename=f"small/{WEIGHTS}")
    found = cache.process.call("resolve_heads", "small", cache_dir=str(cache.folder))["value"]
    assert Path(found).read_bytes() == safetensors_bytes(7)


def test_uncached_name_fails_offline(cache: Cache) -> None:
    error = cache.refused("midway_vits_bdd100k", local_files_only=True)
    assert "Offline (local_files_only=True)" in error.message
    assert "midway-bdd-vit-s-ep300.pth of Hub repository 'agentic-learning-ai-lab/Midway-Network'" in error.message


@pytest.mark.slow
def test_concurrent_processes_convert_once(hub: Hub, tmp_path: Path, pth: bytes) -> None:
    hub.put("authors/release", {"small.pth": pth})
    clients = [Client(hub.url, tmp_path / "home") for _ in range(2)]
    for client in clients:
        client.call("register", name="small", **RELEASE)
    for client in clients:
        client.send("resolve", "small")
    answers = [client.receive() for client in clients]
    for client in clients:
        client.close()
    assert answers[0]["value"] == answers[1]["value"]
    assert sum("converting" in line for answer in answers for line in answer["log"]) == 1
    assert hub.bodies("small.pth") == 1


def test_name_stays_on_its_first_commit(hub: Hub, cache: Cache, pth: bytes) -> None:
    old = hub.put("authors/release", {"small.pth": pth})
    register(cache)
    before = cache.resolve("small")
    new = hub.put("authors/release", {"small.pth": authors_file(seed=1)})
    after = cache.resolve("small")
    assert (after["commit"], after["sha256"]) == (old, before["sha256"])
    chosen = cache.resolve("small", revision=new)
    assert chosen["commit"] == new
    assert chosen["sha256"] != before["sha256"]
    assert cache.resolve("small")["commit"] == old


def test_deleting_the_pin_follows_updates(hub: Hub, cache: Cache, pth: bytes) -> None:
    hub.put("authors/release", {"small.pth": pth})
    register(cache)
    cache.resolve("small")
    new = hub.put("authors/release", {"small.pth": authors_file(seed=1)})
    (cache.folder / "midway_hub" / "commits" / "small.json").unlink()
    assert cache.resolve("small")["commit"] == new


def test_pinned_revision_ignores_main(hub: Hub, cache: Cache, pth: bytes) -> None:
    pinned = hub.put("authors/release", {"small.pth": pth})
    hub.put("authors/release", {"small.pth": authors_file(seed=1)})
    register(cache, revision=pinned, sha256=hashlib.sha256(pth).hexdigest())
    assert cache.resolve("small")["commit"] == pinned


def test_checksum_pin_is_enforced(hub: Hub, cache: Cache, pth: bytes) -> None:
    hub.put("authors/release", {"small.pth": pth})
    register(cache, sha256=COMMIT + "0" * 24)
    error = cache.refused("small")
    assert "CorruptWeightsError" in error.kinds
    assert "the file that the registry pins" in error.message
    assert hashlib.sha256(pth).hexdigest() in error.message


def test_pin_applies_to_earlier_conversions(hub: Hub, cache: Cache, pth: bytes) -> None:
    hub.put("authors/release", {"small.pth": pth})
    register(cache)
    cache.resolve("small")
    register(cache, sha256=hashlib.sha256(pth).hexdigest())
    assert cache.resolve("small")["converted"]
    register(cache, sha256="f" * 64)
    assert "the file that the registry pins" in cache.refused("small").message


def test_explicit_revision_overrides_pins(hub: Hub, cache: Cache, pth: bytes) -> None:
    commit = hub.put("authors/release", {"small.pth": pth})
    register(cache, revision=COMMIT, sha256=COMMIT + "0" * 24)
    assert cache.resolve(f"small@{commit}")["commit"] == commit


def test_altered_pickle_fails_then_recovers(hub: Hub, cache: Cache, pth: bytes) -> None:
    hub.put("authors/release", {"small.pth": pth})
    register(cache)
    hub.faults.flip.add("small.pth")
    assert "CorruptWeightsError" in cache.refused("small").kinds
    assert not (cache.folder / "midway_hub" / "converted").exists()
    hub.faults.flip.clear()
    assert cache.resolve("small")["converted"]


@pytest.mark.parametrize("damage", ["altered", "truncated", "deleted"])
def test_damaged_conversion_is_repeated(hub: Hub, cache: Cache, pth: bytes, damage: str) -> None:
    hub.put("authors/release", {"small.pth": pth})
    register(cache)
    first = cache.resolve("small")
    weights = Path(first["directory"], WEIGHTS)
    good = weights.read_bytes()
    if damage == "deleted":
        weights.unlink()
    else:
        weights.write_bytes(good[:-8] if damage == "truncated" else good[:-1] + bytes([good[-1] ^ 1]))
    assert cache.resolve("small")["sha256"] == first["sha256"]
    assert hub.bodies("small.pth") == 1


def test_unrelated_config_is_ignored(hub: Hub, cache: Cache, pth: bytes) -> None:
    hub.put("authors/release", {"small.pth": pth, "config.json": b'{"arch": "vit_small"}'})
    register(cache)
    assert cache.resolve("small")["converted"]


def test_partial_conversions_are_removed(hub: Hub, cache: Cache, pth: bytes) -> None:
    commit = hub.put("authors/release", {"small.pth": pth})
    register(cache)
    left = cache.folder / "midway_hub" / "converted" / "small" / f".{commit}.0a1b2c3d.partial"
    write(left, {WEIGHTS: b"half of"})
    cache.resolve("small")
    assert not left.exists()


def test_entry_can_pin_a_safetensors_file(hub: Hub, cache: Cache) -> None:
    commit = hub.put("authors/release", {f"nets/{name}": data for name, data in TINY.items()})
    good = hashlib.sha256(TINY[WEIGHTS]).hexdigest()
    register(cache, filename=f"nets/{WEIGHTS}", revision=commit, sha256=good)
    assert cache.resolve("small")["sha256"] == {WEIGHTS: good}
    register(cache, filename=f"nets/{WEIGHTS}", revision=commit, sha256="f" * 64)
    assert "the file that the registry pins" in cache.refused("small").message


def test_authors_repository_suggests_registry_names(hub: Hub, cache: Cache, pth: bytes) -> None:
    hub.put("authors/release", {"small.pth": pth, "config.json": CONFIG})
    register(cache)
    error = cache.refused("authors/release")
    assert "by registry name: 'small'" in error.message
    assert hub.bodies("small.pth") == 0


def bundle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, bytes], sha256: str | None) -> Path:
    folder = write(tmp_path / "package" / "boxed", files)
    entry = registry.RegistryEntry("boxed", "A test.", ("features",), {}, bundled=True, sha256=sha256)
    monkeypatch.setitem(registry.lookup.ENTRIES, "boxed", entry)
    monkeypatch.setattr("midway_hub.registry.lookup.weights_folder", lambda: folder.parent)
    return folder


def test_bundled_weights_are_verified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pin = hashlib.sha256(TINY[WEIGHTS]).hexdigest()
    folder = bundle(tmp_path, monkeypatch, TINY, pin)
    resolved = resolve("boxed", cache_dir=tmp_path / "cache")
    assert (resolved.directory, resolved.sha256, resolved.source) == (folder, {WEIGHTS: pin}, "registry name boxed")
    (folder / WEIGHTS).write_bytes(safetensors_bytes(2))
    with pytest.raises(CorruptWeightsError, match=r"registry's checksum: .* Reinstall the package"):
        resolve("boxed", cache_dir=tmp_path / "cache")
    assert (folder / WEIGHTS).exists()


def test_bundled_weights_have_no_revision(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bundle(tmp_path, monkeypatch, TINY, None)
    with pytest.raises(ValueError, match="has no revision 'v1'"):
        resolve("boxed@v1")


def test_missing_bundled_weights_suggest_reinstalling(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.rmtree(bundle(tmp_path, monkeypatch, TINY, None))
    with pytest.raises(FileNotFoundError, match=r"missing from the package .* Reinstall"):
        resolve("boxed")


# Whose weights others are made from


def test_derived_weights_keep_the_release_origin(tmp_path: Path) -> None:
    released = find_origins("midway_vits_bdd100k")[0]
    assert (released.repo_id, released.licence) == ("agentic-learning-ai-lab/Midway-Network", "CC-BY-4.0")
    converted = write(
        tmp_path / "mine", {**TINY, "conversion.json": b'{"source": {"file": "midway-bdd-vit-s-ep300.pth"}}'}
    )
    assert find_origins(converted)[0] == find_origins(converted / WEIGHTS)[0] == released
    card = f"---\nlicense: mit\nbase_model: {released.repo_id}\n---\n".encode()
    again = find_origins(write(tmp_path / "onwards", {**TINY, "README.md": card}))[0]
    assert again == dataclasses.replace(released, name=released.repo_id)


def test_other_origins_come_from_the_card(hub: Hub, cache: Cache, tmp_path: Path) -> None:
    hub.put("me/net", {**TINY, "README.md": b"---\nlicense: cc0-1.0\n---\n# Mine\n"})
    hub.put("me/silent", TINY)
    for name, licence in (("me/net", "cc0-1.0"), ("me/silent", None)):
        found = cache.process.call("find_origins", name)["value"]
        assert found == [str(Origin(name, name, licence))]
    assert find_origins(write(tmp_path / "bare", TINY)) == (Origin("bare"),)

    hub.put("me/derived", {**TINY, "credits.json": b'{"origins": [{"name": "theirs", "licence": "MIT"}]}'})
    assert str(Origin("theirs", licence="MIT")) in cache.process.call("find_origins", "me/derived")["value"]


def test_repository_of_pickles_names_its_checkpoints(hub: Hub, cache: Cache, pth: bytes) -> None:
    hub.put("authors/release", {"small.pth": pth})
    register(cache)
    assert "'small'" in cache.refused("authors/release").message
