"""Features, motion, flow and classes of frames as they arrive, as from a camera."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from midway_hub.batching import Row, gather
from midway_hub.batching.workers import is_observed
from midway_hub.inference.core.sizes import check_size
from midway_hub.inference.flow.function import FlowInput, restore_flow
from midway_hub.inference.masks.drawing import MOVING
from midway_hub.inference.masks.per_frame import restore_labels
from midway_hub.media.bars import NO_BARS, Bars, next_bars
from midway_hub.media.frames import load_stream_frame
from midway_hub.media.video.depth import StreamScale
from midway_hub.models.heads.staleness import refuse_stale_head
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.outputs import Features, Motion
from midway_hub.models.processing import Geometry, MidwayImageProcessor
from midway_hub.models.running.encoded_frame import EncodedFrame, Frames, as_frame
from midway_hub.models.running.flow_stream import FlowStream
from midway_hub.models.storage.heads.default_heads import with_default_head


@dataclass(frozen=True)
class MotionFrames:
    """A batch of encoded frames, whose rows can be regrouped into the sources and the targets of pairs.

    Attributes:
        grid: Height and width in patches.
        source: What the dynamics read of a source frame: tokens by block, or the descriptors of warping dynamics.
        target: The same of a target frame.
    """

    grid: tuple[int, int]
    source: dict[Any, Tensor]
    target: dict[Any, Tensor]


class MotionEncoder:
    """Infers motion in two steps, so that every frame is encoded once by each network.

    Args:
        net: A network with dynamics, in eval mode.
        both_ways: Also infer the motion of every pair reversed.
        latents_only: The motion may lack features and predictions, which spares warping dynamics their predictor.
    """

    def __init__(self, net: MidwayNetwork, *, both_ways: bool = False, latents_only: bool = False) -> None:
        self.net = net
        self.both_ways = both_ways
        # A hook on the dynamics expects their `forward`
        self._keeps_descriptors = latents_only and net.config.has_warp_dynamics and not is_observed([net])

    def encode(self, frames: Frames) -> tuple[Features, MotionFrames]:
        """Return the teacher's features of normalised frames (n, 3, H, W), and what `motion` needs of them."""
        net = self.net
        frames = as_frame(net, frames, "frames")
        grid = frames.grid
        tokens = net.dynamics_tokens(frames, "teacher")
        target = self._inputs(tokens, grid)
        source = target if net.config.has_one_encoder else self._inputs(net.dynamics_tokens(frames, "student"), grid)

        last = tokens[net.config.depth - 1]
        patches = last[:, 1:].transpose(1, 2).unflatten(2, grid)
        return Features(last=patches, cls=last[:, 0], layers=(), grid=grid), MotionFrames(grid, source, target)

    def motion(self, first: MotionFrames, second: MotionFrames) -> Motion:
        """Return the motion of every pair, in order, and then of as many reversed if that is asked for."""
        sources = first.source
        targets = second.target
        if self.both_ways:
            sources = {key: torch.cat([values, second.source[key]]) for key, values in sources.items()}
            targets = {key: torch.cat([values, first.target[key]]) for key, values in targets.items()}
        if not self._keeps_descriptors:
            return self.net.dynamics(sources, targets, first.grid)
        return Motion(
            levels=tuple(self.net.config.levels),
            grid=first.grid,
            latents=self.net.dynamics.match(sources, targets, first.grid),
            source=(),
            target=(),
            predicted=(),
            target_context=torch.empty(0),
        )

    def _inputs(self, tokens: dict[int, Tensor], grid: tuple[int, int]) -> dict[Any, Tensor]:
        dynamics = self.net.dynamics
        return dynamics.descriptors(dynamics.contents(tokens, grid), grid) if self._keeps_descriptors else tokens


class FramePairs(MotionEncoder):
    """Infers the motion between the frames of one clip, which come in batches.

    Args:
        gap: Frames from the first of a pair to its second. `MotionEncoder` describes the other arguments.
    """

    def __init__(
        self, net: MidwayNetwork, gap: int = 1, *, both_ways: bool = False, latents_only: bool = False
    ) -> None:
        super().__init__(net, both_ways=both_ways, latents_only=latents_only)
        self.gap = gap
        self._before: list[Row[MotionFrames]] = []

    def push(self, frames: Tensor) -> tuple[Features, Motion | None]:
        """Take the next frames, (n, 3, H, W), normalised.

        Returns:
            The teacher's features of them, and the `motion` of the pairs that end in them; None if there are none yet.
        """
        features, encoded = self.encode(frames)
        rows = self._before + [Row(encoded, position, len(frames), ()) for position in range(len(frames))]
        motion = self.motion(gather(rows[: -self.gap]), gather(rows[self.gap :])) if len(rows) > self.gap else None
        self._before = rows[-self.gap :]
        return features, motion


@dataclass(frozen=True)
class StreamOutput:
    """What a `MotionStream` returns for a frame.

    Attributes:
        number: Number of the frame, from 0.
        features: The teacher's features, (1, D, h, w) as a grid.
        motion: From the previous frame to this one; None for the first frame, and for networks without dynamics.
        flow: (H, W, 2) float32 in pixels of the frames, from the previous frame to this one; None for the first frame,
            and unless it was asked for.
        labels: (H, W) uint8, the class of every pixel; None unless it was asked for.
    """

    number: int
    features: Features
    motion: Motion | None
    flow: np.ndarray | None
    labels: np.ndarray | None = None


class _Input(NamedTuple):
    """A frame, or its picture, as the heads take it."""

    image: Tensor
    encoded: EncodedFrame
    geometry: Geometry


class MotionStream:
    """Computes features, motion, flow and classes of frames as they arrive, with one pass of each encoder per frame.

    Everything that reads the encoder shares the input that `processor` makes; only a head that needs other pixels
    (windows, or a resized frame) runs the encoder again. A flow head that reads only pixels works at the size that
    suits it, whatever the processor. Two frames are in memory, as copies, so the caller may reuse its buffer.
    Flow and classes are those of the picture between any black bars, which then needs an encoder pass of its own.

    Args:
        net: A network in eval mode.
        processor: Turns frames into model input; default: keeps their original size, as far as whole patches allow.
        flow: Also estimate the optical flow from the previous frame.
        segmentation: Also classify every pixel.

    Raises:
        ValueError: The network is in training mode.
        MissingHeadError: The network lacks a head that was asked for.

    Examples:
        >>> stream = MotionStream(net, net.image_processor.with_short_side(224), flow=True)
        >>> for frame in camera:
        ...     output = stream.push(frame)
    """

    def __init__(
        self,
        net: MidwayNetwork,
        processor: MidwayImageProcessor | None = None,
        *,
        flow: bool = False,
        segmentation: bool = False,
    ) -> None:
        if net.training:
            raise ValueError("the network is in training mode, where results are random; call net.eval() first")
        if flow:
            refuse_stale_head(net, "flow")
            net = with_default_head(net, "flow")
        if segmentation:
            refuse_stale_head(net, "segmentation")
            net = with_default_head(net, "segmentation")
            net.require_head("segmentation")
        self.net = net
        self.processor = processor or net.image_processor.with_short_side(None)
        self._has_given_size = processor is not None
        self.flow = flow
        self.segmentation = segmentation
        self.reset()

    def reset(self) -> None:
        """Forget the frames so far, as at a cut: the next one is the first again."""
        self.number = 0
        self._size: tuple[int, int] | None = None
        self._previous: EncodedFrame | None = None
        self._previous_image: Tensor | None = None
        self._bars = NO_BARS
        self._scale = StreamScale()
        self._flows = self.net.flow_stream(prefer_nearest=True) if self.flow else None

    @torch.inference_mode()
    def push(self, frame: Any) -> StreamOutput:
        """Process the next frame.

        Args:
            frame: Anything that `load_frame` takes.

        Returns:
            Its features and classes, and the motion and flow from the previous frame.

        Raises:
            ValueError: Its size differs from the previous frames', or its 16-bit values outgrow the scale that the
                first frame set. The stream is unchanged; `reset` allows a new size and scale.
        """
        net = self.net
        image = load_stream_frame(frame, self._scale, "frame")
        size = (image.shape[-2], image.shape[-1])
        check_size(self.number, size, self._size or size)

        bars = next_bars(self._bars, image) if self.flow or self.segmentation else NO_BARS
        whole_heads = ["features", "motion"] if net.config.dynamics else ["features"]
        picture_heads = [name for name in ("flow", "segmentation") if getattr(self, name)]
        whole = self._prepare(image, whole_heads if any(bars) else [*whole_heads, *picture_heads])
        picture = self._prepare(bars.crop(image), picture_heads) if any(bars) else whole

        features = net.encode(whole.encoded)
        motion = None
        if net.config.dynamics and self._previous is not None:
            motion = net.infer_motion(self._previous, whole.encoded)
        labels = None
        if self.segmentation:
            (labels,) = restore_labels(net.segment(picture.encoded).labels, self.processor, picture.geometry)
            labels = bars.pad(labels, "constant" if net.segmentation_head.config.classes == MOVING.classes else "edge")
        flow = self._push_flow(picture, bars) if self.flow else None

        output = StreamOutput(number=self.number, features=features, motion=motion, flow=flow, labels=labels)
        self.number += 1
        self._size = size
        self._bars = bars
        self._previous = whole.encoded
        self._previous_image = image.clone() if self.flow else None
        return output

    def _prepare(self, image: Tensor, heads: list[str]) -> _Input:
        inputs = self.processor([image])
        encoded = self.net.encode_frame(inputs["pixel_values"].to(self.net.device), heads=heads)
        return _Input(image, encoded, inputs.geometry)

    def _push_flow(self, picture: _Input, bars: Bars) -> np.ndarray | None:
        """Return the flow to a picture. If the bars have changed, the previous frame is cropped again."""
        if self._flows is None or bars != self._bars:
            self._flows = self.net.flow_stream(prefer_nearest=True)
            if self._previous_image is not None:
                self._estimate(self._flows, self._prepare(bars.crop(self._previous_image), ["flow"]))
        flow = self._estimate(self._flows, picture)
        return None if flow is None else bars.pad(flow)

    def _estimate(self, flows: FlowStream, picture: _Input) -> np.ndarray | None:
        placement = picture.geometry.placements[0]
        # Unless a size was given, resizing to whole patches must not change the flow.
        if self.net.flow_head.config.requires and (self._has_given_size or placement.resized == placement.source):
            output = flows.push(picture.encoded)
        else:
            model_input = FlowInput(self.net, picture.geometry.sizes[0])
            placement = model_input.placement
            output = flows.push(model_input(picture.image[None]).to(self.net.device))
        return None if output is None else restore_flow(output.flow, placement)[0].cpu().numpy()
