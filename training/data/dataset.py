"""Visits and what they give: clips with their views, or why an item cannot be read; joined to micro-batches.

A micro-batch leaves a reading process in one of three forms (`Payload`): `views_on` returns the views of each by group,
(B, V, 3, h, w) uint8 on the device, what goes with them, and the flow asked for.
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

from midway_hub.training.data.clip import Clip, ClipSource, SampleError
from midway_hub.training.data.flow_provider import FlowAsked
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.sampler import Visit, generator, turns
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.synthetic import WorldSettings, WorldSource, render_moments
from midway_hub.training.data.transfer import to_device
from midway_hub.training.data.views import ViewDraw, apply_views, apply_views_batched, draw_views

T = TypeVar("T")
Views = dict[str, Tensor]
LISTED = 10


# Items that cannot be read


class Rejection(NamedTuple):
    """An item that could not be read; `passing` as of `SampleError`."""

    item: int
    file: str
    reason: str
    passing: bool = False


class TooManyRejectedError(RuntimeError):
    """More of the data is unreadable than `data.max_rejected` allows: the rest would be another dataset."""


class Quarantine:
    """Collects what this process could not read, each file once, and stops the run above a share of the items.

    What was unreachable counts for one pass: else shards that have long been back would end a long run.
    """

    def __init__(self, items: int, max_rejected: float) -> None:
        self._items, self._max_rejected = items, max_rejected
        self._rejected: dict[str, Rejection] = {}
        self._until: dict[int, float] = {}

    def add(self, rejections: Iterable[Rejection], passes: float = 0.0) -> None:
        """Add items that were rejected after so many passes; a TooManyRejectedError lists them if they are too many."""
        for rejection in rejections:
            self._rejected.setdefault(rejection.file, rejection)
            self._until[rejection.item] = passes + 1 if rejection.passing else math.inf
        rejected = sum(until > passes for until in self._until.values())
        if exceeds(rejected, self._items, self._max_rejected):
            raise TooManyRejectedError(
                f"{rejected} of {self._items} items cannot be read, more than "
                f"data.max_rejected={self._max_rejected:g} allows; fix or remove them, or raise the limit:\n"
                f"{self.listed()}"
            )

    def records(self) -> list[dict[str, str]]:
        """Return `file` and `reason` of each rejected file."""
        return [{"file": rejection.file, "reason": rejection.reason} for rejection in self._rejected.values()]

    def listed(self) -> str:
        """Return the first rejected files, a line each, and how many more there are."""
        lines = [f"  {rejection.file}: {rejection.reason}" for rejection in self._rejected.values()]
        return "\n".join(lines[:LISTED] + [f"  ... and {len(lines) - LISTED} more"] * (len(lines) > LISTED))


def exceeds(rejected: int, items: int, max_rejected: float) -> bool:
    """Return whether so many rejected items are more than the share allowed."""
    return rejected > max_rejected * items + 1e-9


class Turns:
    """Reads a visit's item, or those that replace it (`turns`); what is known to be unreadable is not opened again."""

    def __init__(
        self, items: int, seed: int, max_rejected: float, near: Callable[[int], list[int]] | None = None
    ) -> None:
        self._items, self._seed, self._max_rejected, self._near = items, seed, max_rejected, near
        self._unreadable: dict[int, SampleError] = {}

    def take(self, visit: Visit, read: Callable[[int, int], T]) -> tuple[T | None, list[Rejection]]:
        """Return what `read` gives of an item and the number of the attempt, and which items were tried in vain."""
        rejections: dict[int, Rejection] = {}
        order = turns(visit.item, self._items, seed=self._seed, number=visit.number, near=self._near)
        for attempt, item in enumerate(order):
            try:
                if item in self._unreadable:
                    raise self._unreadable[item]
                return read(item, attempt), [*rejections.values()]
            except SampleError as error:
                if error.always:
                    self._unreadable[item] = error.with_traceback(None)
                rejections[item] = Rejection(item, error.file, error.reason, error.passing)
                if exceeds(len(rejections), self._items, self._max_rejected):
                    break
        return None, [*rejections.values()]


class Misses:
    """Errors that may pass, by visit and attempt, recorded in a file so that a resumed run skips the same items.

    A server that is back by then would otherwise change the samples of a step that is taken again. Several processes
    may write the file; without one nothing is recorded.
    """

    def __init__(self, file: Path | None = None) -> None:
        self._file = file
        self._known: dict[tuple[int, int], SampleError] = {}

    def load(self) -> None:
        """Read what all processes have written so far."""
        if self._file is None or not self._file.exists():
            return
        for line in self._file.read_text(encoding="utf-8").splitlines():
            with suppress(ValueError):  # the last line of a process that was killed: nothing came of that visit
                visit, attempt, name, reason = json.loads(line)
                self._known[visit, attempt] = SampleError(name, reason, passing=True)

    @contextmanager
    def again(self, visit: int, attempt: int) -> Iterator[None]:
        """Raise the recorded error of an attempt instead of running the block, or record a new one that may pass."""
        if (before := self._known.get((visit, attempt))) is not None:
            raise before.with_traceback(None)
        try:
            yield
        except SampleError as error:
            if error.passing and self._file is not None:
                self._file.parent.mkdir(parents=True, exist_ok=True)
                with self._file.open("a", encoding="utf-8") as file:
                    file.write(json.dumps([visit, attempt, error.file, error.reason]) + "\n")
            raise


# Visits


class Visited(NamedTuple):
    """The result of a visit: a sample per clip, or None if no item could be read, and the items tried in vain.

    Clips are described by (name, *frames, seconds from the first to the last).
    """

    samples: list[Any] | None
    clips: list[tuple[Any, ...]]
    rejections: list[Rejection]


class VisitDataset(Dataset[Visited]):
    """Maps a `Visit` to its samples, which depend on the visit alone, not on what was read before.

    `data.augment` says whether views are made here, or frames and draws handed on to the device.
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
        misses: Misses | None = None,
    ) -> None:
        self._source, self._needs, self._flow, self._misses = source, needs, flow, misses or Misses()
        self._seed, self._count, self._makes = seed, clips_per_visit, data.augment == "cpu"
        self._turns = Turns(len(source), seed, data.max_rejected, near)

    def __getitem__(self, visit: Visit) -> Visited:
        def read(item: int, attempt: int) -> tuple[list[Clip], list[Any]]:
            with self._misses.again(visit.number, attempt):
                drawn = generator(self._seed, "frames", visit.drawn_by, attempt)
                clips = self._source.clips(item, self._count, drawn)
            return clips, [
                self._sample(clip, number) for number, clip in enumerate(clips, visit.drawn_by * self._count)
            ]

        found, rejections = self._turns.take(visit, read)
        if found is None:
            return Visited(None, [], rejections)
        return Visited(found[1], [(clip.name, *clip.frames, clip.seconds) for clip in found[0]], rejections)

    def _sample(self, clip: Clip, number: int) -> Any:
        height, width = clip.first.shape[:2]
        if min(height, width) < 2:
            raise SampleError(clip.name, f"its frames are {width}x{height} pixels, too small to crop", always=True)
        draw = draw_views(self._needs, (height, width), generator(self._seed, "views", number))
        if not self._makes and not clip.features:
            return self._flow.with_flow(clip) if self._flow is not None and self._flow.comes_with_data else clip, draw
        return apply_views(clip, draw) | (self._flow.of_clip(clip, draw) if self._flow is not None else {})


class WorldDataset(Dataset[Visited]):
    """Maps a `Visit` to the seeds of synthetic scenes that the device renders, those of `WorldSource.clips`."""

    def __init__(self, source: WorldSource, *, needs: Needs, seed: int, clips_per_visit: int) -> None:
        self._source, self._needs, self._seed, self._count = source, needs, seed, clips_per_visit

    def __getitem__(self, visit: Visit) -> Visited:
        seeds = self._source.seeds(visit.item, self._count, generator(self._seed, "frames", visit.drawn_by, 0))
        settings, frames = self._source.settings, self._needs.frames.count
        samples = []
        for number, seed in enumerate(seeds, visit.drawn_by * self._count):
            draw = draw_views(self._needs, settings.size, generator(self._seed, "views", number))
            samples.append(WorldSeed(settings, seed, draw, frames))
        return Visited(samples, [(f"world {seed}", *range(frames), self._source.seconds) for seed in seeds], [])


def join(visited: Sequence[Visited]) -> dict[str, Any]:
    """Collate visits to a micro-batch: `payload` (None if a visit gave nothing), `clips` and `rejected`."""
    samples = [sample for visit in visited for sample in visit.samples or ()]
    payload: Payload | None = None
    if any(visit.samples is None for visit in visited):
        pass
    elif isinstance(samples[0], WorldSeed):
        payload = UnmadeWorlds(samples)
    elif isinstance(samples[0], dict):
        payload = MadeViews({name: torch.stack([sample[name] for sample in samples]) for name in samples[0]})
    else:
        payload = RawFrames.of(samples)
    return {
        "payload": payload,
        "clips": [clip for visit in visited for clip in visit.clips],
        "rejected": [rejection for visit in visited for rejection in visit.rejections],
    }


# Payloads: tuples, of which the loader pins the tensors


class MadeViews(NamedTuple):
    """Views made by the reading process: (B, V, 3, h, w) uint8 by group, and what goes with them."""

    views: Views

    def views_on(self, device: torch.device, flow: FlowAsked | None = None) -> Views:
        return {group: views.to(device, non_blocking=True) for group, views in self.views.items()}


class SameSizeClips(NamedTuple):
    """Clips whose frames have one size: their n positions in the micro-batch, and (n, T, H, W, 3) uint8 frames."""

    places: list[int]
    frames: Tensor
    draws: list[ViewDraw]
    clips: list[Clip]  # without their frames


class RawFrames(NamedTuple):
    """Whole frames and the draws of their views, which the device makes; one part per frame size."""

    parts: list[SameSizeClips]

    @classmethod
    def of(cls, samples: Sequence[tuple[Clip, ViewDraw]]) -> RawFrames:
        """Group B clips by the size of their frames."""
        places: dict[tuple[int, ...], list[int]] = {}
        for place, (clip, _) in enumerate(samples):
            places.setdefault(clip.first.shape, []).append(place)
        parts = []
        for chosen in places.values():
            clips, draws = zip(*(samples[place] for place in chosen), strict=True)
            frames = torch.from_numpy(np.stack([clip.pictures for clip in clips]))
            parts.append(SameSizeClips(chosen, frames, [*draws], [replace(clip, pictures=()) for clip in clips]))
        return cls(parts)

    def views_on(self, device: torch.device, flow: FlowAsked | None = None) -> Views:
        made = []
        for part in self.parts:
            frames = part.frames.to(device, non_blocking=True).permute(0, 1, 4, 2, 3)
            views = apply_views_batched(frames, part.draws)
            made.append(views | (flow.of_batch(frames, part.draws, part.clips) if flow is not None else {}))
        if len(made) == 1:
            return made[0]
        order = torch.tensor([place for part in self.parts for place in part.places]).argsort()
        order = to_device(order, device)
        return {name: torch.cat([views[name] for views in made])[order] for name in made[0]}


class WorldSeed(NamedTuple):
    """A synthetic scene that is yet to be rendered, and what was drawn for its views."""

    settings: WorldSettings
    seed: int
    draw: ViewDraw
    frames: int = 2


class UnmadeWorlds(NamedTuple):
    """Synthetic scenes that the device renders, of which it makes the views."""

    worlds: list[WorldSeed]

    def views_on(self, device: torch.device, flow: FlowAsked | None = None) -> Views:
        seeds, draws = [world.seed for world in self.worlds], [world.draw for world in self.worlds]
        wanted = () if flow is None else flow.pairs
        rendered = render_moments(self.worlds[0].settings, seeds, self.worlds[0].frames, flow=wanted, device=device)
        views = apply_views_batched(rendered.frames, draws)
        return views | (flow.of_known(rendered.flow, draws) if flow is not None else {})


Payload = MadeViews | RawFrames | UnmadeWorlds
