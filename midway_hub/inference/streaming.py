"""Features, motion, flow and classes of frames as they arrive, as from a camera."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from midway_hub._parallel import is_observed
from midway_hub.inference.flow import FlowInput, restore_flow
from midway_hub.inference.labels import restore_labels
from midway_hub.inference.sizes import check_size
from midway_hub.models.frames import EncodedFrame
from midway_hub.models.network import MidwayNetwork
from midway_hub.outputs import Features, Motion
from midway_hub.processing import Geometry, MidwayImageProcessor, load_frame


class FramePairs:
    """Infers the motion between frames that come in batches; every frame is encoded once by each network.

    Args:
        net: A network with dynamics, in eval mode.
        gap: Frames from the first of a pair to its second.
        both_ways: Also infer the motion of every pair reversed.
        latents_only: The motion may lack features and predictions, which spares warping dynamics their predictor.

    Attributes:
        tokens: The teacher's tokens by block, of all frames in the latest pairs; or the descriptors that warping
            dynamics make of them, with `latents_only`.
    """

    def __init__(
        self, net: MidwayNetwork, gap: int = 1, *, both_ways: bool = False, latents_only: bool = False
    ) -> None:
        self.net, self.gap, self.both_ways = net, gap, both_ways
        # A hook on the dynamics expects their `forward`
        self._keeps_descriptors = latents_only and net.config.has_warp_dynamics and not is_observed([net])
        self._before: tuple[dict[Any, Tensor], ...] = ()
        self.tokens: dict[Any, Tensor] = {}

    def push(self, frames: Tensor) -> tuple[Features, Motion | None]:
        """Take the next frames, (n, 3, H, W), normalised.

        Returns:
            The teacher's features of them; and the motion of the pairs that end in them, in order, then of as many
            reversed if that is asked for: None where there are none yet.
        """
        net, patch = self.net, self.net.config.patch_size
        grid = (frames.shape[-2] // patch, frames.shape[-1] // patch)
        tokens = net.dynamics_tokens(frames, "teacher")
        last = tokens[net.config.depth - 1]
        target = self._inputs(tokens, grid)
        source = target if net.config.has_one_encoder else self._inputs(net.dynamics_tokens(frames, "student"), grid)
        if self._before:
            source, target = (
                {key: torch.cat([before[key], values]) for key, values in now.items()}
                for before, now in zip(self._before, (source, target), strict=True)
            )
        self.tokens = target
        pairs = max(0, len(next(iter(source.values()))) - self.gap)
        motion = None
        if pairs:
            first, second = slice(pairs), slice(self.gap, None)
            ways = [(first, second), (second, first)] if self.both_ways else [(first, second)]
            sources, targets = (
                {key: torch.cat([values[part] for part in parts]) for key, values in side.items()}
                for side, parts in zip((source, target), zip(*ways, strict=True), strict=True)
            )
            motion = self._motion(sources, targets, grid)
        self._before = tuple({key: values[-self.gap :] for key, values in side.items()} for side in (source, target))
        patches = last[:, 1:].transpose(1, 2).unflatten(2, grid)
        return Features(last=patches, cls=last[:, 0], layers=(), grid=grid), motion

    def _inputs(self, tokens: dict[int, Tensor], grid: tuple[int, int]) -> dict[Any, Tensor]:
        dynamics = self.net.dynamics
        return dynamics.descriptors(dynamics.contents(tokens, grid), grid) if self._keeps_descriptors else tokens

    def _motion(self, sources: dict[Any, Tensor], targets: dict[Any, Tensor], grid: tuple[int, int]) -> Motion:
        if not self._keeps_descriptors:
            return self.net.dynamics(sources, targets, grid)
        return Motion(
            levels=tuple(self.net.config.levels),
            grid=grid,
            latents=self.net.dynamics.match(sources, targets, grid),
            source=(),
            target=(),
            predicted=(),
            target_context=torch.empty(0),
        )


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


Seen = StreamOutput  # its name in earlier releases


class MotionStream:
    """Computes features, motion, flow and classes of frames as they arrive, with one pass of each encoder per frame.

    Everything that reads the encoder shares the input that `processor` makes; only a head that needs other pixels
    (windows, or a resized frame) runs the encoder again. A flow head that reads only pixels works at the size that
    suits it, whatever the processor. Two frames are in memory, as copies, so the caller may reuse its buffer.

    Args:
        net: A network in eval mode.
        processor: Turns frames into model input; default: keeps their original size.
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
        if segmentation:
            net.require_segmentation_head()
        self.net = net
        self.processor = processor or net.image_processor.with_short_side(None)
        self.flow = flow
        self.segmentation = segmentation
        self.reset()

    def reset(self) -> None:
        """Forget the frames so far, as at a cut: the next one is the first again."""
        self.number = 0
        self._size: tuple[int, int] | None = None
        self._previous: EncodedFrame | None = None
        self._flows = self.net.flow_stream() if self.flow else None

    @torch.inference_mode()
    def push(self, frame: Any) -> StreamOutput:
        """Process the next frame.

        Args:
            frame: Anything that `load_frame` takes.

        Returns:
            Its features and classes, and the motion and flow from the previous frame.

        Raises:
            ValueError: Its size differs from the previous frames'. The stream is unchanged; `reset` allows a new size.
        """
        net = self.net
        image = load_frame(frame)
        size = (image.shape[-2], image.shape[-1])
        check_size(self.number, size, self._size or size)

        inputs = self.processor([image])
        asked = {"motion": net.config.dynamics, "flow": self.flow, "segmentation": self.segmentation}
        heads = ["features", *(name for name, wanted in asked.items() if wanted)]
        encoded = net.encode_frame(inputs["pixel_values"].to(net.device), heads=heads)

        features = net.encode(encoded)
        motion = None
        if net.config.dynamics and self._previous is not None:
            motion = net.infer_motion(self._previous, encoded)
        labels = None
        if self.segmentation:
            labels = restore_labels(net.segment(encoded).labels, self.processor, inputs.geometry)
        flow = self._push_flow(image, encoded, inputs.geometry)

        output = StreamOutput(number=self.number, features=features, motion=motion, flow=flow, labels=labels)
        self.number += 1
        self._size = size
        self._previous = encoded
        return output

    def _push_flow(self, image: Tensor, encoded: EncodedFrame, geometry: Geometry) -> np.ndarray | None:
        if self._flows is None:
            return None
        if self.net.flow_head.config.requires:
            placement = geometry.placements[0]
            output = self._flows.push(encoded)
        else:
            model_input = FlowInput(self.net, geometry.sizes[0])
            placement = model_input.placement
            output = self._flows.push(model_input(image).to(self.net.device))
        return None if output is None else restore_flow(output.flow, placement)
