"""Point tracking with a network: optical flow proposes, pixels refine, and pretrained features keep the identity.

This module runs the flow head. `online_tracker` handles cuts, and `point_filter` updates each point.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, pairwise
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import Tensor

from midway_hub.batching import Batcher, Row, gather, mark_first
from midway_hub.batching.workers import interruptible
from midway_hub.hub.weight_files import WEIGHTS
from midway_hub.media.arrays import pixels_from_array
from midway_hub.media.clip import Frame, FrameOrigin, Pixels, size_of
from midway_hub.media.transitions import TransitionFinder
from midway_hub.models.heads.base import head_config
from midway_hub.models.heads.flow import FlowHead
from midway_hub.models.heads.staleness import refuse_stale_head
from midway_hub.models.layers.modes import full_precision
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import IMAGENET, load_frame
from midway_hub.models.processing.geometry import place, to_model
from midway_hub.models.running.auxiliary import auxiliary_of
from midway_hub.models.running.encoded_frame import EncodedFrame, Network, Tokens
from midway_hub.models.running.flow import FlowEstimator, FlowFrames
from midway_hub.models.running.flow_stream import FlowStream
from midway_hub.models.running.pixel_flow import PixelFlow, pixel_flow
from midway_hub.registry import bundled_folder, config_of, get_entry
from midway_hub.tracking.frame_motion import FrameMotion
from midway_hub.tracking.points.descriptors import FeatureMap, encode_frames, network_input, pretrained_encoder
from midway_hub.tracking.points.online_tracker import OnlineTracker
from midway_hub.tracking.points.tracks import TrackedFrame

FLOW_SCALE = 0.5  # of the size that frames are tracked at; flow only proposes, and alignment gives the precision
SUBSTITUTE_SCALE = 0.72  # the same for the default head in place of one that reads the encoder
KEYFRAME_INTERVAL = 8  # frames
MIN_FLOW_SIDE = 64  # pixels; frames are not reduced below this for flow


class StreamingFlow:
    """A network's flow between frames (1, 3, H, W) with ImageNet's normalisation that arrive one by one.

    Args:
        net: A network with a flow head.
        scale: Factor by which frames are reduced for it.
        polished: As for `FlowStream.push`.
    """

    def __init__(self, net: MidwayNetwork | PixelFlow, *, scale: float = 1.0, polished: bool = True) -> None:
        net.require_head("flow")
        self._net = net
        self._scale = scale
        self._polished = polished
        self._stream: FlowStream | None = None

        head = net.flow_head
        updates = None
        if "updates" in head.options and not head.warm_starts:
            updates = 1  # such a head is complete after one pass, and alignment gives the precision
        self._estimator = FlowEstimator(net, updates=updates, prefer_nearest=True)

    def advance(self, previous: Tensor, frame: Tensor) -> Tensor:
        """Return the flow (1, 2, h, w) to the next frame; the head prepares each frame once."""
        with torch.autocast(self._net.device.type, enabled=False):
            if self._stream is None:
                self._stream = FlowStream(self._estimator, warm_start=True)
                self._stream.push(self._pixels(previous))
            output = self._stream.push(self._pixels(frame), polished=self._polished)
        assert output is not None
        return output.flow.float()

    def between(self, source: Tensor, target: Tensor) -> Tensor:
        """Return the flow (1, 2, h, w) between any two frames."""
        return self._estimator.flow(*(self._estimator.frame(self._pixels(frame)) for frame in (source, target)))

    def prepare(self, frames: Tensor, encoded: EncodedFrame | None = None) -> FlowFrames:
        """Run the per-frame part of the head on a batch, for `of_pairs`.

        Args:
            encoded: An encoder pass over the frames, of any size, which the head reads instead of running its own.
        """
        encode = None if encoded is None else partial(_resized_tokens, encoded)
        frame = self._estimator.frame(self._pixels(frames), encode)
        return FlowFrames(frame.pixels, frame.prepared)

    def of_pairs(self, sources: FlowFrames, targets: FlowFrames) -> Tensor:
        """Do as `advance` for a batch, in any order and in any thread, if the head's pairs are independent."""
        estimator = self._estimator
        return estimator.flow(estimator.encoded(sources), estimator.encoded(targets), polished=self._polished)

    def restart(self) -> None:
        """Forget the previous frame and its flow, as after a cut."""
        self._stream = None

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
    return pixel_flow(net.device, auxiliary_of(net)) if uses_pixel_flow(net, keyframes) else net


def uses_pixel_flow(net: MidwayNetwork, keyframes: int | None) -> bool:
    """Return whether a tracker replaces a flow head that reads the encoder by the default one, which reads pixels."""
    if not net.flow_head.layers:
        return False
    return _is_head_of(auxiliary_of(net).full_model, net.flow_head) if keyframes is None else keyframes > 1


def _is_head_of(checkpoint: str, head: FlowHead) -> bool:
    """Return whether a head has the settings and weights of a bundled checkpoint's, rather than a user's own."""
    entry = get_entry(checkpoint)
    if head.config != head_config("flow", config_of(entry)["flow_head"]):
        return False
    published = load_file(bundled_folder(entry) / WEIGHTS)
    weights = head.state_dict(prefix="flow_head.")
    return all(key in published and torch.equal(value, published[key].to(value)) for key, value in weights.items())


def decoded(image: Any) -> Pixels:
    """Do as `load_frame`, but leave the frame of a video, (H, W, 3) uint8, as it is."""
    is_decoded = isinstance(image, np.ndarray) and image.dtype == np.uint8 and image.shape[2:] == (3,)
    return image if is_decoded and image.size else load_frame(image)


@dataclass(frozen=True)
class LoadedFrame:
    """What a `FlowTracker` computes of a frame without knowing the points."""

    pixels: Tensor  # (1, 3, h, w), as it is tracked
    features: FeatureMap | None = None  # of a keyframe
    prepared: Row[FlowFrames] | None = None  # for a flow head whose pairs are independent
    flow: Tensor | None = None  # (1, 2, h', w') from the previous frame, by such a head
    motion: FrameMotion | None = None  # comes with the flow


class FlowTracker:
    """Tracks points through frames of one size that arrive one by one, at constant memory.

    Args:
        net: A network with a flow head.
        size: Short side in pixels that frames are tracked at; None: the original size. Unless it is None, flow
            is estimated on smaller frames.
        encoder: Its features identify the points; default: the network's own, see `pretrained_encoder`.
        when_lost: As for `TrackOptions`.
        keyframes: As for `midway_hub.track`.
        batcher: For `load_ahead`; default: batches of one frame.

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
        batcher: Batcher | None = None,
    ) -> None:
        net.require_head("flow")
        self.net = net
        self.encoder = pretrained_encoder(net) if encoder is None else encoder

        flow_net = flow_network(net, keyframes)
        refuse_stale_head(flow_net, "flow")
        head = self._head = flow_net.flow_head
        self.interval = 1 if self.encoder is None or head.layers else keyframes or KEYFRAME_INTERVAL
        reads_any_tokens = bool(head.layers) and head.takes_resized_tokens and head.pairs_are_independent()
        self._shares_pass = reads_any_tokens and self.encoder is net and net.config.has_one_encoder
        scale = FLOW_SCALE if flow_net is net else SUBSTITUTE_SCALE
        # Points are aligned one by one, so polishing the flow costs time and gains nothing.
        self._flow = StreamingFlow(flow_net, scale=1.0 if size is None else scale, polished=False)

        self._size = size
        self._batcher = batcher or Batcher(net.device, 1)
        self._tracker = OnlineTracker(  # it gets its size with the first frame
            (0, 0), self._flow.between, encoder=self.encoder, when_lost=when_lost, auxiliary=auxiliary_of(net)
        )
        self._frames_read = 0
        self._transitions = TransitionFinder()
        self._transition_ends: set[int] = set()  # the numbers of the frames at which a dissolve was found
        self._previous = LoadedFrame(torch.empty(0))
        self._age = 0  # frames since the first point joined

    def load_ahead(self, frames: Iterable[Any]) -> Iterator[LoadedFrame]:
        """Pass on the frames for `step`, from that of the first query, with all that can be computed in batches."""
        batcher = self._batcher
        loaded = batcher.map(self._prepare, enumerate(self._resized(frames)), lambda aged: [size_of(aged[1])])
        if not self._head.pairs_are_independent():
            return loaded
        pairs: Iterator[Any] = pairwise(chain([None], loaded))
        return batcher.map(self._link, pairs, lambda pair: [size_of(pair[1].pixels)])

    @torch.inference_mode()
    def step(self, frame: Any, *, flow: Tensor | None = None, cut: bool = False) -> None:
        """Advance to the next frame, given as for `load_frame` or by `load_ahead`.

        Args:
            flow: (1, 2, h, w) from the previous frame, in its own pixels; default: the flow head estimates it.
            cut: The frame does not continue the previous one; default: the flow decides.
        """
        age = self._age + 1 if self._tracker.has_points else 0
        if isinstance(frame, LoadedFrame):
            loaded = frame
        elif flow is None and not cut:
            loaded = self._load_one(frame, age)
        else:
            (pixels,) = self._resized([frame])
            loaded = LoadedFrame(pixels, flow=None if flow is None or cut else flow.to(pixels.device))
            self._flow.restart()  # it misses this frame

        flow = loaded.flow
        if self._tracker.has_points and flow is None and not cut:
            flow = self._flow.advance(self._previous.pixels, loaded.pixels)
        is_keyframe = age % self.interval == 0
        if self._tracker.number + 1 in self._transition_ends:
            self._tracker.step_after_transition(loaded.pixels, features=loaded.features)
        else:
            self._tracker.step(
                loaded.pixels, flow, motion=loaded.motion, features=loaded.features, is_keyframe=is_keyframe
            )
        self._age = age
        self._previous = loaded
        if self._tracker.at_cut:
            self._flow.restart()

    def join(self, points: np.ndarray) -> None:
        """Add points (P, 2), in pixels of the current frame, after those that are tracked already."""
        self._tracker.join(points)

    def keep(self, kept: Tensor) -> None:
        """Drop all points but some, (P,) bool."""
        self._tracker.keep(kept)
        if not kept.any():
            self._flow.restart()

    def report(self) -> TrackedFrame:
        """Return where the points are in the current frame."""
        return self._tracker.report()

    def _load_one(self, frame: Any, age: int) -> LoadedFrame:
        """Run the stages of `load_ahead` on one frame. The networks run only while there are points."""
        (pixels,) = self._resized([frame])
        if not self._tracker.has_points:
            return LoadedFrame(pixels)
        (loaded,) = self._prepare([(age, pixels)])
        if not self._head.pairs_are_independent():
            return loaded
        previous = self._previous
        if previous.prepared is None:
            (previous,) = self._prepare([(None, previous.pixels)])
        return self._link([(previous, loaded)])[0]

    def _resized(self, frames: Iterable[Any]) -> Iterator[Tensor]:
        """Yield frames (1, 3, h, w) on the device, as they are tracked."""
        return (image[None] for _, image in self._batcher.load(self._resize, mark_first(map(self._read, frames))))

    def _read(self, image: Any) -> Frame:
        pixels = decoded(image)
        self._tracker.size = size_of(pixels)
        if self._transitions.update(pixels):
            self._transition_ends.add(self._frames_read)
        self._frames_read += 1
        return Frame(FrameOrigin(file=None, frame=self._frames_read - 1, time=0.0), pixels)

    def _resize(self, images: Tensor) -> Tensor:
        """Resize and normalise the result of `upload`."""
        size = size_of(images)
        if self._size is None:
            return IMAGENET(pixels_from_array(images, "frames"))
        placement, model_size = place(size, "shortest", (self._size, self._size), 1)
        if images.dtype == torch.uint8 and images.is_cpu and min(size) > self._size:
            # Reducing frames in uint8 is several times faster than doing so in float32, but only a CPU can do it.
            images = F.interpolate(images, placement.resized, mode="bicubic", antialias=True)
            return IMAGENET(pixels_from_array(images, "frames"))
        return IMAGENET(to_model(pixels_from_array(images, "frames"), placement, model_size, "bicubic"))

    @torch.inference_mode()
    def _prepare(self, batch: Sequence[tuple[int | None, Tensor]]) -> list[LoadedFrame]:
        """Run the encoder and the flow head's per-frame part on frames with their ages; None: it is no keyframe."""
        images = [image for _, image in batch]
        keys = [index for index, (age, _) in enumerate(batch) if age is not None and age % self.interval == 0]
        features: dict[int, FeatureMap] = {}
        shared = None
        with full_precision(self.net.device):
            pixels = torch.cat(images)
            if self._shares_pass:  # every frame is then a keyframe
                shared = encode_frames(self.net, pixels, self._head.layers)
            if self.encoder is not None and keys:
                keyframes = torch.cat([images[index] for index in keys])
                with interruptible():
                    maps = FeatureMap.of_encoded(shared or encode_frames(self.encoder, keyframes), keyframes)
                features = dict(zip(keys, maps, strict=True))
            prepared = self._flow.prepare(pixels, shared) if self._head.pairs_are_independent() else None

        sizes = [size_of(pixels)]
        rows = [None if prepared is None else Row(prepared, index, len(batch), sizes) for index in range(len(batch))]
        return [LoadedFrame(image, features.get(index), rows[index]) for index, image in enumerate(images)]

    @torch.inference_mode()
    def _link(self, pairs: Sequence[tuple[LoadedFrame | None, LoadedFrame]]) -> list[LoadedFrame]:
        """Add the flow and the motion to the second frame of each pair. The first of all frames has no predecessor."""
        unpaired = [target for source, target in pairs if source is None]
        sources = [source for source, _ in pairs if source is not None]
        targets = [target for source, target in pairs if source is not None]
        if not sources:
            return unpaired
        with full_precision(self.net.device):
            prepared = (gather([frame.prepared for frame in side if frame.prepared]) for side in (sources, targets))
            flows = self._flow.of_pairs(*prepared)
            before, after = (torch.cat([frame.pixels for frame in side]) for side in (sources, targets))
            motions = FrameMotion.measure_batch(before, after, flows)
        linked = zip(targets, flows.split(1), motions, strict=True)
        return unpaired + [replace(frame, flow=flow, motion=motion) for frame, flow, motion in linked]
