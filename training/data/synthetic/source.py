"""Synthetic scenes as training data: clips for pretraining, and mixtures of several families of scenes."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import permutations
from pathlib import Path
from typing import Any

import numpy as np
import torch
from pydantic import Field

from midway_hub._utils.transfer import to_device
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.configuration.text import merged
from midway_hub.training.data.clip import Clip, KnownFlow
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.synthetic.drawing import FIRST_HELD_OUT, Draws
from midway_hub.training.data.synthetic.scenes import WorldPairs, concatenate_batches, render_moments, render_pairs
from midway_hub.training.data.synthetic.settings import WorldSettings
from midway_hub.training.data.synthetic.surfaces import find_photographs

VERSION = 1  # increase it whenever a change makes a seed render different images


def facts_of(settings: WorldSettings) -> dict[str, Any]:
    """Return everything besides the seeds that determines the scenes, as a JSON-serialisable dict."""
    photographs = [[path.name, path.stat().st_size] for path in find_photographs(settings.textures.photographs)]
    return {"version": VERSION, "settings": settings.model_dump(mode="json"), "photographs": photographs}


class WorldSource:
    """A `ClipSource` that renders new scenes on every access.

    Clips of more than two frames span the same time as a pair, with the additional frames in between.

    Args:
        seed: Different seeds give different scenes.
        length: Number of items in one pass over the source.
        frames: Specifies the number of frames per clip.
        flow: Whether clips include the flow from each frame to every other.

    Raises:
        ValueError: `length` is less than 1, or `seed` is negative.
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
        self.settings = settings
        self.seed = seed
        self.length = length
        self.frames = frames
        self._flow_pairs = tuple(permutations(range(frames.count), 2)) if flow else ()

    @property
    def seconds(self) -> float:
        """Time from the first frame of a clip to its last."""
        return self.settings.seconds if self.frames.count > 1 else 0.0

    def __len__(self) -> int:
        return self.length

    def seeds(self, index: int, count: int, generator: np.random.Generator) -> list[int]:
        """Return the seeds of the scenes that `clips` would render, so that they can be rendered on a device instead.

        None of them is a held-out seed.

        Raises:
            IndexError: `index` is out of range.
        """
        if not 0 <= index < self.length:
            raise IndexError(f"index {index} is out of range for {self.length} items")
        entropy = generator.integers(0, 1 << 64, size=count, dtype=np.uint64)
        states = [
            np.random.SeedSequence((self.seed, index, int(number))).generate_state(1, np.uint64) for number in entropy
        ]
        return [int(state[0]) % FIRST_HELD_OUT for state in states]

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Render one clip of each of `count` new scenes; see `ClipSource`."""
        seeds = self.seeds(index, count, generator)
        num_frames = self.frames.count
        rendered = render_moments(self.settings, seeds, num_frames, flow=self._flow_pairs)
        images = rendered.frames.permute(0, 1, 3, 4, 2).contiguous().numpy()
        times = tuple(np.linspace(0, self.seconds, num_frames).tolist())

        clips = []
        for row, seed in enumerate(seeds):
            known_flow = {
                pair: KnownFlow(flow[row].numpy(), visible[row].numpy())
                for pair, (flow, visible) in rendered.flow.items()
            }
            clips.append(Clip(tuple(images[row]), f"world {seed}", tuple(range(num_frames)), times, known_flow))
        return clips

    def fingerprint(self) -> dict[str, Any]:
        return {"source": "synthetic world", "seed": self.seed, "length": self.length, **facts_of(self.settings)}


class SceneSet:
    """Base class of datasets that have one scene per seed and render it on access.

    Args:
        seeds: Use `held_out_seeds` for scenes that training never sees.

    Raises:
        ValueError: `seeds` is empty.
    """

    name = "world"

    def __init__(self, settings: WorldSettings, seeds: Sequence[int]) -> None:
        if not len(seeds):
            raise ValueError("at least one seed is required")
        self.settings = settings
        self.seeds = seeds

    def __len__(self) -> int:
        return len(self.seeds)

    @cached_property
    def _photographs(self) -> list[Path]:
        return find_photographs(self.settings.textures.photographs)

    def item_files(self, index: int) -> list[Path]:
        """Return the photographs that any item may show."""
        return self._photographs

    def missing(self) -> list[str]:
        return []


class WorldShare(Settings):
    """One family of scenes in a mixture."""

    weight: float = Field(1.0, gt=0)
    """Relative sampling weight of this family of scenes."""

    world: dict[str, Any] = Field(default_factory=dict)
    """Overrides of the base settings, e.g. {motion: {displacement: [0.2, 0.5]}}; the frame size cannot be overridden.
    """


@dataclass(frozen=True)
class Mixture:
    """Weighted families of scenes, such as small and large motions. A scene's seed alone determines its family."""

    families: tuple[WorldSettings, ...]
    weights: tuple[float, ...]

    @classmethod
    def of(cls, base: WorldSettings, shares: Sequence[WorldShare] = ()) -> Mixture:
        """Build one family per share by applying its overrides to `base`; without shares, `base` is the only family.

        Raises:
            ValueError: The overrides are invalid or change the frame size.
        """
        if not shares:
            return cls(families=(base,), weights=(1.0,))
        base_values = base.model_dump(mode="json")
        families = tuple(WorldSettings.model_validate(merged(base_values, share.world)) for share in shares)
        for family in families:
            if family.size != base.size:
                raise ValueError(f"all scenes of a mixture must have size {base.size}, got {family.size}")
        return cls(families=families, weights=tuple(share.weight for share in shares))

    def family(self, seeds: Sequence[int]) -> np.ndarray:
        """Return the index (B,) of each scene's family."""
        if len(self.families) == 1:
            return np.zeros(len(seeds), dtype=int)
        return Draws(seeds, 1, block=2).choice(self.weights)

    def render(self, seeds: Sequence[int], *, device: torch.device | str = "cpu") -> WorldPairs:
        """Render one pair per seed with the settings of its family; see `render_pairs`."""
        # Render the scenes of each family together
        family_index = self.family(seeds)
        rows_by_family = [np.flatnonzero(family_index == index) for index in range(len(self.families))]
        batches = [
            render_pairs(family, [seeds[row] for row in rows.tolist()], device=device)
            for family, rows in zip(self.families, rows_by_family, strict=True)
            if len(rows)
        ]

        # Restore the order of `seeds`
        return concatenate_batches(batches).rows(to_device(np.argsort(np.concatenate(rows_by_family)), device))
