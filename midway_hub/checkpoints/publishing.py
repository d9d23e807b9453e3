"""Publishing this project's checkpoints on the Hub, each with its card in a repository of its name."""

import re
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from huggingface_hub import HfApi, RepoFile, constants

from midway_hub._utils.version import __version__
from midway_hub.hub.completed import TRIAL, completed_folder
from midway_hub.hub.credits import origins_of, write_credits
from midway_hub.hub.weight_files import CARD, CREDITS, hash_file
from midway_hub.models.storage.cards import card_of
from midway_hub.models.storage.resolving import resolve
from midway_hub.models.storage.upload import checkpoint_files, commit_operations, hub_client, name_repository
from midway_hub.registry import COMPLETED, RegisteredName, own_models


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


def publish(organisation: str, *, private: bool | None = None) -> Iterator[Publication]:
    """Upload every checkpoint that this project made, with the stored token. Repeating it makes no new commits.

    The weight files are uploaded as they are in the package; those of a composition become the shards of one
    checkpoint. The authors' checkpoints are uploaded only as `complete` has completed them on this machine.

    Args:
        organisation: The organisation or user on the Hub that owns the repositories.
        private: Whether newly created repositories are private; by default the owner's setting.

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

    for name in own_models():
        repo_id = f"{organisation}/{name}"
        resolved = resolve(RegisteredName(name))
        with hub_client(repo_id, None) as api, tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            (folder / CARD).write_bytes(hub_card(name, organisation).encode())
            write_credits(folder, origins_of(resolved, name))
            files = {**checkpoint_files(resolved.directory), CARD: folder / CARD, CREDITS: folder / CREDITS}

            api.create_repo(repo_id, private=private, exist_ok=True)
            changed = _synchronise(api, repo_id, files)
        yield Publication(name=name, repo_id=repo_id, changed=changed)

    for name in COMPLETED:
        if completed_folder(name).is_dir():
            repo_id = f"{organisation}/{name}"
            folder = resolve(completed_folder(name)).directory  # refuses damaged files
            with hub_client(repo_id, None) as api, tempfile.TemporaryDirectory() as temporary:
                card = Path(temporary, CARD)
                card.write_bytes(name_repository((folder / CARD).read_text(encoding="utf-8"), repo_id).encode())
                api.create_repo(repo_id, private=private, exist_ok=True)
                changed = _synchronise(api, repo_id, {**checkpoint_files(folder), CARD: card})
            yield Publication(name=name, repo_id=repo_id, changed=changed)


def hub_card(name: str, organisation: str) -> str:
    """Return the card of a registered checkpoint with code that loads its repository, and links to the others'."""

    def link(match: re.Match[str]) -> str:
        text, target = match.groups()
        return f"[{text}]({constants.ENDPOINT}/{organisation}/{target})" if target in own_models() else text

    card = re.sub(r"\[([^]]+)]\((\w+)\.md\)", link, card_of(name))
    card = card.replace("from midway_hub.hub import resolve\n", "import midway_hub  # registers the model type\n")
    for source in (f'resolve("{name}").directory', f'"{name}"'):
        card = card.replace(f"from_pretrained({source})", f'from_pretrained("{organisation}/{name}")')
    return card


def _synchronise(api: HfApi, repo_id: str, files: dict[str, Path]) -> bool:
    """Commit the files that differ from the repository's, and remove earlier weights; return whether any did."""
    existing = {file.path: file for file in api.list_repo_tree(repo_id) if isinstance(file, RepoFile)}
    unchanged = {name for name, path in files.items() if name in existing and _is_same(path, existing[name])}
    changes = [change for change in commit_operations(files, list(existing)) if change.path_in_repo not in unchanged]
    if changes:
        api.create_commit(repo_id, changes, commit_message=f"Publish from midway_hub {__version__}")
    return bool(changes)


def _is_same(path: Path, remote: RepoFile) -> bool:
    return hash_file(path) == remote.lfs.sha256 if remote.lfs else hash_file(path, git=True) == remote.blob_id
