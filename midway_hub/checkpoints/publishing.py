"""Publishing this project's checkpoints on the Hub, each with its card in a repository of its name."""

import logging
import re
import tempfile
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from huggingface_hub import CommitOperationAdd, HfApi, RepoFile, constants

from midway_hub._utils.files.hashes import hash_file
from midway_hub._utils.plugins import REPOSITORY, SOURCE
from midway_hub._utils.version import __version__
from midway_hub.hub.completed import HEAD_FOLDER, TRIAL, completed_folder
from midway_hub.hub.credits import origins_of, write_credits
from midway_hub.hub.errors import NOT_DOWNLOADED
from midway_hub.hub.weight_files import CARD, CREDITS, HEADS
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.resolving import resolve, resolve_heads
from midway_hub.models.storage.sharing.cards import card_of, licence_of
from midway_hub.models.storage.sharing.upload import checkpoint_files, commit_operations, hub_client, name_repository
from midway_hub.registry import COMPLETED, PREDECESSORS, TOYS, RegisteredName, get_entry, own_models

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class Publication:
    """One published checkpoint.

    Attributes:
        name: Its registry name.
        repo_id: Its repository.
        changed: Whether a commit was made; False if the repository was up to date.
    """

    name: str
    repo_id: str
    changed: bool


def publish(
    organisation: str,
    *,
    private: bool | None = None,
    superseded: bool = True,
    only: Collection[str] | None = None,
    cache_dir: str | Path | None = None,
) -> Iterator[Publication]:
    """Upload this project's checkpoints and the authors', with the stored token. Repeating it makes no new commits.

    The weight files are uploaded as they are in the package; those of a composition become the shards of one
    checkpoint. The authors' checkpoints are uploaded as they were converted, and also as `complete` has completed them
    on this machine. One that cannot be downloaded is left out, with a warning.

    Args:
        organisation: The organisation or user on the Hub that owns the repositories.
        private: Whether newly created repositories are private; by default the owner's setting.
        superseded: Whether to include the toys and the predecessors.
        only: Upload only these of the `published_names`.
        cache_dir: Where the authors' files are downloaded and converted; default: the Hugging Face cache.

    Yields:
        Each checkpoint, once its repository is up to date.

    Raises:
        ValueError: `organisation` is not a plain name, or a checkpoint was completed with overrides of its training.
        OSError: A file of the package is damaged, the Hub cannot be reached, or the token has no write access.
    """
    if not re.fullmatch(r"\w[\w.-]*", organisation):
        raise ValueError(f"expected the name of an organisation on the Hub, such as my-org; got {organisation!r}")
    for name in COMPLETED:
        if (trial := completed_folder(name) / TRIAL).is_file():
            raise ValueError(
                f"{name} was trained with the overrides in {trial}, so it is not the recipe's result; complete it "
                "again without them, or delete that folder"
            )

    names = published_names(superseded=superseded)
    for name in (name for name in names if only is None or name in only):
        repo_id = f"{organisation}/{name}"
        with tempfile.TemporaryDirectory() as temporary:
            if name in COMPLETED:
                files = _completed_files(name, repo_id, Path(temporary))
            else:
                files = _registered_files(name, hub_card(name, organisation, names), Path(temporary), cache_dir)
            if not files:
                continue
            with hub_client(repo_id, None) as api:
                api.create_repo(repo_id, private=private, exist_ok=True)
                changed = _synchronise(api, repo_id, files)
        yield Publication(name=name, repo_id=repo_id, changed=changed)


def published_names(*, superseded: bool = True) -> list[str]:
    """Return the checkpoints that `publish` uploads: ours, the authors', and the completions of these."""
    ours = [name for name in own_models() if superseded or name not in (*PREDECESSORS, *TOYS)]
    return [*ours, *COMPLETED.values(), *COMPLETED]


def require_write_access(repo_id: str) -> None:
    """Create a repository unless it exists, and check that the stored token can write to it. Nothing is committed.

    Raises:
        OSError: It cannot, or the Hub cannot be reached.
    """
    with hub_client(repo_id, None) as api:
        api.create_repo(repo_id, exist_ok=True)  # which needs only read access if it exists
        api.preupload_lfs_files(repo_id, [CommitOperationAdd(CARD, b"\n")])  # only asks how a file would be uploaded


def _registered_files(name: str, card: str, folder: Path, cache_dir: str | Path | None) -> dict[str, Path]:
    """Return the files of a registered checkpoint by their names on the Hub; none if it cannot be downloaded."""
    try:
        resolved = resolve(RegisteredName(name), cache_dir=cache_dir)
        heads = resolve_heads(RegisteredName(name), cache_dir=cache_dir)  # for continued pretraining
    except NOT_DOWNLOADED as error:
        if get_entry(name).bundled:
            raise
        logger.warning("%s is not published, because it could not be downloaded: %s", name, error)
        return {}

    (folder / CARD).write_bytes(card.encode())
    write_credits(folder, origins_of(resolved), licence=licence_of(resolved))
    files = {**checkpoint_files(resolved.directory), CARD: folder / CARD, CREDITS: folder / CREDITS}
    return files if heads is None else {**files, HEADS: heads}


def _completed_files(name: str, repo_id: str, folder: Path) -> dict[str, Path]:
    """Do as `_registered_files` for a completed checkpoint, and add its segmentation head by itself."""
    source = completed_folder(name)
    if not source.is_dir():
        return {}
    card = name_repository((source / CARD).read_text(encoding="utf-8"), repo_id)
    (folder / CARD).write_bytes(_with_installation(card).encode())

    net = MidwayNetwork.from_pretrained(source)  # refuses damaged files
    if net.has_segmentation_head:
        net.save_head("segmentation", folder / HEAD_FOLDER)
    head = {f"{HEAD_FOLDER}/{path.name}": path for path in sorted(folder.glob(f"{HEAD_FOLDER}/*"))}
    return {**checkpoint_files(source), CARD: folder / CARD, **head}


def hub_card(name: str, organisation: str, published: Collection[str] | None = None) -> str:
    """Return the card of a registered checkpoint as it is shown on the Hub.

    Args:
        name: The checkpoint.
        organisation: The owner of its repository, which the card's code loads.
        published: Our checkpoints that the card may link to; default: all.
    """
    linked = {*(own_models() if published is None else published), *COMPLETED.values()}

    def link(match: re.Match[str]) -> str:
        text, target = match.groups()
        return f"[{text}]({constants.ENDPOINT}/{organisation}/{target})" if target in linked else text

    card = re.sub(r"\[([^]]+)]\((\w+)\.md\)", link, card_of(name))
    card = re.sub(r'"path/to/midway_hub", ("\w+"), source="local"\).*', rf'"{REPOSITORY}", \1)', card)
    card = card.replace(
        "from midway_hub.checkpoints import resolve\n", "import midway_hub  # registers the model type\n"
    )
    card = card.replace(f'from_pretrained(resolve("{name}").directory)', f'from_pretrained("{organisation}/{name}")')
    if not get_entry(name).default_heads:  # which come only with the name
        card = card.replace(f'from_pretrained("{name}")', f'from_pretrained("{organisation}/{name}")')
    return _with_installation(card)


def _with_installation(card: str) -> str:
    """Put the command that installs this package at the top of the section with a card's first Python code."""
    before, fence, after = card.partition("```python")
    if not fence or f"pip install {SOURCE}\n" in before:
        return card
    headings = list(re.finditer(r"^#+ .*\n\n", before, re.MULTILINE))
    start = headings[-1].end() if headings else len(before)
    return f"{before[:start]}```bash\npip install {SOURCE}\n```\n\n{before[start:]}{fence}{after}"


def _synchronise(api: HfApi, repo_id: str, files: dict[str, Path]) -> bool:
    """Commit the files that differ from the repository's, and remove earlier weights; return whether any did."""
    existing = {file.path: file for file in api.list_repo_tree(repo_id, recursive=True) if isinstance(file, RepoFile)}
    unchanged = {name for name, path in files.items() if name in existing and _is_same(path, existing[name])}
    changes = [change for change in commit_operations(files, list(existing)) if change.path_in_repo not in unchanged]
    if changes:
        api.create_commit(repo_id, changes, commit_message=f"Publish from midway_hub {__version__}")
    return bool(changes)


def _is_same(path: Path, remote: RepoFile) -> bool:
    return hash_file(path) == remote.lfs.sha256 if remote.lfs else hash_file(path, git=True) == remote.blob_id
