"""The measurements of an audit, for every prediction level.

- Linear probes regress the motion, and the colour layout of the target frame, from the motion latents.
- The transfer test applies the latents of one scene to another; `scenes.py` defines its donor and control.
- Consistency tests compare the latents of static pairs, reversed pairs and half steps.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.checkpoints.verify import describe_network
from midway_hub.training.data.synthetic import TextureSettings, held_out_seeds
from midway_hub.training.evaluation.audit.inference import DynamicsRunner, Inferred
from midway_hub.training.evaluation.audit.scenes import (
    CAMERA,
    FULL_STEP,
    OBJECT,
    REVERSED_STEP,
    SCENE_KINDS,
    STATIC_STEP,
    STEPS,
    SceneKind,
    Scenes,
    render_scenes,
    video_scenes,
)
from midway_hub.training.evaluation.probes.solvers import LeastSquares, LinearMap, fit_linear, r_squared

FIRST_SCENE = 1_000_000  # index among the held-out scenes; training and other evaluations use the earlier ones
MIN_SCENES = 40  # per kind, to fit the linear probes
MIN_SUBSET_SIZE = 10  # frame pairs that a subset needs to get its own score
MAGNITUDE_BINS = {
    "camera moves less than half a patch": (0.0, 0.5),
    "camera moves half a patch to one": (0.5, 1.0),
    "camera moves one patch to two": (1.0, 2.0),
    "camera moves more than two patches": (2.0, torch.inf),
}
"""Ranges of the motion's magnitude, in patches."""
STATIC_TOLERANCE = 1e-5  # frames whose features differ by no more than this prediction error count as identical
PENALTIES = tuple(10.0**power for power in range(-5, 2))
"""Candidate ridge penalties: weights of the squared coefficients, relative to the mean squared error."""
TEST_STEPS = (*STEPS, REVERSED_STEP, STATIC_STEP)
VALIDATION_DIVISOR = 5  # one scene in this many is held out to choose the penalty


# -- linear probes -----------------------------------------------------------------------------------------------------


def fit_probe(latents: Tensor, targets: Tensor, *, rows_per_scene: int = 1) -> LinearMap:
    """Regress targets (n, C) from latents (n, F). The penalty is chosen on the last fifth of the scenes."""
    num_held_out = len(latents) // rows_per_scene // VALIDATION_DIVISOR * rows_per_scene
    held_out = torch.arange(len(latents)) >= len(latents) - num_held_out
    return fit_linear(LeastSquares(), latents.double(), targets, PENALTIES, held_out=held_out)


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
        errors: Mean prediction errors, with the names of `transfer_errors`.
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
    drawn: tuple[Tensor, ...]  # for each of `Audit.levels`, targets decoded from the latents: (B, 3, h, w), 0 to 255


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
    progress: Progress = no_progress,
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

    # Every scene passes through the network once; those of the transfer test pass twice.
    num_test = worlds // 2
    num_clips = 0 if clips is None else len(clips)
    total = len(SCENE_KINDS) * (worlds + num_test) + num_test + 2 * num_clips
    done = 0

    def advance(num_scenes: int) -> None:
        nonlocal done
        done += num_scenes
        progress("inferring motion", done, total)

    # The seeds are split into training, test, and the appearance of the transfer subjects.
    runner = DynamicsRunner(net, advance)
    seeds = held_out_seeds(worlds + 2 * num_test, start=FIRST_SCENE)
    train = {}
    test = {}
    advance(0)
    for kind in SCENE_KINDS:
        render = partial(render_scenes, kind, kind.settings(side, textures or TextureSettings()))
        train[kind] = runner.infer(render(seeds[:worlds]), (*STEPS, STATIC_STEP))
        scenes = render(seeds[worlds:-num_test], seeds[-num_test:] if kind is CAMERA else None)
        test[kind] = runner.infer(scenes, TEST_STEPS, transfer=kind is CAMERA)
    on_clips = {} if clips is None else runner.infer(clips, TEST_STEPS, transfer=True)

    levels = []
    decoded = []
    for variant, scenes_inferred in test[CAMERA].items():
        camera, objects = (_probe_motion(kind, train[kind][variant], test[kind][variant]) for kind in (CAMERA, OBJECT))
        appearance, images = _probe_appearance(train[CAMERA][variant], scenes_inferred, patch_size)
        decoded.append(images)
        levels.append(
            LevelAudit(
                level=variant[1],
                gates=variant[0],
                motion=camera.scores | objects.scores,
                **_break_down(camera, scenes_inferred.scenes, patch_size),
                picture=appearance,
                worlds=_score_consistency(scenes_inferred, camera.probe),
                videos=_score_consistency(on_clips[variant], camera.probe) if on_clips else None,
                points=camera.points() | objects.points(),
            )
        )

    audit = Audit(
        model=model,
        network=description,
        size=side,
        worlds=(worlds, num_test),
        videos={"names": [str(path) for path in videos], "scenes": num_clips},
        levels=tuple(levels),
    )
    return audit, AuditSamples(worlds=scenes_inferred.scenes, videos=clips, drawn=tuple(decoded))


@dataclass(frozen=True)
class _ProbedMotion:
    """A motion probe for one kind of scene, and its estimates on the test scenes, in standard deviations."""

    probe: LinearMap
    std: Tensor  # (C,) of each component, in pixels
    truth: Tensor  # (B, 3, C) motion of each of `STEPS`
    estimates: Tensor  # (B, 3, C)
    scores: dict[str, ProbeScores]  # by component

    def points(self) -> dict[str, list[list[float]]]:
        """Return, by component, the true and the probed motion (B, 2) of the full step, in pixels."""
        pairs = torch.stack([self.truth, self.estimates], dim=-1)[:, -1] * self.std[:, None]
        return {name: pairs[:, index].tolist() for index, name in enumerate(self.scores)}


def _probe_motion(kind: SceneKind, train: Inferred, test: Inferred) -> _ProbedMotion:
    """Fit a linear probe for the motion components, and two controls, and evaluate them on the test scenes."""
    assert train.scenes.motion is not None
    assert test.scenes.motion is not None
    std = train.scenes.motion.flatten(0, 1).std(dim=0).clamp_min(1e-9)
    motion = train.scenes.motion / std
    truth = test.scenes.motion / std

    # The first control gets the motion of the wrong scene; the second sees only the source frame.
    probe = fit_probe(train.rows, motion.flatten(0, 1), rows_per_scene=len(STEPS))
    shuffled = fit_probe(train.rows, motion.roll(1, 0).flatten(0, 1), rows_per_scene=len(STEPS))(test.rows)
    static = fit_probe(train.latents[STATIC_STEP], motion[:, -1])(test.latents[STATIC_STEP])

    estimates = probe(test.rows).view_as(truth)
    scores = {
        name: ProbeScores(
            latents=r_squared(estimates[..., index], truth[..., index]),
            shuffled=r_squared(shuffled[:, index], truth[..., index].flatten()),
            source_alone=r_squared(static[:, index], truth[:, -1, index]),
        )
        for index, name in enumerate(kind.components)
    }
    return _ProbedMotion(probe=probe, std=std, truth=truth, estimates=estimates, scores=scores)


def _break_down(camera: _ProbedMotion, scenes: Scenes, patch_size: int) -> dict[str, Any]:
    """Return the fields `sizes`, `looks` and `halves` of `LevelAudit`."""

    def score(subsets: Mapping[str, Tensor]) -> dict[str, float]:
        large = {name: mask for name, mask in subsets.items() if mask.sum() >= MIN_SUBSET_SIZE}
        return {name: r_squared(camera.estimates[mask], camera.truth[mask]) for name, mask in large.items()}

    magnitude = (camera.truth * camera.std).norm(dim=2) / patch_size
    contrast = patch_contrast(scenes.frames[:, 0], patch_size)
    is_plain = (contrast <= contrast.median())[:, None].expand_as(magnitude)
    first_half, second_half, full = camera.estimates.unbind(1)
    return {
        "sizes": score({name: (magnitude >= low) & (magnitude < high) for name, (low, high) in MAGNITUDE_BINS.items()}),
        "looks": score({"camera over plain surfaces": is_plain, "camera over busy surfaces": ~is_plain}),
        "halves": {
            "camera over the whole way": r_squared(full, camera.truth[:, -1]),
            "the same, two halves added": r_squared(first_half + second_half, camera.truth[:, -1]),
        },
    }


def patch_contrast(frames: Tensor, patch_size: int) -> Tensor:
    """Return the standard deviation of the grey levels within a patch, averaged over patches.

    Args:
        frames: (B, 3, H, W) uint8.

    Returns:
        (B,).
    """
    grey = frames.float().mean(dim=1, keepdim=True)
    return F.unfold(grey, patch_size, stride=patch_size).std(dim=1).mean(dim=1)


def _colour_layout(frames: Tensor, patch_size: int) -> Tensor:
    """Return the mean colour of every patch minus that of its frame, (B, 3·N), for frames (B, 3, H, W) uint8."""
    means = F.avg_pool2d(frames.double() / 255, patch_size).flatten(2)
    return (means - means.mean(dim=2, keepdim=True)).flatten(1)


def _probe_appearance(train: Inferred, test: Inferred, patch_size: int) -> tuple[float, Tensor]:
    """Fit a linear probe for the colour layout of the target frame, and decode the targets of the test scenes.

    Returns:
        The R² relative to the mean layout of the training set; and the decoded images (B, 3, h, w), with one pixel per
        patch, on a scale of 0 to 255 and centred on mid-grey.
    """
    frames = train.scenes.frames
    truth = _colour_layout(test.scenes.frames[:, -1], patch_size)
    targets = torch.stack([_colour_layout(frames[:, target], patch_size) for _, target in STEPS], dim=1)
    probe = fit_probe(train.rows, targets.flatten(0, 1), rows_per_scene=len(STEPS))

    decoded = probe(test.latents[FULL_STEP])
    grid = (frames.shape[-2] // patch_size, frames.shape[-1] // patch_size)
    return r_squared(decoded, truth, targets.mean(dim=(0, 1))), 255 * (decoded.unflatten(1, (3, *grid)) + 0.5)


def _score_consistency(inferred: Inferred, probe: LinearMap) -> ConsistencyScores:
    """Score the transfer and consistency tests of one level, whose `probe` maps latents to camera motion."""
    first_half, second_half, full, reverse, static = (inferred.latents[step] for step in TEST_STEPS)

    # The mean latent of static pairs stands for zero motion, so everything is measured relative to it.
    origin = static.mean(dim=0)
    full_motion, reverse_motion, first_motion, second_motion = (
        probe(latents) - probe(origin[None]) for latents in (full, reverse, first_half, second_half)
    )

    # The two errors against the donor's target are reported only as their ratio.
    errors = dict(inferred.errors)
    donor_error = errors.pop("lent to lender")
    control_error = errors.pop("stranger to lender")

    return ConsistencyScores(
        errors=errors,
        pull=1 - donor_error / max(control_error, 1e-12),
        still_spread=(static.var(dim=0).sum() / full.var(dim=0).sum().clamp_min(1e-30)).item(),
        reversed_latents=F.cosine_similarity((full - origin).flatten(), (origin - reverse).flatten(), dim=0).item(),
        reversed_motion=F.cosine_similarity(full_motion.flatten(), -reverse_motion.flatten(), dim=0).item(),
        composed_motion=r_squared(first_motion + second_motion, full_motion),
    )
