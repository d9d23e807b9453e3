"""Vision transformers of timm, transformers and this package behind one call: tokens after any block, CLS first."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from midway_hub.hub.connection import CorruptWeightsError
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.layers.recording import make_recordable, recorded

CLS = ("cls_token", "class_embedding")  # what libraries call the CLS token that their models learn
PRECISIONS = (torch.float32, torch.float16, torch.bfloat16)  # rounding weights to one of these does not change them
CHECKSUM_STRIDE = 101  # a prime, so that the sampled values fall into every channel


class ExternalEncoder(nn.Module):
    """A vision transformer of another library, read block by block; frozen and in eval mode until it is unfrozen.

    Args:
        module: The model, called with images.
        blocks: Its blocks, whose outputs are tokens (B, L, D), those of the patches last, row by row.
        norm: What follows the last block; every block's tokens come through it, as those of our own encoders do.
        patch_size: Side of a patch in pixels.
        config: Where it is from, and how its frames are normalised; as an attribute, with the hash of its weights.
        span: Frames that a token spans.
        **options: Keywords of every call.
    """

    is_unfrozen = False
    _published: dict[str, list[list[int]]] | None = None  # checksums of each parameter, one per precision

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
        self.module = module.requires_grad_(False).eval()
        self.span = span
        self.patch_size = patch_size
        self.depth = len(blocks)
        self._options = options
        # In tuples, so that torch does not register them a second time.
        self._blocks = tuple(blocks)
        self._norm = (norm,)
        self.config = config
        self._inspect()

        # Else `post_init` of a transformers model that contains this one would draw new weights.
        for part in self.modules():
            part._is_hf_initialized = True

    def _inspect(self) -> None:
        """Prepare the library's model for reading, and find its width and the hash of its weights."""
        make_recordable(self._blocks)
        parameters = dict(self.module.named_parameters())
        self._has_cls = any(name.endswith(CLS) for name in parameters)
        self.embed_dim = self._width(self.config)
        used = (value for name, value in parameters.items() if not name.endswith("mask_token"))
        self.config = replace(self.config, sha256=values_digest(used))

    @property
    def blocks(self) -> Sequence[nn.Module]:
        """The transformer blocks."""
        return self._blocks

    @property
    def norm(self) -> nn.Module:
        """The norm after the last block."""
        return self._norm[0]

    def train(self, mode: bool = True) -> ExternalEncoder:
        """Switch the mode as torch does, but stay in eval mode while frozen."""
        return super().train(mode and self.is_unfrozen)

    def record_weights(self) -> None:
        """Remember the weights as the publisher's, for `has_changed`; later calls do nothing."""
        if self._published is None:
            self._published = {
                name: [_checksum(parameter.to(dtype)) for dtype in PRECISIONS]
                for name, parameter in self.named_parameters()
            }

    def has_changed(self) -> bool:
        """Return whether the weights differ from the publisher's by more than their precision.

        It compares values: torch's version counters miss writes to `.data`, which is how LoRA is merged.
        """
        assert self._published is not None
        parameters = dict(self.named_parameters())
        return parameters.keys() != self._published.keys() or any(
            not parameter.is_meta and _checksum(parameter) not in self._published[name]
            for name, parameter in parameters.items()
        )

    def tokens(self, images: Tensor, layers: Sequence[int]) -> tuple[Tensor, ...]:
        """Encode images; see `MidwayEncoder.tokens`. Where there is no CLS token, the mean of the patches is in its
        place; registers are left out.

        Where a token spans frames, images may be clips (B, T, 3, H, W), and each of the B·T frames gets the tokens that
        span it; an image is a clip that stands still.
        """
        patches = (images.shape[-2] // self.patch_size) * (images.shape[-1] // self.patch_size)
        clips = images if self.span == 1 or images.ndim == 5 else images[:, None]
        with recorded({layer: self._blocks[layer] for layer in layers}) as found:
            self.module(clips, **self._options)
        if self.span > 1:
            for layer, tokens in found.items():
                by_frame = tokens.unflatten(1, (-1, patches)).repeat_interleave(self.span, dim=1)
                found[layer] = by_frame[:, : clips.shape[1]].flatten(0, 1)
        return tuple(self._with_cls(self.norm(found[layer]), patches) for layer in layers)

    def _with_cls(self, tokens: Tensor, patches: int) -> Tensor:
        """Return (B, 1+N, D) of (B, P+N, D), whose first P are a CLS token, registers, both or nothing."""
        others = tokens.shape[1] - patches
        if tokens.ndim != 3 or others < 0:
            raise ValueError(f"its blocks return shape {tuple(tokens.shape)} for {patches} patches")
        first = tokens[:, :1] if self._has_cls and others else tokens[:, others:].mean(dim=1, keepdim=True)
        return torch.cat([first, tokens[:, others:]], dim=1)

    @torch.no_grad()
    def _width(self, config: FrozenEncoderConfig) -> int:
        """Try it on a frame of 2×3 patches."""
        frame = torch.zeros(1, 3, 2 * self.patch_size, 3 * self.patch_size, dtype=torch.float32)
        try:
            return self.tokens(frame, (0, self.depth - 1))[-1].shape[-1]
        except (RuntimeError, ValueError, AssertionError, TypeError, IndexError) as error:
            raise ValueError(
                f"{config} does not return patch tokens for arbitrary frame sizes, which the dynamics need: "
                f"{first_line(error)}. Use another encoder"
            ) from error


def _checksum(tensor: Tensor) -> list[int]:
    """Sum the bits of all values, and of a sample that shows their order. It is exact and fast on any device."""
    bits = tensor.detach().float().flatten().view(torch.int32)
    return [int(bits.sum()), int(bits[::CHECKSUM_STRIDE].sum())]


@torch.no_grad()
def values_digest(tensors: Iterable[Tensor]) -> str:
    """Return the sha256 of shapes and values in no order, for weights of a library whose versions rename them."""
    digests = []
    for tensor in tensors:
        values = tensor.detach().cpu().contiguous().flatten().view(torch.uint8).numpy()
        digest = hashlib.sha256(f"{tuple(tensor.shape)}".encode())
        digest.update(values.data)
        digests.append(digest.digest())
    return hashlib.sha256(b"".join(sorted(digests))).hexdigest()


def check_same_weights(wanted: FrozenEncoderConfig, found: FrozenEncoderConfig) -> None:
    if wanted.sha256 not in (None, found.sha256):
        raise CorruptWeightsError(
            f"the weights of the encoder {found} differ from those that these dynamics were trained on: sha256 "
            f"{found.sha256}, expected {wanted.sha256}. Use the original revision of the encoder, or retrain the "
            "dynamics"
        )


def first_line(error: BaseException) -> str:
    return (str(error).strip().splitlines() or [type(error).__name__])[0].rstrip(". ")


ForeignEncoder = ExternalEncoder  # the name in earlier releases
