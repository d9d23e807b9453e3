"""Descriptors that recognise a tracked point anywhere in a frame, long after its query."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Self, cast

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.layers.correlation import unit
from midway_hub.models.layers.flow import inverted, resize_flow, warp
from midway_hub.models.layers.flow import sample as sample_grid
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import IMAGENET
from midway_hub.models.running.encoded_frame import EncodedFrame
from midway_hub.models.running.pixel_flow import PixelFlow
from midway_hub.tracking.patch_matching import MIN_LOGIT, NOISE, cell_centres, sample, sampling_grid

MIN_WIDTH = 384  # that of ViT-S; the narrower bundled encoders do not identify points in real footage
MAX_ROWS = 16  # patches along the short side of the encoder's input
RIDGE = 1.0  # regularisation of a point's filter; features have unit length
PEAK_WIDTH = 0.7  # cells; standard deviation of the response that a filter is fitted to
TEMPERATURE = 0.1  # of responses, which are 1 at the query
PRIOR_DISTANCE = 2.0  # cells from the prediction that cost one unit of log-likelihood
MAX_PRIOR = 4.0  # the most that distance costs, since a prediction can be wrong altogether
WINDOW = 1.15  # cells around the peak that are averaged
COARSE_STRIDE = 4  # pixels per cell of coarse patches
COARSE_SIDE = 5  # cells
MEAN_DAMPING = 0.7  # share of a coarse patch's mean colour that is removed; it would drown the texture


@dataclass(frozen=True)
class FeatureMap:
    """Features of unit length over a frame."""

    features: Tensor  # (1, D, h, w)
    size: tuple[int, int]  # height and width of the frame in pixels
    is_pretrained: bool = True  # whether they are an encoder's, not pixels

    @classmethod
    def of_encoder(cls, encoder: MidwayNetwork, frame: Tensor) -> Self:
        """Describe a frame (1, 3, H, W) with ImageNet's normalisation by two blocks of a pretrained encoder."""
        return cls.of_encoded(encode_frames(encoder, frame), frame)[0]

    @classmethod
    def of_encoded(cls, encoded: EncodedFrame, frames: Tensor) -> list[Self]:
        """Do as `of_encoder` for frames (B, 3, H, W), given the result of `encode_frames`."""
        net = cast(MidwayNetwork, encoded.net)
        layers = torch.stack(net.encode(encoded, layers=feature_blocks(net)).layers, 1)
        layers = layers.float().to(frames.device)
        layers = F.normalize(layers - layers.mean((3, 4), keepdim=True), dim=2)
        features = F.normalize(layers.flatten(1, 2), dim=1)
        return [cls(each, (frames.shape[-2], frames.shape[-1])) for each in features.split(1)]

    @classmethod
    def of_pixels(cls, frame: Tensor) -> Self:
        """Describe a frame (1, C, H, W) by coarse patches of its pixels, for lack of a pretrained encoder."""
        coarse = F.avg_pool2d(frame, COARSE_STRIDE, ceil_mode=True)
        padded = F.pad(coarse, (COARSE_SIDE // 2,) * 4, mode="replicate")
        cells = F.unfold(padded, COARSE_SIDE).unflatten(1, (frame.shape[1], -1))
        cells = cells.sub_(MEAN_DAMPING * cells.mean(2, keepdim=True)).flatten(1, 2)
        cells *= (cells.square().sum(1, keepdim=True) + NOISE).rsqrt()
        return cls(cells.unflatten(2, coarse.shape[-2:]), (frame.shape[-2], frame.shape[-1]), is_pretrained=False)

    @property
    def cell_size(self) -> float:
        """Side of a cell in pixels."""
        return self.size[0] / self.features.shape[-2]

    def at(self, positions: Tensor) -> Tensor:
        """Return the features (P, D) at positions (P, 2) in pixels."""
        return F.normalize(sample(self.features, positions, self.size), dim=1)

    def describe(self, positions: Tensor) -> Tensor:
        """Return filters (P, D) that respond to the points at positions (P, 2) in other frames."""
        return self.fit_filters(positions) if self.is_pretrained else self.at(positions)

    def fit_filters(self, positions: Tensor) -> Tensor:
        """Fit linear filters (P, D) that respond with 1 at their point and with about 0 in the rest of the frame.

        Ridge regression, as in correlation filters (Henriques et al. 2015), removes what a point shares with similar
        parts, such as the other legs of an animal. Plain feature similarity confuses them.
        """
        cells = self.features[0].flatten(1).T
        wanted = (self._squared_distances(positions, 1) / (-2 * PEAK_WIDTH**2)).clamp_min(MIN_LOGIT).exp()
        gram = cells @ cells.T + RIDGE * torch.eye(len(cells), device=cells.device, dtype=torch.float32)
        filters = wanted @ torch.linalg.inv(gram) @ cells
        return filters / (filters * self.at(positions)).sum(1, keepdim=True).clamp_min(1e-3)

    def best_match(self, filters: Tensor) -> Tensor:
        """Return the centre (P, 2) of the cell in which each filter (P, D) responds most."""
        return self._centres(1)[(filters @ self.features[0].flatten(1)).argmax(1)]

    def peaks(self, filters: Tensor) -> Tensor:
        """Return the largest response (P,) of each filter (P, D) in the frame."""
        return (filters @ self.features[0].flatten(1)).amax(1)

    def responses(self, filters: Tensor, positions: Tensor) -> Tensor:
        """Return the responses (P, K) of filters (P, D), each at its own positions (P, K, 2)."""
        maps = (filters @ self.features[0].flatten(1)).unflatten(1, self.features.shape[-2:])
        return sample_grid(maps[:, None], sampling_grid(positions, self.size)[:, None], outside="border")[:, 0, 0]

    def locate(self, filters: Tensor, predicted: Tensor) -> Tensor:
        """Return the most likely positions (P, 2), given filters (P, D) and predictions."""
        maps = (self.features[0].flatten(1).T @ filters.T).T.unflatten(1, self.features.shape[-2:])
        responses = F.interpolate(maps[None], scale_factor=2, mode="bilinear")[0].flatten(1).contiguous()
        centres = self._centres(2)
        prior = (self._squared_distances(predicted, 2).sqrt_() / PRIOR_DISTANCE).clamp_max(MAX_PRIOR)
        logits = responses / TEMPERATURE - prior
        highest, peak = logits.max(1)
        logits = logits - highest[:, None] - (self._squared_distances(centres[peak], 2) / WINDOW**2).square()
        weights = logits.clamp_min(MIN_LOGIT).softmax(1)
        return weights @ centres

    def _centres(self, density: int) -> Tensor:
        """Return positions (N, 2) in pixels, row by row, `density` per cell along each axis."""
        rows, columns = self.features.shape[-2:]
        return cell_centres((density * rows, density * columns), self.size, self.features.device)

    def _squared_distances(self, positions: Tensor, density: int) -> Tensor:
        """Return the squared distances (P, N) in cells from positions to the `_centres`."""
        centres = self._centres(density).view(density * self.features.shape[-2], -1, 2)
        across = ((positions[:, :1] - centres[0, :, 0]) / self.cell_size).square()
        down = ((positions[:, 1:] - centres[:, 0, 1]) / self.cell_size).square()
        return (down[:, :, None] + across[:, None]).flatten(1)


@dataclass(frozen=True)
class CarriedFeatures:
    """The features of a keyframe, moved to a later frame. The flow is chained, so that they are resampled only once."""

    keyframe: FeatureMap
    backward: Tensor | None = None  # (1, 2, h, w) from that frame to the keyframe

    def advanced(self, flow: Tensor) -> Self:
        """Follow the flow (1, 2, h, w) to the next frame."""
        backward = inverted(flow)
        if self.backward is not None:
            earlier = resize_flow(self.backward, (flow.shape[2], flow.shape[3]))  # estimators may take turns
            backward = backward + warp(earlier, backward, outside="border")
        return type(self)(self.keyframe, backward)

    @cached_property
    def current(self) -> FeatureMap:
        if self.backward is None:
            return self.keyframe
        features = self.keyframe.features
        moved = warp(features, resize_flow(self.backward, (features.shape[2], features.shape[3])), outside="border")
        return FeatureMap(unit(moved), self.keyframe.size)


def pretrained_encoder(net: MidwayNetwork) -> MidwayNetwork | None:
    """Return the network if its own features can identify points: those of another library, or of at least a ViT-S."""
    return net if net.config.encoder is not None or net.config.embed_dim >= MIN_WIDTH else None


def feature_blocks(encoder: MidwayNetwork) -> list[int]:
    """Return the last block, which tells what a part is, and that at three quarters of the depth, which tells where."""
    depth = encoder.config.depth
    return sorted({max(0, 3 * depth // 4 - 1), depth - 1})


def outline_block(encoder: MidwayNetwork) -> int:
    """Return the block at a quarter of the depth, whose features still follow outlines."""
    return max(0, encoder.config.depth // 4 - 1)


def encode_frames(encoder: MidwayNetwork, frames: Tensor, blocks: Sequence[int] = ()) -> EncodedFrame:
    """Return the encoder's pass over frames (B, 3, H, W) with ImageNet's normalisation; it runs when it is first read.

    The frames are resized to whole patches, at most `MAX_ROWS` of them along the short side. The pass keeps the tokens
    of the `feature_blocks`, and of other `blocks`.
    """
    patch = encoder.config.patch_size
    scale = min(1 / patch, MAX_ROWS / min(frames.shape[-2:]))
    height, width = (max(2, round(side * scale)) * patch for side in frames.shape[-2:])
    pixels = network_input(encoder, frames, (height, width)).to(encoder.dtype)
    return EncodedFrame(encoder, pixels, sorted({*feature_blocks(encoder), *blocks}))


def network_input(net: MidwayNetwork | PixelFlow, frame: Tensor, size: tuple[int, int]) -> Tensor:
    """Resize frames (B, 3, H, W) with ImageNet's normalisation, and normalise them as a network needs it."""
    if frame.shape[-2:] != size:
        frame = F.interpolate(frame, size, mode="bilinear", antialias=True)
    normalisation = IMAGENET if isinstance(net, PixelFlow) else net.image_processor.normalisation
    if normalisation != IMAGENET:
        frame = normalisation(IMAGENET.undo(frame))
    return frame.to(net.device)
