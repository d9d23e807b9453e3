"""The measurements of an audit, for every prediction level.

- Linear probes regress the motion, and the colour layout of the target frame, from the motion latents.
- The transfer test applies the latents of one scene to another; `scenes.py` defines its donor and control.
- Consistency tests compare the latents of static pairs, reversed pairs and half steps.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.checkpoints.verify import describe_network
from midway_hub.training.data.synthetic import TextureSettings, held_out_seeds
from midway_hub.training.evaluation.audit.scenes import (
    CAMERA,
    FULL_STEP,
    REVERSED_STEP,
    SCENE_KINDS,
    STATIC_STEP,
    STEPS,
    DynamicsRunner,
    Latents,
    SceneKind,
    Scenes,
    Step,
    render_scenes,
    video_scenes,
)

FIRST_SCENE = 1_000_000  # index among the held-out scenes; training and other evaluations use the earlier ones
MIN_SCENES = 40  # per kind, to fit the linear probes
MIN_SUBSET_SIZE = 10  # frame pairs that a subset needs to get its own score
MAGNITUDE_BINS = {
    "camera moves less than half a patch": 0.5,
    "camera moves half a patch to one": 1.0,
    "camera moves one patch to two": 2.0,
    "camera moves more than two patches": torch.inf,
}
"""Exclusive upper bounds of the motion's magnitude, in patches."""
STATIC_TOLERANCE = 1e-5  # frames whose features differ by no more than this prediction error count as identical
PENALTIES = tuple(10.0**power for power in range(-5, 2))
"""Candidate ridge penalties: weights of the squared coefficients, relative to the mean squared error."""
VALIDATION_DIVISOR = 5  # one scene in this many is held out to choose the penalty

Progress = Callable[[str, int, int], None]


# -- linear probes -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class LinearProbe:
    """An affine map from latents (n, F), which it standardises first, to targets (n, C)."""

    mean: Tensor  # (F,)
    scale: Tensor  # (F,)
    weight: Tensor  # (F, C)
    offset: Tensor  # (C,), the mean of the training targets

    def __call__(self, latents: Tensor) -> Tensor:
        return (latents.double() - self.mean) / self.scale @ self.weight + self.offset


def fit_probe(latents: Tensor, wanted: Tensor, *, together: int = 1) -> LinearProbe:
    """Fit a linear probe by ridge regression.

    The penalty is chosen from `PENALTIES` by validation on the last fifth of the rows. The probe is then refitted on
    all rows.

    Args:
        latents: Inputs (n, F).
        wanted: Regression targets (n, C).
        together: Number of consecutive rows per scene. The validation split never divides a scene.
    """
    num_train = len(latents) - len(latents) // together // VALIDATION_DIVISOR * together
    candidates = _fit_ridge_path(latents[:num_train], wanted[:num_train])
    errors = [(probe(latents[num_train:]) - wanted[num_train:]).square().mean().item() for probe in candidates]
    return _fit_ridge_path(latents, wanted)[errors.index(min(errors))]


def _fit_ridge_path(latents: Tensor, targets: Tensor) -> list[LinearProbe]:
    """Fit one probe for each of `PENALTIES`, from a single SVD."""
    latents = latents.double()
    targets = targets.double()
    mean = latents.mean(dim=0)
    offset = targets.mean(dim=0)
    scale = latents.std(dim=0, correction=0).clamp_min(1e-8)

    # With standardised inputs U·diag(s)·Vᵀ and centred targets Y, the solution is V·diag(s / (s² + penalty·n))·UᵀY.
    u, singular_values, vh = torch.linalg.svd((latents - mean) / scale, full_matrices=False)
    projected = u.T @ (targets - offset)
    probes = []
    for penalty in PENALTIES:
        shrinkage = singular_values / (singular_values.square() + penalty * len(latents))
        weight = vh.T @ (shrinkage[:, None] * projected)
        probes.append(LinearProbe(mean=mean, scale=scale, weight=weight, offset=offset))
    return probes


def r_squared(read: Tensor, truth: Tensor, mean: Tensor | float = 0.0) -> float:
    """Return the R² of the estimates `read`, relative to a baseline that always predicts `mean`.

    It is negative if the estimates are worse than the baseline, and 0 if the baseline is already exact.
    """
    baseline_error = (truth - mean).square().sum().item()
    return 1 - (read - truth).square().sum().item() / baseline_error if baseline_error > 1e-20 else 0.0


def cosine(one: Tensor, other: Tensor) -> float:
    """Return the cosine similarity of two tensors of the same shape, each flattened to one vector."""
    return ((one * other).sum() / (one.norm() * other.norm()).clamp_min(1e-30)).item()


# -- results -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ProbeScores:
    """R² of the linear probe for one motion component on held-out scenes, and of two controls."""

    latents: float  # from the latents of the frame pair
    shuffled: float  # control: the probe was fitted to the motion of other pairs
    source_alone: float  # control: from the latents between the source frame and itself


@dataclass(frozen=True)
class ConsistencyScores:
    """Results of the transfer and consistency tests, which need no ground-truth motion.

    Attributes:
        errors: Mean prediction errors, with the names of `DynamicsRunner.transfer_errors`.
        pull: Appearance leakage, from 0 to 1: how much closer to the donor's target a prediction is with the donor's
            latents than with the control's.
        still_spread: Variance of the latents of static pairs, relative to that of moving pairs. It is 0 if the latents
            encode only motion.
        reversed_latents: 1 if reversing a pair negates its latents, and -1 if it leaves them unchanged. Latents are
            taken relative to their mean for static pairs.
        reversed_motion: The same for the probed motion.
        composed_motion: R² of the summed probed motion of two half steps, as an estimate of that of the full step.
    """

    errors: dict[str, float]
    pull: float
    still_spread: float
    reversed_latents: float
    reversed_motion: float
    composed_motion: float

    @property
    def better(self) -> float:
        """Relative reduction of the prediction error, compared with predicting no change; NaN for static scenes."""
        trivial = self.errors["nothing moves"]
        return 1 - self.errors["own"] / trivial if trivial > STATIC_TOLERANCE else math.nan


@dataclass(frozen=True)
class LevelAudit:
    """Results of one prediction level, with or without gates."""

    level: int  # encoder block whose features are predicted
    gates: bool  # whether the predictors used their gates
    motion: dict[str, ProbeScores]  # by motion component
    sizes: dict[str, float]  # R² of the camera motion, by its magnitude
    looks: dict[str, float]  # R² of the camera motion, for low-contrast and high-contrast scenes
    picture: float  # R² of the probe for the target's colour layout, see `_colour_layout`
    halves: dict[str, float]  # R² of the camera motion of the full step, probed directly and summed over half steps
    worlds: ConsistencyScores  # on the synthetic scenes with camera motion
    videos: ConsistencyScores | None
    points: dict[str, list[list[float]]]  # by component, true and probed motion (n, 2) in pixels, for scatter plots

    @property
    def told(self) -> float:
        """R² of the motion probes, clamped at 0 and averaged over the components."""
        return sum(max(0.0, scores.latents) for scores in self.motion.values()) / len(self.motion)

    @property
    def followed(self) -> float:
        """Motion transfer: relative reduction of the prediction error with the donor's latents over the control's."""
        return 1 - self.worlds.errors["lent"] / max(self.worlds.errors["stranger"], 1e-12)


@dataclass(frozen=True)
class Audit:
    """Results of `audit_network`."""

    model: str
    network: dict[str, Any]  # weights, normalisation and device
    size: int  # side of the frames in pixels
    worlds: tuple[int, int]  # numbers of training and test scenes per kind
    videos: dict[str, Any]  # their `names`, and the number of `scenes` read from them
    levels: tuple[LevelAudit, ...]  # every level with gates, coarse to fine, then every level without


@dataclass(frozen=True)
class AuditSamples:
    """The data from which the report's figures are drawn."""

    worlds: Scenes  # the test scenes with camera motion, including their `others`
    videos: Scenes | None
    drawn: tuple[Tensor, ...]  # per level, target frames decoded from the latents: (B, 3, h, w), 0 to 255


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
) -> tuple[Audit, AuditSamples]:
    """Measure whether a network's motion latents encode motion, or the appearance of the target frame.

    Args:
        net: A network with dynamics, in eval mode.
        model: Its name in the results.
        videos: Videos or folders of frames to test on, in addition to the synthetic scenes.
        worlds: Number of synthetic scenes per kind on which the probes are fitted. They are tested on half as many.
        size: Side of the frames in pixels, rounded down to whole patches; default: the network's training crop.
        textures: Textures of the synthetic scenes.
        progress: Called with a description, the number of finished items, and their total.

    Returns:
        The results, and the samples for the report's figures.

    Raises:
        ValueError: The network has no dynamics or is in training mode, there are too few scenes, the frames have fewer
            than 3×3 patches, the videos are unsuitable, or the latents are not finite.
    """
    if not net.config.dynamics:
        raise ValueError(f"{model} has no dynamics to audit; choose a checkpoint with dynamics, e.g. midway_pico")
    if worlds < MIN_SCENES:
        raise ValueError(
            f"an audit needs at least {MIN_SCENES} scenes to fit its linear probes, got {worlds}; raise --scenes"
        )
    description = describe_network(net)
    patch_size = net.config.patch_size
    requested_side = net.config.image_size if size is None else size
    side = requested_side // patch_size * patch_size
    if side < 3 * patch_size:
        raise ValueError(
            f"frames of {requested_side} pixels contain fewer than 3×3 patches of {patch_size} pixels; use a size of "
            f"at least {3 * patch_size}"
        )

    clips = video_scenes(videos, max(12, worlds // 8), side, reader=reader) if videos else None

    # Render the synthetic scenes. The seeds are split into training, test, and the appearance of the transfer subjects.
    num_test = worlds // 2
    seeds = held_out_seeds(worlds + 2 * num_test, start=FIRST_SCENE)
    train_scenes = {}
    test_scenes = {}
    for index, kind in enumerate(SCENE_KINDS):
        progress("rendering scenes", index, len(SCENE_KINDS))
        settings = kind.settings(side, textures or TextureSettings())
        appearance_seeds = seeds[-num_test:] if kind is CAMERA else None
        train_scenes[kind] = render_scenes(kind, settings, seeds[:worlds])
        test_scenes[kind] = render_scenes(kind, settings, seeds[worlds:-num_test], appearance_seeds)
    progress("rendering scenes", len(SCENE_KINDS), len(SCENE_KINDS))

    # Every scene passes through the network once; those of the transfer test pass twice.
    num_clips = 0 if clips is None else len(clips)
    total = len(SCENE_KINDS) * (worlds + num_test) + num_test + 2 * num_clips
    done = 0

    def advance(num_scenes: int) -> None:
        nonlocal done
        done += num_scenes
        progress("inferring motion", done, total)

    levels, decoded = _audit_levels(DynamicsRunner(net, advance), train_scenes, test_scenes, clips, patch_size)
    audit = Audit(
        model=model,
        network=description,
        size=side,
        worlds=(worlds, num_test),
        videos={"names": [str(path) for path in videos], "scenes": num_clips},
        levels=levels,
    )
    return audit, AuditSamples(worlds=test_scenes[CAMERA], videos=clips, drawn=decoded)


def _audit_levels(
    runner: DynamicsRunner,
    train_scenes: dict[SceneKind, Scenes],
    test_scenes: dict[SceneKind, Scenes],
    clips: Scenes | None,
    patch_size: int,
) -> tuple[tuple[LevelAudit, ...], tuple[Tensor, ...]]:
    """Run all tests on every level, with and without gates; return `Audit.levels` and `AuditSamples.drawn`."""
    # Run the network, for all levels at once.
    train_latents = {
        kind: runner.infer_latents(scenes.frames, (*STEPS, STATIC_STEP)) for kind, scenes in train_scenes.items()
    }
    test_latents = {kind: runner.infer_latents(scenes.frames) for kind, scenes in test_scenes.items()}
    errors = runner.transfer_errors(test_scenes[CAMERA], test_latents[CAMERA])
    clip_latents = None if clips is None else runner.infer_latents(clips.frames)
    clip_errors = None if clips is None or clip_latents is None else runner.transfer_errors(clips, clip_latents)

    results = []
    decoded_targets = []
    for gates in runner.dynamics:
        for index, level in enumerate(runner.levels):
            train = {
                kind: _LevelLatents(scenes, train_latents[kind][gates], index) for kind, scenes in train_scenes.items()
            }
            test = {
                kind: _LevelLatents(scenes, test_latents[kind][gates], index) for kind, scenes in test_scenes.items()
            }

            # Linear probes for the motion of every kind of scene
            probed = {kind: _probe_motion(kind, train[kind], test[kind]) for kind in test}
            camera = probed[CAMERA]

            # Linear probe for the appearance of the target
            appearance_r2, decoded = _probe_appearance(train[CAMERA], test[CAMERA], patch_size)
            decoded_targets.append(decoded)

            # Transfer and consistency tests
            scene_scores = _score_consistency(test[CAMERA], errors[gates][index], camera.readout)
            video_scores = None
            if clips is not None and clip_latents is not None and clip_errors is not None:
                clip_data = _LevelLatents(clips, clip_latents[gates], index)
                video_scores = _score_consistency(clip_data, clip_errors[gates][index], camera.readout)

            results.append(
                LevelAudit(
                    level=level,
                    gates=gates,
                    motion={name: scores for motion in probed.values() for name, scores in motion.told.items()},
                    sizes=_score_by_magnitude(camera, patch_size),
                    looks=_score_by_contrast(camera, test_scenes[CAMERA], patch_size),
                    picture=appearance_r2,
                    halves=_score_half_steps(camera),
                    worlds=scene_scores,
                    videos=video_scores,
                    points={name: points for motion in probed.values() for name, points in motion.points().items()},
                )
            )

    # The figures show only the first variant, which is the unmodified network.
    return tuple(results), tuple(decoded_targets[: len(runner.levels)])


@dataclass(frozen=True)
class _LevelLatents:
    """Scenes, and a view of their motion latents at one level."""

    scenes: Scenes
    latents: Latents
    level: int  # position among the levels, from 0

    def between(self, step: Step) -> Tensor:
        """Return the flattened latents (B, F) of one step."""
        return self.latents[step][self.level].flatten(1)

    @property
    def rows(self) -> Tensor:
        """The flattened latents (3·B, F) of all `STEPS`, with three consecutive rows per scene."""
        return torch.stack([self.between(step) for step in STEPS], dim=1).flatten(0, 1)


@dataclass(frozen=True)
class _ProbedMotion:
    """A motion probe for one kind of scene at one level, and its estimates on the test scenes.

    Motion is measured in standard deviations of each component.
    """

    readout: LinearProbe  # from latents to motion
    scale: Tensor  # (C,) standard deviations in pixels
    truth: Tensor  # (B, 3, C) true motion of each of `STEPS`
    read: Tensor  # (B, 3, C) the probe's estimates
    told: dict[str, ProbeScores]  # by component

    def points(self) -> dict[str, list[list[float]]]:
        """Return, by component, the true and the probed motion (B, 2) of the full step, in pixels."""
        pairs = torch.stack([self.truth, self.read], dim=-1)[:, -1] * self.scale[:, None]
        return {name: pairs[:, index].tolist() for index, name in enumerate(self.told)}

    def score_subsets(self, subsets: Mapping[str, Tensor]) -> dict[str, float]:
        """Return the R² on subsets of the frame pairs, given as masks (B, 3). Small subsets are omitted."""
        large = {name: mask for name, mask in subsets.items() if mask.sum() >= MIN_SUBSET_SIZE}
        return {name: r_squared(self.read[mask], self.truth[mask]) for name, mask in large.items()}


def _probe_motion(kind: SceneKind, train: _LevelLatents, test: _LevelLatents) -> _ProbedMotion:
    """Fit a linear probe for the motion components, and two controls, and evaluate them on the test scenes."""
    assert train.scenes.motion is not None
    assert test.scenes.motion is not None

    # Scale every component to unit variance on the training set.
    scale = train.scenes.motion.flatten(0, 1).std(dim=0).clamp_min(1e-9)
    train_motion = train.scenes.motion / scale
    test_motion = test.scenes.motion / scale

    # The first control gets the motion of the wrong scene; the second sees only the source frame.
    probe = fit_probe(train.rows, train_motion.flatten(0, 1), together=len(STEPS))
    shuffled_probe = fit_probe(train.rows, train_motion.roll(1, 0).flatten(0, 1), together=len(STEPS))
    static_probe = fit_probe(train.between(STATIC_STEP), train_motion[:, -1])

    # Score every component on the test scenes.
    estimate = probe(test.rows)
    shuffled_estimate = shuffled_probe(test.rows)
    static_estimate = static_probe(test.between(STATIC_STEP))
    truth = test_motion.flatten(0, 1)
    scores = {
        name: ProbeScores(
            latents=r_squared(estimate[:, index], truth[:, index]),
            shuffled=r_squared(shuffled_estimate[:, index], truth[:, index]),
            source_alone=r_squared(static_estimate[:, index], test_motion[:, -1, index]),
        )
        for index, name in enumerate(kind.components)
    }
    return _ProbedMotion(
        readout=probe, scale=scale, truth=test_motion, read=estimate.unflatten(0, test_motion.shape[:2]), told=scores
    )


def _score_by_magnitude(probed: _ProbedMotion, patch_size: int) -> dict[str, float]:
    """Return the R² of the motion in each of `MAGNITUDE_BINS`."""
    magnitude = (probed.truth * probed.scale).norm(dim=2) / patch_size
    lower_bounds = (0.0, *MAGNITUDE_BINS.values())[:-1]
    bins = zip(MAGNITUDE_BINS.items(), lower_bounds, strict=True)
    return probed.score_subsets({name: (magnitude >= low) & (magnitude < high) for (name, high), low in bins})


def _score_by_contrast(probed: _ProbedMotion, scenes: Scenes, patch_size: int) -> dict[str, float]:
    """Return the R² of the motion for the scenes below and above the median `patch_contrast`."""
    contrast = patch_contrast(scenes.frames[:, 0], patch_size)
    is_low = (contrast <= contrast.median())[:, None].expand(probed.truth.shape[:2])
    return probed.score_subsets({"camera over plain surfaces": is_low, "camera over busy surfaces": ~is_low})


def patch_contrast(frames: Tensor, patch_size: int) -> Tensor:
    """Return the standard deviation of the grey levels within a patch, averaged over patches.

    Args:
        frames: (B, 3, H, W) uint8.

    Returns:
        (B,).
    """
    grey = frames.float().mean(dim=1, keepdim=True)
    return F.unfold(grey, patch_size, stride=patch_size).std(dim=1).mean(dim=1)


def _score_half_steps(probed: _ProbedMotion) -> dict[str, float]:
    """Return the R² of the full step's motion, probed directly and as the sum of the two probed half steps."""
    first_half, second_half, full = probed.read.unbind(1)
    truth = probed.truth[:, -1]
    return {
        "camera over the whole way": r_squared(full, truth),
        "the same, two halves added": r_squared(first_half + second_half, truth),
    }


def _colour_layout(frames: Tensor, patch_size: int) -> Tensor:
    """Return the mean colour of every patch minus that of its frame, (B, 3·N), for frames (B, 3, H, W) uint8."""
    means = F.avg_pool2d(frames.double() / 255, patch_size).flatten(2)
    return (means - means.mean(dim=2, keepdim=True)).flatten(1)


def _probe_appearance(train: _LevelLatents, test: _LevelLatents, patch_size: int) -> tuple[float, Tensor]:
    """Fit a linear probe for the colour layout of the target frame, and decode the targets of the test scenes.

    Returns:
        The R² relative to the mean layout of the training set; and the decoded images (B, 3, h, w), with one pixel per
        patch, on a scale of 0 to 255 and centred on mid-grey.
    """
    frames = train.scenes.frames
    truth = _colour_layout(test.scenes.frames[:, -1], patch_size)
    targets = torch.stack([_colour_layout(frames[:, target], patch_size) for _, target in STEPS], dim=1)
    probe = fit_probe(train.rows, targets.flatten(0, 1), together=len(STEPS))

    decoded = probe(test.between(FULL_STEP))
    grid = (frames.shape[-2] // patch_size, frames.shape[-1] // patch_size)
    return r_squared(decoded, truth, probe.offset), 255 * (decoded.unflatten(1, (3, *grid)) + 0.5)


def _score_consistency(
    data: _LevelLatents, transfer_errors: Mapping[str, Tensor], probe: LinearProbe
) -> ConsistencyScores:
    """Score the transfer and consistency tests of one level.

    Args:
        transfer_errors: This level's entry in the result of `DynamicsRunner.transfer_errors`.
        probe: Maps this level's latents to camera motion.
    """
    full = data.between(FULL_STEP)
    reverse = data.between(REVERSED_STEP)
    static = data.between(STATIC_STEP)
    first_half, second_half = map(data.between, STEPS[:2])

    # The mean latent of static pairs stands for zero motion, so everything is measured relative to it.
    origin = static.mean(dim=0)
    full_motion, reverse_motion, first_motion, second_motion = (
        probe(latents) - probe(origin[None]) for latents in (full, reverse, first_half, second_half)
    )

    # The two errors against the donor's target are reported only as their ratio.
    errors = {name: values.mean().item() for name, values in transfer_errors.items()}
    donor_error = errors.pop("lent to lender")
    control_error = errors.pop("stranger to lender")

    return ConsistencyScores(
        errors=errors,
        pull=1 - donor_error / max(control_error, 1e-12),
        still_spread=(static.var(dim=0).sum() / full.var(dim=0).sum().clamp_min(1e-30)).item(),
        reversed_latents=cosine(full - origin, origin - reverse),
        reversed_motion=cosine(full_motion, -reverse_motion),
        composed_motion=r_squared(first_motion + second_motion, full_motion),
    )
