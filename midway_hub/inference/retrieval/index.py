"""An index of windows of videos, stored in one memory-mapped table."""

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
WAYS: tuple[By, ...] = get_args(By)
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
    about: Mapping[str, Any]  # how it was made
    # Few windows span few axes. A query's part outside them counts towards its norm, multiplied by these factors.
    motion_rest: Tensor | float = 0.0
    looks_rest: Tensor | float = 0.0

    def __len__(self) -> int:
        return len(self.video)

    @property
    def stretched(self) -> bool:
        """Whether each clip's range of values was stretched."""
        return bool(self.about["request"].get("stretch"))

    @classmethod
    def open(cls, folder: StrPath) -> MomentIndex:
        from safetensors import safe_open

        path = Path(folder) / TABLE
        if not path.exists():
            begun = "no finished index" if (Path(folder) / RECORD).exists() else "no index"
            raise FileNotFoundError(
                f"there is {begun} in {folder}; build it with `midway-hub index VIDEOS -o {folder}`"
            )
        try:
            about = {name: load_json(text) for name, text in read_metadata(path).items()}
            videos = tuple(located(video, Path(folder)) for video in about.pop("videos"))
            about["model"] = located_model(about["model"], Path(folder))
            with safe_open(path, framework="pt") as file:
                tensors = {name: file.get_tensor(name) for name in COLUMNS}
                tensors |= {name: file.get_tensor(name) for name in OPTIONAL_COLUMNS.intersection(file.keys())}
            if IS_WINDOWS:  # a mapped table could not be extended
                tensors = {name: tensor.clone() for name, tensor in tensors.items()}
        except (ValueError, KeyError) as error:
            raise damaged(path, str(error), REMEDY) from None
        return cls(videos=videos, about=about, **tensors)

    def scores(self, wanted: Described, by: By) -> Tensor:
        """Return the cosine similarity (W,) of every window in motion, appearance, or the mean of both."""
        if by not in WAYS:
            raise ValueError(f"by must be one of {', '.join(WAYS)}, got {by!r}")
        if by != "looks":
            if not self.strength.any():
                # Without dynamics, a window's motion is a single zero.
                cause = "its model has no dynamics" if len(self.motion_axes) == 1 else "nothing moves in its videos"
                raise ValueError(
                    f"this index has no motion embeddings because {cause}; use --by appearance (by='looks' in Python)"
                )
            if wanted.strength < STILL:
                raise ValueError(
                    "nothing moves in the query clip at that time; choose another time, or use --by appearance "
                    "(by='looks' in Python)"
                )
            query = wanted.indexed_motion("descriptor" in self.about.get("request", {}))
            motion = self.motion @ project_motion(query, self.motion_axes, self.motion_rest)
            if by == "motion":
                return motion
        looks = self.looks @ project_appearance(wanted.looks, self.looks_centre, self.looks_axes, self.looks_rest)
        return looks if by == "looks" else (motion + looks) / 2

    def nearest(
        self, wanted: Described, *, by: By = "motion", count: int = 10, without: tuple[str, float, float] | None = None
    ) -> list[Moment]:
        """Return the most similar moments, the best first; of overlapping windows only the best.

        Args:
            by: `"motion"`, `"looks"` or `"both"`.
            without: A video, start and end in seconds to exclude.
        """
        if count < 1:
            raise ValueError(f"count must be at least 1, got {count}")
        scores = self.scores(wanted, by)
        num_candidates = 8 * count
        while True:
            best = scores.topk(min(num_candidates, len(self)))
            moments = [] if without is None else [Moment(*without, 1.0)]
            for row, score in zip(best.indices.tolist(), best.values.tolist(), strict=True):
                video = self.videos[int(self.video[row])]
                start, end = self.seconds[row].tolist()
                if not any(each.video == video and start < each.end and each.start < end for each in moments):
                    moments.append(Moment(video, start, end, score))
            moments = moments[without is not None :]
            if len(moments) >= count or num_candidates >= len(self):
                return moments[:count]
            num_candidates *= 8


def project_motion(halves: Tensor, axes: Tensor, rest: Tensor | float = 0.0) -> Tensor:
    """Project the motion of windows (..., 2, K) onto the index's axes, (..., 2·A); see `_project`."""
    return _project(halves.float(), axes, rest)


def project_appearance(looks: Tensor, centre: Tensor, axes: Tensor, rest: Tensor | float = 0.0) -> Tensor:
    """Project the appearance of windows (..., D) onto the index's axes, (..., C); see `_project`."""
    return _project((looks.float() - centre)[..., None, :], axes, rest)


def _project(parts: Tensor, axes: Tensor, rest: Tensor | float) -> Tensor:
    """Project vectors (..., P, D) onto orthogonal axes (D, A), and join them to (..., P·A).

    The result has norm 1 together with the part outside the axes, which is multiplied by `rest`.
    """
    inside = (parts @ axes).flatten(-2)
    if not rest:
        return unit(inside)
    directions = F.normalize(axes, dim=0)
    outside = (parts - parts @ directions @ directions.T).flatten(-2)
    return unit(torch.cat([inside, rest * outside], dim=-1))[..., : inside.shape[-1]]


def unit(vectors: Tensor) -> Tensor:
    """Normalise vectors (..., D); zero stays zero."""
    return F.normalize(vectors, dim=-1)
