"""The interface of flow heads."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor, nn

from midway_hub._utils.records import TensorRecord
from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.base import Head, HeadConfig, HeadInput
from midway_hub.models.layers.windows import Size, round_up
from midway_hub.models.rules import BOUNDS, WIDTH, Rule, between, check, one_of, several

STRIDE = 8  # pixels per cell of a recurrent head's correlations; its frames are multiples of it
MOST_UPDATES = 256
UPDATES = between(1, MOST_UPDATES)
CONFIDENCE_SLOPE = 10.0  # beta of CroCo v2's weights for overlapping windows
CONFIDENCE_SOFTNESS = 5.0  # b' of the same

Tile = Size | Literal["training", "default"] | None
"""Windows of a height and width in pixels, those of the training crop, the head's default, or None for whole frames."""


class BaseFlowConfig(HeadConfig):
    """Base of the flow heads' configurations: frozen dataclasses with at least the fields `kind` and `tile`."""

    kind: str
    tile: tuple[int, int]  # height and width in pixels of the training crop
    polish: int = 0  # Lucas-Kanade steps on the frames after the network, outside of training
    scale_bounds: tuple[float, float] = (0.25, 16.0)  # of the Laplacian in pixels (a and b of the bounded loss)

    reads_displacements: ClassVar[bool] = False  # if it reads dynamics: warping ones, and not the paper's
    preview_updates: ClassVar[int | None] = None  # iterations that suffice for a small image; None: the default
    rules: ClassVar[Mapping[str, Rule]] = {"tile": several(2, WIDTH), "polish": between(0, 16), "scale_bounds": BOUNDS}

    def __post_init__(self) -> None:
        check(self, {"kind": one_of(type(self).kind)})
        super().__post_init__()

    def describe(self) -> str:
        return f"{self.kind}, on whole frames"

    def check_network(self, network: FeatureInfo) -> None:
        if "decoder" in self.requires and network.decoder_dim is None:
            raise ValueError("flow_head.reads='decoder' needs a pair_decoder; set both or neither")
        if "dynamics" in self.requires and not network.levels:
            raise ValueError(
                "this flow head needs the dynamics, but dynamics is false; enable them, or use a 'correlation' head "
                "with flow_head.dynamics=false"
            )
        if "dynamics" in self.requires and network.displacements != self.reads_displacements:
            wanted = "'warp' or 'subpatch_warp'" if self.reads_displacements else "'attention', not 'warp'"
            raise ValueError(
                f"a flow head of kind {self.kind!r} reads the dynamics of the predictor {wanted}; choose a head that "
                "uses only the encoder or pixels"
            )


@dataclass(frozen=True)
class Matching:
    """Descriptors whose products are the logits of all-pairs matching.

    Attributes:
        queries: (B, C, h, w) of the source.
        keys: (B, C, h, w) of the target.
        stride: Cells between the queries that the loss reads; each costs a softmax over the whole frame.
    """

    queries: Tensor
    keys: Tensor
    stride: int = 2


@dataclass(frozen=True)
class FlowSequence:
    """The estimates of a flow head, first to last.

    Attributes:
        coarse: Low-resolution estimates (B, 2, h, w), each in cells of its own grid. Only losses read them.
        fine: Estimates (B, 3, H, W): flow in pixels, x then y, and the raw scale of a Laplacian around it. The last
            one is the result, and has the size of the frames.
        hidden: The recurrent state (B, C, h, w), if there is one.
        matchings: The all-pairs matchings on the way, if there are any. Only losses read them.
    """

    coarse: tuple[Tensor, ...]
    fine: tuple[Tensor, ...]
    hidden: Tensor | None = None
    matchings: tuple[Matching, ...] = ()

    @classmethod
    def of(cls, flow: Tensor) -> FlowSequence:
        """Wrap a single estimate (B, 2, H, W) in pixels, with a constant uncertainty."""
        flow = flow.float()
        return cls(coarse=(), fine=(torch.cat([flow, torch.zeros_like(flow[:, :1])], 1),))


class FlowHead(Head):
    """Base of the flow heads: `prepare` runs once per frame, `forward(source, target, ...)` once per pair.

    `forward` takes two results of `prepare` and returns a `FlowSequence`. It receives keywords only for what the head
    declares:

    | declared | keywords of `forward` |
    | --- | --- |
    | `dynamics` in `config.requires` | `motion`; of the paper's dynamics also `proj`, to the encoder's width |
    | `decoder` in `config.requires` | `decoded`: three maps (B, dim, h, w) of the pair decoder |
    | `updates` in `options` | `updates`: the number of iterations, by default `config.updates` |
    | `initial` in `options` | `initial`: flow (B, 2, H', W') to start from, in pixels of H' and W', or None |
    | `last_alone` in `options` | `last_alone`: True if only the last estimate is used |
    | `octaves` in `options` | `followed`: True if the frames were halved, and `sharpen` follows |

    With `tile` and `overlap` in `options`, the network runs the head in the windows that `window` returns.

    Attributes:
        options: See above.
        loss: The supervised loss that trains it: `sequence_l1`, `multiscale_robust` or `laplacian`.
        matches_globally: Whether it starts from matches in the whole frame. `forward` then takes `prefer_nearest`.
        warm_starts: Whether a clip's previous flow is passed as `initial`. If not, pairs are independent.
        takes_resized_tokens: Whether it accepts the tokens of the same frame encoded at another size.
        reads_pixels: Whether `prepare` reads the pixels, and not the tokens alone.
        config_in_digest: Whether results depend on more of the configuration than the weights show.
        multiple: Frames are padded to multiples of this many pixels.
        min_side: Frames are padded to at least this many pixels.
    """

    task = "flow"
    options: ClassVar[frozenset[str]] = frozenset()
    loss: ClassVar[str] = "sequence_l1"
    matches_globally: ClassVar[bool] = False
    warm_starts: ClassVar[bool] = False
    takes_resized_tokens: ClassVar[bool] = False
    reads_pixels: ClassVar[bool] = True
    config_in_digest: ClassVar[bool] = True
    multiple: int = STRIDE
    min_side: int = 1

    @property
    def needs_motion(self) -> bool:
        """Whether the dynamics run for every pair."""
        return "dynamics" in self.config.requires

    def prepare(self, frame: HeadInput) -> Any:
        """Compute what `forward` needs of one frame: a tensor or a `TensorRecord`, with the batch on the first axis."""
        raise NotImplementedError

    def max_displacement(self, short_side: int | None = None, tile: Tile = "default") -> float:
        """Return the largest displacement in pixels that the head finds in frames with this short side."""
        return min(self.config.tile) / 2

    def default_short_side(self, size: Size, tile: Tile = "default") -> int:
        """Return the short side in pixels that frames of a height and width are best resized to."""
        return min(size)

    def padded_size(self, size: Size, octaves: int = 0) -> Size:
        """Return the height and width that frames are padded to, on the right and at the bottom."""
        height, width = (max(side, self.min_side) for side in size)
        return round_up((height, width), self.multiple << octaves)

    def encoder_size(self, size: Size) -> Size:
        """Return the height and width that padded frames are resized to for the encoder."""
        return encoder_size(size, None, self.feature_info.patch_size)

    def window(self, tile: Tile = "default") -> Size | None:
        """Return the height and width of the windows that `tile` stands for, or None for whole frames.

        Raises:
            ValueError: The head does not support this tile.
        """
        if tile not in ("default", None):
            raise ValueError(
                f"tile={tile!r}: this checkpoint's flow head processes whole frames of any size and does not support "
                "tiling; omit tile"
            )
        return None

    def pairs_are_independent(self, tile: Tile = "default") -> bool:
        """Return whether a pair of a clip uses neither the flow nor the windows of the pair before."""
        return not self.warm_starts and self.window(tile) is None

    # For heads with the option `octaves`, which match halved frames and refine the flow at every larger size

    def octaves(self, size: Size) -> int:
        """Return how often frames of a height and width are halved before they are matched."""
        return 0

    def details(self, frames: Tensor) -> Tensor:
        """Compute what `sharpen` needs of frames (B, 3, H, W)."""
        raise NotImplementedError

    def sharpen(self, sequence: FlowSequence, source: Tensor, target: Tensor) -> FlowSequence:
        """Refine the flow at twice the size.

        Args:
            sequence: The estimates so far.
            source: The `details` of the source frame at the larger size.
            target: Those of the target frame.

        Returns:
            The sequence with one more fine estimate.
        """
        raise NotImplementedError


class RecurrentHeadConfig(BaseFlowConfig):
    """Base of the configurations of recurrent heads, which also have the field `updates`."""

    updates: int  # default number of iterations

    rules: ClassVar[Mapping[str, Rule]] = {"updates": UPDATES}


class RecurrentHead(FlowHead):
    """Base of the heads that refine an estimate iteratively, on whole frames."""

    options = frozenset({"updates", "initial"})
    warm_starts = True
    exports_int8 = False
    min_side = 64

    def initialise_module(self, module: nn.Module) -> None:
        """Keep the weights that the layers' constructors drew."""


@dataclass(frozen=True)
class FrameFeatures(TensorRecord):
    """What the recurrent heads of this package compute once per frame, each (B, C, h, w).

    Attributes:
        detail: Features or intensities for the finest steps.
        match: Features that are correlated.
        context: Input of the recurrent update.
        coarser: The same for the halved frame, in a head with an image pyramid.
    """

    detail: Tensor
    match: Tensor
    context: Tensor
    coarser: FrameFeatures | None = None


def bounded_scale(raw: Tensor, bounds: tuple[float, float]) -> Tensor:
    """Map the head's raw scale s to a Laplacian's scale (b - a) · sigmoid(s) + a in pixels, in fp32."""
    least, largest = bounds
    return (largest - least) * raw.float().sigmoid() + least


def confidence(estimate: Tensor) -> Tensor:
    """Weigh an estimate (B, 3, H, W) by exp(-2β (sigmoid(s / b') - ½)): 1 at s = 0, less where s is larger (CroCo v2).

    Returns:
        (B, 1, H, W) in fp32, between e^-10 and e^10.
    """
    raw = estimate[:, 2:].float()
    return (-2 * CONFIDENCE_SLOPE * ((raw / CONFIDENCE_SOFTNESS).sigmoid() - 0.5)).exp()


def encoder_size(frame: Size, side: int | None, patch: int) -> Size:
    """Compute the size at which the encoder sees a frame.

    Args:
        frame: Height and width in pixels.
        side: Limit on the short side in pixels, or None.
        patch: The patch size.

    Returns:
        Height and width, multiples of the patch size.
    """
    share = 1.0 if side is None else min(1.0, side / min(frame))
    height, width = (max(1, round(share * length / patch)) * patch for length in frame)
    return height, width
