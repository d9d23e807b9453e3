"""Vision transformers of timm, transformers and this package behind one call: tokens after any block, CLS first."""

import copy
import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from midway_hub.hub.errors import CorruptWeightsError
from midway_hub.models.auto.global_state import quiet_loading
from midway_hub.models.encoders.base import Trace
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.published import PublishedMixin
from midway_hub.models.layers.attention_maps import AttentionMaps
from midway_hub.models.layers.products import fast_products
from midway_hub.models.layers.recording import make_recordable, recorded
from midway_hub.models.processing.validation import check_size

CLS = ("cls_token", "class_embedding")  # what libraries call the CLS token that their models learn


class ExternalEncoder(PublishedMixin):
    """A vision transformer of another library, read block by block. It starts frozen and in eval mode.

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
        self.module = module.requires_grad_(False).eval()
        self.span = span
        self.patch_size = patch_size
        self.depth = len(blocks)
        self._options = options
        # In tuples, so that torch does not register them a second time.
        self._blocks = tuple(blocks)
        self._norm = (norm,)
        # Empty: it shows the encoder's device and precision, as the CLS token of a `MidwayEncoder` does.
        self.register_buffer("cls_token", torch.zeros(1, 1, 0), persistent=False)
        make_recordable(self._blocks)

        parameters = dict(module.named_parameters())
        self._has_cls = any(name.endswith(CLS) for name in parameters)
        self.embed_dim = self._width(config)
        self.config = replace(config, sha256=values_digest(parameters))
        self.original_shapes = {key: tuple(value.shape) for key, value in self.state_dict().items()}  # as loading needs

    @property
    def blocks(self) -> Sequence[nn.Module]:
        """The transformer blocks."""
        return self._blocks

    @property
    def norm(self) -> nn.Module:
        """The norm after the last block."""
        return self._norm[0]

    @property
    def num_features(self) -> int:
        """Width D of the tokens."""
        return self.embed_dim

    @property
    def reads_clips(self) -> bool:
        """Whether its tokens span frames, so that a clip (B, T, 3, H, W) is better read whole."""
        return self.span > 1

    @property
    def gradient_checkpointing(self) -> bool:
        """Set by transformers' `gradient_checkpointing_enable`, which reaches its own models but not those of timm."""
        return any(getattr(part, "grad_checkpointing", False) for part in self.module.modules())

    @gradient_checkpointing.setter
    def gradient_checkpointing(self, enable: bool) -> None:
        for part in self.module.modules():
            if hasattr(part, "set_grad_checkpointing"):
                part.set_grad_checkpointing(enable)

    def set_grad_checkpointing(self, enable: bool = True) -> None:
        """Switch gradient checkpointing on or off, as timm's models do."""
        self.gradient_checkpointing = enable
        if getattr(self.module, "supports_gradient_checkpointing", False):
            (self.module.gradient_checkpointing_enable if enable else self.module.gradient_checkpointing_disable)()
        elif enable and not self.gradient_checkpointing:
            raise ValueError(f"{self.config} has no such switch; call net.gradient_checkpointing_enable() instead")

    def forward(self, images: Tensor) -> Tensor:
        """Return the CLS token (B, D) of normalised images (B, 3, H, W), like a timm model without a classifier."""
        return self.forward_features(images)[:, 0]

    def forward_features(self, images: Tensor) -> Tensor:
        """Return the last block's tokens (B, 1+N, D), CLS first."""
        return self.tokens(images, (self.depth - 1,))[0]

    def tokens(self, images: Tensor, layers: Sequence[int]) -> tuple[Tensor, ...]:
        """Encode images; see `MidwayEncoder.tokens`. Where there is no CLS token, the mean of the patches is in its
        place; registers are left out.

        Where a token spans frames, images may be clips (B, T, 3, H, W), and each of the B·T frames gets the tokens that
        span it; an image is a clip that stands still.
        """
        outputs = self._run(images, layers)
        return tuple(self._with_cls(self.norm(outputs[layer]), images) for layer in layers)

    def trace(self, images: Tensor, *, attentions: bool) -> Trace:
        """Encode images as `tokens` does, and keep what every block computes."""
        recorder = AttentionMaps() if attentions else None
        outputs = self._run(images, range(-1, self.depth), recorder)
        return Trace(
            hidden_states=tuple(self._with_cls(outputs[layer], images) for layer in range(-1, self.depth)),
            attentions=recorder and tuple(recorder.maps[: self.depth]),  # a pooling head may follow the blocks
            tokens=lambda layer: self._with_cls(self.norm(outputs[layer]), images),
        )

    def _run(self, images: Tensor, layers: Sequence[int], recorder: AttentionMaps | None = None) -> dict[int, Tensor]:
        """Return the outputs of some blocks, one row per frame; -1 stands for the first block's input."""
        check_size(images.shape[-2], images.shape[-1], name="images", multiple=self.patch_size)
        clips = images if self.span == 1 or images.ndim == 5 else images[:, None]
        blocks = {layer: self._blocks[max(layer, 0)] for layer in layers}
        for block in self._blocks:  # what is recorded within a reentrant checkpoint has no gradient
            checkpoint: Any = getattr(block, "_gradient_checkpointing_func", None)
            if isinstance(checkpoint, partial) and checkpoint.keywords.get("use_reentrant"):
                vars(block)["_gradient_checkpointing_func"] = partial(checkpoint, use_reentrant=False)
        with recorded(blocks) as outputs, recorder or fast_products(clips):
            self.module(clips, **self._options)
        if self.span > 1:
            for layer, tokens in outputs.items():
                by_frame = tokens.unflatten(1, (-1, self._patches(images))).repeat_interleave(self.span, dim=1)
                outputs[layer] = by_frame[:, : clips.shape[1]].flatten(0, 1)
        return outputs

    def _patches(self, images: Tensor) -> int:
        return (images.shape[-2] // self.patch_size) * (images.shape[-1] // self.patch_size)

    def _unwrapped(self, state: dict[str, Tensor]) -> dict[str, Tensor]:
        """Let transformers rename the keys of its model if they are those of its files, or of another version."""
        is_adapter = len(state) != len(self.state_dict()) or any("lora_" in key for key in state)
        if is_adapter or state.keys() == self.state_dict().keys() or not hasattr(self.module, "from_pretrained"):
            return state
        weights = {key.removeprefix("module."): value for key, value in state.items()}
        with quiet_loading():
            renamed, info = type(self.module).from_pretrained(
                None, config=copy.deepcopy(self.module.config), state_dict=weights, output_loading_info=True
            )
        if info["unexpected_keys"]:
            return state
        renamed_state = renamed.state_dict(prefix="module.")
        return {key: renamed_state[key] for key in self.state_dict()}

    def _with_cls(self, tokens: Tensor, images: Tensor) -> Tensor:
        """Return (B, 1+N, D) of (B, P+N, D), whose first P are a CLS token, registers, both or nothing."""
        patches = self._patches(images)
        others = tokens.shape[1] - patches
        if tokens.ndim != 3 or others < 0:
            raise ValueError(f"its blocks return shape {tuple(tokens.shape)} for {patches} patches")
        first = tokens[:, :1] if self._has_cls and others else tokens[:, others:].mean(dim=1, keepdim=True)
        return torch.cat([first, tokens[:, others:]], dim=1)

    @torch.no_grad()
    def _width(self, config: FrozenEncoderConfig) -> int:
        """Try it on a frame of 2×3 patches."""
        frame = (
            torch.arange(18 * self.patch_size**2, dtype=torch.float32).sqrt().sin().view(1, 3, 2 * self.patch_size, -1)
        )
        random_state = torch.get_rng_state()
        try:
            width = self.tokens(frame, (0, self.depth - 1))[-1].shape[-1]
        except (RuntimeError, ValueError, AssertionError, TypeError, IndexError) as error:
            raise ValueError(
                f"{config} does not return patch tokens for arbitrary frame sizes, which the dynamics need: "
                f"{first_line(error)}. Use another encoder"
            ) from error

        # Another thread may have drawn numbers, so further passes decide.
        if not torch.equal(random_state, torch.get_rng_state()):
            first, *others = (self.tokens(frame, (0,))[0] for _ in range(4))
            if not all(torch.allclose(first, other, atol=1e-4) for other in others):
                raise ValueError(
                    f"{config} masks or shuffles its patches at random, so it gives no feature map. Use the same "
                    "weights in a plain vision transformer, such as timm:vit_base_patch16_224.mae for ViT-MAE"
                )
        return width


@torch.no_grad()
def values_digest(weights: Mapping[str, Tensor]) -> str:
    """Return the sha256 of shapes and values in no order, since versions of a library rename its weights.

    A mask token is left out, because features do not depend on it.
    """
    digests = []
    for tensor in (value for name, value in weights.items() if not name.endswith("mask_token")):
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
