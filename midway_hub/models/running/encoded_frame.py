"""`EncodedFrame`: one encoder pass that features, dynamics and heads share."""

from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, Protocol

import torch
from torch import Tensor

from midway_hub._utils.warnings import warn_user
from midway_hub.models.encoders.base import Trace
from midway_hub.models.layers.modes import need_gradients
from midway_hub.models.layers.windows import Size, pad_to
from midway_hub.models.processing.validation import check_size

if TYPE_CHECKING:
    from midway_hub.models.config import MidwayConfig
    from midway_hub.models.dynamics.pair_decoder import PairDecoder
    from midway_hub.models.encoders.frozen import AnyEncoder
    from midway_hub.models.heads.base import Head
    from midway_hub.models.heads.flow import FlowHead
    from midway_hub.models.heads.segmentation import SegmentationHead
    from midway_hub.models.outputs import Motion

Network = Literal["student", "teacher"]
Tokens = Mapping[int, Tensor]
Encode = Callable[[Tensor, Network], Tokens]
"""Maps frames (B, 3, H, W) to tokens (B, 1+N, D) by encoder block, as `MidwayNetwork.dynamics_tokens` does."""


class Parts(Protocol):
    """What the running functions use of a `MidwayNetwork`: nothing of its loading, saving or training."""

    config: MidwayConfig
    dynamics: Any  # of one of three classes, whose methods differ
    pair_decoder: PairDecoder
    flow_head: FlowHead
    segmentation_head: SegmentationHead

    @property
    def device(self) -> torch.device: ...

    @property
    def dtype(self) -> torch.dtype: ...

    def encoder(self, network: Network) -> AnyEncoder: ...

    def require_head(self, task: str) -> Head: ...

    def head_pixels(self, task: str, frames: Tensor) -> Tensor: ...

    def has_trainable_ema(self) -> bool: ...

    def checked_frames(self, frames: Tensor, name: str, *, any_size: bool) -> Tensor: ...


class MotionCache:
    """Caches the motion between a target frame and the source frame most recently paired with it."""

    def __init__(self) -> None:
        self._cached: tuple[Tensor, Motion] | None = None  # one attribute, since threads share frames

    def infer(self, dynamics: Callable[..., Motion], source: Tokens, target: Tokens, grid: Size) -> Motion:
        """Run the dynamics, or return the cached result for this source.

        Args:
            dynamics: The network's dynamics.
            source: Tokens of the source frame by block.
            target: Tokens of the target frame by block.
            grid: Patch grid (h, w).

        Returns:
            The motion from source to target.
        """
        last = source[max(source)]
        cached = self._cached
        if cached is None or cached[0] is not last:
            cached = self._cached = (last, dynamics(source, target, grid))
        return cached[1]


class EncodedFrame:
    """A batch of frames with its cached encoder outputs, as returned by `MidwayNetwork.encode_frame`.

    Pass it to the network's methods in place of a tensor. Everything is computed on first use, in the gradient and
    autocast mode of that call, and then reused. Make a new one after the weights have changed.

    Attributes:
        pixels: (B, 3, H, W), normalised.
        layers: The encoder blocks whose tokens are cached.
    """

    def __init__(self, net: Parts, pixels: Tensor, layers: Sequence[int] = (), encode: Encode | None = None) -> None:
        self.net = net
        self.pixels = pixels
        self.layers = tuple(layers)
        self.motion = MotionCache()
        self.prepared: dict[Hashable, Any] = {}  # the flow head's per-frame features
        self._encode = encode
        self._tokens: dict[Network, Tokens] = {}
        self._padded: dict[Size, EncodedFrame] = {}

    @property
    def size(self) -> Size:
        """Height and width in pixels."""
        return self.pixels.shape[-2], self.pixels.shape[-1]

    @property
    def grid(self) -> Size:
        """Height and width in patches."""
        patch = self.net.config.patch_size
        return self.pixels.shape[-2] // patch, self.pixels.shape[-1] // patch

    def tokens(self, network: Network, layers: Sequence[int]) -> dict[int, Tensor]:
        """Return the student's or teacher's tokens (B, 1+N, D) of these blocks; the encoder runs only if needed."""
        encoder = self.net.encoder(network)
        if self.net.config.has_one_encoder:
            network = "student"
        if any(layer not in self._tokens.get(network, {}) for layer in layers):
            self.layers = tuple(sorted({*self.layers, *layers}))
            if self._encode is not None:
                self._tokens[network] = self._encode(self.pixels, network)
            else:
                self._tokens[network] = dict(zip(self.layers, encoder.tokens(self.pixels, self.layers), strict=True))
        return {layer: self._tokens[network][layer] for layer in layers}

    def trace(self, *, attentions: bool) -> Trace:
        """Run the teacher, and return what every block computes. `tokens` then reuses this pass."""
        trace = self.net.encoder("teacher").trace(self.pixels, attentions=attentions)
        tokens = {layer: trace.tokens(layer) for layer in range(self.net.config.depth)}
        self._tokens["student" if self.net.config.has_one_encoder else "teacher"] = tokens
        return trace

    def pair_tokens(self, network: Network, layers: Sequence[int]) -> dict[int, Tensor]:
        """Return `tokens` for the dynamics and flow heads, which never train an EMA teacher."""
        tokens = self.tokens(network, layers)
        if network == "teacher" and need_gradients(self.pixels):
            if not self.net.has_trainable_ema():
                return tokens
            warn_user(
                "No gradient reaches the target frames through the teacher's side of the network, because that would "
                "train its moving averages. Call net.freeze_ema() first."
            )
        if network == "teacher" and not self.net.config.has_one_encoder:
            return {layer: values.detach() if values.requires_grad else values for layer, values in tokens.items()}
        return tokens

    def with_pixels(self, pixels: Tensor) -> EncodedFrame:
        """Return this frame if it wraps the same `pixels`, otherwise a new frame that needs its own encoder pass."""
        return self if pixels is self.pixels else EncodedFrame(self.net, pixels, self.layers, self._encode)

    def padded(self, size: Size) -> EncodedFrame:
        """Return the frame padded to a size; heads that ask for the same size share the result."""
        if size == self.size:
            return self
        if size not in self._padded:
            self._padded[size] = self.with_pixels(pad_to(self.pixels, size))
        return self._padded[size]


type Frames = Tensor | EncodedFrame
"""Normalised frames (B, 3, H, W), or the result of `MidwayNetwork.encode_frame`."""


def as_frame(net: Parts, frames: Frames, name: str, *, any_size: bool = False) -> EncodedFrame:
    """Check a user's frames, and wrap them unless they are encoded already."""
    if not isinstance(frames, EncodedFrame):
        return EncodedFrame(net, net.checked_frames(frames, name, any_size=any_size))
    if frames.net.encoder("student") is not net.encoder("student"):
        raise ValueError(f"{name} comes from encode_frame() of another network; pass the pixel tensor instead")
    if not any_size:
        check_size(*frames.size, name=name, multiple=net.config.patch_size)
    return frames
