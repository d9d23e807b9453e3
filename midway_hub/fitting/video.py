"""Fit a motion field to one video, with exact resume, and track any point through all frames (OmniMotion)."""

import contextlib
import hashlib
import math
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._console import stop_signals
from midway_hub.analysis.tracking import checked_points, grid_points
from midway_hub.analysis.tracks import TrackedFrame, Tracks, checked_inside, checked_tracks_file
from midway_hub.apply.frames import as_pixels, open_frames
from midway_hub.apply.tracks import DEFAULT_LOOK, TrackLook
from midway_hub.apply.writing import Progress, check_places, no_progress
from midway_hub.fitting import field as fields
from midway_hub.fitting.field import DEPTH, FieldConfig, MotionField, Points, Ray, Sampler, to_pixels, to_unit
from midway_hub.media.files import changes, damaged, need_folder, read_json, whole_file, write_json
from midway_hub.media.video import as_uint8
from midway_hub.media.video.writer import write_video
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.layers.flow import warp
from midway_hub.models.network import MidwayNetwork

RECORD, STATE, WEIGHTS, FLOW, PREVIEW = "fit.json", "state.pt", "field.safetensors", "flow", "preview.mp4"
AGAIN = "delete the folder and fit the video again"
MIN_FRAMES, MAX_FRAMES = 3, 200

# -- optimization (section 4.2 and appendix) ---------------------------------------------------------------------------
COLOR, OUT_OF_DEPTH, SMOOTH = 10.0, 10.0, 20.0  # weights of the loss terms relative to the flow's
SMOOTH_SHARE = 0.25  # share of the points that the smoothness term is computed for
SAVES, REFRESH, HALVINGS = 20, 100, 5


@dataclass(frozen=True)
class FitSettings:
    """Hyperparameters of a fit. The defaults suit some dozen frames of about 100 pixels and a CPU."""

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
        return FieldConfig(frames, self.couplings, self.hidden, canonical=self.canonical, samples=self.samples)


DEFAULT = FitSettings()


def objective(
    field: MotionField, points: Points, colors: Tensor, size: tuple[int, int], done: float, draws: Tensor
) -> tuple[Tensor, Tensor]:
    """Return the loss, and the flow error of each point (P,) in pixels.

    `colors` (P, 3) in [0, 1] are those of the points in their source, of a height and width of `size`; `done` is the
    share of the steps that are done; `draws` (P, S) from 0 to 1 are the places of the samples on the rays.
    """
    codes = field.codes()
    ray = field.ray(to_unit(points.places, size), points.source, codes, draws)
    there = field.from_canonical(ray.canonical, points.target, codes)
    depth = there[..., 2]
    seen = ray.weights * ((depth >= 0) & (depth <= DEPTH))
    landed = (seen[..., None] * there[..., :2]).sum(1) / seen.sum(1, keepdim=True).clamp_min(1e-6)
    off = (to_pixels(landed, size) - points.places - points.flow).abs().mean(-1)
    terms = [
        (points.weights * off).mean(),
        COLOR * min(1.0, 20 * done) * ((ray.color - colors) ** 2).mean(),
        OUT_OF_DEPTH * ((depth - depth.clamp(0, DEPTH)) ** 2).mean(),
        SMOOTH * _acceleration(field, points, ray, codes),
    ]
    return torch.stack(terms).sum(), off


def _acceleration(field: MotionField, points: Points, ray: Ray, codes: list[Tensor]) -> Tensor:
    count = max(1, round(SMOOTH_SHARE * len(points.source)))
    middle = (points.source[:count] > 0) & (points.source[:count] < field.config.frames - 1)
    frames, canonical = points.source[:count][middle], ray.canonical[:count][middle]
    if not len(frames):
        return ray.canonical.new_zeros(())
    before, after = (field.from_canonical(canonical, frames + step, codes) for step in (-1, 1))
    bend = (before + after - 2 * ray.points[:count][middle]).abs().mean(-1)
    return (ray.weights[:count][middle].detach() * bend).sum(-1).mean()


class Fit:
    """A field in training on frames (T, 3, H, W) in [0, 1]; its state is saved in a folder, and resumed from there."""

    def __init__(
        self,
        frames: Tensor,
        known: fields.Correspondences,
        settings: FitSettings,
        folder: Path,
        device: torch.device | str,
    ) -> None:
        self.frames, self.settings, self._path = frames, settings, folder / STATE
        self.size = (frames.shape[-2], frames.shape[-1])
        with torch.random.fork_rng(devices=()):
            torch.manual_seed(settings.seed)
            self.field = MotionField(settings.field(len(frames))).to(device)
        self._optimizer = torch.optim.Adam(self.field.parameters(), lr=settings.lr)
        self._generator = torch.Generator().manual_seed(settings.seed)
        self._sampler = Sampler(known, len(frames), self.size)
        self.step, self.error = 0, math.nan
        if self._path.is_file():
            self._resume()

    def run(self, progress: Progress, preview: Callable[[MotionField, int], None]) -> bool:
        """Fit until the last step; `preview` is called ten times. Returns False after Ctrl+C, with the state saved."""
        steps = self.settings.steps
        with stop_signals() as stopped:
            while self.step < steps and not stopped.is_set():
                self._one_step()
                self.step += 1
                progress("fitting", self.step, steps)
                if self.step % max(1, steps // SAVES) == 0 or self.step == steps:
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
            "chances": self._sampler.chances,
            "step": self.step,
            "error": self.error,
        }
        with whole_file(self._path) as partial:
            torch.save(state, partial)

    def _resume(self) -> None:
        try:
            state = torch.load(self._path, map_location="cpu", weights_only=True)
            self.field.load_state_dict(state["field"])
            self._optimizer.load_state_dict(state["optimizer"])
            self._generator.set_state(state["generator"])
            self._sampler.errors, self._sampler.chances = state["errors"], state["chances"]
            self.step, self.error = state["step"], state["error"]
        except OSError:
            raise
        except Exception as error:  # torch's unpickler raises errors of many kinds
            raise damaged(self._path, str(error)[:200] or type(error).__name__, AGAIN) from error

    def _one_step(self) -> None:
        settings, done = self.settings, self.step / self.settings.steps
        if self.step % REFRESH == 0 and self.step:
            self._sampler.refresh()
        reach = len(self.frames) if done > 0.5 else max(2, round(2 * done * len(self.frames)))
        points = self._sampler.draw(self._generator, pairs=settings.pairs, count=settings.points, reach=reach)
        x, y = points.places.long().unbind(-1)
        colors = self.frames[points.source, :, y, x]
        draws = torch.rand(len(x), settings.samples, generator=self._generator)
        device = self.field.axes.device
        there = Points(*(each.to(device) for each in points))
        loss, off = objective(self.field, there, colors.to(device), self.size, done, draws.to(device))
        for group in self._optimizer.param_groups:
            group["lr"] = settings.lr * 2 ** (-HALVINGS * done)
        self._optimizer.zero_grad(set_to_none=True)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.field.parameters(), 1.0)
        if bool(torch.isfinite(loss)):
            self._optimizer.step()
        self._sampler.tell(points, off)
        error = float(off.detach().mean())
        self.error = error if math.isnan(self.error) else 0.99 * self.error + 0.01 * error


# -- a fitted video ----------------------------------------------------------------------------------------------------
OCCLUDED = 0.5  # opacity in front of a point from which it counts as occluded
MARGIN = 1.1  # distance in samples between a point and what can occlude it
BATCH = 4096
GRID = 8


class FittedVideo:
    """A fitted video, which knows where any point is in all frames, also behind occluders.

    Args:
        about: Its record: `size`, the frames' height and width; `seen_at`, those of the fit; `frames`, their numbers in
            the video.
    """

    def __init__(self, field: MotionField, about: dict[str, Any]) -> None:
        self.field, self.about = field.eval(), about

    @classmethod
    def load(cls, folder: str | Path) -> Self:
        """Load a folder that `fit_video` made; a FileNotFoundError says that there is no finished fit in it."""
        from safetensors.torch import load_file

        folder = Path(folder)
        if not (folder / WEIGHTS).is_file():
            there = (
                "the fit is unfinished; run `midway-hub fit-video` again to resume it"
                if (folder / RECORD).is_file()
                else ("create one with `midway-hub fit-video`")
            )
            raise FileNotFoundError(f"{folder} contains no fitted video: {there}")
        about = read_json(folder / RECORD, AGAIN, keys=("field", "size", "seen_at", "frames"))
        field = MotionField(FieldConfig(**about["field"]))
        field.load_state_dict(load_file(folder / WEIGHTS))
        return cls(field, about)

    @torch.no_grad()
    def track(self, points: Sequence[Sequence[float]] | np.ndarray, *, frame: int = 0) -> Tracks:
        """Track points (P, 2), x and y in pixels of the video, of a frame through all frames, earlier and later.

        Points that are occluded or out of the frame are lost, with a position. A ValueError says that there is no such
        frame, or that a point lies outside it.
        """
        count = self.field.config.frames
        if not 0 <= frame < count:
            raise ValueError(f"frame {frame} is out of range; {count} frames were fitted")
        (height, width), fitted_at = self.about["size"], tuple(self.about["seen_at"])
        ratio = torch.tensor([fitted_at[1] / width, fitted_at[0] / height])
        asked = checked_points(points)
        checked_inside(asked, (height, width))
        places = (torch.from_numpy(asked).float() + 0.5) * ratio - 0.5
        positions, visible = [], []
        for target in range(count):
            found, seen = zip(*(self._go(part, frame, target, fitted_at) for part in places.split(BATCH)), strict=True)
            positions.append((torch.cat(found) + 0.5) / ratio - 0.5)
            visible.append(torch.cat(seen))
        where = torch.stack(positions).numpy()
        inside = ((where >= -0.5) & (where <= np.array([width, height]) - 0.5)).all(axis=-1)
        confidence = np.where(inside, torch.stack(visible).numpy(), 0.0).astype(np.float32)
        return Tracks(
            positions=where.astype(np.float32),
            confidence=confidence,
            lost=confidence <= 1 - OCCLUDED,
            frames=np.array(self.about["frames"], dtype=np.int64),
            about={key: self.about[key] for key in ("video", "fps") if key in self.about},
        )

    def _go(self, places: Tensor, source: int, target: int, size: tuple[int, int]) -> tuple[Tensor, Tensor]:
        """Map points (P, 2) in pixels from one frame to another, and return their visibility there."""
        field, device = self.field, self.field.axes.device
        codes, rows = field.codes(), torch.arange(len(places), device=device)
        start, end = torch.full_like(rows, source), torch.full_like(rows, target)
        ray = field.ray(to_unit(places.to(device), size), start, codes)
        there = field.from_canonical(ray.canonical[rows, ray.weights.argmax(1)][:, None], end, codes)[:, 0]
        seen = field.ray(there[:, :2], end, codes)
        front = seen.points[..., 2] < there[:, 2:] - MARGIN * DEPTH / field.config.samples
        hidden = (seen.weights * front).sum(1).clamp(0, 1)
        return to_pixels(there[:, :2], size).cpu(), (1 - hidden).cpu()


def _pictures(frames: Sequence[np.ndarray], tracks: Tracks, caption: str, look: TrackLook) -> Iterator[np.ndarray]:
    """Yield every frame (H, W, 3) uint8 with its tracks."""
    each = zip(tracks.positions, tracks.confidence, tracks.lost, strict=True)
    steps = [TrackedFrame(number, *values) for number, values in enumerate(each)]
    for number, frame in enumerate(frames):
        trail = steps[max(0, number - look.trail) : number + 1]
        yield np.asarray(look.picture(as_uint8(frame), trail, [f"frame {int(tracks.frames[number])}", caption]))


# -- fitting -----------------------------------------------------------------------------------------------------------
def fit_video(
    flow: MidwayNetwork | FlowPeer,
    video: str | Path,
    out: str | Path,
    *,
    settings: FitSettings = DEFAULT,
    start: int = 0,
    every: int = 1,
    frames: int = 48,
    size: int = 96,
    reader: str = "auto",
    stretch: bool = False,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Fit a motion field to a short video; the same call resumes after any interruption.

    Args:
        flow: Estimates flow between all frames: a network with a flow head, or another estimator.
        video: A video, or a folder of frames.
        out: Folder for the fit: `preview.mp4` while it runs, then what `FittedVideo.load` reads.
        size: Short side in pixels of the fitted frames; they are never enlarged.
        stretch: Map the clip's value range to [0, 1], for 16-bit frames that use a narrow one.

    Returns:
        Folder, frames, steps, and the field's distance from the flow in pixels of `size`.

    Raises:
        ValueError: Fewer than three frames, no reliable flow, or a folder that holds another fit.
    """
    with open_frames(video, start=start, every=every, reader=reader, stretch=stretch) as source:
        pictures = list(islice(source.frames(full_depth=True), frames))
        times = source.times[: frames + 1]
    about = {"video": Path(video).name, "fps": source.fps, "frames": source.indices[:frames]}
    return fit_frames(flow, pictures, out, settings=settings, size=size, about=about, times=times, progress=progress)


def fit_frames(
    flow: MidwayNetwork | FlowPeer,
    frames: Sequence[np.ndarray],
    out: str | Path,
    *,
    settings: FitSettings = DEFAULT,
    size: int = 96,
    about: dict[str, Any] | None = None,
    times: np.ndarray | None = None,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Fit frames (H, W, 3) of one size, uint8 or float in [0, 1]; see `fit_video`. `times` are the preview's."""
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
    pixels = torch.from_numpy(np.stack(frames)).movedim(-1, 1)
    pixels = pixels.float() / 255 if pixels.dtype == torch.uint8 else pixels.float()
    share = size / min(pixels.shape[-2:])
    if share < 1:
        wanted = (round(pixels.shape[-2] * share), round(pixels.shape[-1] * share))
        pixels = F.interpolate(pixels, size=wanted, mode="bilinear", antialias=True, align_corners=False).clamp(0, 1)
    record = {
        "frames": list(range(len(frames))),
        "fps": 24.0,
        **(about or {}),
        "size": list(frames[0].shape[:2]),
        "seen_at": list(pixels.shape[-2:]),
        "field": asdict(settings.field(len(frames))),
        "flow": _identity(flow),
        "pixels": hashlib.sha256(pixels.numpy().tobytes()).hexdigest(),
    }
    _claim(folder, settings, record)
    facts = {
        "out": str(folder),
        "frames": len(frames),
        "fitted_at": f"{pixels.shape[-1]}x{pixels.shape[-2]} pixels",
        "steps": settings.steps,
        "preview": str(folder / PREVIEW),
    }
    if (folder / WEIGHTS).is_file():
        return {**facts, "note": "already fitted"}
    known = fields.all_flows(
        pixels,
        _flow_of(flow),
        folder / FLOW,
        reach=min(settings.reach or len(frames), len(frames) - 1),
        within=settings.within,
        alike=_alike(flow, settings.alike) if settings.alike is not None and isinstance(flow, MidwayNetwork) else None,
        progress=progress,
    )
    device = flow.device if isinstance(flow, MidwayNetwork) else torch.device("cpu")
    fit, points = Fit(pixels, known, settings, folder, device), grid_points(tuple(record["size"]), GRID)

    def preview(field: MotionField, step: int) -> None:
        drawn = _pictures(frames, FittedVideo(field, record).track(points), f"step {step}", DEFAULT_LOOK)
        with contextlib.suppress(OSError):  # a full disk is reported when the state is saved
            write_video(folder / PREVIEW, drawn, fps=record["fps"], shown_at=times)
        field.train()

    ended = fit.run(progress, preview)
    facts |= {"steps": fit.step, "off_the_flow_by_pixels": round(fit.error, 3)}
    if not ended:
        return {**facts, "note": f"stopped at step {fit.step}; run the same command to resume"}
    from safetensors.torch import save_file

    with whole_file(folder / WEIGHTS) as partial:
        save_file({name: value.detach().cpu().contiguous() for name, value in fit.field.state_dict().items()}, partial)
    (folder / STATE).unlink()  # far larger than the field
    shutil.rmtree(folder / FLOW)
    return facts


def _claim(folder: Path, settings: FitSettings, about: dict[str, Any]) -> None:
    """Record what a folder is the fit of, or check that it is the same."""
    if not (folder / RECORD).is_file():
        write_json(folder / RECORD, {"settings": asdict(settings), **about})
        return
    held, request = read_json(folder / RECORD, AGAIN), asdict(settings) | about
    held = held.get("settings", {}) | held
    if found := changes({name: held.get(name) for name in request}, request):
        raise ValueError(
            f"{folder} was fitted with different settings: {found}. Use another folder, or the original options to "
            "resume"
        )


def _identity(flow: MidwayNetwork | FlowPeer) -> Any:
    if not isinstance(flow, MidwayNetwork):
        return flow.settings
    from midway_hub.hub.verify import weights_digest

    return {"kind": "flow head", "sha256": weights_digest(flow)}


def _flow_of(flow: MidwayNetwork | FlowPeer) -> fields.FlowOf:
    """Adapt an estimator to frames in [0, 1]."""
    if not isinstance(flow, MidwayNetwork):
        return lambda first, second, start: torch.stack(
            [torch.from_numpy(flow(*map(as_pixels, pair))) for pair in zip(first, second, strict=True)]
        )
    flow.require_flow_head()
    takes_initial = "initial" in flow.flow_head.options
    numbers = flow.image_processor.normalisation

    def estimate(first: Tensor, second: Tensor, start: Tensor | None) -> Tensor:
        pair = [numbers(frames).to(flow.device, flow.dtype) for frames in (first, second)]
        initial = {"initial": start.to(flow.device)} if takes_initial and start is not None else {}
        return flow.flow(*pair, **initial).flow

    return estimate


def _alike(net: MidwayNetwork, least: float) -> fields.Alike:
    """Return a check whether flow connects features of a cosine similarity, after subtracting the mean of both."""
    patch, numbers = net.config.patch_size, net.image_processor.normalisation

    def features(frames: Tensor) -> Tensor:
        height, width = (max(1, round(side / patch)) * patch for side in frames.shape[-2:])
        small = F.interpolate(numbers(frames), size=(height, width), mode="bilinear", align_corners=False)
        return net.encode(small.to(net.device, net.dtype)).last.float().cpu()

    def check(source: Tensor, target: Tensor, flow: Tensor) -> Tensor:
        maps = features(source), features(target)
        mean = sum(each.mean((2, 3), keepdim=True) for each in maps) / 2
        here, there = (F.interpolate(each - mean, size=flow.shape[-2:], mode="bilinear") for each in maps)
        return F.cosine_similarity(here, warp(there, flow, outside="border"), dim=1) > least

    return check


# -- tracks ------------------------------------------------------------------------------------------------------------
def write_fitted_tracks(
    folder: str | Path,
    video: str | Path,
    out: str | Path | None,
    *,
    points: Sequence[Sequence[float]] | np.ndarray | None = None,
    grid: int | None = None,
    tracks_out: str | Path | None = None,
    reader: str = "auto",
    look: TrackLook = DEFAULT_LOOK,
) -> dict[str, Any]:
    """Write the tracks of points of the first fitted frame.

    Args:
        folder: Made by `fit_video`.
        out: An .mp4 of the tracks over the frames, if any.
        points: x and y in pixels of the first fitted frame.
        grid: Instead of points, the width of a regular grid of them; default: 8.
        tracks_out: File for the numbers, if any: .npz or .json.
    """
    if points is not None and grid is not None:
        raise ValueError("points and grid are mutually exclusive; pass only one")
    fitted = FittedVideo.load(folder)
    place = None if tracks_out is None else checked_tracks_file(tracks_out)
    check_places([video], (out, place))
    numbers, size = fitted.about["frames"], tuple(fitted.about["size"])
    tracks = fitted.track(grid_points(size, GRID if grid is None else grid) if points is None else points)
    with open_frames(video, start=numbers[0], every=numbers[1] - numbers[0], reader=reader) as source:
        if len(source.names) < len(numbers):
            raise ValueError(
                f"{folder} was fitted to {len(numbers)} frames, but {video} provides only {len(source.names)}; pass "
                "the video that was fitted"
            )
        frames = list(islice(source.frames(), len(numbers)))
    if frames[0].shape[:2] != size:
        seen = "×".join(map(str, frames[0].shape[:2]))
        raise ValueError(
            f"{folder} was fitted to frames of {size[0]}×{size[1]} pixels, but {video} is {seen}; pass the video that "
            "was fitted"
        )
    if out is not None:
        source.write(out, _pictures(frames, tracks, "fitted to the whole video", look))
    if place is not None:
        tracks.save(place)
    return {
        "out": None if out is None else str(out),
        "tracks": None if place is None else str(place),
        "frames": len(numbers),
        "points": tracks.lost.shape[1],
        "hidden_at_the_end": int(tracks.lost[-1].sum()),
    }
