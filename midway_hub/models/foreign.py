"""Encoders of timm, transformers and this package behind one call: tokens after any block, the CLS token first.

A network can stand on one: it is read there, and is not part of the network's weights.
"""

from __future__ import annotations

import difflib
import hashlib
import inspect
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import timm
import torch
from huggingface_hub import constants, try_to_load_from_cache
from torch import Tensor, nn

from midway_hub.config import MidwayConfig
from midway_hub.hub.cards import origin_of
from midway_hub.hub.connection import (
    CorruptWeightsError,
    WeightsError,
    WeightsUnavailableError,
    cache_alone,
    downloads,
    hub_answers,
)
from midway_hub.hub.repository import commit_of
from midway_hub.hub.resolution import lies_here, looks_like_path, missing_path
from midway_hub.hub.weight_files import CONFIG, own_cache, read_note, write_note
from midway_hub.models.backbone import MidwayBackbone
from midway_hub.models.heads import UNTRAINED, FrozenEncoderConfig
from midway_hub.models.layers import recorded
from midway_hub.models.pretrained import quiet_loading
from midway_hub.processing import IMAGENET, Normalisation
from midway_hub.processing.validation import check_size

__all__ = [
    "UNTRAINED",
    "ForeignEncoder",
    "FrozenEncoder",
    "draw_weights",
    "load_foreign",
    "load_timm",
    "own_numbers",
    "standing_on",
]

ANY_SIZE = "dynamic_img_size"
NORMS = ("norm", "layernorm", "post_layernorm", "fc_norm")  # what libraries call the norm behind the last block
CLS = ("cls_token", "class_embedding")  # what libraries call the CLS token that their models learn
NOT_READ = ("pooler.", "embeddings.mask_token")
"""Weights of transformers' models that features do not depend on, and that checkpoints may lack."""
UNTRAINED_STD = 0.02

SHARES = (0.75, 0.5, 0.25)  # shares of the depth that the paper predicts at: blocks 8, 5 and 2 of 12
FRAME = 224  # side in pixels, or near it, that dynamics have places for where nothing else is said
HEADS = ("backward_heads", "predictor_heads")

logger = logging.getLogger("midway_hub")


class ForeignEncoder(nn.Module):
    """A vision transformer of another library: frozen, in eval mode, read block by block.

    Args:
        module: The model, called with images.
        blocks: Its blocks, whose outputs are tokens (B, L, D), those of the patches last, row by row.
        norm: What follows the last block; every block's tokens come through it, as those of our own encoders do.
        patch_size: Side of a patch in pixels.
        config: Where it is from, and how its frames are normalised; as an attribute, with the hash of its weights.
        span: Frames that a token spans.
        **options: Keywords of every call.
    """

    def __init__(
        self,
        module: nn.Module,
        blocks: Sequence[nn.Module],
        norm: nn.Module,
        *,
        patch_size: int,
        config: FrozenEncoderConfig,
        span: int = 1,
        **options: Any,
    ) -> None:
        super().__init__()
        self.module, self.span = module.requires_grad_(False).eval(), span
        self._blocks, self._norm, self._options = tuple(blocks), (norm,), options
        self.patch_size, self.depth = patch_size, len(self._blocks)
        own = dict(module.named_parameters())
        self._has_cls = any(name.endswith(CLS) for name in own)
        self.embed_dim = self._width(config)
        read = (value for name, value in own.items() if not name.endswith("mask_token"))
        self.config = replace(config, sha256=values_digest(read))

    def train(self, mode: bool = True) -> ForeignEncoder:
        """Stay in eval mode."""
        return super().train(False)

    def tokens(self, images: Tensor, layers: Sequence[int]) -> tuple[Tensor, ...]:
        """Encode images; see `MidwayEncoder.tokens`. Where there is no CLS token, the mean of the patches is in its
        place; registers are left out.

        Where a token spans frames, images may be clips (B, T, 3, H, W), and each of the B·T frames gets the tokens that
        span it; an image is a clip that stands still.
        """
        patches = (images.shape[-2] // self.patch_size) * (images.shape[-1] // self.patch_size)
        clips = images if self.span == 1 or images.ndim == 5 else images[:, None]
        with recorded({layer: self._blocks[layer] for layer in layers}, _tokens_of) as found:
            self.module(clips, **self._options)
        if self.span > 1:
            for layer, tokens in found.items():
                by_frame = tokens.unflatten(1, (-1, patches)).repeat_interleave(self.span, dim=1)
                found[layer] = by_frame[:, : clips.shape[1]].flatten(0, 1)
        return tuple(self._with_cls(self._norm[0](found[layer]), patches) for layer in layers)

    def _with_cls(self, tokens: Tensor, patches: int) -> Tensor:
        """Return (B, 1+N, D) of (B, P+N, D), whose first P are a CLS token, registers, both or nothing."""
        others = tokens.shape[1] - patches
        if tokens.ndim != 3 or others < 0:
            raise ValueError(f"its blocks give {tuple(tokens.shape)} for {patches} patches")
        first = tokens[:, :1] if self._has_cls and others else tokens[:, others:].mean(dim=1, keepdim=True)
        return torch.cat([first, tokens[:, others:]], dim=1)

    @torch.no_grad()
    def _width(self, config: FrozenEncoderConfig) -> int:
        """Try it on a frame of 2×3 patches."""
        frame = torch.zeros(1, 3, 2 * self.patch_size, 3 * self.patch_size)
        try:
            return self.tokens(frame, (0, self.depth - 1))[-1].shape[-1]
        except (RuntimeError, ValueError, AssertionError, TypeError, IndexError) as error:
            raise ValueError(
                f"{config} cannot be read patch by patch at any size of frame, which dynamics need: {_first(error)}"
            ) from error


def _tokens_of(output: Any) -> Tensor:
    """Take the tokens of what a block gives: some give more."""
    tokens: Tensor = output[0] if isinstance(output, tuple) else output
    return tokens


@torch.no_grad()
def values_digest(tensors: Iterable[Tensor]) -> str:
    """Return the sha256 of shapes and values in no order, for weights of a library whose versions rename them."""
    digests = []
    for tensor in tensors:
        values = tensor.detach().cpu().contiguous().flatten().view(torch.uint8).numpy()
        digests.append(hashlib.sha256(f"{tuple(tensor.shape)}".encode() + values.tobytes()).digest())
    return hashlib.sha256(b"".join(sorted(digests))).hexdigest()


# The place of a network's encoder


class FrozenEncoder(nn.Module):
    """A foreign encoder that a network reads. Its weights are neither listed nor trained, averaged nor saved.

    It is loaded when it is first needed, and goes where the network goes.
    """

    cls_token: Tensor

    def __init__(self, config: MidwayConfig) -> None:
        super().__init__()
        assert config.encoder is not None
        self.config, self._network = FrozenEncoderConfig.of(config.encoder), config
        # Empty: it tells, as that of other encoders does, where the network is and in which precision.
        self.register_buffer("cls_token", torch.zeros(1, 1, 0), persistent=False)
        self._held: list[ForeignEncoder] = []  # in a list, where torch does not look for weights

    def hold(self, encoder: ForeignEncoder) -> None:
        """Take an encoder that is loaded already, if it is the one that the network was trained on."""
        _need_same(self.config, encoder.config)
        for name, value in own_numbers(encoder).items():
            if getattr(self._network, name) != value:
                raise ValueError(
                    f"{name} is {getattr(self._network, name)}, and the encoder {encoder.config} has {value}"
                )
        self._held = [encoder.to(self.cls_token.device, self.cls_token.dtype)]

    def loaded(self, **access: Any) -> ForeignEncoder:
        """Return the encoder, loaded by now; arguments and errors are those of `load_foreign`."""
        if not self._held:
            self.hold(load_foreign(self.config, **access))
        return self._held[0]

    def tokens(self, images: Tensor, layers: Sequence[int]) -> tuple[Tensor, ...]:
        """Encode images; see `MidwayEncoder.tokens`."""
        encoder = self.loaded()
        check_size(images.shape[-2], images.shape[-1], name="images", multiple=encoder.patch_size)
        return encoder.tokens(images, layers)

    @property
    def reads_clips(self) -> bool:
        """Whether its tokens span frames, so that a clip (B, T, 3, H, W) is better read whole."""
        return self.loaded().span > 1

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> FrozenEncoder:
        for encoder in self._held:
            encoder._apply(fn)
        return super()._apply(fn, recurse)


def own_numbers(encoder: ForeignEncoder) -> dict[str, int]:
    """Return what an encoder decides of a network's configuration."""
    return {"embed_dim": encoder.embed_dim, "depth": encoder.depth, "patch_size": encoder.patch_size}


def standing_on(encoder: ForeignEncoder, keywords: Mapping[str, Any], *, side: int = FRAME) -> MidwayConfig:
    """Return the architecture of dynamics on an encoder.

    Args:
        keywords: Of `MidwayConfig`, for the dynamics. `levels` are 0.75, 0.5 and 0.25 of the depth where it names none.
        side: About the side in pixels of the frames that are trained on, which places are kept for.
    """
    own = own_numbers(encoder)
    for name, value in own.items():
        if keywords.get(name, value) != value:
            raise ValueError(f"{name} is {keywords[name]}, and the encoder {encoder.config} has {value}; leave it out")
    width, patch = encoder.embed_dim, encoder.patch_size
    heads = next(count for count in (6, 16, 8, 4, 2, 1) if width % count == 0 and width // count >= min(16, width))
    defaults = {"image_size": max(1, round(side / patch)) * patch, "levels": SHARES, **dict.fromkeys(HEADS, heads)}
    return MidwayConfig(**{**defaults, **keywords, **own, "num_heads": 1, "encoder": encoder.config.to_dict()})


# Loading


def load_foreign(
    source: FrozenEncoderConfig | str,
    *,
    cache_dir: str | Path | None = None,
    local_files_only: bool = False,
    token: str | bool | None = None,
) -> ForeignEncoder:
    """Load an encoder in float32, on the CPU.

    Args:
        source: Such as `timm:vit_small_patch14_dinov2`, `transformers:facebook/dinov2-small` or `midway:midway_pico`.
        cache_dir: Where downloads are kept; default: the Hugging Face cache.
        local_files_only: Never ask the network.
        token: Access token of the Hub; by default the stored one, which is what timm always takes.

    Raises:
        OSError: Its weights cannot be had, or are others than `source` says by their hash.
        ValueError: There is no such encoder, or it is no vision transformer.
    """
    config = FrozenEncoderConfig.of(source)
    load = {"timm": _of_timm, "transformers": _of_transformers, "midway": _of_midway}[config.maker]
    alone = local_files_only or (_is_published(config) and not hub_answers(token))
    with cache_alone(alone):
        found = load(config, {"cache_dir": cache_dir, "token": token, "local_files_only": alone})
    _need_same(config, found.config)
    if not config.trained:
        logger.warning("%s has random weights: for tests and trials", config)
    elif _is_published(config) and not alone:
        _tell_licence(found, cache_dir, token)
    return found


def _tell_licence(encoder: ForeignEncoder, cache_dir: str | Path | None, token: str | bool | None) -> None:
    """Say under which licence an encoder was published, once in every cache."""
    repo_id = encoder.config.name
    if encoder.config.maker == "timm":
        repo_id = encoder.module.pretrained_cfg.get("hf_hub_id") or ""  # type: ignore[union-attr, operator]
    note = own_cache(cache_dir) / "licences" / f"{repo_id.replace('/', '--')}.json"
    if repo_id.count("/") != 1 or read_note(note):
        return
    licence = origin_of(repo_id, cache_dir=cache_dir, token=token).licence
    logger.warning(
        "%s is used under the licence of its publisher: %s (%s/%s)",
        *(encoder.config, licence or "see its page", constants.ENDPOINT, repo_id),
    )
    write_note(note, {"licence": licence or "unknown"})


def _need_same(wanted: FrozenEncoderConfig, found: FrozenEncoderConfig) -> None:
    if wanted.sha256 not in (None, found.sha256):
        raise CorruptWeightsError(
            f"the encoder {found} has other weights than those that these dynamics were trained on: sha256 "
            f"{found.sha256}, wanted {wanted.sha256}. Get the revision that was used then, or train dynamics on these"
        )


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


def _of_timm(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> ForeignEncoder:
    with _plainly(config, access):
        module: Any = load_timm(config.name, pretrained=config.trained, cache_dir=access["cache_dir"])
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
    return ForeignEncoder(
        module,
        module.blocks,
        _norm_of(module),
        patch_size=module.patch_embed.patch_size[0],
        config=replace(config, source=source, image_mean=tuple(said["mean"]), image_std=tuple(said["std"])),
    )


def _of_transformers(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> ForeignEncoder:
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
            raise ValueError(f"{config} cannot be loaded: {_first(error)}") from error
        span = getattr(module.config, "tubelet_size", 1) if module.config.model_type == "vjepa2" else 1
        numbers = _normalisation(config, options, for_clips=span > 1)
    missing = [key for key in loading["missing_keys"] if not key.startswith(NOT_READ)]
    if missing:
        raise ValueError(f"{config} has no weights for {missing[0]} and {len(missing) - 1} more; it cannot be used")
    module = _VideoEncoder(module.encoder) if span > 1 else getattr(module, "vision_model", module)
    if getattr(module, "pooler", None) is not None:
        module.pooler = None
    size, depth = getattr(module.config, "patch_size", None), getattr(module.config, "num_hidden_layers", None)
    stacks = (each for each in module.modules() if isinstance(each, nn.ModuleList) and len(each) == depth)
    blocks = next(stacks, None)
    if size is None or blocks is None:
        raise _no_tokens(config, type(module).__name__)
    free = "interpolate_pos_encoding"
    every_size = {free: True} if free in inspect.signature(module.forward).parameters else {}
    return ForeignEncoder(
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


def _of_midway(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> ForeignEncoder:
    net = MidwayBackbone.from_pretrained(config.name, revision=config.revision, **access)
    encoder, said = net.encoder, net.image_processor.normalisation
    commit = net.load_report.commit if net.load_report else None
    return ForeignEncoder(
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
        self.config, self.encoder, self.layernorm = encoder.config, encoder, encoder.layernorm

    def forward(self, clips: Tensor) -> Tensor:
        missing = -clips.shape[1] % self.config.tubelet_size
        clips = torch.cat([clips, clips[:, -1:].expand(-1, missing, -1, -1, -1)], dim=1)
        rows, columns = (side // self.config.patch_size for side in clips.shape[-2:])
        tokens, side = self.encoder.embeddings(clips), max(rows, columns)
        times = torch.arange(tokens.shape[1] // (rows * columns), device=tokens.device) * side**2
        rows_at = torch.arange(rows, device=tokens.device) * side
        places = (times[:, None, None] + rows_at[:, None] + torch.arange(columns, device=tokens.device)).flatten()
        for layer in self.encoder.layer:
            layer.attention.grid_size = side  # which it tells a token's time, row and column from its place by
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
    generator, reach = np.random.default_rng(seed), np.float32(UNTRAINED_STD * 3**0.5)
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
        with downloads(f"how {config} wants its frames"):
            said = kind.from_pretrained(config.name, **options).to_dict()
    except WeightsUnavailableError:
        raise
    except (OSError, ValueError):
        logger.warning("%s does not say how its frames are normalised: ImageNet's numbers are taken", config)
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
        f"{config} ({kind}) gives maps, not a token for every patch, which dynamics need; name a vision transformer, "
        "such as timm:vit_small_patch14_dinov2"
    )


def _is_published(config: FrozenEncoderConfig) -> bool:
    """Whether another library would ask the Hub for its weights; our own loading asks for itself."""
    return config.maker != "midway" and config.trained and not lies_here(config)


@contextmanager
def _plainly(config: FrozenEncoderConfig, access: Mapping[str, Any]) -> Iterator[None]:
    """Say in a sentence that an encoder cannot be had."""
    try:
        yield
    except WeightsUnavailableError:
        raise
    except (OSError, ImportError) as error:
        why = _first(error)
        if access["local_files_only"] and _is_published(config):
            why = "it is not in the cache, and there is no connection to the Hub, or it is not to be asked"
        raise WeightsError(
            f"the encoder {config} cannot be had: {why}. Its weights are fetched once from where they were published; "
            "if a folder lies elsewhere now, correct its name (encoder.source in a network's config.json)"
        ) from error


def _first(error: BaseException) -> str:
    return (str(error).strip().splitlines() or [type(error).__name__])[0].rstrip(". ")
