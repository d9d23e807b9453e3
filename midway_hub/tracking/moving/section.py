"""The moving objects in a section of a video, by background subtraction where that explains the flow, else by features.

Subtraction is exact to the pixel and needs no encoder. But it needs a fixed camera, and subjects that move on.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from itertools import islice, pairwise
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.progress import Progress
from midway_hub._utils.transfer import to_device
from midway_hub.batching import Batcher
from midway_hub.batching.workers import interruptible, map_on_host
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.moving.background import Background
from midway_hub.tracking.moving.by_features import CELL, Appearance, MotionCues, MovingObjectModel
from midway_hub.tracking.moving.travelling import TravelCues, camera_travels, has_parallax, is_ambiguous
from midway_hub.tracking.regions import resize_image

FLOW_SIDE = 240  # short side in pixels at which flow is estimated
MAX_REPEAT_CHANGE = 0.015  # two frames are the same if no cell's mean colour, from 0 to 1, differs by more
MIN_FLOW_CHANGE = 0.06  # flow between two frames is worth estimating if a cell's mean colour differs by more
MAX_GAP = 4  # the most frames that flow spans to reach such a change
PROBES = 7  # number of frames in which subtraction is compared with the flow
MIN_SALIENCY = 0.5  # of a cell that counts as moving in that comparison
MIN_EXPLAINED = 0.5  # subtraction is rejected if it finds a smaller share of the moving cells
WELL_EXPLAINED = 0.85  # below this share, it is also rejected if the subjects linger
MASK_THRESHOLD = 0.5  # a soft mask covers the pixels above this value
MEDIAN_SHARE = 0.5  # what covers a pixel in a larger share of the frames is part of the median frame
MAX_LINGERING = 0.25  # the subjects linger if a larger share of their area is part of the median frame
MODEL_FRAMES = 48  # the most frames that one `MovingObjectModel` segments
FITTED_FRAMES = 13  # number of a model's frames that it is fitted to, with their flow
TRAVEL_PROBES = 7  # number of the fitted frames that decide whether the camera travels
MIN_PARALLAX = 0.025  # parallax that flow should span, as a share of the short side, so that slow objects exceed noise

Span = tuple[Sequence[Tensor], Tensor, Tensor]
"""Consecutive frames, and the masks of the first and of the last."""


class Refinement(NamedTuple):
    """The steps from the rough masks of keyframes to whole objects in every frame."""

    complete: Callable[..., list[Tensor]]  # as `refine_moving`
    smooth: Callable[  # as `smooth_along_flow`
        [Sequence[Tensor], Iterable[int], Callable[[Sequence[int]], Sequence[Tensor]]], list[Tensor]
    ]


class _Fit(NamedTuple):
    model: MovingObjectModel
    appearances: dict[int, Appearance]  # of the frames that the model was fitted to, by position
    camera_travels: bool
    is_doubtful: bool  # the model may confuse motion with the parallax of a travelling camera


class MovingSection:
    """Consecutive frames (3, H, W), uint8 or in [0, 1], and what moves in them.

    Args:
        input_size: Height and width at which the network encodes them.
        batcher: Runs the network.
        estimate_flows: Maps pairs of frames (3, h, w) in [0, 1] to their flows (2, h, w).
        interval: The most frames from one encoded frame to the next.
        carry: Maps spans to the masks between their first and their last frame; to None where it fails.
        progress: Called for the steps `flow` and `learning`.
        method: As for `midway_hub.segment_motion`.
        refinement: Without it, the masks of keyframes are smoothed along edges, and `carry` fills the gaps.

    Attributes:
        distinct: The positions of the frames that do not repeat the one before.
        cues: The motion cues of the frames whose flow has been estimated, by position.
        is_doubtful: Whether the masks so far may confuse motion with the parallax of a travelling camera.
    """

    def __init__(
        self,
        frames: Sequence[Tensor],
        *,
        net: MidwayNetwork,
        input_size: tuple[int, int],
        batcher: Batcher,
        estimate_flows: Callable[[Iterable[tuple[Tensor, Tensor]]], Iterator[Tensor]],
        interval: int,
        carry: Callable[[Iterable[Span]], Iterator[list[Tensor] | None]],
        progress: Progress,
        method: str | None = None,
        refinement: Refinement | None = None,
    ) -> None:
        self._refinement = refinement
        self._method = method
        self._frames = frames
        self._net = net
        self._input_size = input_size
        self._batcher = batcher
        self._estimate_flows = estimate_flows
        self._interval = interval
        self._carry = carry
        self._progress = progress
        scale = min(1.0, FLOW_SIDE / min(frames[0].shape[1:]))
        self._flow_size = (round(frames[0].shape[1] * scale), round(frames[0].shape[2] * scale))
        self._thumbnails = [F.avg_pool2d(resize_image(each, self._flow_size), CELL, ceil_mode=True) for each in frames]

        self.cues: dict[int, MotionCues] = {}
        self._flow_targets: dict[int, list[int]] = {}  # the positions that the flows of `cues` lead to
        self.is_doubtful = False
        self.distinct = [0]
        for position in range(1, len(frames)):
            if self._change(self.distinct[-1], position) > MAX_REPEAT_CHANGE:
                self.distinct.append(position)

    def masks(self) -> Iterator[Tensor]:
        """Yield a soft mask (1, 1, h, w) of any resolution for every frame."""
        # The fits need float32, and a context must not span a `yield`
        with torch.autocast("cpu", enabled=False):
            masks = self._by_subtraction() or self._by_features()
        for repeats in np.diff([*self.distinct, len(self._frames)]):
            with torch.autocast("cpu", enabled=False):
                mask = next(masks)
            yield from [mask] * repeats

    def _by_subtraction(self) -> Iterator[Tensor] | None:
        """Return the masks of the distinct frames; None if they miss what the flow shows."""
        if len(self.distinct) == 1:
            return iter([torch.zeros(1, 1, 1, 1, dtype=torch.float32, device="cpu")])
        background = None if self._method == "features" else Background.fit(self._frames, self._net.device)
        if background is None and self._method == "background":
            raise ValueError("method 'background' needs a fixed camera, but this one moves or cuts; use 'features'")
        if background is None or (self._method is None and background.camera_travels):
            return None

        def subtract(position: int) -> Tensor:
            return torch.from_numpy(background.subtract(position))[None, None].float()

        if self._method == "background":
            return self._map(subtract, self.distinct)
        moving = explained = 0
        probes = self._cues_of(self.distinct, PROBES)
        for cues, mask in zip(probes.values(), self._map(subtract, probes), strict=True):
            is_moving = cues.confirmed & (cues.saliency > MIN_SALIENCY)
            subtracted = F.adaptive_max_pool2d(mask, is_moving.shape)[0, 0]
            moving += int(is_moving.sum())
            explained += int(subtracted[is_moving].sum())
        if explained < MIN_EXPLAINED * moving or (explained < WELL_EXPLAINED * moving and self._subjects_linger()):
            return None
        return self._map(subtract, self.distinct)

    def _subjects_linger(self) -> bool:
        """Return whether what moves stays in one place, so that it is part of the median frame."""
        fit = self._fit(self._cues_of(self.distinct, PROBES))
        masks = torch.cat([*map(fit.model.soft_mask, fit.appearances.values())]) > MASK_THRESHOLD
        is_covered = masks.float().mean(0) > MEDIAN_SHARE
        return bool((masks & is_covered).sum() > MAX_LINGERING * masks.sum())

    def _by_features(self) -> Iterator[Tensor]:
        """Yield the masks of the distinct frames. A model serves few of them, so that it sees brief events."""
        for part in np.array_split(self.distinct, math.ceil(len(self.distinct) / MODEL_FRAMES)):
            positions = part.tolist()
            fitted = _spread(positions, FITTED_FRAMES)
            middle = fitted[len(fitted) // 2]

            # If the camera travels slowly, let the flows span more frames
            probe = TravelCues.of(self._cues_of([middle], 1)[middle], self._flow_frame(middle))
            travels = camera_travels([probe])
            min_gap = self._gap_for(probe.parallax) if travels else 1
            if min_gap > 1:
                del self.cues[middle]

            cues = self._cues_of(positions, FITTED_FRAMES, min_gap)
            if not (travels or any(each.saliency.any() for each in cues.values())):
                yield from [torch.zeros(1, 1, 1, 1, dtype=torch.float32, device="cpu")] * len(positions)
                continue

            fit = self._fit(cues)
            self.is_doubtful |= fit.is_doubtful
            if self._refinement is None:
                yield from self._carried(positions, fit)
            else:
                yield from self._refined(positions, fit, self._refinement, min_gap)

    def _gap_for(self, parallax: float) -> int:
        """Return the number of frames over which a parallax, in pixels per frame, adds up to `MIN_PARALLAX`."""
        gap = int(MIN_PARALLAX * min(self._flow_size) / max(parallax, 1))
        return min(max(gap, 1), MAX_GAP)

    def _keyframes(self, positions: list[int], fitted: Iterable[int]) -> list[int]:
        """Return the keyframes as indices of `positions`. They include the fitted frames, and so the first and last."""
        bounds = [*map(positions.index, fitted), len(positions)]
        return [index for start, end in pairwise(bounds) for index in range(start, end, self._interval)]

    def _refined(self, positions: list[int], fit: _Fit, refinement: Refinement, min_gap: int) -> list[Tensor]:
        """Return a model's masks, completed on keyframes and averaged along the flow."""

        def masks_at(indices: Iterable[int]) -> list[Tensor]:
            chosen = [positions[index] for index in indices]
            masks = [*self._map(fit.model.rough_mask, self._appearances(chosen, fit))]
            frames = [self._frames[each] for each in chosen]
            if not fit.camera_travels:
                return refinement.complete(frames, masks, [*self._cues_of(chosen, len(chosen), min_gap).values()])

            # A travelling camera finds only small pieces of what moves, so none of them is given up
            completed = refinement.complete(frames, masks)
            size = completed[0].shape[2:]
            pairs = zip(completed, masks, strict=True)
            return [mask.maximum(F.interpolate(rough, size, mode="bilinear")) for mask, rough in pairs]

        keyframes = self._keyframes(positions, fit.appearances)
        return refinement.smooth([*map(self._flow_frame, positions)], keyframes, masks_at)

    def _carried(self, positions: list[int], fit: _Fit) -> Iterator[Tensor]:
        """Yield a model's masks, smoothed along edges on keyframes and carried to the frames between them."""

        def masks_at(indices: Iterable[int]) -> list[Tensor]:
            chosen = [positions[index] for index in indices]
            return [*self._map(fit.model.soft_mask, self._appearances(chosen, fit))]

        indices = self._keyframes(positions, fit.appearances)
        keyframes = list(zip(indices, masks_at(indices), strict=True))
        carried = self._carry(
            ([self._flow_frame(each) for each in positions[start : end + 1]], first, last)
            for (start, first), (end, last) in pairwise(keyframes)
            if end - start > 1
        )

        yield keyframes[0][1]
        for (start, _), (end, last) in pairwise(keyframes):
            if end - start > 1:
                # Where carrying fails, the model segments every frame
                yield from next(carried) or masks_at(range(start + 1, end))
            yield last

    def _fit(self, cues: dict[int, MotionCues]) -> _Fit:
        """Encode the frames at some positions, and fit a model to their cues."""
        appearances = {}
        for position, appearance in zip(cues, self._encode(cues), strict=True):
            appearances[position] = appearance
            self._progress("learning", len(appearances), len(cues))

        names = self._net.segmentation_head.config.class_set().names if self._net.has_segmentation_head else ()

        @cache
        def travel_cues(position: int) -> TravelCues:
            return TravelCues.of(cues[position], self._flow_frame(position), appearances[position].classes, names)

        def travel_saliency(position: int) -> Tensor:
            neighbours = torch.stack([*map(self._flow_frame, self._flow_targets[position])])
            return travel_cues(position).saliency(self._flow_frame(position), neighbours)

        probes = [*self._map(travel_cues, _spread([*cues], TRAVEL_PROBES))]
        travels = camera_travels(probes)
        saliencies = [*self._map(travel_saliency, cues)] if travels else [each.saliency for each in cues.values()]
        model = MovingObjectModel.fit([*appearances.values()], saliencies)

        # What touches the border never stands out from it, so look again by the camera's motion alone.
        if model.threshold == math.inf and not travels:
            model = MovingObjectModel.fit([*appearances.values()], [*self._map(travel_saliency, cues)])

        is_unresolved = is_ambiguous(probes) and (travels or not names)
        is_doubtful = has_parallax(probes) and (is_unresolved or model.threshold == math.inf)
        return _Fit(model=model, appearances=appearances, camera_travels=travels, is_doubtful=is_doubtful)

    def _appearances(self, positions: Sequence[int], fit: _Fit) -> Iterator[Appearance]:
        """Yield the appearances of frames in order. Only those that the fit does not contain are encoded."""
        encoded = self._encode(position for position in positions if position not in fit.appearances)
        return (fit.appearances[position] if position in fit.appearances else next(encoded) for position in positions)

    def _encode(self, positions: Iterable[int]) -> Iterator[Appearance]:
        def encode(batch: list[int]) -> list[Appearance]:
            images = torch.cat([resize_image(self._frames[position], self._input_size) for position in batch])
            pixels = self._net.image_processor.normalisation(to_device(images, self._net.device))
            with interruptible():
                return Appearance.of_batch(self._net, pixels.to(self._net.dtype))

        return self._batcher.map(encode, positions, lambda _: [self._input_size])

    def _map[T, R](self, function: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
        return map_on_host(function, items, self._net.device)

    def _cues_of(self, positions: Sequence[int], count: int, min_gap: int = 1) -> dict[int, MotionCues]:
        """Return the cues of up to `count` evenly spaced positions.

        New flows span at least `min_gap` distinct frames, where the section has that many. A position that is already
        in `cues` keeps its flows, whatever gap they span.
        """
        chosen = _spread(positions, count)
        missing = [position for position in chosen if position not in self.cues]
        self._flow_targets |= {position: [*self._neighbours(position, min_gap)] for position in missing}

        # Estimate the flows from each frame to its neighbours in one stream, and then group them by frame
        groups = [(self._flow_frame(each), [*map(self._flow_frame, self._flow_targets[each])]) for each in missing]
        flows = self._estimate_flows((frame, target) for frame, targets in groups for target in targets)
        arguments = (
            (frame, torch.stack(targets), torch.stack([*islice(flows, len(targets))])) for frame, targets in groups
        )
        for index, cues in enumerate(self._map(lambda each: MotionCues.of(*each), arguments)):
            self.cues[missing[index]] = cues
            self._progress("flow", index + 1, len(missing))
        return {position: self.cues[position] for position in chosen}

    def _flow_frame(self, position: int) -> Tensor:
        """Return a frame (3, h, w) in [0, 1] at the size of the flow."""
        return resize_image(self._frames[position], self._flow_size)[0].clamp(0, 1)

    def _neighbours(self, position: int, min_gap: int) -> Iterator[int]:
        """Yield the nearest frame that clearly differs on either side, as compressed repeats and slow motion do not."""
        index = self.distinct.index(position)
        for side in (self.distinct[:index][::-1][:MAX_GAP], self.distinct[index + 1 :][:MAX_GAP]):
            if side:
                yield next(
                    (other for other in side[min_gap - 1 :] if self._change(position, other) > MIN_FLOW_CHANGE),
                    side[-1],
                )

    def _change(self, first: int, second: int) -> float:
        return float((self._thumbnails[first] - self._thumbnails[second]).abs().max())


def _spread(positions: Sequence[int], count: int) -> list[int]:
    """Return up to `count` evenly spaced positions."""
    return [positions[index] for index in evenly_spaced(len(positions), count)]


def patch_aligned_size(frame: tuple[int, int], short_side: int, patch_size: int) -> tuple[int, int]:
    """Return the input height and width, in whole patches, nearest to a frame's aspect ratio."""
    scale = short_side / min(frame)
    height, width = (max(2, round(side * scale / patch_size)) * patch_size for side in frame)
    return height, width


class NothingMovesError(ValueError):
    """A video has no motion to learn from; the message says why."""


def check_length(count: int) -> None:
    """Raise a NothingMovesError if a video of so many frames has no pair."""
    if count < 2:
        raise NothingMovesError(f"motion segmentation needs at least 2 frames; the video has {count}")
