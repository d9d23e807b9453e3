"""Fetch everything that a model needs, so that it then loads offline."""

from contextlib import suppress
from pathlib import Path
from typing import Any

from midway_hub import registry
from midway_hub.hub.errors import WeightsAccessError, WeightsNotFoundError
from midway_hub.hub.weight_files import (
    CONFIG,
    OTHER_MODEL_TYPES,
    read_object,
    segmenter_folder,
    stored_type,
    with_absolute_encoder,
)
from midway_hub.models.storage.resolving import resolve_part, resolve_published_head


def prefetch(name: str, *, revision: str | None = None, cache_dir: Path | None = None) -> dict[str, Any]:
    """Download and verify a model, and the external encoder that it reads.

    Args:
        name: Anything that `--model` takes: a checkpoint, an external encoder, a flow baseline or a motion segmenter.
            Or a head, or the repository of SAM 2.1.
        revision: Branch, tag or commit of the Hub repository.
        cache_dir: Where downloads are kept; default: the Hugging Face cache.

    Returns:
        `source`, `directory`, `commit`, `sha256` and `converted`, `encoder` for a checkpoint with an external one,
        and `segmentation head` for one whose default head is published.

    Raises:
        OSError: A file could not be downloaded, or is damaged.
        ValueError: The name is unknown, or an option does not apply to this kind of model.
    """
    if name.removeprefix("transformers:") == registry.SAM:
        if revision is not None or cache_dir is not None:
            raise ValueError(
                f"{name} is pinned, and read from the default cache (HF_HOME); omit --revision and --cache-dir."
            )
        from midway_hub.tracking.objects.prompts import sam_folder

        return _summary(f"Hub repo {registry.SAM}", Path(sam_folder()), registry.SAM_REVISION, {})

    if registry.is_encoder(name):
        return _prefetch_encoder(f"{name}@{revision}" if revision else name, cache_dir)

    if registry.is_flow_baseline(name):
        if revision is not None or cache_dir is not None:
            raise ValueError(f"{name} is stored in torch's cache (TORCH_HOME); omit --revision and --cache-dir.")
        return _prefetch_flow_baseline(name)

    if name == registry.MOTION_SEGMENTER or stored_type(name) in OTHER_MODEL_TYPES:
        return _check_other_model(name)

    resolved = resolve_part(name, revision=revision, cache_dir=cache_dir)
    summary = _summary(
        resolved.source, resolved.directory, resolved.commit, resolved.sha256, converted=resolved.converted
    )
    if encoder := with_absolute_encoder(read_object(resolved.directory / CONFIG), resolved.directory).get("encoder"):
        summary["encoder"] = _prefetch_encoder(encoder, cache_dir)["source"].removeprefix("encoder ")
    if resolved.kind == "registry name" and (head := _prefetch_default_head(resolved.name, cache_dir)):
        summary["segmentation head"] = head
    return summary


def _prefetch_default_head(name: str, cache_dir: Path | None) -> str | None:
    """Fetch a checkpoint's default segmentation head if it is published, and return its source."""
    head = registry.get_entry(name).default_heads.get("segmentation")
    if head not in registry.COMPLETED:
        return None
    with suppress(WeightsNotFoundError, WeightsAccessError):
        if (files := resolve_published_head(head, cache_dir=cache_dir)) is not None:
            return files.source
    return None


def _prefetch_encoder(source: Any, cache_dir: Path | None) -> dict[str, Any]:
    """Load an external encoder: only its own library knows which files it needs."""
    from midway_hub.models.encoders.libraries import load_external

    config = load_external(source, cache_dir=cache_dir).config
    commit = config.revision if config.trained else None
    return _summary(f"encoder {config}", None, commit, {"encoder": str(config.sha256)})


def _prefetch_flow_baseline(name: str) -> dict[str, Any]:
    from midway_hub.models.running.flow_baselines import make_peer

    settings = make_peer(name, download=True).settings
    sha256 = {settings["weights"]: settings["sha256"]} if settings.get("sha256") else {}
    return _summary(f"flow baseline {name}", None, None, sha256)


def _check_other_model(name: str) -> dict[str, Any]:
    """Load a convolutional encoder or a motion segmenter, whose folder contains all that it needs."""
    from midway_hub.checkpoints.encoders import load_encoder

    folder = segmenter_folder(name)
    load_encoder(folder)
    return _summary(f"directory {folder}", folder, None, {})


def _summary(
    source: str, directory: Path | None, commit: str | None, sha256: dict[str, str], *, converted: bool = False
) -> dict[str, Any]:
    return {
        "source": source,
        "directory": None if directory is None else str(directory),
        "commit": commit,
        "sha256": sha256,
        "converted": converted,
    }
