"""The authors' checkpoints load as safetensors from this project's organisation, once one is set."""

from contextlib import closing

import pytest
from authors_checkpoint import build_authors_checkpoint
from hub_client import Cache, Client
from huggingface_hub import ModelCard

from midway_hub import MidwayNetwork
from midway_hub.hub import WeightsNotFoundError
from midway_hub.registry import get_entry

pytestmark = pytest.mark.whole

ENTRY = get_entry("midway_vits")
MIRROR = f"lab/{ENTRY.name}"


@pytest.fixture(scope="module")
def published(shared_hub, tmp_path_factory):
    """A process whose organisation is set, and the repositories after it has published."""
    folder = tmp_path_factory.mktemp("owner")
    build_authors_checkpoint(folder / "file.pth", embed_dim=48, motion_dim=24, depth=9, dynamics_depth=2)
    shared_hub.__dict__.update({**type(shared_hub)().__dict__, "url": shared_hub.url})
    shared_hub.put(ENTRY.repo_id, {ENTRY.filename: (folder / "file.pth").read_bytes()})
    with closing(Client(shared_hub.url, folder, MIDWAY_HUB_ORGANISATION="lab")) as client:
        client.call("command", "publish", "lab", "--skip-superseded")
        yield client, dict(shared_hub.repos)


@pytest.fixture
def stranger(published, hub, tmp_path):
    client, repos = published
    hub.repos.update(repos)
    return Cache(client, tmp_path)


def asked(hub, repo_id):
    return [path for _, path, _ in hub.log if repo_id in path]


def test_mirror_has_the_conversion_and_the_credit(published, stranger, hub):
    files = hub.repos[MIRROR].files()
    card = ModelCard(files["README.md"].decode())
    assert card.data.license == "cc-by-4.0"
    assert "Hoang & Ren" in card.text
    assert b"Hoang" in files["credits.json"]
    assert not any(name.endswith(".pth") for name in files)
    assert not any(
        each["changed"] for each in published[0].call("command", "publish", "lab", "--skip-superseded")["value"]
    )


def test_name_loads_from_the_mirror_alone(published, stranger, hub):
    converted = published[0].resolve("midway_vits")
    hub.log.clear()
    mirrored = stranger.resolve("midway_vits")
    assert (converted["converted"], mirrored["converted"]) == (True, False)
    assert mirrored["sha256"] == converted["sha256"]
    assert stranger.process.call("resolve_heads", "midway_vits", cache_dir=str(stranger.folder))["value"]
    assert asked(hub, ENTRY.repo_id) == []
    assert stranger.resolve("midway_vits", local_files_only=True)["sha256"] == converted["sha256"]


def test_authors_file_is_the_fallback_and_stays_in_use(stranger, hub):
    mirror = hub.repos.pop(MIRROR)
    assert stranger.resolve("midway_vits")["converted"]
    hub.repos[MIRROR] = mirror
    hub.log.clear()
    assert stranger.resolve("midway_vits")["converted"]
    assert asked(hub, MIRROR) == []


def test_one_error_proposes_another_model(tmp_path):
    with pytest.raises(WeightsNotFoundError, match="midway_dino_s16") as raised:
        MidwayNetwork.from_pretrained("midway_vits", cache_dir=tmp_path, local_files_only=True)
    assert (raised.value.__cause__, raised.value.__suppress_context__) == (None, True)


def test_revision_is_that_of_the_authors_repository(stranger, hub):
    assert stranger.resolve("midway_vits", revision="main")["commit"] == hub.repos[ENTRY.repo_id].refs["main"]


@pytest.mark.parametrize("repository", [MIRROR, ENTRY.repo_id])
def test_commit_of_either_repository_loads(stranger, hub, repository):
    commit = hub.repos[repository].refs["main"]
    assert stranger.resolve("midway_vits", revision=commit)["commit"] == commit


def test_error_names_both_repositories(stranger, hub):
    hub.repos.clear()
    message = stranger.refused("midway_vits").message
    assert MIRROR in message
    assert ENTRY.repo_id in message


def test_without_an_organisation_only_the_authors_are_asked(stranger, hub, cache):
    cache.resolve("midway_vits")
    assert asked(hub, ENTRY.repo_id) == [path for _, path, _ in hub.log]
