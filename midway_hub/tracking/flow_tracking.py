"""Point tracking with a network: optical flow proposes, pixels refine, and pretrained features keep the identity.

This module runs the flow head. `online_tracker` handles cuts, and `point_filter` updates each point.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, pairwise
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import Tensor

from midway_hub._parallel import interruptible, parallel_map
from midway_hub.hub.weight_files import WEIGHTS
from midway_hub.models.flow_inference import FlowEstimator, FlowStream
from midway_hub.models.frames import Encode, EncodedFrame, Frames, Network, Tokens
from midway_hub.models.heads.base import head_config
from midway_hub.models.heads.flow import FlowHead
from midway_hub.models.layers.modes import full_precision
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.pixel_flow import PixelFlow, pixel_flow
from midway_hub.processing import MidwayImageProcessor
from midway_hub.processing.geometry import place
from midway_hub.registry import BEST_MODEL, bundled_folder, config_of, get_entry
from midway_hub.tracking.online_tracker import OnlineTracker
from midway_hub.tracking.point_features import encoder_input, feature_blocks, network_input, pretrained_encoder
from midway_hub.tracking.tracks import TrackedFrame

FLOW_SCALE = 0.5  # of the size that frames are tracked at; flow only proposes, and alignment gives the precision
SUBSTITUTE_SCALE = 0.72  # the same for the default head in place of one that reads the encoder
KEYFRAME_INTERVAL = 8  # frames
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
        net: MidwayNetwork | PixelFlow,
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
        self._stream: FlowStream | None = None

        head = net.flow_head
        updates = None
        if "updates" in head.options and not head.warm_starts:
            updates = 1  # such a head is complete after one pass, and alignment gives the precision
        elif "updates" in head.options and max_updates is not None:
            updates = min(max_updates, head.config.updates)
        self._estimator = FlowEstimator(net, updates=updates)

    def advance(
        self, previous: Tensor, frame: Tensor, encoded: tuple[EncodedFrame | None, EncodedFrame | None] = (None, None)
    ) -> Tensor:
        """Return the flow (1, 2, h, w) to the next frame; the head prepares each frame once.

        Args:
            encoded: Encoder passes over both frames, of any size, which the head reads instead of running its own.
        """
        with torch.autocast(self._net.device.type, enabled=False):
            if self._stream is None:
                self._stream = FlowStream(self._estimator, warm_start=True, encode=self._encode)
                self._stream.push(self._input(previous, encoded[0]))
            output = self._stream.push(self._input(frame, encoded[1]), polished=self._polished)
        assert output is not None
        return output.flow.float()

    def between(self, source: Tensor, target: Tensor) -> Tensor:
        """Return the flow (1, 2, h, w) between any two frames."""
        return self._estimator.flow(self.prepare(source), self.prepare(target))

    def prepare(self, frame: Tensor, encoded: EncodedFrame | None = None) -> EncodedFrame:
        """Run the per-frame part of the head, for `of_pair`."""
        encode = None if encoded is None else partial(_resized_tokens, encoded)
        return self._estimator.frame(self._pixels(frame), encode)

    def of_pair(self, source: EncodedFrame, target: EncodedFrame) -> Tensor:
        """Do as `advance` in any order and in any thread, if the head's pairs are independent."""
        return self._estimator.flow(source, target, polished=self._polished)

    def restart(self) -> None:
        """Forget the previous frame and its flow, as after a cut."""
        self._stream = None

    def _input(self, frame: Tensor, encoded: EncodedFrame | None = None) -> Frames:
        return self._pixels(frame) if encoded is None else self.prepare(frame, encoded)

    def _pixels(self, frame: Tensor) -> Tensor:
        height, width = frame.shape[-2:]
        scale = min(1.0, max(self._scale, MIN_FLOW_SIDE / min(height, width)))
        return network_input(self._net, frame, (round(height * scale), round(width * scale)))


def _resized_tokens(encoded: EncodedFrame, pixels: Tensor, network: Network) -> Tokens:
    """Interpolate the tokens of a frame to the patches of `pixels`, which show it at another size."""
    grid = [side // encoded.net.config.patch_size for side in pixels.shape[-2:]]
    resized = {}
    for block, tokens in encoded.tokens(network, encoded.layers).items():
        maps = F.interpolate(tokens[:, 1:].mT.unflatten(2, encoded.grid), grid, mode="bilinear")
        resized[block] = torch.cat([tokens[:, :1], maps.flatten(2).mT], 1)
    return resized


def flow_network(net: MidwayNetwork, keyframes: int | None) -> MidwayNetwork | PixelFlow:
    """Return the network whose head estimates a tracker's flow; one that reads the encoder needs it on every frame."""
    if not net.flow_head.layers:
        return net
    wants_keyframes = _is_default_head(net.flow_head) if keyframes is None else keyframes > 1
    return pixel_flow(net.device) if wants_keyframes else net


def _is_default_head(head: FlowHead) -> bool:
    """Return whether a head has the settings and weights of the default model's, rather than a user's own."""
    entry = get_entry(BEST_MODEL)
    if head.config != head_config("flow", config_of(entry)["flow_head"]):
        return False
    published = load_file(bundled_folder(entry) / WEIGHTS)
    weights = head.state_dict(prefix="flow_head.")
    return all(key in published and torch.equal(value, published[key].to(value)) for key, value in weights.items())


@dataclass(frozen=True)
class LoadedFrame:
    """What a `FlowTracker` computes of a frame without knowing the points."""

    pixels: Tensor  # (1, 3, h, w), as it is tracked
    size: tuple[int, int]  # the original height and width
    encoded: EncodedFrame | None  # the encoder's pass, which runs when it is first read
    flow: Tensor | None = None  # from the previous frame, if it has been estimated ahead


class FlowTracker:
    """Tracks points through frames that arrive one by one, at constant memory.

    Args:
        net: A network with a flow head.
        size: Short side in pixels that frames are tracked at; None: the original size. Unless it is None, flow
            is estimated on smaller frames.
        encoder: Its features identify the points; default: the network's own, see `pretrained_encoder`.
        when_lost: As for `TrackOptions`.
        keyframes: As for `midway_hub.track`.

    Attributes:
        interval: Frames from one keyframe to the next.
    """

    def __init__(
        self,
        net: MidwayNetwork,
        *,
        size: int | None = 224,
        encoder: MidwayNetwork | None = None,
        when_lost: str = "search",
        keyframes: int | None = None,
    ) -> None:
        net.require_flow_head()
        self.net = net
        self.encoder = pretrained_encoder(net) if encoder is None else encoder
        self.when_lost = when_lost

        flow_net = flow_network(net, keyframes)
        head = self._head = flow_net.flow_head
        self.interval = 1 if self.encoder is None or head.layers else keyframes or KEYFRAME_INTERVAL
        reads_any_tokens = bool(head.layers) and head.takes_resized_tokens
        self._shares_pass = reads_any_tokens and self.encoder is net and net.config.has_one_encoder
        scale = FLOW_SCALE if flow_net is net else SUBSTITUTE_SCALE
        # Points are aligned one by one, so polishing the flow costs time and gains nothing.
        self._flow = StreamingFlow(flow_net, scale=1.0 if size is None else scale, polished=False)

        self._processor = MidwayImageProcessor().with_short_side(size, multiple=1)
        self._normaliser = MidwayImageProcessor(multiple=1)
        self._size = size
        self._tracker: OnlineTracker | None = None
        self._previous = torch.empty(0)
        self._previous_encoded: EncodedFrame | None = None
        self._has_points = False
        self._age = 0  # frames since the first point joined

    def load_ahead(self, frames: Iterable[Any]) -> Iterator[Any]:
        """Pass on the frames for `step`, from that of the first query, with what workers can compute in advance."""
        if not self._head.pairs_are_independent():
            return iter(frames)

        @torch.inference_mode()
        def load(numbered: tuple[int, Any]) -> tuple[LoadedFrame, EncodedFrame]:
            age, frame = numbered
            loaded = self._load(frame)
            with full_precision(self.net.device):
                if loaded.encoded is not None and age % self.interval == 0:
                    with interruptible():
                        loaded.encoded.tokens("teacher", loaded.encoded.layers)
                return loaded, self._flow.prepare(loaded.pixels, loaded.encoded if self._shares_pass else None)

        @torch.inference_mode()
        def add_flow(pair: tuple[Any, Any]) -> LoadedFrame:
            (previous, source), (loaded, target) = pair
            if previous is None or previous.size != loaded.size:
                return loaded
            with full_precision(self.net.device):
                return replace(loaded, flow=self._flow.of_pair(source, target))

        loaded = parallel_map(load, enumerate(frames), ahead=KEYFRAME_INTERVAL // 2)
        return parallel_map(add_flow, pairwise(chain([(None, None)], loaded)))

    @torch.inference_mode()
    def step(self, frame: Any) -> None:
        """Advance to the next frame, given as for `MidwayImageProcessor` or by `load_ahead`.

        Raises:
            ValueError: Its size differs from that of the frames before.
        """
        loaded = frame if isinstance(frame, LoadedFrame) else self._load(frame)
        size = loaded.size
        if self._tracker is None:
            self._tracker = OnlineTracker(size, self._flow.between, encoder=self.encoder, when_lost=self.when_lost)
        if size != self._tracker.size:
            now, first = (f"{height}×{width}" for height, width in (size, self._tracker.size))
            raise ValueError(
                f"frame {self._tracker.number + 1} is {now} pixels (height×width), the first {first}; all frames "
                "must have the same size"
            )

        shared = loaded.encoded if self._shares_pass else None
        flow = loaded.flow
        if self._has_points and flow is None:
            flow = self._flow.advance(self._previous, loaded.pixels, (self._previous_encoded, shared))
        self._age = self._age + 1 if self._has_points else 0
        self._tracker.step(loaded.pixels, flow, loaded.encoded, is_keyframe=self._age % self.interval == 0)
        self._previous = loaded.pixels
        self._previous_encoded = shared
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

    def _load(self, frame: Any) -> LoadedFrame:
        pixels, size = self._resize(frame)
        encoder = self.encoder
        if encoder is None:
            return LoadedFrame(pixels, size, encoded=None)
        blocks = sorted({*feature_blocks(encoder), *(self._head.layers if self._shares_pass else ())})
        encoded = EncodedFrame(encoder, encoder_input(encoder, pixels).to(encoder.dtype), blocks)
        return LoadedFrame(pixels, size, encoded)

    def _resize(self, frame: Any) -> tuple[Tensor, tuple[int, int]]:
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
