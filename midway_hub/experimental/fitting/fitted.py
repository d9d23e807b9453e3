"""Look up tracks in a fitted motion field, and write them."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from midway_hub._utils.files.json import damaged, read_json
from midway_hub.experimental.fitting.field import TrackField
from midway_hub.experimental.fitting.optimization import REFIT_ADVICE
from midway_hub.experimental.fitting.similarity import matches_field
from midway_hub.inference.points.drawing import DEFAULT_LOOK, TrackStyle
from midway_hub.inference.points.queries import query_points, spread_points
from midway_hub.media.clip import Reading, VideoClip
from midway_hub.media.outputs import check_places
from midway_hub.media.own_outputs import FIT_RECORD
from midway_hub.media.video import as_uint8
from midway_hub.media.video.images import FOLDER_FPS
from midway_hub.migrations.motion_field import FieldConfig, MotionField, has_volume, starts_with_frame
from midway_hub.tracking.points.backend import checked_points, checked_query_frames, grid_points
from midway_hub.tracking.points.tracks import TrackedFrame, Tracks, checked_inside, checked_tracks_file

WEIGHTS = "field.safetensors"

MIN_VISIBILITY = 0.5  # a point is lost unless its visibility is above this
BATCH_POSITIONS = 2**15  # points times frames that are looked up at once
DEFAULT_GRID = 8  # points per row


class FittedVideo:
    """A fitted motion field, which gives the position of any point in all frames, even while it is occluded.

    Args:
        about: The record of the fit. `size` is the original height and width, `seen_at` the fitted height and width,
            and `frames` the numbers of the fitted frames in the video.
    """

    def __init__(self, field: TrackField | MotionField, about: dict[str, Any]) -> None:
        self.field = field.eval()
        self.about = about

    @classmethod
    def load(cls, folder: str | Path) -> Self:
        """Load the output folder of `fit_video`.

        Raises:
            FileNotFoundError: The folder contains no finished fit.
            DamagedFileError: One of its files cannot be read.
        """
        folder = Path(folder)
        if not (folder / WEIGHTS).is_file():
            if (folder / FIT_RECORD).is_file():
                advice = "the fit is unfinished; run `midway-hub fit-video` again to resume it"
            else:
                advice = "create one with `midway-hub fit-video`"
            raise FileNotFoundError(f"{folder} contains no fitted video: {advice}")

        about = read_json(folder / FIT_RECORD, REFIT_ADVICE, keys=("field", "size", "seen_at", "frames"))
        field: TrackField | MotionField
        try:
            weights = load_file(folder / WEIGHTS)
            if has_volume(about):
                field = MotionField(FieldConfig(**about["field"]))
            else:
                field = TrackField(weights["tracks"], weights["start_frames"], weights["cues"], **about["field"])
            field.load_state_dict(weights)
        except (SafetensorError, KeyError, RuntimeError) as error:
            raise damaged(folder / WEIGHTS, str(error)[:200], REFIT_ADVICE) from error
        return cls(field, about)

    @torch.no_grad()
    def track(
        self, points: Sequence[Sequence[float]] | np.ndarray, *, frame: int | Sequence[int] | np.ndarray = 0
    ) -> Tracks:
        """Track points through all frames, both earlier and later ones.

        Args:
            points: (P, 2), x and y in pixels of the video.
            frame: Index, among the fitted frames, of the frame in which the points are given: one for all, or (P,).

        Returns:
            The tracks, with the visibility as their confidence. Points that are occluded or outside the frame are
            marked as lost, but still have a position.

        Raises:
            ValueError: `frame` is out of range, or a point is outside the frame.
        """
        count = len(self.about["frames"])
        height, width = self.about["size"]
        queries = checked_points(points)
        checked_inside(queries, (height, width))
        sources = checked_query_frames(frame, len(queries))
        if sources.max() >= count:
            raise ValueError(f"frame {sources.max()} is out of range; {count} frames were fitted")

        positions = torch.empty(count, len(queries), 2)
        confidence = torch.empty(count, len(queries))
        coordinates = torch.from_numpy(queries).float()
        for source in np.unique(sources).tolist():
            for batch in torch.from_numpy(np.flatnonzero(sources == source)).split(BATCH_POSITIONS // count):
                positions[:, batch], confidence[:, batch] = self._look_up(coordinates[batch], source)
        return Tracks(
            positions=positions.numpy(),
            confidence=confidence.numpy(),
            lost=confidence.numpy() <= MIN_VISIBILITY,
            frames=np.array(self.about["frames"], dtype=np.int64),
            about={key: self.about[key] for key in ("video", "fps") if key in self.about},
        )

    def _look_up(self, points: Tensor, frame: int) -> tuple[Tensor, Tensor]:
        """Do as `TrackField.look_up`, in pixels of the video. Points outside the frame are not visible."""
        height, width = self.about["size"]
        fitted_height, fitted_width = self.about["seen_at"]
        ratio = torch.tensor([fitted_width / width, fitted_height / height])
        scaled = (points + 0.5) * ratio - 0.5
        if isinstance(self.field, TrackField):
            positions, visibility = self.field.look_up(scaled, frame)
        else:
            positions, visibility = self.field.look_up(scaled, frame, (fitted_height, fitted_width))

        positions = (positions.cpu() + 0.5) / ratio - 0.5
        inside = ((positions >= -0.5) & (positions <= torch.tensor([width, height]) - 0.5)).all(-1)
        return positions, visibility.cpu() * inside


def draw_tracks(frames: Iterable[np.ndarray], tracks: Tracks, caption: str, look: TrackStyle) -> Iterator[np.ndarray]:
    """Yield every frame as (H, W, 3) uint8 with the tracks drawn on it."""
    per_frame = zip(tracks.positions, tracks.confidence, tracks.lost, strict=True)
    steps = [TrackedFrame(number, *values) for number, values in enumerate(per_frame)]
    for number, frame in enumerate(frames):
        trail = steps[max(0, number - look.trail) : number + 1]
        yield np.asarray(look.picture(as_uint8(frame), trail, [f"frame {int(tracks.frames[number])}", caption]))


def preview_tracks(fitted: FittedVideo) -> Tracks:
    """Return the tracks that the preview of a fit shows."""
    height, width = fitted.about["size"]
    return fitted.track(grid_points((height, width), min(DEFAULT_GRID, width)))


def write_fitted_tracks(
    folder: str | Path,
    video: str | Path,
    out: str | Path | None,
    *,
    points: Sequence[Sequence[float]] | np.ndarray | None = None,
    grid: int | None = None,
    mask: Any = None,
    query_frame: int = 0,
    tracks_out: str | Path | None = None,
    reader: str = "auto",
    look: TrackStyle = DEFAULT_LOOK,
) -> dict[str, Any]:
    """Write the tracks of points of any fitted frames.

    Frames have their numbers in the video. 0 always stands for the first fitted frame.

    Args:
        folder: The output folder of `fit_video`.
        out: An .mp4 of the frames with the tracks drawn on them, if any.
        points: (P, 2) x and y in pixels, or (P, 3) with the frame of each point.
        grid: Instead of `points`, track a regular grid with this many points per row; default: 8.
        mask: Instead of `points`, track a grid inside this mask, as for `midway_hub.track`.
        query_frame: The frame of the grid, the mask, and points that name none.
        tracks_out: File for the tracks, if any: .npz, .json or .csv.

    Raises:
        ValueError: A point is not in a fitted frame, or the video is not the one that was fitted.
    """
    if points is not None and (grid is not None or mask is not None):
        raise ValueError(f"points and {'grid' if mask is None else 'mask'} are mutually exclusive; pass only one")
    fitted = FittedVideo.load(folder)
    tracks_path = None if tracks_out is None else checked_tracks_file(tracks_out)
    check_places([video], (out, tracks_path))

    numbers = fitted.about["frames"]
    height, width = fitted.about["size"]
    if points is None:
        points = spread_points((height, width), DEFAULT_GRID if grid is None and mask is None else grid, mask)
    coordinates, query_frames = query_points(points, (height, width), frame=query_frame)
    indices = _fitted_indices(query_frames, numbers)

    sample_fps = fitted.about.get("sample_fps")
    every = 1 if sample_fps else numbers[1] - numbers[0]
    frame_rate = fitted.about.get("frame_rate", FOLDER_FPS)
    reading = Reading(every, numbers[0], reader=reader, sample_fps=sample_fps, frame_rate=frame_rate)
    with VideoClip.open(video, reading) as source:
        if len(source.numbers) < len(numbers):
            raise ValueError(
                f"{folder} was fitted to {len(numbers)} frames, but {video} provides only {len(source.numbers)}; pass "
                "the video that was fitted"
            )
        if source.size != (height, width):
            raise ValueError(
                f"{folder} was fitted to frames of {height}×{width} pixels, but {video} is "
                f"{source.size[0]}×{source.size[1]}; pass the video that was fitted"
            )
        if not _shows_fitted_frames(source, fitted, Path(folder)):
            raise ValueError(
                f"{folder} was fitted to {fitted.about.get('video', 'other frames')}, and the frames of {video} differ "
                "from those; pass the video that was fitted, or fit this one with `midway-hub fit-video`"
            )

        tracks = fitted.track(coordinates, frame=indices)
        if out is not None:
            frames = (frame.rgb for frame in islice(source, len(numbers)))
            source.write_video(out, draw_tracks(frames, tracks, "fitted to the whole video", look))
        if tracks_path is not None:
            seconds = [source.origin(number).time for number in numbers]
            replace(tracks, about={**tracks.about, "seconds": seconds}).save(tracks_path)
    return {
        "out": None if out is None else str(out),
        "tracks": None if tracks_path is None else str(tracks_path),
        "frames": len(numbers),
        "points": tracks.lost.shape[1],
        "hidden_at_the_end": int(tracks.lost[-1].sum()),
    }


def _shows_fitted_frames(clip: VideoClip, fitted: FittedVideo, folder: Path) -> bool:
    """Return whether a clip of the right size begins with the fitted frames, or with a re-encoded copy of them."""
    if isinstance(fitted.field, TrackField):
        return matches_field(fitted.field, (frame.array for frame in islice(clip, len(fitted.about["frames"]))))
    blank = np.full((*clip.size, 3), 128, np.uint8)
    markers = next(draw_tracks([blank], preview_tracks(fitted), "", DEFAULT_LOOK))[: len(blank)]
    return starts_with_frame(folder, clip.frame(0).rgb, uncovered=(markers == blank).all(-1))


def _fitted_indices(query_frames: np.ndarray, numbers: list[int]) -> np.ndarray:
    """Return the indices of frames of the video among the fitted ones; a ValueError refuses any other."""
    unfitted = np.setdiff1d(query_frames, [0, *numbers])
    if len(unfitted):
        raise ValueError(
            f"frame {unfitted[0]} was not fitted; use one of the frames {numbers[0]}, {numbers[1]}, ..., {numbers[-1]}"
        )
    return np.searchsorted(numbers, query_frames)
