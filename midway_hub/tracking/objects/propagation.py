"""Label propagation from the first frame of a video, by feature similarity."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.media.labels import IGNORE
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import IMAGENET, Normalisation, load_frame
from midway_hub.models.processing.validation import need_finite
from midway_hub.tracking.objects.protocols import FeatureSource, PropagationProtocol

# Label maps of pixels to soft labels on the patch grid, and back.


def label_seeds(
    labels: Tensor,
    ids: Sequence[int],
    size: tuple[int, int],
    grid: tuple[int, ...],
    *,
    how: Literal["nearest", "bilinear"],
) -> Tensor:
    """Downsample a label map to the patch grid.

    Args:
        labels: (H, W) integers.
        ids: The C labels to keep.
        size: Height and width of the network's input.
        grid: Patches (h, w).
        how: `"nearest"` gives each patch the label at its centre, so objects that miss all centres are lost;
            `"bilinear"` gives it shares of the labels around its centre.

    Returns:
        (C, h, w) float32, one map per id.
    """
    pixels = labels[None, None].float()
    if how == "nearest":
        small = F.interpolate(pixels, tuple(grid), mode="nearest-exact")[0]
        return torch.cat([(small == label).float() for label in ids])
    pixels = F.interpolate(pixels, size, mode="nearest")
    maps = [
        F.interpolate((pixels == label).float(), tuple(grid), mode="bilinear", align_corners=False) for label in ids
    ]
    return torch.cat(maps)[:, 0]


def read_labels(
    soft: Tensor, ids: Sequence[int], size: tuple[int, int], own_size: tuple[int, ...], *, normalise: bool
) -> np.ndarray:
    """Turn soft labels into a label map: the largest after upsampling wins, the first of equal ones.

    Args:
        soft: (C, h, w).
        ids: The label of each of the C maps.
        size: Height and width of the network's input, to which the maps are upsampled.
        own_size: Original height and width of the frame.
        normalise: Scale each map to between 0 and 1 first; one that is 0 everywhere stays so.

    Returns:
        (H, W) uint8, at the original size.
    """
    best = soft.new_full(size, -torch.inf)
    labels = torch.zeros(size, dtype=torch.uint8, device=soft.device)
    for label, coarse in zip(ids, soft, strict=True):  # one by one: there may be hundreds
        fine = F.interpolate(coarse[None, None], size, mode="bilinear", align_corners=False)[0, 0]
        if normalise and fine.max() > 0:
            fine = fine - fine.min()
            fine = fine / fine.max().clamp_min(torch.finfo(fine.dtype).tiny)
        better = fine > best
        best = torch.where(better, fine, best)
        labels[better] = label
    return F.interpolate(labels[None, None].cpu(), tuple(own_size), mode="nearest-exact")[0, 0].numpy()


# Frames as encoders take them, read and encoded one by one.

Encoder = Callable[[Tensor], Tensor]


@dataclass(frozen=True)
class FrameEncoder:
    """Turns frames into features, and knows their preprocessing."""

    encode: Encoder  # normalised frames (1, 3, H, W) to features (1, D, h, w)
    normalisation: Normalisation = IMAGENET  # by what its frames are normalised
    multiple: int = 1  # what both sides of its frames must be multiples of: a protocol's size is rounded down to it
    # (height, width) of the only frames that it takes, in place of a protocol's; None: it takes others
    size: tuple[int, int] | None = None

    def __call__(self, frames: Tensor) -> Tensor:
        return self.encode(frames)

    def size_for(self, wanted: tuple[int, int]) -> tuple[int, int]:
        """Choose the input size.

        Args:
            wanted: Height and width according to a protocol.

        Returns:
            The height and width that the encoder accepts instead.
        """
        rounded = [max(side // self.multiple, 1) * self.multiple for side in wanted]
        return self.size or (rounded[0], rounded[1])

    def described(self) -> dict[str, Any]:
        """Return its constraints on the frame size, JSON-serialisable."""
        return {"multiple": self.multiple, "size": None if self.size is None else list(self.size)}


def fitted_protocol(protocol: PropagationProtocol, encode: Encoder) -> PropagationProtocol:
    """Apply an encoder's normalisation to a protocol that allows it.

    Args:
        protocol: Input size, context frames, neighbourhood and other settings.
        encode: A `FrameEncoder`; other functions leave the protocol unchanged.

    Returns:
        The protocol with the mean and standard deviation that frames get.
    """
    if not isinstance(encode, FrameEncoder) or not protocol.own_normalisation:
        return protocol
    return replace(protocol, image_mean=encode.normalisation.mean, image_std=encode.normalisation.std)


class MatchingFeatures(NamedTuple):
    """A frame's features (D, h, w), its original (height, width) and that of the network's input."""

    features: Tensor
    own_size: tuple[int, int]
    size: tuple[int, int]


def encoded_frames(
    encode: Encoder,
    frames: Iterable[Any],
    protocol: PropagationProtocol,
    *,
    device: torch.device | str = "cpu",
    size: tuple[int, int] | None = None,
) -> Iterator[MatchingFeatures]:
    """Read, resize, normalise and encode frames one by one, as `propagate_labels` does.

    Args:
        encode: Turns normalised frames (1, 3, H, W) into features (1, D, h, w).
        frames: Frames of one size, each as for `midway_hub.models.processing.load_frame`.
        protocol: Input size, context frames, neighbourhood and other settings.
        device: Where to compute; `encode` gets its frames there.
        size: Height and width that the frames must have; default: those of the first.

    Yields:
        The features and sizes of each frame.

    Raises:
        ValueError: A frame has another size, or `encode` returns the wrong shape.
    """
    protocol = fitted_protocol(protocol, encode)
    for number, frame in enumerate(frames):
        picture = load_frame(frame, name=f"frame {number}")
        own = (int(picture.shape[-2]), int(picture.shape[-1]))
        if own != (size := size or own):
            raise ValueError(
                f"frame {number} has {own[0]}×{own[1]} pixels (height×width); expected {size[0]}×{size[1]}, the size "
                "of the first frame's labels, or of the first frame"
            )
        yield _encode_frame(encode, picture.to(device), own, protocol)


@torch.no_grad()
def _encode_frame(
    encode: Encoder, picture: Tensor, own: tuple[int, int], protocol: PropagationProtocol
) -> MatchingFeatures:
    wanted = protocol.size.of(*own)
    size = encode.size_for(wanted) if isinstance(encode, FrameEncoder) else wanted
    resized = F.interpolate(picture[None], size, mode="bilinear", align_corners=False)
    features = encode(Normalisation(protocol.image_mean, protocol.image_std)(resized))
    if not isinstance(features, Tensor) or features.ndim != 4 or len(features) != 1:
        actual = tuple(features.shape) if isinstance(features, Tensor) else type(features).__name__
        raise ValueError(
            f"encode must turn frames (1, 3, {size[0]}, {size[1]}) into features (1, D, h, w), got {actual}"
        )
    return MatchingFeatures(features[0], own, size)


PAIRS_AT_A_TIME = 2**24
"""Similarities that are in memory at a time: 64 MiB of them, and as much again for those that are chosen among."""


def propagate_labels(
    encode: Encoder,
    frames: Iterable[Any],
    first_labels: np.ndarray,
    protocol: PropagationProtocol,
    *,
    device: torch.device | str = "cpu",
) -> Iterator[np.ndarray]:
    """Propagate the labels of the first frame through a video; each frame is read and encoded once.

    Args:
        encode: Turns normalised frames (1, 3, H, W) of the protocol's size into features (1, D, h, w): those of a
            network by `network_features`, or any other. A `FrameEncoder` says how its frames are normalised and what
            sizes it takes; for any other function, the protocol says so.
        frames: Frames of one size, each as for `midway_hub.models.processing.load_frame`.
        first_labels: (H, W) integer object or class ids, from 0; 255 marks unknown pixels, which are not
            propagated.
        protocol: Input size, context frames, neighbourhood and other settings.
        device: Where to compute; `encode` gets its frames there.

    Returns:
        (H, W) uint8 labels of each frame, at its original size; the numbers are among those of the first frame.

    Raises:
        ValueError: Labels that are invalid or of another size than the frames, frames of changing size, features of
            the wrong shape or that are not finite.
    """
    return (soft.labels() for soft in propagate_soft_labels(encode, frames, first_labels, protocol, device=device))


@dataclass(frozen=True)
class SoftLabels:
    """The propagated labels of one frame; `read_labels` describes the fields."""

    maps: Tensor  # (C, h, w)
    ids: Sequence[int]
    size: tuple[int, int]
    own_size: tuple[int, int]
    normalise: bool
    given: Tensor | None = None  # (H, W) uint8, the exact labels of the first frame

    def labels(self) -> np.ndarray:
        """Return the label map (H, W) uint8 at the frame's original size."""
        if self.given is not None:
            return self.given.numpy()
        return read_labels(self.maps, self.ids, self.size, self.own_size, normalise=self.normalise)

    def scores(self, size: tuple[int, int]) -> Tensor:
        """Return the maps (1, C, *size) whose largest is the label."""
        if self.given is not None:
            return label_seeds(self.given, self.ids, self.size, size, how="bilinear")[None].to(self.maps)
        maps = F.interpolate(self.maps[None], size, mode="bilinear")
        if not self.normalise:
            return maps
        maps = maps - maps.amin((2, 3), keepdim=True)
        return maps / maps.amax((2, 3), keepdim=True).clamp_min(torch.finfo(maps.dtype).tiny)


def propagate_soft_labels(
    encode: Encoder,
    frames: Iterable[Any],
    first_labels: np.ndarray,
    protocol: PropagationProtocol,
    *,
    device: torch.device | str = "cpu",
) -> Iterator[SoftLabels]:
    """Do as `propagate_labels`, but yield the soft labels that it reads its label maps from."""
    labels, ids = _checked_labels(first_labels)
    encoded = encoded_frames(encode, frames, protocol, device=device, size=tuple(labels.shape))  # type: ignore[arg-type]
    first = next(encoded, None)
    if first is None:
        return
    seeds = label_seeds(labels, ids, first.size, first.features.shape[-2:], how=protocol.seeds)
    features = (frame.features for frame in chain([first], encoded))
    for number, soft in enumerate(propagate_maps(features, seeds, protocol)):
        given = labels if number == 0 and protocol.first_frame == "given" else None
        yield SoftLabels(soft, ids, first.size, first.own_size, protocol.normalise, given)


def propagate_maps(
    features: Iterable[Tensor], seeds: Tensor, protocol: PropagationProtocol, *, pairs: int = PAIRS_AT_A_TIME
) -> Iterator[Tensor]:
    """Propagate soft labels from the first frame through a video.

    Args:
        features: (D, h, w) per frame.
        seeds: (C, h, w), soft labels of the first frame.
        protocol: Input size, context frames, neighbourhood and other settings.
        pairs: Most similarities in memory at a time.

    Yields:
        (C, h, w) float32 per frame; for the first one, `seeds`.

    Raises:
        ValueError: Features are not finite, or not on the grid of the seeds.
    """
    recent: deque[_Labelled] = deque(maxlen=protocol.context)
    first: _Labelled | None = None
    grid = tuple(seeds.shape[-2:])
    for map_of in features:
        unit = _unit_features(map_of, grid)
        if first is None:
            first = _Labelled(unit, seeds.to(unit).flatten(1))
            recent.extend([first] * protocol.context if protocol.repeat_first else [])
            yield seeds.to(unit)
            continue
        soft = _attend(unit, [first, *recent], grid, protocol, pairs)
        recent.append(_Labelled(unit, soft))
        yield soft.unflatten(1, grid)


class _Labelled(NamedTuple):
    """Unit features (N, D) and soft labels (C, N) of a frame."""

    features: Tensor
    labels: Tensor


def _unit_features(features: Tensor, grid: tuple[int, ...]) -> Tensor:
    if features.ndim != 3 or tuple(features.shape[-2:]) != grid:
        raise ValueError(f"features must be (D, {grid[0]}, {grid[1]}) in every frame, got {tuple(features.shape)}")
    need_finite(features, "a frame's feature map")
    return F.normalize(features.detach().flatten(1).T.float(), dim=1)


@torch.no_grad()
def _attend(
    query: Tensor, context: list[_Labelled], grid: tuple[int, ...], protocol: PropagationProtocol, pairs: int
) -> Tensor:
    """Return the soft labels (C, N) that patches (N, D) take from the context, its first frame first."""
    keys = torch.cat([frame.features for frame in context])
    labels = torch.cat([frame.labels for frame in context], dim=1)
    chunks = []
    step = max(1, pairs // len(keys))
    for start in range(0, len(query), step):
        with torch.autocast(query.device.type, enabled=False):
            similarity = query[start : start + step] @ keys.T
        if protocol.radius is not None:
            near = _near(torch.arange(start, start + len(similarity), device=query.device), grid, protocol)
            in_first = torch.ones_like(near) if protocol.first_everywhere else near
            far = ~torch.cat([in_first, *[near] * (len(context) - 1)], dim=1)
            similarity.masked_fill_(far, -torch.inf)
        best, where = similarity.topk(min(protocol.top_k, len(keys)), dim=1)
        weights = (best / protocol.temperature).softmax(dim=1)
        chunks.append((labels[:, where] * weights).sum(dim=2))
    return torch.cat(chunks, dim=1)


def _near(patches: Tensor, grid: tuple[int, ...], protocol: PropagationProtocol) -> Tensor:
    """Tell for some patches (n,), by number, which of all patches (N,) they look at: (n, N) bool."""
    height, width = grid
    every = torch.arange(height * width, device=patches.device)
    rows = (patches[:, None] // width - every // width).abs()
    columns = (patches[:, None] % width - every % width).abs()
    if protocol.neighbourhood == "square":
        return torch.maximum(rows, columns) <= protocol.radius
    return rows**2 + columns**2 < protocol.radius**2  # type: ignore[operator]  # asked only where there is a radius


def _checked_labels(labels: np.ndarray) -> tuple[Tensor, list[int]]:
    labels = np.asarray(labels)
    if labels.ndim != 2 or labels.dtype.kind not in "iu":
        raise ValueError(f"labels must be integers of shape (height, width), got {labels.dtype} {labels.shape}")
    present = np.unique(labels)
    if not present.size or present[0] < 0 or present[-1] > IGNORE:
        raise ValueError(
            f"labels must be from 0 to 254, or 255 for unknown, got {present[[0, -1]] if present.size else 'none'}"
        )
    ids = [int(label) for label in present if label != IGNORE]
    if not ids:
        raise ValueError(f"the first frame's labels are all {IGNORE} (unknown); label at least one pixel")
    return torch.from_numpy(labels.astype(np.uint8)), ids


# Features of a network, as label propagation takes them.


SOURCES = ("teacher", "student", "backward")


def network_features(net: MidwayNetwork, source: FeatureSource = "teacher", *, layer: int = -1) -> FrameEncoder:
    """Make the encoder function for one layer of a network.

    Frames are normalised as the checkpoint says, and their sides are multiples of the patch size.

    Args:
        net: The network.
        source: `"teacher"` or `"student"`: that encoder's, through the final norm. `"backward"`: the target's backward
            features, which the dynamics refine from the top down; the levels of the configuration have them.
        layer: Block from 0, negatives from the last; for `"backward"` a level, or -1 for the lowest.

    Returns:
        Turns normalised frames (B, 3, H, W) into features (B, D, h, w).

    Raises:
        ValueError: The name or the layer is unknown, or the checkpoint has no dynamics.
    """
    if source not in SOURCES:
        raise ValueError(f"features must be one of {', '.join(SOURCES)}, got {source!r}")
    if source == "backward":
        return _backward_features(net, layer)
    depth = net.config.depth
    if not -depth <= layer < depth:
        raise ValueError(f"layer must be a block from 0 to {depth - 1}, or from -{depth} to -1, got {layer}")

    def encode(frames: Tensor) -> Tensor:
        return net.encode(frames, layers=(layer,), network=source).layers[0]

    return _of_frames(net, encode)


def _backward_features(net: MidwayNetwork, layer: int) -> FrameEncoder:
    if not net.config.dynamics:
        raise ValueError("this checkpoint has only an encoder, and so no backward features; use the teacher features")
    levels = tuple(net.config.levels)
    level = levels[-1] if layer == -1 else layer
    if level not in levels:
        raise ValueError(f"backward features are at levels {', '.join(map(str, levels))} (-1: the lowest), got {layer}")
    blocks = (*levels, net.config.depth - 1)

    def encode(frames: Tensor) -> Tensor:
        tokens = net.encoder("teacher").tokens(frames.to(net.dtype), blocks)
        refined = net.dynamics.backward_features(dict(zip(blocks, tokens, strict=True)))[level]
        patch = net.config.patch_size
        return refined[:, 1:].transpose(1, 2).unflatten(2, (frames.shape[-2] // patch, frames.shape[-1] // patch))

    return _of_frames(net, encode)


def _of_frames(net: MidwayNetwork, encode: Callable[[Tensor], Tensor]) -> FrameEncoder:
    return FrameEncoder(encode, net.image_processor.normalisation, multiple=net.config.patch_size)
