"""Loading external encoders from timm, transformers and checkpoints of this package.

Their files are downloaded and verified as those of a checkpoint are, and the library then reads a local folder.
"""

import difflib
import inspect
import logging
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import timm
import torch
from huggingface_hub import constants
from torch import Tensor, nn

import midway_hub
from midway_hub.hub.cache import own_cache, read_note, write_note
from midway_hub.hub.credits import origin_of_repository
from midway_hub.hub.errors import NOT_DOWNLOADED, CorruptWeightsError, MissingFromRepositoryError, WeightsError
from midway_hub.hub.repository import REMOVED, Repository, commit_of
from midway_hub.hub.sources import missing_path
from midway_hub.hub.weight_files import CONFIG, INDEX, PREPROCESSOR, WEIGHTS
from midway_hub.models.auto.global_state import quiet_loading
from midway_hub.models.encoders.config import FOLDER_OF_TIMMS, FrozenEncoderConfig
from midway_hub.models.encoders.external import ExternalEncoder, check_same_weights, first_line
from midway_hub.models.processing import IMAGENET, Normalisation

ANY_SIZE = "dynamic_img_size"
NORMS = ("norm", "layernorm", "post_layernorm", "fc_norm")  # what libraries call the norm behind the last block
NOT_READ = ("pooler.", "embeddings.mask_token")
"""Weights of transformers' models that features do not depend on, and that checkpoints may lack."""
WEIGHT_FILES = (WEIGHTS, INDEX, "pytorch_model.bin", "pytorch_model.bin.index.json")  # in order of preference
PROCESSOR_FILES = (PREPROCESSOR, "video_preprocessor_config.json", "processor_config.json")
SAFETENSORS_OF = {"pytorch_model.bin": WEIGHTS, "open_clip_pytorch_model.bin": "open_clip_model.safetensors"}
"""The files that timm takes in place of the pickles that its models name."""
TIMM_REPOSITORY = ("hf-hub:", "hf_hub:")  # prefixes of timm's name for a Hub repository
UNTRAINED_STD = 0.02
VIDEO_GRID = 1024  # patches per side that V-JEPA 2's positions are numbered for; more than any frame has

logger = logging.getLogger("midway_hub")


@torch.inference_mode(False)
def load_external(source: FrozenEncoderConfig | str, **access: Any) -> ExternalEncoder:
    """Load an encoder in float32, on the CPU.

    Args:
        source: Such as `timm:vit_small_patch14_dinov2`, `transformers:facebook/dinov2-small` or `midway:midway_pico`.
        **access: `cache_dir`, `local_files_only`, `token` and `force_download`, as for `resolve`.

    Raises:
        OSError: Its weights could not be loaded, or their hash differs from that in `source`. A damaged download is
            removed from the cache, so that the next call fetches it again.
        ValueError: There is no such encoder, or it is no vision transformer.
    """
    config = FrozenEncoderConfig.of(source)
    load = {"timm": _of_timm, "transformers": _of_transformers, "midway": _of_midway}[config.library]
    with torch.device("cpu"), _naming_encoder(config):
        encoder = load(config, access)
        if config.sha256 not in (None, encoder.config.sha256):
            _remove_unverified(encoder.config, access)
    check_same_weights(config, encoder.config)
    if not config.trained:
        logger.warning("%s has random weights; use it for testing only", config)
    return encoder


def download_external(config: FrozenEncoderConfig, **access: Any) -> Path | None:
    """Download an encoder as `load_external` does, and return its weight file; None if it is not on the Hub."""
    with _naming_encoder(config):
        download = _download(config, access)
    return None if download is None else download[1]


def _download(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> tuple[Repository, Path] | None:
    """Download a model of timm or transformers, and return its repository and weight file; None if it has none."""
    if config.is_local or not config.trained or config.library == "midway":
        return None
    return _download_timm(config.name, access) if config.library == "timm" else _fetch_transformers(config, access)


def _remove_unverified(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> None:
    """Remove the download of an encoder with unexpected weights, unless a checksum shows that they were published so.

    Raises:
        CorruptWeightsError: It was removed.
    """
    download = _download(config, {**access, "local_files_only": True, "force_download": False})
    if download is None:
        return
    repository, file = download
    if ".index." not in file.name and repository.remove_if_unverified(file):
        raise CorruptWeightsError(f"{file} does not have the weights that the checkpoint records. {REMOVED}")


def _tell_licence(repository: Repository) -> None:
    """Say under which licence an encoder was published, once in every cache."""
    note = own_cache(repository.cache_dir) / "licences" / f"{repository.repo_id.replace('/', '--')}.json"
    if repository.local_files_only or constants.HF_HUB_OFFLINE or read_note(note):
        return
    licence = origin_of_repository(repository).licence
    logger.warning(
        "%s is subject to its publisher's licence: %s (%s/%s)",
        *(repository.repo_id, licence or "see its model card", constants.ENDPOINT, repository.repo_id),
    )
    write_note(note, {"licence": licence or "unknown"})


def check_timm_name(name: object) -> None:
    """Raise a ValueError where timm has no such model."""
    if isinstance(name, str) and timm.is_model(name):
        return
    near = difflib.get_close_matches(str(name), timm.list_models(), n=2)
    hint = f"; did you mean {' or '.join(near)}?" if near else ""
    raise ValueError(f"timm has no model {name!r}{hint}")


def load_timm(name: str, *, pretrained: bool = True, **access: Any) -> nn.Module:
    """Make a model of timm's, such as `vit_small_patch14_dinov2`, for frames of any size where its kind can do that.

    Raises:
        ValueError: timm has no such model, or no weights of it.
        OSError: They cannot be fetched.
    """
    try:
        source, options = _fetch_timm(name, access) if pretrained else (name, {})
        create = partial(timm.create_model, source, pretrained=pretrained, num_classes=0, **options)
        try:
            return create(**{ANY_SIZE: True})
        except TypeError as error:
            if ANY_SIZE not in str(error):
                raise
            return create()
    except RuntimeError as error:  # an unknown name, or a model without weights
        raise ValueError(f"timm:{name} cannot be loaded: {error}") from error


def _fetch_timm(name: str, access: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the name and keywords with which timm reads a model's files, which are downloaded if need be."""
    download = _download_timm(name, access)
    if download is None:
        return name, {}
    _, file = download
    if name.startswith(TIMM_REPOSITORY):
        return f"{FOLDER_OF_TIMMS}{file.parent}", {}
    is_custom = getattr(timm.get_pretrained_cfg(name), "custom_load", False) == "hf"  # True is for the file at its URL
    return name, {"pretrained_cfg_overlay": {"file": str(file), "custom_load": is_custom}}


def _download_timm(name: str, access: Mapping[str, Any]) -> tuple[Repository, Path] | None:
    """Download a model of timm's, and return its repository and weight file; None if it is not on the Hub."""
    hub_id = name.partition(":")[2]
    is_repository = name.startswith(TIMM_REPOSITORY)
    settings = None if hub_id else timm.get_pretrained_cfg(name)
    hub_id = hub_id if is_repository else getattr(settings, "hf_hub_id", None) or ""
    if not hub_id:
        return None

    repo_id, _, revision = hub_id.partition("@")
    repository = Repository(repo_id, revision or None, **access)
    pinned = repository.pinned_to(repository.fetch(CONFIG)) if is_repository else repository
    filename = getattr(settings, "hf_hub_filename", None) or "pytorch_model.bin"
    file = pinned.fetch_first([SAFETENSORS_OF.get(filename, filename), filename])
    repository.advance_to(file)
    _tell_licence(pinned)
    return repository, file


def _fetch_transformers(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> tuple[Repository, Path]:
    """Download a model of transformers' with its preprocessing settings, and return its repository and weight file."""
    repository = Repository(config.name, config.revision, **access)
    pinned = repository.pinned_to(repository.fetch(CONFIG))
    file = pinned.fetch_first(WEIGHT_FILES)
    # A checkpoint, which pins a hash, has settings of its own. Otherwise it has to be known whether there are any.
    with suppress(*NOT_DOWNLOADED) if config.sha256 else suppress(MissingFromRepositoryError):
        pinned.fetch_first(PROCESSOR_FILES)
    repository.advance_to(file)
    _tell_licence(pinned)
    return repository, file


def _of_timm(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> ExternalEncoder:
    module: Any = load_timm(config.name, pretrained=config.trained, **access).float()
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

    folder = Path(config.name) if config.is_local else _fetch_transformers(config, access)[1].parent
    if not folder.exists():
        raise missing_path(folder)
    commit = None if config.is_local else commit_of(folder)
    with quiet_loading():
        try:
            module, loading = AutoModel.from_pretrained(
                folder, dtype=torch.float32, output_loading_info=True, trust_remote_code=False
            )
        except ValueError as error:  # a kind that transformers does not know, or one with code of its own
            raise ValueError(f"{config} cannot be loaded: {first_line(error)}") from error
        span = getattr(module.config, "tubelet_size", 1) if module.config.model_type == "vjepa2" else 1
        numbers = _normalisation(config, folder, for_clips=span > 1)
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
        config=replace(config, revision=commit, image_mean=numbers.mean, image_std=numbers.std),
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


def _normalisation(config: FrozenEncoderConfig, folder: Path, *, for_clips: bool) -> Normalisation:
    """Return how the model's processor normalises pixels."""
    from transformers import AutoImageProcessor, AutoVideoProcessor

    auto_class = AutoVideoProcessor if for_clips else AutoImageProcessor
    try:
        settings = auto_class.from_pretrained(folder, trust_remote_code=False).to_dict()
    except OSError, ValueError:
        logger.warning("%s has no preprocessing settings; using ImageNet mean and standard deviation", config)
        return IMAGENET
    return Normalisation.of_transformers(settings)


def _no_tokens(config: FrozenEncoderConfig, kind: str) -> ValueError:
    return ValueError(
        f"{config} ({kind}) returns feature maps, but the dynamics need patch tokens; use a vision transformer such "
        "as timm:vit_small_patch14_dinov2"
    )


@contextmanager
def _naming_encoder(config: FrozenEncoderConfig) -> Iterator[None]:
    """Make the errors of a download or of a library name the encoder."""
    try:
        yield
    except (OSError, ImportError) as error:
        kind = type(error) if isinstance(error, WeightsError) else WeightsError
        cause = str(error) if isinstance(error, WeightsError) else f"{first_line(error)}."
        if config.is_local:
            cause += " If its folder has moved, update encoder.source in the network's config.json."
        raise kind(f"the encoder {config} could not be loaded: {cause}") from error
