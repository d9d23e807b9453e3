"""Upload a checkpoint's files to the Hub in one commit, keeping any hand-written card."""

import logging
import re
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import huggingface_hub
from huggingface_hub import CommitOperationAdd, CommitOperationDelete, HfApi, ModelCard, errors

from midway_hub._utils.version import __version__
from midway_hub.hub.credits import merged, read_credits, recorded_licence, registered_origin, write_credits
from midway_hub.hub.errors import WeightsAccessError, WeightsUnavailableError
from midway_hub.hub.repository import REFUSALS
from midway_hub.hub.weight_files import (
    ADAPTER_CONFIG,
    CARD,
    CONFIG,
    CONVERSION,
    CREDITS,
    GOLDEN,
    HEADS,
    PREPROCESSOR,
    VIDEO_PREPROCESSOR,
    check_directory,
    check_no_adapter,
    is_weight_file,
    read_object,
    weight_files,
    weight_names,
)
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.storage.sharing.cards import credit_lines, generated_card, is_handwritten, is_kept

if TYPE_CHECKING:
    from transformers import PreTrainedModel

logger = logging.getLogger("midway_hub")

WEIGHT_SIDECARS = (CONVERSION, CREDITS, GOLDEN, HEADS)  # files that are valid only for the weights saved with them
_PLACEHOLDER = re.compile(r'"(?:owner/name|path/to/this/folder)"(?=\]?\))')  # in the code of generated cards


def push_model(
    model: PreTrainedModel, repo_id: str, *, processor: Any = None, max_shard_size: int | str = "50GB", **kwargs: Any
) -> str:
    """Save a model and upload it; see `MidwayPreTrainedModel.push_to_hub`."""
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(folder, variant=kwargs.get("variant"), max_shard_size=max_shard_size)
        if processor is not None:
            processor.save_pretrained(folder)
        return push_saved(model, Path(folder), repo_id, **kwargs)


def name_repository(card: str, repo_id: str) -> str:
    """Make the code of a generated card load a repository, in place of a folder."""
    card = card.replace("--model path/to/this/folder", f"--model {repo_id}")
    return _PLACEHOLDER.sub(f'"{repo_id}"', card)


def push_saved(model: PreTrainedModel, directory: Path, repo_id: str, **kwargs: Any) -> str:
    """Like `push_folder`, for a model that was just saved; the tags from its `add_model_tags` are added."""
    from midway_hub.models.storage.saving import check_nothing_is_lost  # imports torch, which a folder does not need

    report = getattr(model, "load_report", None)
    if report is not None and (report.kind, report.name) == ("Hub repo", repo_id):
        check_nothing_is_lost(model, report.directory)
    tags = [*(model.model_tags or ()), *_as_list(kwargs.pop("tags", None))]
    return push_folder(directory, repo_id, tags=tags, **kwargs)


def push_folder(
    directory: str | Path,
    repo_id: str,
    *,
    base: str | None = None,
    private: bool | None = None,
    revision: str | None = None,
    commit_message: str | None = None,
    commit_description: str | None = None,
    create_pr: bool = False,
    token: str | bool | None = None,
    tags: str | Sequence[str] | None = None,
    variant: str | None = None,
) -> str:
    """Upload a saved network or head in one commit.

    Only the files of `checkpoint_files` and a model card are uploaded, and those of an earlier upload are removed. The
    card is, in order of preference: a manually edited card in the folder, a manually edited card in the repository, the
    card that a training run wrote, or a generated one.

    Args:
        directory: A folder written by `save_pretrained`, `save_head` or `midway-hub convert`.
        repo_id: `"owner/name"` of a repository, or `"name"` for one of your own. It is created if necessary.
        base: Registry name of a checkpoint that it was derived from, to credit beside those in its `credits.json`.
        private: Whether a newly created repository is private; by default the owner's setting.
        revision: Branch to commit to, created if necessary, or a pull request such as `refs/pr/1`; by default `main`.
        commit_message: The commit's title.
        commit_description: The commit's body.
        create_pr: Open a pull request instead of committing to the branch.
        token: Access token of the Hub; by default the stored one.
        tags: Tags to add to the card.
        variant: Which of the folder's weights to upload, such as `"fp16"`.

    Returns:
        The URL of the commit, or of the pull request.

    Raises:
        FileExistsError: The repository has a PEFT adapter, which loading would apply on top of this model.
        WeightsAccessError: The token has no write access.
        WeightsUnavailableError: The Hub cannot be reached.
        ValueError: `repo_id` or `base` is invalid, or the folder cannot be shared; see `checkpoint_files`.
    """
    # Check everything that can be checked here before a repository is created.
    directory = Path(directory).expanduser()
    files = checkpoint_files(directory, variant)
    origins = merged([registered_origin(base)] if base else [], read_credits(directory))
    local_card = _local_card(directory, base)

    with hub_client(repo_id, token) as api, tempfile.TemporaryDirectory() as temporary:
        repo_id = api.create_repo(repo_id, private=private, exist_ok=True).repo_id
        if revision is not None and not revision.startswith("refs/pr/") and not create_pr:
            api.create_branch(repo_id, branch=revision, exist_ok=True)
        existing = api.list_repo_files(repo_id, revision=revision)
        check_no_adapter(existing, repo_id)

        # Choose the card.
        folder = Path(temporary)
        card = local_card
        if not is_handwritten(directory / CARD):
            card = name_repository(card, repo_id)
            if CARD in existing:
                remote = Path(api.hf_hub_download(repo_id, CARD, revision=revision, cache_dir=folder / "cache"))
                if is_handwritten(remote):
                    logger.info("keeping the manually edited model card of %s", repo_id)
                    card = _read_card(remote)
        (folder / CARD).write_bytes(_add_tags(card, _as_list(tags)).encode(errors="surrogateescape"))
        files[CARD] = folder / CARD
        if origins:
            write_credits(folder, origins, licence=recorded_licence(directory))
            files[CREDITS] = folder / CREDITS

        commit = api.create_commit(
            repo_id,
            commit_operations(files, existing, variant),
            commit_message=commit_message or "Upload a Midway Network",
            commit_description=commit_description,
            revision=revision,
            create_pr=create_pr,
        )
    return str(commit.pr_url or commit.commit_url)


def checkpoint_files(directory: Path, variant: str | None = None) -> dict[str, Path]:
    """Check that a folder can be shared, and return its configuration, weights and records by name.

    Raises:
        OSError: It is no folder, or its checkpoint is incomplete or damaged.
        ValueError: The network uses an adapter, or an external encoder that exists only on this machine.
    """
    if not directory.is_dir():
        raise NotADirectoryError(f"{directory} is not a folder. Save the network first: net.save_pretrained(folder).")
    check_directory(directory, variant)
    if (directory / ADAPTER_CONFIG).is_file():
        raise ValueError(
            f"{directory} has a PEFT adapter beside its model, and only the model would be uploaded. Save the result "
            "of merge_and_unload() in another folder, or upload this one with `hf upload`"
        )
    encoder = read_object(directory / CONFIG).get("encoder")
    if encoder and (named := FrozenEncoderConfig.of(encoder)).is_local:
        raise ValueError(
            f"this network uses the encoder {named}, which exists only on this machine. Upload the encoder first, "
            "then set encoder.source in config.json to its name on the Hub"
        )

    single, index = weight_names(variant)
    names = [path.name for path in weight_files(directory, variant)]
    if names != [single]:  # an index beside a single file is of older weights
        names.append(index)
    names += [CONFIG, PREPROCESSOR, VIDEO_PREPROCESSOR, *WEIGHT_SIDECARS]
    return {name: directory / name for name in names if (directory / name).is_file()}


def commit_operations(
    files: dict[str, Path], existing: Sequence[str], variant: str | None = None
) -> list[CommitOperationAdd | CommitOperationDelete]:
    """List the changes that upload `files`, and remove the `existing` files that belong to earlier weights."""
    earlier = [name for name in existing if is_weight_file(name, variant) or (name in WEIGHT_SIDECARS and not variant)]
    return [
        *(CommitOperationAdd(name, str(path)) for name, path in files.items()),
        *(CommitOperationDelete(name) for name in earlier if name not in files),
    ]


@contextmanager
def hub_client(repo_id: str, token: str | bool | None) -> Iterator[HfApi]:
    """Yield a client for writing to a repository, with readable errors."""
    try:
        yield HfApi(token=token, library_name="midway_hub", library_version=__version__)
    except errors.HfHubHTTPError as error:
        status = error.response.status_code
        if status not in REFUSALS:
            raise
        raise WeightsAccessError(
            f"No write access to {repo_id!r} (HTTP {status}). Log in with `hf auth login`, or pass a token= that has "
            "write access."
        ) from error
    except (errors.HTTPError, ConnectionError) as error:
        raise WeightsUnavailableError(
            f"{huggingface_hub.constants.ENDPOINT} could not be reached ({error}). Check the connection and try again."
        ) from error


def _local_card(directory: Path, base: str | None) -> str:
    """Return the folder's card if a person or a training run wrote it; otherwise generate one from its files."""
    if not is_kept(directory / CARD):
        return generated_card(directory, base=base)
    card = _read_card(directory / CARD)
    if is_handwritten(directory / CARD):
        return card
    if base is not None:
        return generated_card(directory, base=base)

    # Keep a training run's card, which is more detailed, but credit the weights that were added after the run.
    missing = [line for line in credit_lines(read_credits(directory)) if line not in card]
    return "\n".join([card, "## Origin\n", *(f"{line}\n" for line in missing)]) if missing else card


def _add_tags(text: str, tags: Sequence[str]) -> str:
    if not tags:
        return text
    card = ModelCard(text)
    card.data["tags"] = list(dict.fromkeys([*(card.data.get("tags") or ()), *tags]))
    return str(card)


def _as_list(tags: str | Sequence[str] | None) -> list[str]:
    return [tags] if isinstance(tags, str) else list(tags or ())


def _read_card(card: Path) -> str:
    """Read a card so that writing it again gives the same bytes."""
    return card.read_bytes().decode(errors="surrogateescape")
