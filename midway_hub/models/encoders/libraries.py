"""Loading external encoders from timm, transformers and checkpoints of this package."""

from __future__ import annotations

import difflib
import inspect
import logging
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import timm
import torch
from huggingface_hub import constants, try_to_load_from_cache
from torch import Tensor, nn

import midway_hub
from midway_hub.hub.connection import (
    WeightsError,
    WeightsUnavailableError,
    cache_alone,
    downloads,
    hub_answers,
    usable_token,
)
from midway_hub.hub.credits import origin_of_repository
from midway_hub.hub.paths import looks_like_path, missing_path
from midway_hub.hub.repository import Repository, commit_of
from midway_hub.hub.weight_files import CONFIG, PREPROCESSOR, WEIGHTS, own_cache, read_note, write_note
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.external import ExternalEncoder, check_same_weights, first_line
from midway_hub.models.encoders.paths import is_local
from midway_hub.models.global_state import quiet_loading
from midway_hub.processing import IMAGENET, Normalisation

ANY_SIZE = "dynamic_img_size"
NORMS = ("norm", "layernorm", "post_layernorm", "fc_norm")  # what libraries call the norm behind the last block
NOT_READ = ("pooler.", "embeddings.mask_token")
"""Weights of transformers' models that features do not depend on, and that checkpoints may lack."""
UNTRAINED_STD = 0.02
VIDEO_GRID = 1024  # patches per side that V-JEPA 2's positions are numbered for; more than any frame has

logger = logging.getLogger("midway_hub")


@torch.inference_mode(False)
def load_external(
    source: FrozenEncoderConfig | str,
    *,
    cache_dir: str | Path | None = None,
    local_files_only: bool = False,
    token: str | bool | None = None,
    force_download: bool = False,
) -> ExternalEncoder:
    """Load an encoder in float32, on the CPU.

    Args:
        source: Such as `timm:vit_small_patch14_dinov2`, `transformers:facebook/dinov2-small` or `midway:midway_pico`.
        cache_dir: Where downloads are kept; default: the Hugging Face cache.
        local_files_only: Never ask the network.
        token: Access token of the Hub; by default the stored one, which is what timm always takes.
        force_download: Download its files again even if they are cached, unless offline.

    Raises:
        OSError: Its weights could not be loaded, or their hash differs from that in `source`. A damaged download is
            removed from the cache, so that the next call fetches it again.
        ValueError: There is no such encoder, or it is no vision transformer.
    """
    config = FrozenEncoderConfig.of(source)
    load = {"timm": _of_timm, "transformers": _of_transformers, "midway": _of_midway}[config.library]
    token = usable_token(token)
    repository = _repository(config, cache_dir)
    alone = local_files_only or (
        repository is not None and not hub_answers(repository.repo_id, repository.revision, token)
    )
    access = {"cache_dir": cache_dir, "token": token, "local_files_only": alone}
    if repository is not None:
        repository = replace(repository, local_files_only=alone)
        access["cache_dir"] = repository.hub_cache
    if force_download and not alone and config.library == "midway":
        access["force_download"] = True
    elif force_download and not alone and repository is not None:
        repository.discard_cached()
    if repository is not None:
        replace(repository, token=token).prefetch(WEIGHTS)

    # Libraries do not compare downloads with their checksums, and fail on damaged ones in many ways, or not at all.
    try:
        with cache_alone(alone), torch.device("cpu"):
            found = load(config, access)
    finally:
        if repository is not None:
            repository.verify_cached()
    check_same_weights(config, found.config)
    if not config.trained:
        logger.warning("%s has random weights; use it for testing only", config)
    elif _is_published(config) and not alone:
        _tell_licence(found, cache_dir, token)
    return found


def _repository(config: FrozenEncoderConfig, cache_dir: str | Path | None) -> Repository | None:
    """Return the Hub repository that another library downloads an encoder from, if it does."""
    if not _is_published(config):
        return None
    repo_id = config.name
    revision = config.revision
    if config.library == "timm":
        source, _, hub_id = config.name.partition(":")
        if source not in ("hf-hub", "hf_hub"):
            hub_id = _timm_repository(config.name)
        repo_id, _, revision = hub_id.partition("@")
    if not repo_id:
        return None
    return Repository(repo_id, revision or None, cache_dir=None if cache_dir is None else Path(cache_dir))


def _timm_repository(name: str) -> str:
    """Return the Hub repository of a model of timm's; empty if it has none, which loading it reports."""
    with suppress(RuntimeError):  # an unknown tag
        return getattr(timm.get_pretrained_cfg(name), "hf_hub_id", None) or ""
    return ""


def _tell_licence(encoder: ExternalEncoder, cache_dir: str | Path | None, token: str | bool | None) -> None:
    """Say under which licence an encoder was published, once in every cache."""
    repo_id = encoder.config.name
    if encoder.config.library == "timm":
        repo_id = encoder.module.pretrained_cfg.get("hf_hub_id") or ""  # type: ignore[union-attr, operator]
    note = own_cache(cache_dir) / "licences" / f"{repo_id.replace('/', '--')}.json"
    if repo_id.count("/") != 1 or read_note(note):
        return
    repository = Repository(repo_id, cache_dir=None if cache_dir is None else Path(cache_dir), token=token)
    licence = origin_of_repository(repository).licence
    logger.warning(
        "%s is subject to its publisher's licence: %s (%s/%s)",
        *(encoder.config, licence or "see its model card", constants.ENDPOINT, repo_id),
    )
    write_note(note, {"licence": licence or "unknown"})


def check_timm_name(name: object) -> None:
    """Raise a ValueError where timm has no such model."""
    if isinstance(name, str) and timm.is_model(name):
        return
    near = difflib.get_close_matches(str(name), timm.list_models(), n=2)
    hint = f"; did you mean {' or '.join(near)}?" if near else ""
    raise ValueError(f"timm has no model {name!r}{hint}")


def load_timm(name: str, *, pretrained: bool = True, cache_dir: str | Path | None = None) -> nn.Module:
    """Make a model of timm's, such as `vit_small_patch14_dinov2`, for frames of any size where its kind can do that.

    Raises:
        ValueError: timm has no such model, or no weights of it.
        OSError: They cannot be fetched.
    """

    def created(**options: Any) -> nn.Module:
        if pretrained and usable_token(None) is False and (repo_id := _timm_repository(name)):
            # timm takes no token, and fails if the stored one cannot be read.
            file = Repository(repo_id, cache_dir=None if cache_dir is None else Path(cache_dir)).fetch(WEIGHTS)
            options["pretrained_cfg_overlay"] = {"file": str(file), "custom_load": False}
        with downloads(f"timm:{name}"):
            return timm.create_model(name, pretrained=pretrained, num_classes=0, cache_dir=cache_dir, **options)

    try:
        try:
            return created(**{ANY_SIZE: True})
        except TypeError as error:
            if ANY_SIZE not in str(error):
                raise
            return created()
    except RuntimeError as error:  # an unknown name, or a model without weights
        raise ValueError(f"timm:{name} cannot be loaded: {error}") from error


def _of_timm(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> ExternalEncoder:
    with _plainly(config, access):
        module: Any = load_timm(config.name, pretrained=config.trained, cache_dir=access["cache_dir"]).float()
    size = getattr(getattr(module, "patch_embed", None), "patch_size", None)
    has_patches = isinstance(size, tuple) and len(size) == 2 and size[0] == size[1]
    if not isinstance(getattr(module, "blocks", None), nn.ModuleList | nn.Sequential) or not has_patches:
        raise _no_tokens(config, type(module).__name__)
    if not config.trained:
        draw_weights(module)
    said = module.pretrained_cfg
    tag = said.get("tag")
    by_default = tag and config.trained and not re.search("[.:]", config.name)  # the tag that timm chose
    source = f"{config.source}.{tag}" if by_default else config.source
    return ExternalEncoder(
        module,
        module.blocks,
        _norm_of(module),
        patch_size=module.patch_embed.patch_size[0],
        config=replace(config, source=source, image_mean=tuple(said["mean"]), image_std=tuple(said["std"])),
    )


def _of_transformers(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> ExternalEncoder:
    from transformers import AutoModel

    options = {**access, "revision": config.revision or "main", "trust_remote_code": False}
    with _plainly(config, access), quiet_loading():
        if looks_like_path(config.name) and not Path(config.name).exists():
            raise missing_path(Path(config.name))
        try:
            with downloads(str(config)):
                module, loading = AutoModel.from_pretrained(
                    config.name, dtype=torch.float32, output_loading_info=True, **options
                )
        except ValueError as error:  # a kind that transformers does not know, or one with code of its own
            raise ValueError(f"{config} cannot be loaded: {first_line(error)}") from error
        span = getattr(module.config, "tubelet_size", 1) if module.config.model_type == "vjepa2" else 1
        numbers = _normalisation(config, options, for_clips=span > 1)
    missing = [key for key in loading["missing_keys"] if not key.startswith(NOT_READ)]
    if missing:
        raise ValueError(
            f"{config} has no weights for {missing[0]} and {len(missing) - 1} more parameters; use another encoder"
        )
    module = _VideoEncoder(module.encoder) if span > 1 else getattr(module, "vision_model", module)
    if getattr(module, "pooler", None) is not None:
        module.pooler = None
    size = getattr(module.config, "patch_size", None)
    depth = getattr(module.config, "num_hidden_layers", None)
    stacks = (each for each in module.modules() if isinstance(each, nn.ModuleList) and len(each) == depth)
    blocks = next(stacks, None)
    if size is None or blocks is None:
        raise _no_tokens(config, type(module).__name__)
    free = "interpolate_pos_encoding"
    every_size = {free: True} if free in inspect.signature(module.forward).parameters else {}
    return ExternalEncoder(
        module,
        blocks,
        _norm_of(module),
        patch_size=size if isinstance(size, int) else size[0],
        config=replace(
            config, revision=_commit(config, access["cache_dir"]), image_mean=numbers.mean, image_std=numbers.std
        ),
        span=span,
        **every_size,
    )


def _of_midway(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> ExternalEncoder:
    net = midway_hub.MidwayBackbone.from_pretrained(config.name, revision=config.revision, **access)
    encoder = net.encoder
    said = net.image_processor.normalisation
    commit = net.load_report.commit if net.load_report else None
    return ExternalEncoder(
        _Embedded(encoder),
        encoder.blocks,
        encoder.norm,
        patch_size=net.config.patch_size,
        config=replace(config, revision=commit or config.revision, image_mean=said.mean, image_std=said.std),
    )


class _VideoEncoder(nn.Module):
    """V-JEPA 2's encoder on clips (B, T, 3, H, W) of any size: its own library knows square ones of one size alone."""

    def __init__(self, encoder: Any) -> None:
        super().__init__()
        self.config = encoder.config
        self.encoder = encoder
        self.layernorm = encoder.layernorm
        for layer in encoder.layer:
            layer.attention.grid_size = VIDEO_GRID  # by which it splits a position into time, row and column

    def forward(self, clips: Tensor) -> Tensor:
        missing = -clips.shape[1] % self.config.tubelet_size
        clips = torch.cat([clips, clips[:, -1:].expand(-1, missing, -1, -1, -1)], dim=1)
        rows, columns = (side // self.config.patch_size for side in clips.shape[-2:])
        tokens = self.encoder.embeddings(clips)
        times = torch.arange(tokens.shape[1] // (rows * columns), device=tokens.device) * VIDEO_GRID**2
        rows_at = torch.arange(rows, device=tokens.device) * VIDEO_GRID
        places = (times[:, None, None] + rows_at[:, None] + torch.arange(columns, device=tokens.device)).flatten()
        for layer in self.encoder.layer:
            tokens = layer(tokens, places.expand(len(tokens), -1))[0]
        return tokens


class _Embedded(nn.Module):
    """One of our own encoders, called as others are."""

    def __init__(self, encoder: Any) -> None:
        super().__init__()
        self.encoder = encoder

    def forward(self, images: Tensor) -> Tensor:
        (last,) = self.encoder.tokens(images, (len(self.encoder.blocks) - 1,))
        return last


def draw_weights(module: nn.Module, seed: int = 0) -> None:
    """Draw matrices, tokens and positions evenly with a standard deviation of 0.02: the same numbers on any machine.

    Biases become 0.
    """
    generator = np.random.default_rng(seed)
    reach = np.float32(UNTRAINED_STD * 3**0.5)
    with torch.no_grad():
        for name, parameter in sorted(module.named_parameters()):
            if name.endswith("bias"):
                parameter.zero_()
            elif parameter.ndim > 1:
                drawn = generator.random(tuple(parameter.shape), dtype=np.float32)
                parameter.copy_(torch.from_numpy((2 * drawn - 1) * reach))


def _norm_of(module: nn.Module) -> nn.Module:
    """Return the norm behind the last block; some models have it behind the mean of the patches instead."""
    found = (getattr(module, name, None) for name in NORMS)
    return next((norm for norm in found if norm is not None and not isinstance(norm, nn.Identity)), nn.Identity())


def _normalisation(config: FrozenEncoderConfig, options: Mapping[str, Any], *, for_clips: bool) -> Normalisation:
    """Return how the model's processor normalises pixels."""
    from transformers import AutoImageProcessor, AutoVideoProcessor

    kind = AutoVideoProcessor if for_clips else AutoImageProcessor
    try:
        with downloads(f"the preprocessing of {config}"):
            said = kind.from_pretrained(config.name, **options).to_dict()
    except WeightsUnavailableError:
        raise
    except (OSError, ValueError):
        # The cache notes a file that a repository lacks. A checkpoint, which pins a hash, has settings of its own.
        if _is_published(config) and config.sha256 is None:
            cached = try_to_load_from_cache(config.name, PREPROCESSOR, options["cache_dir"], options["revision"])
            if cached is None:
                raise
        logger.warning("%s has no preprocessing settings; using ImageNet mean and standard deviation", config)
        return IMAGENET
    return Normalisation.of_transformers(said)


def _commit(config: FrozenEncoderConfig, cache_dir: str | Path | None) -> str | None:
    """Return the commit of a Hub repository that an encoder was just loaded from; of a folder, None."""
    if not _is_published(config):
        return None
    file = try_to_load_from_cache(config.name, CONFIG, cache_dir=cache_dir, revision=config.revision)
    return commit_of(Path(file)) if isinstance(file, str) else config.revision


def _no_tokens(config: FrozenEncoderConfig, kind: str) -> ValueError:
    return ValueError(
        f"{config} ({kind}) returns feature maps, but the dynamics need patch tokens; use a vision transformer such "
        "as timm:vit_small_patch14_dinov2"
    )


def _is_published(config: FrozenEncoderConfig) -> bool:
    """Whether another library would ask the Hub for its weights; our own loading asks for itself."""
    return config.library != "midway" and config.trained and not is_local(config)


@contextmanager
def _plainly(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> Iterator[None]:
    """Turn a library's loading errors into one that names the encoder."""
    try:
        yield
    except WeightsUnavailableError:
        raise
    except (OSError, ImportError) as error:
        why = first_line(error).rstrip(".")
        if is_local(config):
            why += ". If its folder has moved, update encoder.source in the network's config.json"
        elif access["local_files_only"] and _is_published(config):
            why = (
                "it is not in the cache, and the Hub is unreachable or offline mode is on. Load it once with network "
                "access to download its weights"
            )
        raise WeightsError(f"the encoder {config} could not be loaded: {why}.") from error
