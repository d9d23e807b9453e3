"""An audit of motion latents: linear probes for motion and appearance, and latents transferred to other frames."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.hub.verify import describe_network
from midway_hub.training.data.synthetic import TextureSettings, held_out_seeds
from midway_hub.training.evaluation.audit.scenes import (
    CAMERA,
    KINDS,
    REVERSED,
    SAME,
    STEPS,
    WHOLE,
    Kind,
    Latents,
    Observer,
    Scenes,
    Step,
    render_scenes,
    video_scenes,
)

FIRST_WORLD = 1_000_000  # held-out scenes before this one are measured on in training and by other evaluations
FEWEST_WORLDS = 40
FEWEST = 10  # motions that a subset needs to be scored on its own
SIZES = {
    "camera moves less than half a patch": 0.5,
    "camera moves half a patch to one": 1.0,
    "camera moves one patch to two": 2.0,
    "camera moves more than two patches": torch.inf,
}
"""Lengths of motion, by what they stay below, in patches."""
NOTHING = 1e-5  # frames whose features differ by less than this error are the same one
PENALTIES = tuple(10.0**power for power in range(-5, 2))
"""Weights of the squared coefficients against the mean squared error, tried on a part of the training."""
HELD = 5  # one in so many rows is held back to choose the penalty by

Progress = Callable[[str, int, int], None]


# -- linear probes -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Readout:
    """A linear map from latents (n, F), standardised first, to what was asked of them, (n, C)."""

    mean: Tensor
    scale: Tensor
    weight: Tensor
    offset: Tensor

    def __call__(self, latents: Tensor) -> Tensor:
        return (latents.double() - self.mean) / self.scale @ self.weight + self.offset


def fit_readout(latents: Tensor, wanted: Tensor, *, together: int = 1) -> Readout:
    """Fit a linear map from latents (n, F) to (n, C) by ridge regression.

    The penalty is the one of `PENALTIES` that does best on the last fifth of the rows; all of them are then used. So
    many rows as `together` says are of one scene, which is held back as a whole or not at all.
    """
    kept = len(latents) - len(latents) // together // HELD * together
    tried = _fits(latents[:kept], wanted[:kept])
    errors = [(fit(latents[kept:]) - wanted[kept:]).square().mean().item() for fit in tried]
    return _fits(latents, wanted)[errors.index(min(errors))]


def _fits(latents: Tensor, wanted: Tensor) -> list[Readout]:
    """Fit one map per penalty, off one decomposition."""
    latents, wanted = latents.double(), wanted.double()
    mean, offset = latents.mean(dim=0), wanted.mean(dim=0)
    scale = latents.std(dim=0, correction=0).clamp_min(1e-8)
    left, lengths, right = torch.linalg.svd((latents - mean) / scale, full_matrices=False)
    seen = left.T @ (wanted - offset)
    shrunk = [lengths / (lengths.square() + penalty * len(latents)) for penalty in PENALTIES]
    return [Readout(mean, scale, right.T @ (each[:, None] * seen), offset) for each in shrunk]


def explained(read: Tensor, truth: Tensor, mean: Tensor | float = 0.0) -> float:
    """Return R²: the share of the truth's squares around `mean` that what was read explains.

    Below 0 it is worse than `mean`; 0 where there is nothing to explain.
    """
    squares = (truth - mean).square().sum().item()
    return 1 - (read - truth).square().sum().item() / squares if squares > 1e-20 else 0.0


def agreement(one: Tensor, other: Tensor) -> float:
    """Return the cosine between two sets of numbers."""
    return ((one * other).sum() / (one.norm() * other.norm()).clamp_min(1e-30)).item()


# -- results -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Told:
    """How much of a component of motion a linear map reads off latents of scenes that it never saw: R²."""

    latents: float  # off the latents of the two frames
    shuffled: float  # by a map that was fitted to the motions of other pairs
    source_alone: float  # off latents between the source frame and itself


@dataclass(frozen=True)
class Behaviour:
    """What can be measured without knowing how anything moves."""

    errors: dict[str, float]  # mean errors of predictions, by the names of `Observer.swaps`
    pull: float  # how much nearer lent latents bring a prediction to their own target than a stranger's do: 0 to 1
    still_spread: float  # variance of latents of still pairs over that of moving pairs: 0 if latents tell motion alone
    reversed_latents: float  # 1 if latents of a reversed pair are opposite, around those of still pairs; -1 the same
    reversed_motion: float  # likewise, of the motion that is read off them
    composed_motion: float  # R² of the motion read off the whole way by the sum of what is read off its halves

    @property
    def better(self) -> float:
        """How much less predictions err than predicting that nothing moves, as a share; NaN where nothing does."""
        trivial = self.errors["nothing moves"]
        return 1 - self.errors["own"] / trivial if trivial > NOTHING else math.nan


@dataclass(frozen=True)
class LevelAudit:
    """The numbers of a prediction level."""

    level: int  # encoder block whose features are predicted
    gates: bool  # whether predictors have their gates
    motion: dict[str, Told]  # by component
    sizes: dict[str, float]  # R² of the camera's motion, by its length
    looks: dict[str, float]  # the same for plain scenes and for busy ones
    picture: float  # R² of the target's patches, each frame's mean colour left out, read off the latents alone
    halves: dict[str, float]  # R² of the camera's motion over the whole way, read off the whole and off its halves
    worlds: Behaviour  # on scenes that the camera moves over
    videos: Behaviour | None
    points: dict[str, list[list[float]]]  # true and read pixels of every component, for plots: (n, 2) each

    @property
    def told(self) -> float:
        """R² of motion, mean over its components, each 0 at least."""
        return sum(max(0.0, found.latents) for found in self.motion.values()) / len(self.motion)

    @property
    def followed(self) -> float:
        """How much better a frame is predicted with another's latents if those tell its motion than if not."""
        return 1 - self.worlds.errors["lent"] / max(self.worlds.errors["stranger"], 1e-12)


@dataclass(frozen=True)
class Audit:
    """The result of an audit."""

    model: str
    network: dict[str, Any]  # its weights, normalisation and device
    size: int  # side of the frames in pixels
    worlds: tuple[int, int]  # scenes of each kind that linear maps were fitted to, and tested on
    videos: dict[str, Any]  # their names, and how many scenes of them there were
    levels: tuple[LevelAudit, ...]  # of every level with gates, coarse to fine, then without


@dataclass(frozen=True)
class Seen:
    """What an audit looked at, for pictures."""

    worlds: Scenes  # those that the camera moves over, with others that move alike
    videos: Scenes | None
    drawn: tuple[
        Tensor, ...
    ]  # by level, last frames as read off latents alone, a pixel a patch: (B, 3, h, w), 0 to 255


# -- measurements ------------------------------------------------------------------------------------------------------


def audit_network(
    net: MidwayNetwork,
    *,
    model: str = "network",
    videos: Sequence[str | Path] = (),
    worlds: int = 192,
    size: int | None = None,
    textures: TextureSettings | None = None,
    reader: str = "auto",
    progress: Progress = lambda what, done, total: None,
) -> tuple[Audit, Seen]:
    """Measure whether motion latents carry motion, or a picture of the target.

    Args:
        net: With dynamics, in eval mode.
        model: What results call it.
        videos: Videos or folders of frames that are looked at beside synthetic scenes.
        worlds: Scenes of each kind that linear maps are fitted to; half as many are tested on.
        size: Side of the frames in pixels, rounded down to whole patches; default: that of the network's training crop.
        textures: What the scenes look like.
        progress: Called with what is being done, and how much of it.

    Raises:
        ValueError: No dynamics, training mode, too few scenes, frames of fewer than 3×3 patches, unfit videos, or
            latents that are not finite.
    """
    if not net.config.dynamics:
        raise ValueError(f"{model} has no dynamics to audit; choose a checkpoint with dynamics, e.g. midway_pico")
    if worlds < FEWEST_WORLDS:
        raise ValueError(
            f"an audit needs at least {FEWEST_WORLDS} scenes to fit its linear probes, got {worlds}; raise --scenes"
        )
    network, patch = describe_network(net), net.config.patch_size
    pixels = net.config.image_size if size is None else size
    side = pixels // patch * patch
    if side < 3 * patch:
        raise ValueError(
            f"frames of {pixels} pixels contain fewer than 3×3 patches of {patch} pixels; use a size of at least "
            f"{3 * patch}"
        )
    filmed = video_scenes(videos, max(12, worlds // 8), side, reader=reader) if videos else None
    half = worlds // 2
    seeds = held_out_seeds(worlds + 2 * half, start=FIRST_WORLD)
    learned, tested = {}, {}
    for number, kind in enumerate(KINDS):
        progress("rendering scenes", number, len(KINDS))
        settings = kind.settings(side, textures or TextureSettings())
        learned[kind] = render_scenes(kind, settings, seeds[:worlds])
        tested[kind] = render_scenes(kind, settings, seeds[worlds:-half], seeds[-half:] if kind is CAMERA else None)
    progress("rendering scenes", len(KINDS), len(KINDS))
    total, done = len(KINDS) * (worlds + half) + half + 2 * (0 if filmed is None else len(filmed)), 0

    def tell(scenes: int) -> None:
        nonlocal done
        done += scenes
        progress("inferring motion", done, total)

    levels, drawn = _measured(Observer(net, tell), learned, tested, filmed, patch)
    seen = {"names": [str(path) for path in videos], "scenes": 0 if filmed is None else len(filmed)}
    return Audit(model, network, side, (worlds, half), seen, levels), Seen(tested[CAMERA], filmed, drawn)


def _measured(
    observer: Observer, learned: dict[Kind, Scenes], tested: dict[Kind, Scenes], filmed: Scenes | None, patch: int
) -> tuple[tuple[LevelAudit, ...], tuple[Tensor, ...]]:
    taught = {kind: observer.latents(scenes.frames, (*STEPS, SAME)) for kind, scenes in learned.items()}
    latents = {kind: observer.latents(scenes.frames) for kind, scenes in tested.items()}
    swaps = observer.swaps(tested[CAMERA], latents[CAMERA])
    films = None if filmed is None else observer.latents(filmed.frames)
    film_swaps = None if filmed is None or films is None else observer.swaps(filmed, films)
    levels, drawings = [], []
    for gates in observer.dynamics:
        for number, level in enumerate(observer.levels):
            pairs = {
                kind: (Known(learned[kind], taught[kind][gates], number), Known(scenes, latents[kind][gates], number))
                for kind, scenes in tested.items()
            }
            readings = {kind: read_motion(kind, *pair) for kind, pair in pairs.items()}
            camera, seen = readings[CAMERA], pairs[CAMERA][1]
            picture, drawn = drawn_targets(*pairs[CAMERA], patch)
            drawings.append(drawn)
            videos = None
            if filmed is not None and films is not None and film_swaps is not None:
                videos = behaviour(Known(filmed, films[gates], number), film_swaps[gates][number], camera.readout)
            levels.append(
                LevelAudit(
                    level=level,
                    gates=gates,
                    motion={name: told for reading in readings.values() for name, told in reading.told.items()},
                    sizes=by_size(camera, patch),
                    looks=by_looks(camera, seen.scenes, patch),
                    picture=picture,
                    halves=halves(camera),
                    worlds=behaviour(seen, swaps[gates][number], camera.readout),
                    videos=videos,
                    points={name: found for reading in readings.values() for name, found in reading.points().items()},
                )
            )
    return tuple(levels), tuple(drawings[: len(observer.levels)])


@dataclass(frozen=True)
class Known:
    """Scenes, and what a level of a network infers between their moments."""

    scenes: Scenes
    latents: Latents
    level: int  # its number, from 0

    def between(self, step: Step) -> Tensor:
        """Return the latents between two moments, (B, F)."""
        return self.latents[step][self.level].flatten(1)

    @property
    def rows(self) -> Tensor:
        """Latents of all `STEPS`, those of a scene behind each other: (3·B, F)."""
        return torch.stack([self.between(step) for step in STEPS], dim=1).flatten(0, 1)


@dataclass(frozen=True)
class Reading:
    """The motion of a kind of scenes, read off the latents of a level; in standard deviations of each component."""

    readout: Readout  # from latents to motion
    scale: Tensor  # (C,) pixels of a standard deviation
    truth: Tensor  # (B, 3, C) of scenes that the readout never saw, by `STEPS`
    read: Tensor  # likewise
    told: dict[str, Told]  # by component

    def points(self) -> dict[str, list[list[float]]]:
        """Return the true and the read pixels of every component over the whole way."""
        pairs = torch.stack([self.truth, self.read], dim=-1)[:, -1] * self.scale[:, None]
        return {name: pairs[:, number].tolist() for number, name in enumerate(self.told)}

    def scores(self, subsets: Mapping[str, Tensor]) -> dict[str, float]:
        """Return R² over subsets (B, 3) bool of the motions; those that are too small are left out."""
        large = {name: some for name, some in subsets.items() if some.sum() >= FEWEST}
        return {name: explained(self.read[some], self.truth[some]) for name, some in large.items()}


def read_motion(kind: Kind, learned: Known, tested: Known) -> Reading:
    """Fit a linear map to the motion of some scenes, and test it on others."""
    assert learned.scenes.motion is not None
    assert tested.scenes.motion is not None
    scale = learned.scenes.motion.flatten(0, 1).std(dim=0).clamp_min(1e-9)
    wanted, truth = learned.scenes.motion / scale, tested.scenes.motion / scale
    readout = fit_readout(learned.rows, wanted.flatten(0, 1), together=len(STEPS))
    shuffled = fit_readout(learned.rows, wanted.roll(1, 0).flatten(0, 1), together=len(STEPS))
    alone = fit_readout(learned.between(SAME), wanted[:, -1])(tested.between(SAME))
    read, by_chance, flat = readout(tested.rows), shuffled(tested.rows), truth.flatten(0, 1)
    told = {
        name: Told(
            latents=explained(read[:, number], flat[:, number]),
            shuffled=explained(by_chance[:, number], flat[:, number]),
            source_alone=explained(alone[:, number], truth[:, -1, number]),
        )
        for number, name in enumerate(kind.components)
    }
    return Reading(readout, scale, truth, read.unflatten(0, truth.shape[:2]), told)


def by_size(reading: Reading, patch_size: int) -> dict[str, float]:
    length = (reading.truth * reading.scale).norm(dim=2) / patch_size
    least = (0.0, *SIZES.values())[:-1]
    bounds = zip(SIZES.items(), least, strict=True)
    return reading.scores({name: (length >= low) & (length < high) for (name, high), low in bounds})


def by_looks(reading: Reading, scenes: Scenes, patch_size: int) -> dict[str, float]:
    """Return R² of motion over the half of the scenes with less contrast within patches, and over the other half."""
    contrast = contrast_of(scenes.frames[:, 0], patch_size)
    plain = (contrast <= contrast.median())[:, None].expand(reading.truth.shape[:2])
    return reading.scores({"camera over plain surfaces": plain, "camera over busy surfaces": ~plain})


def contrast_of(frames: Tensor, patch_size: int) -> Tensor:
    """Return the mean contrast within the patches of frames (B, 3, H, W) uint8, (B,)."""
    grey = frames.float().mean(dim=1, keepdim=True)
    return F.unfold(grey, patch_size, stride=patch_size).std(dim=1).mean(dim=1)


def halves(reading: Reading) -> dict[str, float]:
    """Return R² of the motion of the whole way, read off it, and added up from what was read off its halves."""
    (first, second, whole), truth = reading.read.unbind(1), reading.truth[:, -1]
    return {
        "camera over the whole way": explained(whole, truth),
        "the same, two halves added": explained(first + second, truth),
    }


def arrangement(frames: Tensor, patch_size: int) -> Tensor:
    """Return the mean colours of a frame's patches, less that of the frame: (B, 3·N) of frames (B, 3, H, W) uint8."""
    means = F.avg_pool2d(frames.double() / 255, patch_size).flatten(2)
    return (means - means.mean(dim=2, keepdim=True)).flatten(1)


def drawn_targets(learned: Known, tested: Known, patch_size: int) -> tuple[float, Tensor]:
    """Fit a linear map from latents to the target frames of some scenes, and have it draw those of others.

    Returns:
        R² against drawing the mean frame, each frame's own mean colour left out; and the pictures (B, 3, h, w) from 0
        to 255, a pixel a patch, around mid grey.
    """
    frames, truth = learned.scenes.frames, arrangement(tested.scenes.frames[:, -1], patch_size)
    targets = torch.stack([arrangement(frames[:, target], patch_size) for _, target in STEPS], dim=1)
    readout = fit_readout(learned.rows, targets.flatten(0, 1), together=len(STEPS))
    drawn = readout(tested.between(WHOLE))
    grid = (frames.shape[-2] // patch_size, frames.shape[-1] // patch_size)
    return explained(drawn, truth, readout.offset), 255 * (drawn.unflatten(1, (3, *grid)) + 0.5)


def behaviour(known: Known, swaps: Mapping[str, Tensor], readout: Readout) -> Behaviour:
    """Measure what needs no known motion: `swaps` are those of the level, `readout` gives the camera's motion."""
    whole, back, still, first, second = map(known.between, (WHOLE, REVERSED, SAME, *STEPS[:2]))
    middle = still.mean(dim=0)
    moved, moved_back, *parts = (readout(each) - readout(middle[None]) for each in (whole, back, first, second))
    errors = {name: values.mean().item() for name, values in swaps.items()}
    with_lent, with_strange = errors.pop("lent to lender"), errors.pop("stranger to lender")
    return Behaviour(
        errors=errors,
        pull=1 - with_lent / max(with_strange, 1e-12),
        still_spread=(still.var(dim=0).sum() / whole.var(dim=0).sum().clamp_min(1e-30)).item(),
        reversed_latents=agreement(whole - middle, middle - back),
        reversed_motion=agreement(moved, -moved_back),
        composed_motion=explained(parts[0] + parts[1], moved),
    )
