"""Point tracking with a network: optical flow proposes, pixels refine, and pretrained features keep the identity.

This module runs the flow head. `online_tracker` handles cuts, and `point_filter` updates each point.
"""

from functools import partial
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.flow_inference import FlowStream
from midway_hub.models.frames import Encode, EncodedFrame, Frames, Network, Tokens
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import MidwayImageProcessor
from midway_hub.processing.geometry import place
from midway_hub.tracking.online_tracker import OnlineTracker
from midway_hub.tracking.point_features import encoder_input, feature_blocks, network_input, pretrained_encoder
from midway_hub.tracking.tracks import TrackedFrame

FLOW_SCALE = 0.5  # of the size that frames are tracked at; flow only proposes, and alignment gives the precision
MIN_FLOW_SIDE = 64  # pixels; frames are not reduced below this for flow


class StreamingFlow:
    """A network's flow between frames (1, 3, H, W) with ImageNet's normalisation that arrive one by one.

    Args:
        net: A network with a flow head.
        scale: Factor by which frames are reduced for it.
        max_updates: Limit on the iterations of a head that starts from the previous flow; default: none.
        encode: As for `MidwayNetwork.flow_stream`.
        polished: As for `FlowStream.push`.
    """

    def __init__(
        self,
        net: MidwayNetwork,
        *,
        scale: float = 1.0,
        max_updates: int | None = None,
        encode: Encode | None = None,
        polished: bool = True,
    ) -> None:
        net.require_flow_head()
        self._net = net
        self._scale = scale
        self._encode = encode
        self._polished = polished
        self._options: dict[str, Any] = {}
        self._stream: FlowStream | None = None

        head = net.flow_head
        if "updates" in head.options and not head.warm_starts:
            self._options["updates"] = 1  # such a head is complete after one pass, and alignment gives the precision
        elif "updates" in head.options and max_updates is not None:
            self._options["updates"] = min(max_updates, head.config.updates)

    def advance(
        self, previous: Tensor, frame: Tensor, encoded: tuple[EncodedFrame | None, EncodedFrame | None] = (None, None)
    ) -> Tensor:
        """Return the flow (1, 2, h, w) to the next frame; the head prepares each frame once.

        Args:
            encoded: Encoder passes over both frames, of any size, which the head reads instead of running its own.
        """
        with torch.autocast(self._net.device.type, enabled=False):
            if self._stream is None:
                self._stream = self._net.flow_stream(encode=self._encode, **self._options)
                self._stream.push(self._input(previous, encoded[0]))
            output = self._stream.push(self._input(frame, encoded[1]), polished=self._polished)
        assert output is not None
        return output.flow.float()

    def between(self, source: Tensor, target: Tensor) -> Tensor:
        """Return the flow (1, 2, h, w) between any two frames."""
        return self._net.flow(self._input(source), self._input(target), **self._options).flow.float()

    def restart(self) -> None:
        """Forget the previous frame and its flow, as after a cut."""
        self._stream = None

    def _input(self, frame: Tensor, encoded: EncodedFrame | None = None) -> Frames:
        height, width = frame.shape[-2:]
        scale = min(1.0, max(self._scale, MIN_FLOW_SIDE / min(height, width)))
        pixels = network_input(self._net, frame, (round(height * scale), round(width * scale)))
        if encoded is None:
            return pixels
        return EncodedFrame(self._net, pixels.to(self._net.dtype), encode=partial(_resized_tokens, encoded))


def _resized_tokens(encoded: EncodedFrame, pixels: Tensor, network: Network) -> Tokens:
    """Interpolate the tokens of a frame to the patches of `pixels`, which show it at another size."""
    grid = [side // encoded.net.config.patch_size for side in pixels.shape[-2:]]
    resized = {}
    for block, tokens in encoded.tokens(network, encoded.layers).items():
        maps = F.interpolate(tokens[:, 1:].mT.unflatten(2, encoded.grid), grid, mode="bilinear")
        resized[block] = torch.cat([tokens[:, :1], maps.flatten(2).mT], 1)
    return resized


class FlowTracker:
    """Tracks points through frames that arrive one by one, at constant memory.

    Args:
        net: A network with a flow head.
        size: Short side in pixels that frames are tracked at; None: the original size. Unless
            it is None, flow is estimated at half of it.
        encoder: Its features identify the points; default: the network's own, see `pretrained_encoder`.
        when_lost: As for `TrackOptions`.
    """

    def __init__(
        self,
        net: MidwayNetwork,
        *,
        size: int | None = 224,
        encoder: MidwayNetwork | None = None,
        when_lost: str = "search",
    ) -> None:
        net.require_flow_head()
        self.net = net
        self.encoder = pretrained_encoder(net) if encoder is None else encoder
        self.when_lost = when_lost
        # Points are aligned one by one, so polishing the flow costs time and gains nothing.
        self._flow = StreamingFlow(net, scale=1.0 if size is None else FLOW_SCALE, polished=False)
        self._processor = MidwayImageProcessor().with_short_side(size, multiple=1)
        self._normaliser = MidwayImageProcessor(multiple=1)
        self._size = size
        self._tracker: OnlineTracker | None = None
        self._previous = torch.empty(0)
        self._previous_encoded: EncodedFrame | None = None
        self._has_points = False

    @torch.inference_mode()
    def step(self, frame: Any) -> None:
        """Advance to the next frame, given as for `MidwayImageProcessor`.

        Raises:
            ValueError: Its size differs from that of the frames before.
        """
        pixels, size = self._load(frame)
        if self._tracker is None:
            self._tracker = OnlineTracker(size, self._flow.between, encoder=self.encoder, when_lost=self.when_lost)
        if size != self._tracker.size:
            now, first = (f"{height}×{width}" for height, width in (size, self._tracker.size))
            raise ValueError(
                f"frame {self._tracker.number + 1} is {now} pixels (height×width), the first {first}; all frames "
                "must have the same size"
            )

        encoded = self._shared_pass(pixels)
        flow = None
        if self._has_points:
            flow = self._flow.advance(self._previous, pixels, (self._previous_encoded, encoded))
        self._tracker.step(pixels, flow, encoded)
        self._previous = pixels
        self._previous_encoded = encoded
        if self._tracker.at_cut:
            self._flow.restart()

    def join(self, points: np.ndarray) -> None:
        """Add points (P, 2), in pixels of the current frame, after those that are tracked already."""
        assert self._tracker is not None
        self._tracker.join(points)
        self._has_points |= len(points) > 0

    def keep(self, kept: Tensor) -> None:
        """Drop all points but some, (P,) bool."""
        assert self._tracker is not None
        self._tracker.keep(kept)
        if not kept.any():
            self._has_points = False
            self._flow.restart()

    def report(self) -> TrackedFrame:
        """Return where the points are in the current frame."""
        assert self._tracker is not None
        return self._tracker.report()

    def _shared_pass(self, pixels: Tensor) -> EncodedFrame | None:
        """Return one encoder pass for both the flow and the points, if the flow head can use resized tokens."""
        net = self.net
        head = net.flow_head
        if not (self.encoder is net and head.takes_resized_tokens and head.layers and net.config.has_one_encoder):
            return None
        return EncodedFrame(net, encoder_input(net, pixels).to(net.dtype), sorted({*head.layers, *feature_blocks(net)}))

    def _load(self, frame: Any) -> tuple[Tensor, tuple[int, int]]:
        """Return a frame (1, 3, h, w) as it is tracked, and its original height and width."""
        is_decoded = isinstance(frame, np.ndarray) and frame.dtype == np.uint8 and frame.shape[2:] == (3,)
        if is_decoded and self._size is not None and min(frame.shape[:2]) > self._size:
            # Reducing a decoded frame while it is still uint8 is several times faster than doing so in float32.
            size = (frame.shape[0], frame.shape[1])
            placement, _ = place(size, "shortest", (self._size, self._size), 1)
            image = torch.from_numpy(frame.copy())[None].permute(0, 3, 1, 2)
            small = F.interpolate(image, placement.resized, mode="bicubic", antialias=True)
            return self._normaliser(small)["pixel_values"].to(self.net.device), size
        inputs = self._processor([frame])
        return inputs["pixel_values"].to(self.net.device), inputs.geometry.sizes[0]
