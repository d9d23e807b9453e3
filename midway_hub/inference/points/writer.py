"""Write point tracks as videos and coordinates."""

from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
from PIL import Image

from midway_hub._utils.threads import map_in_threads
from midway_hub.inference.core.saved_frames import describe_frames, header_array
from midway_hub.inference.core.writer import Facts, StrPath, joined_notes, optional_path
from midway_hub.inference.points.drawing import TrackStyle
from midway_hub.media.clip import Clip, Frame
from midway_hub.media.outputs import check_files, check_places
from midway_hub.tracking.points.tracks import TrackedFrame, Tracks, checked_tracks_file

if TYPE_CHECKING:
    from midway_hub.inference.points.result import TrackResult


def write_tracks(
    results: Iterable[TrackResult],
    clip: Clip,
    out: StrPath | None,
    look: TrackStyle,
    *,
    tracks_out: StrPath | None = None,
) -> Facts:
    """Write tracks over their frames as a video at `out`, and their coordinates (.csv .npz .json) at `tracks_out`."""
    if out is None and tracks_out is None:
        raise ValueError("there is nothing to write: pass an output video (.mp4) or a tracks file (.csv, .npz, .json)")
    if tracks_out is not None:
        checked_tracks_file(tracks_out)
    check_places(clip.files, (out, tracks_out))
    check_files((out, tracks_out))
    rows: list[TrackedFrame] = []
    times: list[float] = []
    about: Facts = {}

    def record(result: TrackResult) -> TrackResult:
        rows.append(tracked_frame(result))
        times.append(result.origin.time)
        about.update(result._about)
        return result

    recorded = map(record, results)
    if out is None:
        deque(recorded, maxlen=0)
    else:
        # A result may decode its frame when that is read, which stays in this thread
        to_draw = ((result.frame, rows[-1 - look.trail :], _caption(result)) for result in recorded)
        clip.write_video(out, map_in_threads(lambda each: np.asarray(look.picture(*each)), to_draw))

    tracks = Tracks.collect(rows, about={**about, "seconds": times})
    if tracks_out is not None:
        tracks.save(tracks_out, partial(tracks_header, clip, about.get("model", "")))
    return {
        "out": optional_path(out),
        "tracks": optional_path(tracks_out),
        "frames": len(rows),
        "points": tracks.lost.shape[1],
        "lost_at_the_end": int(tracks.lost[-1].sum()),
        "mean_confidence": round(float(tracks.confidence.mean()), 3),
        "fps": round(clip.fps, 3),
        **joined_notes(clip.note),
    }


def tracks_header(source: Clip | Frame, model: str) -> dict[str, np.ndarray]:
    """Return what an .npz of tracks records about their frames."""
    return header_array(model, has_time_axis=isinstance(source, Clip), **describe_frames(source))


def tracked_frame(result: TrackResult) -> TrackedFrame:
    """Return the points of one frame's result, numbered as in the original video."""
    return TrackedFrame(result.origin.frame, result.tracks, result.confidence, ~result.visible)


def draw_tracks(result: TrackResult, trail: Sequence[TrackedFrame], look: TrackStyle) -> Image.Image:
    """Draw one frame's result with a caption; `trail` ends with its points."""
    return look.picture(result.frame, trail, _caption(result))


def _caption(result: TrackResult) -> list[str]:
    caption = [f"frame {result.origin.frame}, {result.origin.time:.2f} s"]
    if "options" in result._about:
        caption.append(f"tracked by {result._about['options']['method']}")
    return caption
