"""An index of windows of videos, stored in one memory-mapped table."""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, get_args

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.files.atomic import IS_WINDOWS
from midway_hub._utils.files.json import damaged, load_json
from midway_hub._utils.files.shared_paths import located
from midway_hub.inference.core.array_files import read_metadata
from midway_hub.inference.core.stored_models import located_model
from midway_hub.inference.retrieval.descriptors import Described
from midway_hub.media.sources import StrPath

STILL = 0.006
"""Strength of motion below which a window counts as still, tuned with `midway_pico`: noise and flicker give less, a few
percent of moving pixels more."""

By = Literal["motion", "looks", "both"]
SEARCH_MODES: tuple[By, ...] = get_args(By)
OVERSAMPLING = 8  # windows that a search considers at first for each result, since many of them overlap
RECORD = "index.json"
TABLE = "windows.safetensors"
PARTS = "videos"  # the folder with one file per video
COLUMNS = ("video", "seconds", "strength", "motion", "looks", "motion_axes", "looks_axes", "looks_centre")
OPTIONAL_COLUMNS = frozenset({"motion_rest", "looks_rest"})
REMEDY = "delete it and run `midway-hub index` again; finished videos are not processed twice"


@dataclass(frozen=True)
class Moment:
    """A window of a video."""

    video: str  # its path
    start: float  # in seconds
    end: float  # in seconds
    score: float  # cosine similarity to the query


@dataclass(frozen=True)
class MomentIndex:
    """W windows of videos."""

    videos: tuple[str, ...]  # paths of the videos
    video: Tensor  # (W,) int64, index of each window's video
    seconds: Tensor  # (W, 2) float64, start and end
    strength: Tensor  # (W,) of the motion, as in `Described`
    motion: Tensor  # (W, A), or (W, 2·A) of both halves: along `motion_axes`, of norm 1, or zero where nothing moves
    looks: Tensor  # (W, C), CLS tokens relative to `looks_centre`, along `looks_axes`, of norm 1
    motion_axes: Tensor  # (K, A)
    looks_axes: Tensor  # (D, C)
    looks_centre: Tensor  # (D,)
    metadata: Mapping[str, Any]  # the model and the options that it was built with
    # Few windows span few axes. These are the `residual_weight` of `project`, under their names in the table.
    motion_rest: Tensor | float = 0.0
    looks_rest: Tensor | float = 0.0

    def __len__(self) -> int:
        return len(self.video)

    @property
    def stretched(self) -> bool:
        """Whether each clip's range of values was stretched."""
        return bool(self.metadata["request"].get("stretch"))

    @classmethod
    def open(cls, folder: StrPath) -> MomentIndex:
        """Open the index that `midway-hub index` built in a folder. Its table is memory-mapped, except on Windows.

        Raises:
            FileNotFoundError: The folder has no finished index.
            ValueError: The table is damaged.
        """
        from safetensors import safe_open

        path = Path(folder) / TABLE
        if not path.exists():
            problem = "no finished index" if (Path(folder) / RECORD).exists() else "no index"
            raise FileNotFoundError(
                f"there is {problem} in {folder}; build it with `midway-hub index VIDEOS -o {shlex.quote(str(folder))}`"
            )
        try:
            metadata = {name: load_json(text) for name, text in read_metadata(path).items()}
            videos = tuple(located(video, Path(folder)) for video in metadata.pop("videos"))
            metadata["model"] = located_model(metadata["model"], Path(folder))
            with safe_open(path, framework="pt") as file:
                tensors = {name: file.get_tensor(name) for name in COLUMNS}
                tensors |= {name: file.get_tensor(name) for name in OPTIONAL_COLUMNS.intersection(file.keys())}
            if IS_WINDOWS:  # a mapped table could not be extended
                tensors = {name: tensor.clone() for name, tensor in tensors.items()}
        except (ValueError, KeyError) as error:
            raise damaged(path, str(error), REMEDY) from None
        return cls(videos=videos, metadata=metadata, **tensors)

    def scores(self, query: Described, by: By) -> Tensor:
        """Return the cosine similarity (W,) of every window in motion, appearance, or the mean of both."""
        if by not in SEARCH_MODES:
            raise ValueError(f"by must be one of {', '.join(SEARCH_MODES)}, got {by!r}")
        if by != "looks":
            if not self.strength.any():
                # Without dynamics, a window's motion is a single zero.
                cause = "its model has no dynamics" if len(self.motion_axes) == 1 else "nothing moves in its videos"
                raise ValueError(
                    f"this index has no motion embeddings because {cause}; use --by appearance (by='looks' in Python)"
                )
            if query.strength < STILL:
                raise ValueError(
                    "nothing moves in the query clip at that time; choose another time, or use --by appearance "
                    "(by='looks' in Python)"
                )
            query_motion = query.indexed_motion("descriptor" in self.metadata.get("request", {}))
            motion = self.motion @ project(query_motion.float(), self.motion_axes, self.motion_rest)
            if by == "motion":
                return motion
        looks = self.looks @ project_appearance(query.looks, self.looks_centre, self.looks_axes, self.looks_rest)
        return looks if by == "looks" else (motion + looks) / 2

    def nearest(
        self, query: Described, *, by: By = "motion", count: int = 10, without: tuple[str, float, float] | None = None
    ) -> list[Moment]:
        """Return the most similar moments, the best first; of overlapping windows only the best.

        Args:
            by: `"motion"`, `"looks"` or `"both"`.
            without: A video, start and end in seconds to exclude.
        """
        if count < 1:
            raise ValueError(f"count must be at least 1, got {count}")
        scores = self.scores(query, by)

        # Sorting all windows would be slow, so take the best few, and more if too many of them overlap.
        num_candidates = OVERSAMPLING * count
        while True:
            best = scores.topk(min(num_candidates, len(self)))
            moments = []
            taken = [] if without is None else [without]
            for row, score in zip(best.indices.tolist(), best.values.tolist(), strict=True):
                video = self.videos[int(self.video[row])]
                start, end = self.seconds[row].tolist()
                if not any(other == video and start < until and since < end for other, since, until in taken):
                    taken.append((video, start, end))
                    moments.append(Moment(video, start, end, score))
            if len(moments) >= count or num_candidates >= len(self):
                return moments[:count]
            num_candidates *= OVERSAMPLING


def project_appearance(looks: Tensor, centre: Tensor, axes: Tensor, residual_weight: Tensor | float = 0.0) -> Tensor:
    """Project the appearance of windows (..., D) onto the index's axes, (..., C); see `project`."""
    return project((looks.float() - centre)[..., None, :], axes, residual_weight)


def project(parts: Tensor, axes: Tensor, residual_weight: Tensor | float = 0.0) -> Tensor:
    """Project float32 vectors (..., P, D) onto orthogonal axes (D, A), and join them to (..., P·A).

    The result has norm 1 together with the residual outside the axes, which is multiplied by `residual_weight`.
    """
    inside = (parts @ axes).flatten(-2)
    if not residual_weight:
        return F.normalize(inside, dim=-1)
    directions = F.normalize(axes, dim=0)
    residual = (parts - parts @ directions @ directions.T).flatten(-2)
    return F.normalize(torch.cat([inside, residual_weight * residual], dim=-1), dim=-1)[..., : inside.shape[-1]]
