"""Fit a motion field to one video, with exact resume, and track any point through all frames (OmniMotion)."""

import contextlib
import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.console import stop_signals
from midway_hub._utils.deletion import delete_files
from midway_hub._utils.progress import Progress, no_progress
from midway_hub._utils.reuse import IDENTITY, claim, network_identity, settings_changes
from midway_hub.experimental.fitting import field as fields
from midway_hub.experimental.fitting.field import (
    DEPTH,
    FieldConfig,
    MotionField,
    Points,
    Ray,
    Sampler,
    to_pixels,
    to_unit,
)
from midway_hub.media.clip import Reading, VideoClip, as_pixels
from midway_hub.media.files import damaged, need_folder, read_json, whole_file
from midway_hub.media.outputs import check_places, refuse_existing
from midway_hub.media.video import as_uint8
from midway_hub.media.video.writer import write_video
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.layers.flow import warp
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.points import checked_points, grid_points
from midway_hub.tracking.tracks import TrackedFrame, Tracks, checked_inside, checked_tracks_file
from midway_hub.visualization.tracks import DEFAULT_LOOK, TrackStyle

# Contents of a fit's folder
RECORD = "fit.json"
STATE = "state.pt"  # for resuming; deleted when the fit is finished
WEIGHTS = "field.safetensors"
FLOW = "flow"  # cache of the pairwise flow; deleted when the fit is finished
PREVIEW = "preview.mp4"

REFIT_ADVICE = "delete the folder and fit the video again"
MIN_FRAMES = 3
MAX_FRAMES = 200
DEFAULT_SIZE = 96  # short side in pixels of the fitted frames


# Optimisation (OmniMotion, section 4.2 and appendix)

COLOR_WEIGHT = 10.0  # this and the next two are relative to the flow loss
DEPTH_RANGE_WEIGHT = 10.0
SMOOTHNESS_WEIGHT = 20.0
SMOOTHNESS_FRACTION = 0.25  # fraction of the points that the smoothness term is computed for
NUM_SAVES = 20  # how often the state is saved during a fit
REFRESH_INTERVAL = 100  # steps between updates of the sampling probabilities
LR_HALVINGS = 5  # how often the learning rate halves during a fit


@dataclass(frozen=True)
class FitSettings:
    """Hyperparameters of a fit. The defaults suit a few dozen frames of about 100 pixels on a CPU."""

    steps: int = 4000  # steps of Adam. The paper: 100,000.
    pairs: int = 8  # pairs of frames per step
    points: int = 32  # points per pair
    reach: int | None = None  # largest gap between two frames whose flow is used; None: all
    within: float = 1.0  # tolerance of the forward-backward check in pixels
    # minimum cosine similarity of the features that flow connects, from gaps of 3 frames on; None: no check
    alike: float | None = None
    couplings: int = 4  # see `FieldConfig`
    hidden: int = 64  # see `FieldConfig`
    canonical: int = 64  # see `FieldConfig`
    samples: int = 8  # see `FieldConfig`
    lr: float = 2e-3  # learning rate; it halves five times
    seed: int = 0

    def __post_init__(self) -> None:
        for name in ("steps", "pairs", "points", "couplings", "hidden", "canonical", "samples"):
            value = getattr(self, name)
            if type(value) is not int or value < 1:
                raise ValueError(f"{name} must be an integer of at least 1, got {value!r}")
        if self.reach is not None and (type(self.reach) is not int or self.reach < 1):
            raise ValueError(f"reach must be at least 1 frame, got {self.reach!r}")
        if not (self.lr > 0 and self.within > 0):
            raise ValueError(f"lr and within must be positive, got {self.lr!r} and {self.within!r}")

    def field(self, frames: int) -> FieldConfig:
        """Return the configuration of the field for a number of frames."""
        return FieldConfig(
            frames=frames, couplings=self.couplings, hidden=self.hidden, canonical=self.canonical, samples=self.samples
        )


DEFAULT_SETTINGS = FitSettings()


def objective(
    field: MotionField, points: Points, colors: Tensor, size: tuple[int, int], done: float, draws: Tensor
) -> tuple[Tensor, Tensor]:
    """Compute the training loss on a batch of points.

    Args:
        colors: (P, 3) in [0, 1], the colours of the points in their source frames.
        size: Height and width of the frames.
        done: Fraction of the steps that are completed.
        draws: (P, S) from 0 to 1, the offsets of the samples on the rays; see `MotionField.ray`.

    Returns:
        The loss, and the flow error (P,) of each point in pixels.
    """
    # Map the samples of each ray through the canonical volume into the target frame.
    codes = field.codes()
    ray = field.ray(to_unit(points.places, size), points.source, codes, draws)
    mapped = field.from_canonical(ray.canonical, points.target, codes)

    # The predicted position is the weighted mean of the samples that stay within the depth range.
    depth = mapped[..., 2]
    weights = ray.weights * ((depth >= 0) & (depth <= DEPTH))
    predicted = (weights[..., None] * mapped[..., :2]).sum(1) / weights.sum(1, keepdim=True).clamp_min(1e-6)
    errors = (to_pixels(predicted, size) - points.places - points.flow).abs().mean(-1)

    # Flow, colour (ramped up over the first 5% of the steps), depth range and smoothness
    terms = [
        (points.weights * errors).mean(),
        COLOR_WEIGHT * min(1.0, 20 * done) * ((ray.color - colors) ** 2).mean(),
        DEPTH_RANGE_WEIGHT * ((depth - depth.clamp(0, DEPTH)) ** 2).mean(),
        SMOOTHNESS_WEIGHT * _smoothness_loss(field, points, ray, codes),
    ]
    return torch.stack(terms).sum(), errors


def _smoothness_loss(field: MotionField, points: Points, ray: Ray, codes: list[Tensor]) -> Tensor:
    """Return the L1 acceleration of a fraction of the points, leaving out the first and the last frame."""
    count = max(1, round(SMOOTHNESS_FRACTION * len(points.source)))
    interior = (points.source[:count] > 0) & (points.source[:count] < field.config.frames - 1)
    frames = points.source[:count][interior]
    canonical = ray.canonical[:count][interior]
    if not len(frames):
        return ray.canonical.new_zeros(())

    before, after = (field.from_canonical(canonical, frames + step, codes) for step in (-1, 1))
    acceleration = (before + after - 2 * ray.points[:count][interior]).abs().mean(-1)
    return (ray.weights[:count][interior].detach() * acceleration).sum(-1).mean()


class Fit:
    """Optimises a field on frames (T, 3, H, W) in [0, 1]. It saves its state in `folder`, and resumes from there."""

    def __init__(
        self,
        frames: Tensor,
        known: fields.Correspondences,
        settings: FitSettings,
        folder: Path,
        device: torch.device | str,
    ) -> None:
        self.frames = frames
        self.settings = settings
        self._state_path = folder / STATE
        self.size = (frames.shape[-2], frames.shape[-1])

        with torch.random.fork_rng(devices=()):
            torch.manual_seed(settings.seed)
            self.field = MotionField(settings.field(len(frames))).to(device)
        self._optimizer = torch.optim.Adam(self.field.parameters(), lr=settings.lr)
        self._generator = torch.Generator().manual_seed(settings.seed)
        self._sampler = Sampler(known, len(frames), self.size)

        self.step = 0
        self.error = math.nan  # moving average of the flow error in pixels
        if self._state_path.is_file():
            self._resume()

    def run(self, progress: Progress, preview: Callable[[MotionField, int], None]) -> bool:
        """Train until the last step, calling `preview` with the field and the step after every tenth of the steps.

        Returns:
            True if the fit is finished; False if Ctrl+C interrupted it, in which case the state is saved.
        """
        steps = self.settings.steps
        with stop_signals() as stopped:
            while self.step < steps and not stopped.is_set():
                self._train_step()
                self.step += 1
                progress("fitting", self.step, steps)
                if self.step % max(1, steps // NUM_SAVES) == 0 or self.step == steps:
                    self.save()
                if self.step % max(1, steps // 10) == 0:
                    preview(self.field, self.step)
            if self.step < steps:
                self.save()
        return self.step == steps

    def save(self) -> None:
        """Save everything that the next step depends on."""
        state = {
            "field": self.field.state_dict(),
            "optimizer": self._optimizer.state_dict(),
            "generator": self._generator.get_state(),
            "errors": self._sampler.errors,
            "chances": self._sampler.pixel_weights,
            "step": self.step,
            "error": self.error,
        }
        with whole_file(self._state_path) as partial:
            torch.save(state, partial)

    def _resume(self) -> None:
        try:
            state = torch.load(self._state_path, map_location="cpu", weights_only=True)
            self.field.load_state_dict(state["field"])
            self._optimizer.load_state_dict(state["optimizer"])
            self._generator.set_state(state["generator"])
            self._sampler.errors = state["errors"]
            self._sampler.pixel_weights = state["chances"]
            self.step = state["step"]
            self.error = state["error"]
        except OSError:
            raise
        except Exception as error:  # torch's unpickler raises errors of many kinds
            raise damaged(self._state_path, str(error)[:200] or type(error).__name__, REFIT_ADVICE) from error

    def _train_step(self) -> None:
        settings = self.settings
        done = self.step / self.settings.steps

        # Sample a batch. The largest gap grows linearly during the first half of the fit.
        if self.step % REFRESH_INTERVAL == 0 and self.step:
            self._sampler.refresh()
        reach = len(self.frames) if done > 0.5 else max(2, round(2 * done * len(self.frames)))
        points = self._sampler.draw(self._generator, pairs=settings.pairs, count=settings.points, reach=reach)
        x, y = points.places.long().unbind(-1)
        colors = self.frames[points.source, :, y, x]
        draws = torch.rand(len(x), settings.samples, generator=self._generator)

        # Compute the loss.
        device = self.field.axes.device
        device_points = Points(*(values.to(device) for values in points))
        loss, errors = objective(self.field, device_points, colors.to(device), self.size, done, draws.to(device))

        # Update the field, unless the loss is not finite.
        for group in self._optimizer.param_groups:
            group["lr"] = settings.lr * 2 ** (-LR_HALVINGS * done)
        self._optimizer.zero_grad(set_to_none=True)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.field.parameters(), 1.0)
        if bool(torch.isfinite(loss)):
            self._optimizer.step()

        # Record the errors for hard example mining.
        self._sampler.record_errors(points, errors)
        error = float(errors.detach().mean())
        self.error = error if math.isnan(self.error) else 0.99 * self.error + 0.01 * error


# Tracking with a fitted field

OCCLUSION_THRESHOLD = 0.5  # a point is occluded if the opacity in front of it is at least this
OCCLUSION_MARGIN = 1.1  # minimum distance of an occluder in front of a point, in depth bins
TRACK_BATCH_SIZE = 4096  # points
DEFAULT_GRID = 8  # points per row


class FittedVideo:
    """A fitted motion field, which gives the position of any point in all frames, even while it is occluded.

    Args:
        about: The record of the fit. `size` is the original height and width, `seen_at` the fitted height and width,
            and `frames` the numbers of the fitted frames in the video.
    """

    def __init__(self, field: MotionField, about: dict[str, Any]) -> None:
        self.field = field.eval()
        self.about = about

    @classmethod
    def load(cls, folder: str | Path) -> Self:
        """Load the output folder of `fit_video`.

        Raises:
            FileNotFoundError: The folder contains no finished fit.
        """
        from safetensors.torch import load_file

        folder = Path(folder)
        if not (folder / WEIGHTS).is_file():
            if (folder / RECORD).is_file():
                advice = "the fit is unfinished; run `midway-hub fit-video` again to resume it"
            else:
                advice = "create one with `midway-hub fit-video`"
            raise FileNotFoundError(f"{folder} contains no fitted video: {advice}")

        about = read_json(folder / RECORD, REFIT_ADVICE, keys=("field", "size", "seen_at", "frames"))
        field = MotionField(FieldConfig(**about["field"]))
        field.load_state_dict(load_file(folder / WEIGHTS))
        return cls(field, about)

    @torch.no_grad()
    def track(self, points: Sequence[Sequence[float]] | np.ndarray, *, frame: int = 0) -> Tracks:
        """Track points through all frames, both earlier and later ones.

        Args:
            points: (P, 2), x and y in pixels of the video.
            frame: Index, among the fitted frames, of the frame in which the points are given.

        Returns:
            The tracks. Points that are occluded or outside the frame are marked as lost, but still have a position.

        Raises:
            ValueError: `frame` is out of range, or a point is outside the frame.
        """
        count = self.field.config.frames
        if not 0 <= frame < count:
            raise ValueError(f"frame {frame} is out of range; {count} frames were fitted")

        # Scale the points to the size that was fitted.
        height, width = self.about["size"]
        fitted_at = tuple(self.about["seen_at"])
        ratio = torch.tensor([fitted_at[1] / width, fitted_at[0] / height])
        queries = checked_points(points)
        checked_inside(queries, (height, width))
        scaled_queries = (torch.from_numpy(queries).float() + 0.5) * ratio - 0.5

        # Map them to every frame, and scale them back.
        positions = []
        visible = []
        for target in range(count):
            results = [
                self._map_points(part, frame, target, fitted_at) for part in scaled_queries.split(TRACK_BATCH_SIZE)
            ]
            mapped, visibility = zip(*results, strict=True)
            positions.append((torch.cat(mapped) + 0.5) / ratio - 0.5)
            visible.append(torch.cat(visibility))

        # Points outside the frame have zero confidence.
        trajectories = torch.stack(positions).numpy()
        inside = ((trajectories >= -0.5) & (trajectories <= np.array([width, height]) - 0.5)).all(axis=-1)
        confidence = np.where(inside, torch.stack(visible).numpy(), 0.0).astype(np.float32)
        return Tracks(
            positions=trajectories.astype(np.float32),
            confidence=confidence,
            lost=confidence <= 1 - OCCLUSION_THRESHOLD,
            frames=np.array(self.about["frames"], dtype=np.int64),
            about={key: self.about[key] for key in ("video", "fps") if key in self.about},
        )

    def _map_points(self, pixels: Tensor, source: int, target: int, size: tuple[int, int]) -> tuple[Tensor, Tensor]:
        """Map points (P, 2) in pixels from one frame to another, and return their visibility there."""
        field = self.field
        device = self.field.axes.device
        codes = field.codes()
        rows = torch.arange(len(pixels), device=device)
        source_frames = torch.full_like(rows, source)
        target_frames = torch.full_like(rows, target)

        # Map the sample of largest weight on each ray to the target frame.
        ray = field.ray(to_unit(pixels.to(device), size), source_frames, codes)
        mapped = field.from_canonical(ray.canonical[rows, ray.weights.argmax(1)][:, None], target_frames, codes)[:, 0]

        # Occlusion is the total weight of the samples in front of it there.
        target_ray = field.ray(mapped[:, :2], target_frames, codes)
        in_front = target_ray.points[..., 2] < mapped[:, 2:] - OCCLUSION_MARGIN * DEPTH / field.config.samples
        occlusion = (target_ray.weights * in_front).sum(1).clamp(0, 1)
        return to_pixels(mapped[:, :2], size).cpu(), (1 - occlusion).cpu()


def _draw_tracks(frames: Sequence[np.ndarray], tracks: Tracks, caption: str, look: TrackStyle) -> Iterator[np.ndarray]:
    """Yield every frame as (H, W, 3) uint8 with the tracks drawn on it."""
    per_frame = zip(tracks.positions, tracks.confidence, tracks.lost, strict=True)
    steps = [TrackedFrame(number, *values) for number, values in enumerate(per_frame)]
    for number, frame in enumerate(frames):
        trail = steps[max(0, number - look.trail) : number + 1]
        yield np.asarray(look.picture(as_uint8(frame), trail, [f"frame {int(tracks.frames[number])}", caption]))


# Fitting a video


def fit_video(
    flow: MidwayNetwork | FlowPeer,
    video: str | Path,
    out: str | Path,
    *,
    settings: FitSettings = DEFAULT_SETTINGS,
    start: int = 0,
    every: int = 1,
    frames: int = 48,
    size: int = DEFAULT_SIZE,
    reader: str = "auto",
    stretch: bool = False,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Fit a motion field to a short video; the same call resumes after any interruption.

    Args:
        flow: Estimates flow between all frames: a network with a flow head, or a flow baseline.
        video: A video, or a folder of frames.
        out: Output folder, for `FittedVideo.load`. Its `preview.mp4` is updated during the fit.
        size: Short side in pixels of the fitted frames; they are never enlarged.
        stretch: Map the clip's value range to [0, 1], for 16-bit frames that use a narrow one.

    Returns:
        A summary: the folder, the numbers of frames and steps, and the flow error in pixels of the fitted frames.

    Raises:
        ValueError: There are fewer than three frames or no reliable flow, or the folder contains another fit.
    """
    with VideoClip.open(video, Reading(every, start, reader=reader, stretch=stretch)) as source:
        images = [frame.array for frame in islice(source, frames)]
        times = source.times[: frames + 1]
    about = {"video": Path(video).name, "fps": source.fps, "frames": list(source.numbers[:frames])}
    return fit_frames(flow, images, out, settings=settings, size=size, about=about, times=times, progress=progress)


def fit_frames(
    flow: MidwayNetwork | FlowPeer,
    frames: Sequence[np.ndarray],
    out: str | Path,
    *,
    settings: FitSettings = DEFAULT_SETTINGS,
    size: int = DEFAULT_SIZE,
    about: dict[str, Any] | None = None,
    times: np.ndarray | None = None,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Fit a motion field to frames in memory. See `fit_video` for the other arguments, the result and the errors.

    Args:
        frames: (H, W, 3) arrays of one size, uint8 or float in [0, 1].
        about: Additional entries for the record of the fit, such as `video`, `fps` and `frames`.
        times: Timestamps of the frames in the preview.
    """
    if not MIN_FRAMES <= len(frames) <= MAX_FRAMES:
        raise ValueError(
            f"fitting needs {MIN_FRAMES} to {MAX_FRAMES} frames, got {len(frames)}; select a part of the video with "
            "that many frames"
        )
    if len({frame.shape for frame in frames}) > 1:
        raise ValueError("the frames have different sizes; resize them to the same size")
    folder = Path(out)
    need_folder(folder)
    folder.mkdir(exist_ok=True)

    # Convert to (T, 3, h, w) in [0, 1], and downscale.
    pixels = torch.from_numpy(np.stack(frames)).movedim(-1, 1)
    pixels = pixels.float() / 255 if pixels.dtype == torch.uint8 else pixels.float()
    scale = size / min(pixels.shape[-2:])
    if scale < 1:
        fitted_size = (round(pixels.shape[-2] * scale), round(pixels.shape[-1] * scale))
        pixels = F.interpolate(pixels, size=fitted_size, mode="bilinear", antialias=True, align_corners=False).clamp(
            0, 1
        )

    # Record the inputs, so that only the same fit can be resumed in this folder.
    record = {
        "frames": list(range(len(frames))),
        "fps": 24.0,
        **(about or {}),
        "size": list(frames[0].shape[:2]),
        "seen_at": list(pixels.shape[-2:]),
        "field": asdict(settings.field(len(frames))),
        "flow": _describe_estimator(flow),
        "pixels": hashlib.sha256(pixels.numpy().tobytes()).hexdigest(),
    }
    identity = {"network": network_identity(flow)} if isinstance(flow, MidwayNetwork) else {}
    request = {"settings": asdict(settings), **record, IDENTITY: identity}
    max_gap = min(settings.reach or len(frames), len(frames) - 1)
    cached_flow = [file for gap in range(1, max_gap + 1) for file in fields.flow_files(folder / FLOW, gap)]
    if not (folder / RECORD).exists():
        refuse_existing([folder / STATE, folder / WEIGHTS, folder / PREVIEW, *cached_flow])
    claim(folder / RECORD, request, advice=f"use the original options, or {REFIT_ADVICE}", compare=_fit_changes)
    summary = {
        "out": str(folder),
        "frames": len(frames),
        "fitted_at": f"{pixels.shape[-1]}x{pixels.shape[-2]} pixels",
        "steps": settings.steps,
        "preview": str(folder / PREVIEW),
    }
    if (folder / WEIGHTS).is_file():
        return {**summary, "note": "already fitted"}

    # Estimate the flow that supervises the field.
    correspondences = fields.pairwise_flows(
        pixels,
        _flow_function(flow),
        folder / FLOW,
        reach=max_gap,
        within=settings.within,
        alike=_similarity_check(flow, settings.alike)
        if settings.alike is not None and isinstance(flow, MidwayNetwork)
        else None,
        progress=progress,
    )

    # Optimise the field.
    device = flow.device if isinstance(flow, MidwayNetwork) else torch.device("cpu")
    fit = Fit(pixels, correspondences, settings, folder, device)
    points = grid_points(tuple(record["size"]), DEFAULT_GRID)

    def preview(field: MotionField, step: int) -> None:
        drawn = _draw_tracks(frames, FittedVideo(field, record).track(points), f"step {step}", DEFAULT_LOOK)
        with contextlib.suppress(OSError):  # a full disk is reported when the state is saved
            write_video(folder / PREVIEW, drawn, fps=record["fps"], shown_at=times)
        field.train()

    finished = fit.run(progress, preview)
    summary |= {"steps": fit.step, "off_the_flow_by_pixels": round(fit.error, 3)}
    if not finished:
        return {**summary, "note": f"stopped at step {fit.step}; run the same command to resume"}

    # Save the field, and delete what only resuming needs.
    from safetensors.torch import save_file

    with whole_file(folder / WEIGHTS) as partial:
        save_file({name: value.detach().cpu().contiguous() for name, value in fit.field.state_dict().items()}, partial)
    (folder / STATE).unlink()  # far larger than the field
    del fit, correspondences  # they map these files
    delete_files(folder / FLOW, cached_flow)
    return summary


def _fit_changes(stored: dict[str, Any], request: dict[str, Any]) -> str:
    """Compare the settings and inputs that a request has; a record may have further entries."""
    before = stored.get("settings", {}) | stored
    now = request["settings"] | {name: value for name, value in request.items() if name != "settings"}
    return settings_changes({name: before.get(name) for name in now}, now)


def is_fitted_with(folder: Path, flow: MidwayNetwork | FlowPeer) -> bool:
    """Return whether a folder contains a fit, finished or not, to the flow of an estimator."""
    record = folder / RECORD
    return record.is_file() and read_json(record, REFIT_ADVICE).get("flow") == _describe_estimator(flow)


def _describe_estimator(flow: MidwayNetwork | FlowPeer) -> Any:
    """Return what identifies a flow estimator in the record of a fit."""
    if not isinstance(flow, MidwayNetwork):
        return flow.settings
    from midway_hub.checkpoints.verify import weights_digest

    return {"kind": "flow head", "sha256": weights_digest(flow)}


def _flow_function(flow: MidwayNetwork | FlowPeer) -> fields.FlowFunction:
    """Wrap a flow estimator so that it takes batches of frames in [0, 1]."""
    if not isinstance(flow, MidwayNetwork):
        return lambda first, second, start: torch.stack(
            [torch.from_numpy(flow(*map(as_pixels, pair))) for pair in zip(first, second, strict=True)]
        )

    flow.require_flow_head()
    takes_initial = "initial" in flow.flow_head.options
    normalise = flow.image_processor.normalisation

    def estimate(first: Tensor, second: Tensor, start: Tensor | None) -> Tensor:
        pair = [normalise(frames).to(flow.device, flow.dtype) for frames in (first, second)]
        initial = {"initial": start.to(flow.device)} if takes_initial and start is not None else {}
        return flow.flow(*pair, prefer_nearest=True, **initial).flow

    return estimate


def _similarity_check(net: MidwayNetwork, min_similarity: float) -> fields.SimilarityCheck:
    """Return a check of the cosine similarity between the mean-centred features at both ends of the flow."""
    patch = net.config.patch_size
    normalise = net.image_processor.normalisation

    def features(frames: Tensor) -> Tensor:
        height, width = (max(1, round(side / patch)) * patch for side in frames.shape[-2:])
        small = F.interpolate(normalise(frames), size=(height, width), mode="bilinear", align_corners=False)
        return net.encode(small.to(net.device, net.dtype)).last.float().cpu()

    def check(source: Tensor, target: Tensor, flow: Tensor) -> Tensor:
        maps = features(source), features(target)
        mean = sum(values.mean((2, 3), keepdim=True) for values in maps) / 2
        source_map, target_map = (
            F.interpolate(values - mean, size=flow.shape[-2:], mode="bilinear") for values in maps
        )
        return F.cosine_similarity(source_map, warp(target_map, flow, outside="border"), dim=1) > min_similarity

    return check


# Writing tracks


def write_fitted_tracks(
    folder: str | Path,
    video: str | Path,
    out: str | Path | None,
    *,
    points: Sequence[Sequence[float]] | np.ndarray | None = None,
    grid: int | None = None,
    tracks_out: str | Path | None = None,
    reader: str = "auto",
    look: TrackStyle = DEFAULT_LOOK,
) -> dict[str, Any]:
    """Write the tracks of points of the first fitted frame.

    Args:
        folder: The output folder of `fit_video`.
        out: An .mp4 of the frames with the tracks drawn on them, if any.
        points: x and y in pixels of the first fitted frame.
        grid: Instead of `points`, track a regular grid with this many points per row; default: 8.
        tracks_out: File for the tracks, if any: .npz or .json.
    """
    if points is not None and grid is not None:
        raise ValueError("points and grid are mutually exclusive; pass only one")
    fitted = FittedVideo.load(folder)
    tracks_path = None if tracks_out is None else checked_tracks_file(tracks_out)
    check_places([video], (out, tracks_path))

    numbers = fitted.about["frames"]
    size = tuple(fitted.about["size"])
    tracks = fitted.track(grid_points(size, DEFAULT_GRID if grid is None else grid) if points is None else points)

    # Read the fitted frames, and check that the video matches the fit.
    with VideoClip.open(video, Reading(numbers[1] - numbers[0], numbers[0], reader=reader)) as source:
        if len(source.numbers) < len(numbers):
            raise ValueError(
                f"{folder} was fitted to {len(numbers)} frames, but {video} provides only {len(source.numbers)}; pass "
                "the video that was fitted"
            )
        frames = [frame.rgb for frame in islice(source, len(numbers))]
    if frames[0].shape[:2] != size:
        actual_size = "×".join(map(str, frames[0].shape[:2]))
        raise ValueError(
            f"{folder} was fitted to frames of {size[0]}×{size[1]} pixels, but {video} is {actual_size}; pass the "
            "video that was fitted"
        )

    if out is not None:
        source.write_video(out, _draw_tracks(frames, tracks, "fitted to the whole video", look))
    if tracks_path is not None:
        tracks.save(tracks_path)
    return {
        "out": None if out is None else str(out),
        "tracks": None if tracks_path is None else str(tracks_path),
        "frames": len(numbers),
        "points": tracks.lost.shape[1],
        "hidden_at_the_end": int(tracks.lost[-1].sum()),
    }
