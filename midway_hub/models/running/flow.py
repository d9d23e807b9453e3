"""Running any flow head on frames of any size: padding, windows, octaves and both directions."""

from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor

from midway_hub.models.heads.base import HeadInput
from midway_hub.models.heads.flow import UPDATES, FlowHead, FlowSequence, Tile, bounded_scale, confidence
from midway_hub.models.layers.flow import occluded, resized
from midway_hub.models.layers.lucas_kanade import polish
from midway_hub.models.layers.modes import exact_gradients
from midway_hub.models.layers.windows import Size, overlapping_windows, pad_to, predict_in_windows
from midway_hub.models.processing.validation import need_finite
from midway_hub.models.running.encoded_frame import Encode, EncodedFrame, MotionCache, Network, Parts

if TYPE_CHECKING:
    from midway_hub.models.outputs import FlowOutput, Motion
    from midway_hub.models.running.pixel_flow import PixelFlow

DEFAULT_OVERLAP = 0.5  # share of a window that the next one covers again
PIXELS_AT_ONCE = 2**17  # of the windows in one batch: one of 320x384, or 32 of 64x64


# One pass of the head, as in training


@dataclass(frozen=True)
class PreparedFrame:
    """What a flow head has computed of one frame.

    Attributes:
        size: Height and width of the padded frame.
        inputs: Pixels and tokens at the size that is matched, which is smaller if the frame was halved.
        state: The result of the head's `prepare`.
        details: The results of its `details` for the larger sizes, small to large.
        motion: The motion that leads to this frame, once it has been inferred.
    """

    size: Size
    inputs: HeadInput
    state: Any
    details: tuple[Tensor, ...]
    motion: MotionCache

    def rolled(self, count: int) -> PreparedFrame:
        """Return a copy with the last `count` frames of the batch in front."""

        def roll(values: Tensor) -> Tensor:
            return values.roll(count, 0)

        tokens = {layer: roll(values) for layer, values in self.inputs.tokens.items()}
        return PreparedFrame(
            size=self.size,
            inputs=replace(self.inputs, pixels=roll(self.inputs.pixels), tokens=tokens),
            state=roll(self.state) if isinstance(self.state, Tensor) else self.state.map(roll),
            details=tuple(map(roll, self.details)),
            motion=MotionCache(),
        )


def prepare_frame(net: Parts, frame: EncodedFrame, network: Network, octaves: int = 0) -> PreparedFrame:
    """Run the per-frame part of the flow head, and the encoder if the head reads it.

    Args:
        net: Has the head, which the network that encoded the frame may lack.
        frame: Padded as the head requires.
        network: `student` for a source frame, `teacher` for a target frame.
        octaves: How often the frame is halved before it is matched.
    """
    head: FlowHead = net.flow_head
    size = frame.size
    if octaves:
        _check_octaves(head, size, octaves)

    pixels = net.head_pixels("flow", frame.pixels)
    details: list[Tensor] = []
    for _ in range(octaves):
        details.insert(0, head.details(pixels))
        pixels = resized(pixels, (pixels.shape[-2] // 2, pixels.shape[-1] // 2))

    if head.layers and head.reads_pixels:
        frame = frame.with_pixels(resized(pixels, head.encoder_size((pixels.shape[-2], pixels.shape[-1]))))
    tokens = frame.pair_tokens(network, head.layers) if head.layers else {}
    inputs = HeadInput(pixels=pixels, tokens=tokens, grid=frame.grid)
    return PreparedFrame(size, inputs, head.prepare(inputs), tuple(details), frame.motion)


def estimate_pair(
    net: Parts,
    source: PreparedFrame,
    target: PreparedFrame,
    *,
    updates: int | None = None,
    initial: Tensor | None = None,
    last_alone: bool = False,
    prefer_nearest: bool = False,
) -> tuple[FlowSequence, Motion | None]:
    """Run the per-pair part of the flow head, with the inputs and options that it declares.

    Returns:
        The head's estimates, and the motion if the head reads it.
    """
    head = net.flow_head
    keywords: dict[str, Any] = {}
    frames = (source.inputs.pixels, target.inputs.pixels)

    # What the head reads of the pair
    if head.needs_motion:
        grid = source.inputs.grid
        with exact_gradients(*frames):
            keywords["motion"] = target.motion.infer(net.dynamics, source.inputs.tokens, target.inputs.tokens, grid)
        if not head.config.reads_displacements:
            keywords["proj"] = net.dynamics.motion_proj
    if "decoder" in head.config.requires:
        last = net.config.depth - 1
        tokens = source.inputs.tokens[last], target.inputs.tokens[last]
        keywords["decoded"] = net.pair_decoder.feature_maps(*tokens, source.inputs.grid)

    # The options that it supports
    if "updates" in head.options:
        keywords["updates"] = head.config.updates if updates is None else updates
    if "initial" in head.options:
        keywords["initial"] = initial
    if "last_alone" in head.options:
        keywords["last_alone"] = last_alone
    if prefer_nearest and head.matches_globally:
        keywords["prefer_nearest"] = True
    if "octaves" in head.options:
        keywords["followed"] = len(source.details) > 0

    with exact_gradients(*frames):
        sequence = head(source.state, target.state, **keywords)
        for details in zip(source.details, target.details, strict=True):
            sequence = head.sharpen(sequence, *details)
    return sequence, keywords.get("motion")


def flow_sequence(
    net: Parts,
    source: Tensor,
    target: Tensor,
    *,
    updates: int | None = None,
    initial: Tensor | None = None,
    both: bool = False,
    octaves: int = 0,
) -> tuple[FlowSequence, Motion | None, Mapping[int, Tensor]]:
    """Run the flow head once, without padding, windows or polishing, and return all of its estimates.

    Args:
        net: The network.
        source: (B, 3, H, W), normalised; H and W are multiples of the patch size and of the head's stride.
        target: (B, 3, H, W), normalised.
        updates: Iterations of a recurrent head; default: its configuration's.
        initial: Flow (B, 2, H, W) in pixels that a recurrent head starts from.
        both: Append the reversed pairs to the batch, so that all results have batch size 2·B.
        octaves: Number of times that the frames are halved before matching; height and width must be multiples of 8
            · 2^octaves.

    Returns:
        The flow estimates; the motion, or None if the head does not use it; and the target frame's tokens.

    Raises:
        MissingHeadError: The network has no flow head.
        ValueError: The head does not support an option, or the frames' size.
    """
    net.require_head("flow")
    check_options(net.flow_head, updates=updates, initial=initial)
    if both:
        frames = EncodedFrame(net, torch.cat([source, target]))
        first = prepare_frame(net, frames, "student", octaves)
        second = first if shares_frames(net) else prepare_frame(net, frames, "teacher", octaves)
        second = second.rolled(len(source))
    else:
        first = prepare_frame(net, EncodedFrame(net, source), "student", octaves)
        second = prepare_frame(net, EncodedFrame(net, target), "teacher", octaves)
    sequence, motion = estimate_pair(net, first, second, updates=updates, initial=initial)
    return sequence, motion, second.inputs.tokens


def predict_flow(net: Parts, source: Tensor, target: Tensor) -> Tensor:
    """Return the last estimate of `flow_sequence`, (B, 3, H, W): flow in pixels, x then y, and its raw scale."""
    return flow_sequence(net, source, target)[0].fine[-1]


# Inference


@dataclass(frozen=True)
class FlowFrames:
    """A batch of frames as plain data, whose rows can be regrouped into the sources and the targets of pairs.

    Attributes:
        pixels: (B, 3, H, W), normalised.
        prepared: What the head has computed of them; `EncodedFrame.prepared`.
    """

    pixels: Tensor
    prepared: Mapping[Hashable, PreparedFrame]


class FlowEstimator:
    """Estimates flow between frames of any size. The options are those of `MidwayNetwork.flow`."""

    def __init__(
        self,
        net: Parts | PixelFlow,
        *,
        tile: Tile = "default",
        overlap: float | None = None,
        updates: int | None = None,
        both: bool = False,
        prefer_nearest: bool = False,
    ) -> None:
        net.require_head("flow")
        check_options(net.flow_head, tile=tile, overlap=overlap, updates=updates)
        self.net = cast(Parts, net)  # a head that reads only pixels asks for nothing that `PixelFlow` lacks
        self.head = net.flow_head
        self.window = self.head.window(tile)
        self.overlap = DEFAULT_OVERLAP if overlap is None else overlap
        self.updates = updates
        self.both = both
        self.prefer_nearest = prefer_nearest
        if self.head.reads_pixels and not torch.compiler.is_compiling():
            keep_freed_memory()

    def __call__(self, source: EncodedFrame, target: EncodedFrame, initial: Tensor | None = None) -> FlowOutput:
        """Estimate flow from source to target, starting from `initial` (B, 2, H, W) in pixels if it is given."""
        if initial is not None:
            check_options(self.head, initial=initial)
            _check_initial(initial, (len(source.pixels), 2, *source.size))
            initial = pad_to(initial.to(self.net.device), self.prepared(source, "student").size)
        return self.output(source, target, self.estimate(source, target, initial))

    def frame(self, pixels: Tensor, encode: Encode | None = None) -> EncodedFrame:
        """Wrap normalised frames (B, 3, H, W), and do now what all of their pairs share."""
        frame = EncodedFrame(self.net, pixels.to(self.net.device, self.net.dtype), encode=encode)
        if self.window is None and shares_frames(self.net):
            self.prepared(frame, "student")
        return frame

    def frames(self, pixels: Tensor) -> FlowFrames:
        """Do as `frame` for a batch that is regrouped before it is paired."""
        frame = self.frame(pixels)
        if self.window is None and self.both:  # every frame is then a source and a target, of two pairs each
            self.prepared(frame, "student")
            self.prepared(frame, "teacher")
        return FlowFrames(frame.pixels, frame.prepared)

    def encoded(self, frames: FlowFrames) -> EncodedFrame:
        """Return the result of `frames`, or rows of such results, as an argument for `flow`."""
        frame = EncodedFrame(self.net, frames.pixels)
        for key, prepared in frames.prepared.items():
            frame.prepared[key] = replace(prepared, motion=MotionCache())  # all rows of a batch would share one
        return frame

    def flow(self, source: EncodedFrame, target: EncodedFrame, *, polished: bool = True) -> Tensor:
        """Return only the forward flow (B, 2, H, W)."""
        return self._finished(source, target, self.estimate(source, target), polished)[0]

    def flow_and_uncertainty(self, source: EncodedFrame, target: EncodedFrame) -> tuple[Tensor, Tensor]:
        """Return the forward flow, and its uncertainty (B, H, W) as in `FlowOutput`."""
        flow, scale = self._finished(source, target, self.estimate(source, target), polished=True)
        return flow, self._uncertainty(scale)

    def prepared(self, frame: EncodedFrame, network: Network) -> PreparedFrame:
        """Pad and prepare a frame, once for all pairs that it is in."""
        key = (self.head, "student" if shares_frames(self.net) else network)
        if key not in frame.prepared:
            octaves = self.head.octaves(frame.size)
            padded = frame.padded(self.head.padded_size(frame.size, octaves))
            frame.prepared[key] = prepare_frame(self.net, padded, network, octaves)
        return frame.prepared[key]

    def estimate(self, source: EncodedFrame, target: EncodedFrame, initial: Tensor | None = None) -> Tensor:
        """Return flow and raw scale (B, 3, H', W') of the padded frames."""
        if self.window is not None:
            return self.in_windows(self._predict_windows, source, target)
        return self.last_estimate(self.prepared(source, "student"), self.prepared(target, "teacher"), initial)

    def last_estimate(self, source: PreparedFrame, target: PreparedFrame, initial: Tensor | None = None) -> Tensor:
        """Return the head's result (B, 3, H, W) for two prepared frames."""
        sequence, _ = estimate_pair(
            self.net,
            source,
            target,
            updates=self.updates,
            initial=initial,
            last_alone=True,
            prefer_nearest=self.prefer_nearest,
        )
        return sequence.fine[-1]

    def in_windows(self, predict: Callable[..., Tensor], source: EncodedFrame, target: EncodedFrame) -> Tensor:
        """Average the estimates of overlapping windows, weighted by confidence; smaller frames are padded to one."""
        assert self.window is not None
        frames = [pad_to(frame.pixels, self.window) for frame in (source, target)]
        offsets = overlapping_windows((frames[0].shape[-2], frames[0].shape[-1]), self.window, self.overlap)
        at_once = max(1, PIXELS_AT_ONCE // (self.window[0] * self.window[1]))
        return predict_in_windows(predict, frames, offsets, self.window, weigh=confidence, at_once=at_once)

    def output(self, source: EncodedFrame, target: EncodedFrame, estimate: Tensor, polished: bool = True) -> FlowOutput:
        """Finish an estimate, and add the backward flow and occlusions if both directions are wanted."""
        from midway_hub.models.outputs import FlowOutput  # it imports transformers, which `flow` does not need

        flow, scale = self._finished(source, target, estimate, polished)
        uncertainty = self._uncertainty(scale)
        if not self.both:
            return FlowOutput(flow=flow, uncertainty=uncertainty)
        backward, _ = self._finished(target, source, self.estimate(target, source), polished)
        return FlowOutput(
            flow=flow,
            uncertainty=uncertainty,
            backward=backward,
            occluded=occluded(flow, backward),
            backward_occluded=occluded(backward, flow),
        )

    def _finished(
        self, source: EncodedFrame, target: EncodedFrame, estimate: Tensor, polished: bool
    ) -> tuple[Tensor, Tensor]:
        """Crop and polish an estimate; return flow (B, 2, H, W) and raw scale (B, H, W)."""
        height, width = source.size
        estimate = estimate[..., :height, :width].float()
        need_finite(estimate, "the flow")
        flow = estimate[:, :2]
        if polished and self.head.config.polish:
            first, second = (self.net.head_pixels("flow", frame.pixels) for frame in (source, target))
            flow = polish(first, second, flow, self.head.config.polish)
        return flow, estimate[:, 2]

    def _uncertainty(self, scale: Tensor) -> Tensor:
        return torch.log(bounded_scale(scale, self.head.config.scale_bounds))

    def _predict_windows(self, source: Tensor, target: Tensor) -> Tensor:
        first = prepare_frame(self.net, EncodedFrame(self.net, source), "student")
        return self.last_estimate(first, prepare_frame(self.net, EncodedFrame(self.net, target), "teacher"))


def shares_frames(net: Parts) -> bool:
    """Return whether a frame prepared as a target also serves as a source."""
    return not net.flow_head.layers or net.config.has_one_encoder


@cache
def keep_freed_memory() -> None:
    """Have the process keep the memory of maps that are freed, once for all.

    glibc hands large blocks back to the system and has them zeroed again for the next map, 12,000 pages a pair. It
    stops where a block just below 32 MiB, the most that it learns from, has been freed once; this one is never touched.
    Elsewhere this does nothing.
    """
    torch.empty(2**25 - 2**16, dtype=torch.uint8, device="cpu")


# Checks


def check_options(
    head: FlowHead,
    *,
    tile: Tile = "default",
    overlap: float | None = None,
    updates: int | None = None,
    initial: Tensor | None = None,
) -> None:
    """Raise a ValueError for an option that is invalid, or that the head does not support."""
    window = head.window(tile)
    if overlap is not None and window is None:
        raise ValueError(f"overlap={overlap} applies only to tiled inference; set tile as well, or omit overlap")
    if overlap is not None and not 0 <= overlap < 1:
        raise ValueError(f"overlap must be at least 0 and below 1, got {overlap}")
    for name, value in (("updates", updates), ("initial", initial)):
        if value is not None and name not in head.options:
            raise ValueError(f"this checkpoint's flow head ({head.config.kind}) does not support {name}; omit it")
    wanted, is_valid = UPDATES
    if updates is not None and not is_valid(updates):
        raise ValueError(f"updates must be {wanted}, got {updates!r}")


def _check_octaves(head: FlowHead, size: Size, octaves: int) -> None:
    if "octaves" not in head.options:
        raise ValueError(
            f"this checkpoint's flow head ({head.config.kind}) does not support octaves, got {octaves}; omit it"
        )
    multiple = head.multiple << octaves
    if size[0] % multiple or size[1] % multiple:
        raise ValueError(
            f"{size[0]}x{size[1]} frames cannot be halved {octaves} times: height and width must be multiples of "
            f"{multiple}"
        )


def _check_initial(initial: Tensor, shape: tuple[int, ...]) -> None:
    if not isinstance(initial, Tensor) or tuple(initial.shape) != shape or not initial.is_floating_point():
        what = tuple(initial.shape) if isinstance(initial, Tensor) else type(initial).__name__
        raise ValueError(f"initial must be a floating-point flow of shape {shape}, in input pixels; got {what}")
    need_finite(initial, "the initial flow")
