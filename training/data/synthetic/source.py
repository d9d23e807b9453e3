"""Synthetic scenes as training data: clips for pretraining, and mixtures of several families of scenes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import permutations
from typing import Any

import numpy as np
import torch
from pydantic import Field

from midway_hub.training.configuration.settings import Settings
from midway_hub.training.configuration.text import merged
from midway_hub.training.data.clip import Clip, KnownFlow
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.synthetic.drawing import FIRST_HELD_OUT, Draws
from midway_hub.training.data.synthetic.scenes import WorldPairs, concatenated, render_moments, render_pairs
from midway_hub.training.data.synthetic.settings import WorldSettings
from midway_hub.training.data.synthetic.surfaces import find_photographs
from midway_hub.training.data.transfer import to_device

VERSION = 1  # of the scenes: changed whenever a seed gives another picture


def facts_of(settings: WorldSettings) -> dict[str, Any]:
    """Return what scenes depend on beside their seeds, JSON-able."""
    photographs = [[path.name, path.stat().st_size] for path in find_photographs(settings.textures.photographs)]
    return {"version": VERSION, "settings": settings.model_dump(mode="json"), "photographs": photographs}


class WorldSource:
    """A `ClipSource` of scenes: every visit makes new ones. The frames of longer clips lie between those of a pair.

    Args:
        seed: Each seed gives other scenes.
        length: Visits that count as one pass.
        frames: What a clip is.
        flow: Whether clips come with the flow from each frame to every other.

    Raises:
        ValueError: A length below 1 or a seed below 0.
    """

    def __init__(
        self,
        settings: WorldSettings,
        seed: int = 0,
        length: int = 10_000,
        *,
        frames: Frames = PAIR,
        flow: bool = False,
    ) -> None:
        if length < 1 or seed < 0:
            raise ValueError(f"a source of scenes needs length >= 1 and seed >= 0, got length={length} and seed={seed}")
        self.settings, self.seed, self.length = settings, seed, length
        self.frames = frames
        self._flow = tuple(permutations(range(frames.count), 2)) if flow else ()

    @property
    def seconds(self) -> float:
        """Time from the first frame of a clip to its last."""
        return self.settings.seconds if self.frames.count > 1 else 0.0

    def __len__(self) -> int:
        return self.length

    def seeds(self, index: int, count: int, generator: np.random.Generator) -> list[int]:
        """Return the seeds, none of them held out, of the scenes that `clips` renders, so that a device can do it."""
        if not 0 <= index < self.length:
            raise IndexError(f"index {index} is out of range for {self.length} items")
        drawn = generator.integers(0, 1 << 64, size=count, dtype=np.uint64)
        keyed = [
            np.random.SeedSequence((self.seed, index, int(number))).generate_state(1, np.uint64) for number in drawn
        ]
        return [int(key[0]) % FIRST_HELD_OUT for key in keyed]

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Render scenes and take one clip of each; see `ClipSource`."""
        seeds, length = self.seeds(index, count, generator), self.frames.count
        rendered = render_moments(self.settings, seeds, length, flow=self._flow)
        pictures = rendered.frames.permute(0, 1, 3, 4, 2).contiguous().numpy()
        times = tuple(np.linspace(0, self.seconds, length).tolist())
        return [
            Clip(
                tuple(pictures[row]),
                f"world {seed}",
                tuple(range(length)),
                times,
                {pair: KnownFlow(flow[row].numpy(), seen[row].numpy()) for pair, (flow, seen) in rendered.flow.items()},
            )
            for row, seed in enumerate(seeds)
        ]

    def fingerprint(self) -> dict[str, Any]:
        return {"source": "synthetic world", "seed": self.seed, "length": self.length, **facts_of(self.settings)}


class SceneSet:
    """One scene per seed, rendered on access: what datasets of scenes have in common.

    Args:
        seeds: `held_out_seeds` gives those that no training run sees.
    """

    name = "world"

    def __init__(self, settings: WorldSettings, seeds: Sequence[int]) -> None:
        if not len(seeds):
            raise ValueError("at least one seed is required")
        self.settings, self.seeds = settings, seeds

    def __len__(self) -> int:
        return len(self.seeds)

    def missing(self) -> list[str]:
        return []


class WorldShare(Settings):
    """One family of a mixture."""

    weight: float = Field(1.0, gt=0)
    """Relative sampling weight of this family of scenes."""

    world: dict[str, Any] = Field(default_factory=dict)
    """Overrides of the base settings, e.g. {motion: {displacement: [0.2, 0.5]}}; the frame size cannot be overridden.
    """


@dataclass(frozen=True)
class Mixture:
    """Families of scenes, such as small motions and large ones; a scene's seed alone says which it belongs to."""

    families: tuple[WorldSettings, ...]
    weights: tuple[float, ...]

    @classmethod
    def of(cls, base: WorldSettings, shares: Sequence[WorldShare] = ()) -> Mixture:
        """Apply each share's differences to a base; without shares there is the base alone.

        Raises:
            ValueError: Differences that are not valid settings, or frames of another size.
        """
        if not shares:
            return cls((base,), (1.0,))
        values = base.model_dump(mode="json")
        families = tuple(WorldSettings.model_validate(merged(values, share.world)) for share in shares)
        for family in families:
            if family.size != base.size:
                raise ValueError(f"all scenes of a mixture must have size {base.size}, got {family.size}")
        return cls(families, tuple(share.weight for share in shares))

    def family(self, seeds: Sequence[int]) -> np.ndarray:
        """Return the number of each scene's family."""
        if len(self.families) == 1:
            return np.zeros(len(seeds), dtype=int)
        return Draws(seeds, 1, block=2).which(self.weights)

    def render(self, seeds: Sequence[int], *, device: torch.device | str = "cpu") -> WorldPairs:
        """Render the pairs of scenes, in their order; see `render_pairs`."""
        of = self.family(seeds)
        rows = [np.flatnonzero(of == number) for number in range(len(self.families))]
        parts = [
            render_pairs(family, [seeds[row] for row in its.tolist()], device=device)
            for family, its in zip(self.families, rows, strict=True)
            if len(its)
        ]
        return concatenated(parts).rows(to_device(np.argsort(np.concatenate(rows)), device))
