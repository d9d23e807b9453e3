"""Fit a motion field to one video in a folder, which the same call resumes after any interruption."""

import hashlib
import logging
import math
from collections.abc import Sequence
from dataclasses import asdict
from fractions import Fraction
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import save_file
from torch import Tensor

from midway_hub._utils.files.atomic import need_folder, whole_file
from midway_hub._utils.files.deletion import delete_tree
from midway_hub._utils.files.json import need_keys, read_json
from midway_hub._utils.files.reuse import IDENTITY, cached, claim, settings_changes
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.experimental.fitting.field import TrackField, cue_maps
from midway_hub.experimental.fitting.fitted import (
    WEIGHTS,
    FittedVideo,
    draw_tracks,
    preview_tracks,
)
from midway_hub.experimental.fitting.optimization import DEFAULT_SETTINGS, REFIT_ADVICE, Fit, FitSettings
from midway_hub.experimental.fitting.supervision import choose_points, estimate_flows, track_one_way
from midway_hub.inference.points.drawing import DEFAULT_LOOK
from midway_hub.media.clip import FrameSequence, Reading, VideoClip
from midway_hub.media.outputs import refuse_existing
from midway_hub.media.own_outputs import FIT_PREVIEW, FIT_RECORD
from midway_hub.media.video.images import FOLDER_FPS
from midway_hub.media.video.writer import SQUARE, write_video
from midway_hub.migrations.motion_field import has_volume, restart_fit, with_stored_defaults
from midway_hub.models.heads.staleness import refuse_stale_head
from midway_hub.models.layers.flow import resized
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing.validation import need_finite
from midway_hub.models.running.flow_baselines import FlowPeer
from midway_hub.models.storage.identity import network_identity, weights_digest

logger = logging.getLogger("midway_hub")

# Contents of a fit's folder, besides those that `FittedVideo` reads
STATE = "state.pt"  # for resuming; deleted when the fit is finished
CACHE = ".midway-hub-fit"  # the same for the flow and the training tracks

MIN_FRAMES = 3
MAX_FRAMES = 200
DEFAULT_SIZE = 224  # short side in pixels of the fitted frames
MAX_CLIP_PIXELS = 2**25  # of all fitted frames; with the next, it keeps a fit below 3 GB
MAX_FRAME_PIXELS = 2**20
MIN_VISIBLE = 0.25  # fraction of the training tracks' points below which a warning is given


def fit_video(
    flow: MidwayNetwork | FlowPeer,
    video: str | Path,
    out: str | Path,
    *,
    settings: FitSettings = DEFAULT_SETTINGS,
    start: int = 0,
    every: int = 1,
    sample_fps: float | None = None,
    frame_rate: float | None = None,
    frames: int = 48,
    size: int = DEFAULT_SIZE,
    reader: str = "auto",
    stretch: bool = False,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Track thousands of points through a short video, and fit a motion field to their tracks.

    The same call resumes after any interruption.

    Args:
        flow: Gives the point tracker its flow: a network with a flow head, or a flow baseline.
        video: A video, or a folder of frames.
        out: Output folder, for `FittedVideo.load`. Its `preview.mp4` shows the tracks of a grid.
        frames: The largest number of frames that is fitted.
        size: Short side in pixels of the fitted frames. They are never enlarged, and are reduced further if they would
            need more than 3 GB.
        stretch: Map the clip's value range to [0, 1], for 16-bit frames that use a narrow one.

    Returns:
        A summary: the folder, the numbers of frames and steps, and `off_the_flow_by_pixels`, the error on training
        tracks that are left out, in pixels of the fitted frames.

    Raises:
        ValueError: There are not 3 to 200 frames, there is no reliable flow, or the folder contains another fit.
    """
    if frames < MIN_FRAMES:
        _check_count(frames)
    reading = Reading(every, start, reader=reader, stretch=stretch, sample_fps=sample_fps, frame_rate=frame_rate)
    with VideoClip.open(video, reading) as clip:
        source = clip.part(slice(frames))
        numbers = source.numbers
        _check_count(len(numbers))
        if len(numbers) < len(clip.numbers):
            advice = "--start, --frames and --every select others"
            logger.warning("fitting frames %d to %d of %d; %s", numbers[0], numbers[-1], source.length, advice)
        about = {"video": Path(video).name, "fps": source.fps, "frames": list(numbers)}
        if clip.sample_fps is not None:
            about["sample_fps"] = clip.sample_fps
        if reading.frame_rate not in (None, FOLDER_FPS):
            about["frame_rate"] = reading.frame_rate
        images = FrameSequence(source)
        return fit_frames(
            flow,
            images,
            out,
            settings=settings,
            size=size,
            about=about,
            times=source.times,
            pixel_aspect=source.pixel_aspect,
            progress=progress,
        )


def fit_frames(
    flow: MidwayNetwork | FlowPeer,
    frames: Sequence[np.ndarray],
    out: str | Path,
    *,
    settings: FitSettings = DEFAULT_SETTINGS,
    size: int = DEFAULT_SIZE,
    about: dict[str, Any] | None = None,
    times: np.ndarray | None = None,
    pixel_aspect: Fraction = SQUARE,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Fit a motion field to frames in memory. See `fit_video` for the other arguments, the result and the errors.

    Args:
        frames: (H, W, 3) arrays of one size, uint8 or float in [0, 1].
        about: Additional entries for the record of the fit, such as `video`, `fps` and `frames`.
        times: Timestamps of the frames in the preview.
        pixel_aspect: Width over height of its pixels.
    """
    _check_count(len(frames))
    if isinstance(flow, MidwayNetwork):
        flow.require_head("flow")
        refuse_stale_head(flow, "flow")
    folder = Path(out)
    need_folder(folder)

    # Record the inputs, so that only the same fit can be resumed in this folder.
    about = {"frames": list(range(len(frames))), "fps": 24.0, **(about or {}), "size": list(frames[0].shape[:2])}
    stored = read_json(folder / FIT_RECORD, REFIT_ADVICE) if (folder / FIT_RECORD).exists() else None
    if stored is None:
        refuse_existing([folder / STATE, folder / WEIGHTS, folder / FIT_PREVIEW])
    elif has_volume(stored):
        need_keys(stored, folder / FIT_RECORD, REFIT_ADVICE, ("settings", "seen_at", "frames"))
        stored_settings, stored_size = with_stored_defaults(stored, settings, None if size == DEFAULT_SIZE else size)
        _claim(folder, _record(flow, _fitted_pixels(frames, stored_size), about, stored_settings))
        if (folder / WEIGHTS).is_file():
            return {**_summary(folder, stored), "note": "already fitted"}
    pixels = _fitted_pixels(frames, size)
    record = _record(flow, pixels, about, settings) | {"field": {"hidden": settings.hidden}}
    if stored is not None and has_volume(stored):
        restart_fit(folder, stored, record)
    _claim(folder, record)
    summary = _summary(folder, record)
    if (folder / WEIGHTS).is_file():
        return {**summary, "note": "already fitted"}

    # Fit the field.
    fit = Fit(_untrained_field(flow, pixels, settings, folder / CACHE, record, progress), settings, folder / STATE)
    finished = fit.run(progress)
    summary |= {"steps": fit.step, "tracks": len(fit.field.tracks), "off_the_flow_by_pixels": round(fit.error, 3)}

    # Draw the preview.
    tracks = preview_tracks(FittedVideo(fit.field, record))
    write_video(
        folder / FIT_PREVIEW,
        draw_tracks(frames, tracks, f"step {fit.step}", DEFAULT_LOOK),
        fps=about["fps"],
        shown_at=times,
        pixel_aspect=pixel_aspect,
        progress=lambda done: progress("drawing the preview", done, len(frames)),
    )
    if not finished:
        return {**summary, "note": f"stopped at step {fit.step}; run the same command to resume"}

    # Save the field, and delete what only resuming needs.
    with whole_file(folder / WEIGHTS) as file:
        save_file({name: value.cpu().contiguous() for name, value in fit.field.state_dict().items()}, file)
    (folder / STATE).unlink()
    delete_tree(folder / CACHE)
    return summary


def _check_count(count: int) -> None:
    if not MIN_FRAMES <= count <= MAX_FRAMES:
        raise ValueError(
            f"fitting needs {MIN_FRAMES} to {MAX_FRAMES} frames, got {count}; select a part of the video with that "
            "many frames"
        )


def _fitted_pixels(frames: Sequence[np.ndarray], size: int) -> Tensor:
    """Return the frames as (T, 3, h, w) in [0, 1]. They are reduced one by one, because they may be large."""
    if size < 1:
        raise ValueError(f"size must be at least 1 pixel, got {size}")
    shape = frames[0].shape
    scale = min(1.0, size / min(shape[:2]))
    largest_scale = math.sqrt(min(MAX_FRAME_PIXELS, MAX_CLIP_PIXELS / len(frames)) / (shape[0] * shape[1]))
    height, width = (round(side * min(scale, largest_scale)) for side in shape[:2])
    if largest_scale < scale:
        logger.warning("fitting at %dx%d pixels, because larger frames would need too much memory", width, height)

    pixels = torch.empty(len(frames), 3, height, width)
    for number, frame in enumerate(frames):
        if frame.shape != shape:
            raise ValueError("the frames have different sizes; resize them to the same size")
        image = torch.from_numpy(np.stack([frame])).movedim(-1, 1)
        image = image.float() / 255 if image.dtype == torch.uint8 else image.float()
        need_finite(image, f"frame {number}")
        pixels[number] = resized(image, (height, width))[0].clamp(0, 1)
    return pixels


def _untrained_field(
    flow: MidwayNetwork | FlowPeer,
    pixels: Tensor,
    settings: FitSettings,
    cache: Path,
    record: dict[str, Any],
    progress: Progress,
) -> TrackField:
    """Compute the flow and the training tracks, or read them from an interrupted run, and build a field on them."""
    flows = torch.from_numpy(cached(cache / "flow.npy", record, partial(estimate_flows, pixels, flow, progress)))
    starts = choose_points(pixels, flows, settings.seed)
    track = partial(track_one_way, pixels, flows, starts, flow, progress=progress)
    forward = cached(cache / "forward.npy", record, partial(track, backward=False))
    backward = cached(cache / "backward.npy", record, partial(track, backward=True))
    is_before_start = np.arange(len(pixels)) < starts.frames[:, None]
    tracks = torch.from_numpy(np.where(is_before_start[..., None], backward, forward))

    visible = float(tracks[..., 2].sign().mean())
    if visible < MIN_VISIBLE:
        logger.warning(
            "the training tracks are visible in only %.0f%% of the frames; the clip may have cuts or move too fast",
            100 * visible,
        )

    with torch.random.fork_rng(devices=()):
        torch.default_generator.manual_seed(settings.seed)
        field = TrackField(tracks, torch.from_numpy(starts.frames), cue_maps(pixels, flows), settings.hidden)
    return field.to(flow.device) if isinstance(flow, MidwayNetwork) else field


# The record of a fit


def _record(
    flow: MidwayNetwork | FlowPeer, pixels: Tensor, about: dict[str, Any], settings: FitSettings
) -> dict[str, Any]:
    """Return everything that a fit depends on."""
    return {
        "settings": asdict(settings),
        **about,
        "seen_at": list(pixels.shape[-2:]),
        "flow": _describe_estimator(flow),
        "pixels": hashlib.sha256(pixels.numpy().data).hexdigest(),
        IDENTITY: {"network": network_identity(flow)} if isinstance(flow, MidwayNetwork) else {},
    }


def _summary(folder: Path, record: dict[str, Any]) -> dict[str, Any]:
    height, width = record["seen_at"]
    return {
        "out": str(folder),
        "frames": len(record["frames"]),
        "fitted_at": f"{width}x{height} pixels",
        "steps": record["settings"]["steps"],
        "preview": str(folder / FIT_PREVIEW),
    }


def _claim(folder: Path, record: dict[str, Any]) -> None:
    claim(folder / FIT_RECORD, record, advice=f"use the original options, or {REFIT_ADVICE}", compare=_fit_changes)


def _fit_changes(stored: dict[str, Any], request: dict[str, Any]) -> str:
    """Compare the settings and inputs that a request has; a record may have further entries."""
    before = stored.get("settings", {}) | stored
    now = request["settings"] | {name: value for name, value in request.items() if name != "settings"}
    return settings_changes({name: before.get(name) for name in now}, now)


def is_fitted_with(folder: Path, flow: MidwayNetwork | FlowPeer) -> bool:
    """Return whether a folder contains a fit, finished or not, to the flow of an estimator."""
    record = folder / FIT_RECORD
    return record.is_file() and read_json(record, REFIT_ADVICE).get("flow") == _describe_estimator(flow)


def _describe_estimator(flow: MidwayNetwork | FlowPeer) -> Any:
    """Return what identifies a flow estimator in the record of a fit."""
    if not isinstance(flow, MidwayNetwork):
        return flow.settings

    return {"kind": "flow head", "sha256": weights_digest(flow)}
