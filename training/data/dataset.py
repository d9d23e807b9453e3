"""The work of the data loader's workers: read visits, replace unreadable items, and collate micro-batches.

A visit opens one item of a source and yields a sample for each of its clips. A micro-batch leaves a worker as one of
three payloads, depending on how much is left for the training device to do (see `Payload`).
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from midway_hub._utils.transfer import to_device
from midway_hub.training.data.clip import Clip, ClipSource, SampleError
from midway_hub.training.data.flow_provider import FlowAsked
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.sampler import Visit, candidate_items, generator
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.synthetic import WorldSettings, WorldSource, render_moments
from midway_hub.training.data.views import ViewDraw, apply_views, apply_views_batched, draw_views

T = TypeVar("T")
ViewBatch = dict[str, Tensor]
"""Views (B, V, 3, h, w) uint8 by group, together with their geometry and flow if these were requested."""

MAX_LISTED_FILES = 10  # rejected files that an error message names


# Unreadable items


class Rejection(NamedTuple):
    """An item that could not be read. `passing` marks a transient failure, as in `SampleError`."""

    item: int
    file: str
    reason: str
    passing: bool = False


class TooManyRejectedError(RuntimeError):
    """More items are unreadable than `data.max_rejected` allows, so the run would train on a different dataset."""


class Quarantine:
    """Records the files that this process could not read, and stops the run if there are too many.

    A transient failure counts for one pass only. Otherwise short outages would add up and end a long run.

    Args:
        items: Number of items in the source.
        max_rejected: Fraction of them that may be rejected.
    """

    def __init__(self, items: int, max_rejected: float) -> None:
        self._num_items = items
        self._max_rejected = max_rejected
        self._rejections: dict[str, Rejection] = {}  # the first rejection of each file
        self._expiry: dict[int, float] = {}  # by item, the number of passes at which its rejection stops counting

    def add(self, rejections: Iterable[Rejection], passes: float = 0.0) -> None:
        """Record rejected items; `passes` is the number of this process's visits so far, divided by the items.

        Raises:
            TooManyRejectedError: The limit is exceeded. The message lists the files.
        """
        for rejection in rejections:
            self._rejections.setdefault(rejection.file, rejection)
            self._expiry[rejection.item] = passes + 1 if rejection.passing else math.inf

        num_rejected = sum(expiry > passes for expiry in self._expiry.values())
        if exceeds(num_rejected, self._num_items, self._max_rejected):
            raise TooManyRejectedError(
                f"{num_rejected} of {self._num_items} items cannot be read, more than "
                f"data.max_rejected={self._max_rejected:g} allows; raise the limit, or fix or remove them (a run "
                "that has a checkpoint then needs a new directory):\n"
                f"{self.format_files()}"
            )

    def records(self) -> list[dict[str, str]]:
        """Return the `file` and `reason` of each rejected file."""
        return [{"file": rejection.file, "reason": rejection.reason} for rejection in self._rejections.values()]

    def format_files(self) -> str:
        """List the first few rejected files, one per line, followed by the number of the others."""
        lines = [f"  {rejection.file}: {rejection.reason}" for rejection in self._rejections.values()]
        if len(lines) > MAX_LISTED_FILES:
            lines = [*lines[:MAX_LISTED_FILES], f"  ... and {len(lines) - MAX_LISTED_FILES} more"]
        return "\n".join(lines)


def exceeds(rejected: int, items: int, max_rejected: float) -> bool:
    """Return whether `rejected` out of `items` is more than the fraction `max_rejected`."""
    return rejected > max_rejected * items + 1e-9


class FallbackReader:
    """Reads the item of a visit, and falls back on other items (`candidate_items`) if it cannot be read.

    An item that has failed permanently is not opened again, but is still reported each time.
    """

    def __init__(
        self, items: int, seed: int, max_rejected: float, near: Callable[[int], list[int]] | None = None
    ) -> None:
        self._num_items = items
        self._seed = seed
        self._max_rejected = max_rejected
        self._nearby_items = near
        self._permanent_errors: dict[int, SampleError] = {}

    def read(self, visit: Visit, read: Callable[[int, int], T]) -> tuple[T | None, list[Rejection]]:
        """Call `read(item, attempt)` on one candidate after another, until it raises no `SampleError`.

        Returns:
            Its result, and the items that failed before. The result is None if every attempt failed, or if more items
            failed than `max_rejected` allows.
        """
        rejections: dict[int, Rejection] = {}
        candidates = candidate_items(
            visit.item, self._num_items, seed=self._seed, number=visit.number, near=self._nearby_items
        )
        for attempt, item in enumerate(candidates):
            try:
                if item in self._permanent_errors:
                    raise self._permanent_errors[item]
                return read(item, attempt), [*rejections.values()]
            except SampleError as error:
                if error.always:
                    self._permanent_errors[item] = error.with_traceback(None)
                rejections[item] = Rejection(item=item, file=error.file, reason=error.reason, passing=error.passing)
                if exceeds(len(rejections), self._num_items, self._max_rejected):
                    break
        return None, [*rejections.values()]


class TransientErrorLog:
    """Records transient read errors by visit and attempt, so that a resumed run skips the same items.

    Without it, a server that has recovered in the meantime would change the samples of a repeated step.

    Args:
        file: A JSON Lines file, to which several processes may append. If None, nothing is recorded.
    """

    def __init__(self, file: Path | None = None) -> None:
        self._file = file
        self._errors: dict[tuple[int, int], SampleError] = {}

    def load(self) -> None:
        """Read the errors that all processes have recorded so far."""
        if self._file is None or not self._file.exists():
            return
        for line in self._file.read_text(encoding="utf-8").splitlines():
            with suppress(ValueError):  # a line cut off by a killed process, whose visit was never trained on
                visit, attempt, name, reason = json.loads(line)
                self._errors[visit, attempt] = SampleError(name, reason, passing=True)

    @contextmanager
    def replay_or_record(self, visit: int, attempt: int) -> Iterator[None]:
        """Raise the error recorded for this attempt, if any. Otherwise run the block, and record a transient error."""
        recorded = self._errors.get((visit, attempt))
        if recorded is not None:
            raise recorded.with_traceback(None)

        try:
            yield
        except SampleError as error:
            if error.passing and self._file is not None:
                self._file.parent.mkdir(parents=True, exist_ok=True)
                with self._file.open("a", encoding="utf-8") as file:
                    file.write(json.dumps([visit, attempt, error.file, error.reason]) + "\n")
            raise


# Datasets of visits


class VisitResult(NamedTuple):
    """The samples of one visit.

    Attributes:
        samples: One per clip; None if no item could be read.
        clips: For each clip, (name, *frame indices, duration in seconds).
        rejections: The items that were tried and failed.
    """

    samples: list[Any] | None
    clips: list[tuple[Any, ...]]
    rejections: list[Rejection]


class VisitDataset(Dataset[VisitResult]):
    """Maps a `Visit` to its samples. They depend only on the visit, not on what was read before.

    With `data.augment=cpu`, a sample is a dict of finished views. With `device`, it is a clip and its `ViewDraw`, from
    which the training device makes the views.
    """

    def __init__(
        self,
        source: ClipSource,
        *,
        needs: Needs,
        seed: int,
        clips_per_visit: int,
        data: DataSettings,
        flow: FlowAsked | None = None,
        near: Callable[[int], list[int]] | None = None,
        misses: TransientErrorLog | None = None,
    ) -> None:
        self._source = source
        self._needs = needs
        self._flow = flow
        self._error_log = misses or TransientErrorLog()
        self._seed = seed
        self._clips_per_visit = clips_per_visit
        self._augment_on_cpu = data.augment == "cpu"
        self._reader = FallbackReader(len(source), seed, data.max_rejected, near)

    def __getitem__(self, visit: Visit) -> VisitResult:
        def read(item: int, attempt: int) -> tuple[list[Clip], list[Any]]:
            with self._error_log.replay_or_record(visit.number, attempt):
                rng = generator(self._seed, "frames", visit.drawn_by, attempt)
                clips = self._source.clips(item, self._clips_per_visit, rng)
            first_sample = visit.drawn_by * self._clips_per_visit
            return clips, [self._make_sample(clip, number) for number, clip in enumerate(clips, first_sample)]

        result, rejections = self._reader.read(visit, read)
        if result is None:
            return VisitResult(samples=None, clips=[], rejections=rejections)

        clips, samples = result
        descriptions = [(clip.name, *clip.frames, clip.seconds) for clip in clips]
        return VisitResult(samples=samples, clips=descriptions, rejections=rejections)

    def _make_sample(self, clip: Clip, sample_number: int) -> Any:
        """Draw the augmentation of a clip, and apply it unless that is left to the device."""
        height, width = clip.first.shape[:2]
        if min(height, width) < 2:
            raise SampleError(clip.name, f"its frames are {width}x{height} pixels, too small to crop", always=True)
        draw = draw_views(self._needs, (height, width), generator(self._seed, "views", sample_number))

        # The device makes the views; only flow that is part of the data is loaded here
        if not self._augment_on_cpu and not clip.features:
            if self._flow is not None and self._flow.comes_with_data:
                clip = self._flow.with_flow(clip)
            return clip, draw

        views = apply_views(clip, draw)
        if self._flow is not None:
            views |= self._flow.of_clip(clip, draw)
        return views


class SceneSeedDataset(Dataset[VisitResult]):
    """Maps a `Visit` to the seeds of the scenes that `WorldSource.clips` would render, for the device to render."""

    def __init__(self, source: WorldSource, *, needs: Needs, seed: int, clips_per_visit: int) -> None:
        self._source = source
        self._needs = needs
        self._seed = seed
        self._clips_per_visit = clips_per_visit

    def __getitem__(self, visit: Visit) -> VisitResult:
        rng = generator(self._seed, "frames", visit.drawn_by, 0)
        seeds = self._source.seeds(visit.item, self._clips_per_visit, rng)
        settings = self._source.settings
        num_frames = self._needs.frames.count

        samples = []
        for sample_number, seed in enumerate(seeds, visit.drawn_by * self._clips_per_visit):
            draw = draw_views(self._needs, settings.size, generator(self._seed, "views", sample_number))
            samples.append(SceneSeed(settings=settings, seed=seed, draw=draw, frames=num_frames))

        descriptions = [(f"world {seed}", *range(num_frames), self._source.seconds) for seed in seeds]
        return VisitResult(samples=samples, clips=descriptions, rejections=[])


def collate_visits(visited: Sequence[VisitResult]) -> dict[str, Any]:
    """Collate visits into a micro-batch: `payload` (None if a visit has no samples), `clips` and `rejected`."""
    samples = [sample for visit in visited for sample in visit.samples or ()]
    payload: Payload | None
    if any(visit.samples is None for visit in visited):
        payload = None
    elif isinstance(samples[0], SceneSeed):
        payload = UnrenderedScenes(samples)
    elif isinstance(samples[0], dict):
        payload = FinishedViews({name: torch.stack([sample[name] for sample in samples]) for name in samples[0]})
    else:
        payload = RawFrames.from_samples(samples)
    return {
        "payload": payload,
        "clips": [clip for visit in visited for clip in visit.clips],
        "rejected": [rejection for visit in visited for rejection in visit.rejections],
    }


# Payloads. They are named tuples, so that the DataLoader can pin their tensors.


class FinishedViews(NamedTuple):
    """Views that a worker has already made."""

    views: ViewBatch

    def views_on(self, device: torch.device, flow: FlowAsked | None = None) -> ViewBatch:
        """Copy the views to `device`. They already include their flow."""
        return {group: views.to(device, non_blocking=True) for group, views in self.views.items()}


class SameSizeClips(NamedTuple):
    """The n clips of a micro-batch that have the same frame size."""

    places: list[int]  # their indices in the micro-batch
    frames: Tensor  # (n, T, H, W, 3) uint8
    draws: list[ViewDraw]
    clips: list[Clip]  # with `pictures` removed


class RawFrames(NamedTuple):
    """Uncropped frames and their augmentation parameters, grouped by frame size."""

    parts: list[SameSizeClips]

    @classmethod
    def from_samples(cls, samples: Sequence[tuple[Clip, ViewDraw]]) -> RawFrames:
        """Group the clips of a micro-batch by frame size, and stack the frames of each group."""
        indices_by_shape: dict[tuple[int, ...], list[int]] = {}
        for index, (clip, _) in enumerate(samples):
            indices_by_shape.setdefault(clip.first.shape, []).append(index)

        parts = []
        for indices in indices_by_shape.values():
            clips, draws = zip(*(samples[index] for index in indices), strict=True)
            part = SameSizeClips(
                places=indices,
                frames=torch.from_numpy(np.stack([clip.pictures for clip in clips])),
                draws=[*draws],
                clips=[replace(clip, pictures=()) for clip in clips],
            )
            parts.append(part)
        return cls(parts)

    def views_on(self, device: torch.device, flow: FlowAsked | None = None) -> ViewBatch:
        """Make the views and the requested flow on `device`."""
        part_views = []
        for part in self.parts:
            frames = part.frames.to(device, non_blocking=True).permute(0, 1, 4, 2, 3)
            views = apply_views_batched(frames, part.draws)
            if flow is not None:
                views |= flow.of_batch(frames, part.draws, part.clips)
            part_views.append(views)
        if len(part_views) == 1:
            return part_views[0]

        # Restore the order of the micro-batch
        order = torch.tensor([index for part in self.parts for index in part.places]).argsort()
        order = to_device(order, device)
        return {name: torch.cat([views[name] for views in part_views])[order] for name in part_views[0]}


class SceneSeed(NamedTuple):
    """A synthetic scene that has not been rendered yet, and the augmentation parameters of its views."""

    settings: WorldSettings
    seed: int
    draw: ViewDraw
    frames: int = 2


class UnrenderedScenes(NamedTuple):
    """Synthetic scenes that are both rendered and augmented on the training device."""

    worlds: list[SceneSeed]

    def views_on(self, device: torch.device, flow: FlowAsked | None = None) -> ViewBatch:
        """Render the scenes on `device`, and make their views and the requested flow."""
        seeds = [scene.seed for scene in self.worlds]
        draws = [scene.draw for scene in self.worlds]
        flow_pairs = () if flow is None else flow.pairs
        rendered = render_moments(self.worlds[0].settings, seeds, self.worlds[0].frames, flow=flow_pairs, device=device)

        views = apply_views_batched(rendered.frames, draws)
        if flow is not None:
            views |= flow.of_known(rendered.flow, draws)
        return views


Payload = FinishedViews | RawFrames | UnrenderedScenes
"""The data of a micro-batch as it leaves a worker. `views_on(device, flow)` turns it into a `ViewBatch`."""
