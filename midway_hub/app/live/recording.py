"""Save a live view as a video and tracks: either its last 30 seconds, or all of it."""

import io
import pickle
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain, product
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

import numpy as np
from PIL import Image, ImageChops

from midway_hub._utils.backups import Backup
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.app.live.watching import Live, View, Watched
from midway_hub.inference.drawing.flow import common_length, step_above
from midway_hub.inference.drawing.tracks import DEFAULT_LOOK, TrackStyle
from midway_hub.media.flow import flow_picture
from midway_hub.media.outputs import check_places
from midway_hub.media.video.writer import check_video_ending, write_video
from midway_hub.tracking.tracks import TrackedFrame, Tracks, checked_tracks_file

KEPT_SECONDS = 30.0  # duration that `Recent` keeps
MAX_KEPT_FRAMES = 600
NOMINAL_FPS = 25  # of written videos; each frame has its own timestamp
SCALE_FRAMES = 60  # number of frames that the colour scale is computed from
POLL_INTERVAL = 0.5  # seconds between checks whether to stop, while no frame arrives


# Drawing frames and saving tracks


class RecentScale:
    """The colour scale of flow, computed from the most recent frames. Unlike `ColourScale`, it can also shrink."""

    def __init__(self) -> None:
        self._lengths = deque[float](maxlen=SCALE_FRAMES)
        self.largest = 1.0

    def of(self, flows: Iterable[np.ndarray | None]) -> float:
        """Add the next frame's flows (h, w, 2), and return the displacement in pixels at which colours saturate."""
        self._lengths.extend(common_length(flow) for flow in flows if flow is not None)
        if self._lengths:
            self.largest = step_above(float(np.percentile(self._lengths, 90)))
        return self.largest


def tinted(frame: np.ndarray, flow: np.ndarray | None, largest: float) -> Image.Image:
    """Tint the moving regions of a frame with the colours of its flow.

    Args:
        frame: (H, W, 3) uint8.
        flow: (h, w, 2) from the previous frame, at any resolution, in pixels of the frame; None leaves the frame
            unchanged.
        largest: Displacement in pixels at which colours saturate.
    """
    image = Image.fromarray(frame)
    if flow is None:
        return image
    colours = flow_picture(_at_destinations(flow, image.size), largest=largest)
    return ImageChops.multiply(image, colours.resize(image.size, Image.Resampling.BILINEAR))


def _at_destinations(flow: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Move each vector of flow (h, w, 2) to where it ends, in a frame of a width and height.

    The median is taken for the background's motion. It fills uncovered regions, and gives way where vectors collide.
    """
    height, width = flow.shape[:2]
    vectors = np.nan_to_num(flow).reshape(-1, 2)
    background = np.median(vectors, axis=0)
    order = np.argsort(np.abs(vectors - background).sum(axis=1))
    rows, columns = np.divmod(order, width)
    x = np.floor(columns + vectors[order, 0] * width / size[0]).astype(int)
    y = np.floor(rows + vectors[order, 1] * height / size[1]).astype(int)

    # Each vector covers the four cells around its end, so that a growing object gets no holes.
    ranks = np.full((height, width), -1)
    for down, across in product((0, 1), repeat=2):
        inside = (y + down >= 0) & (y + down < height) & (x + across >= 0) & (x + across < width)
        np.maximum.at(ranks, (y[inside] + down, x[inside] + across), np.flatnonzero(inside))
    return np.where(ranks[..., None] >= 0, vectors[order[ranks]], background)


def aligned(steps: Sequence[Watched], ids: Sequence[int]) -> list[TrackedFrame]:
    """Arrange the results of consecutive frames so that every frame has the points `ids`, in that order.

    A point that is missing from a frame is marked as lost. It keeps its last known position, or its first position in
    the frames before it was added.
    """
    positions = np.zeros((len(steps), len(ids), 2), np.float32)
    confidence = np.zeros(positions.shape[:2], np.float32)
    lost = np.ones(positions.shape[:2], bool)
    present = np.zeros_like(lost)

    # Copy each frame's points to the columns of their ids.
    column_of = {point_id: column for column, point_id in enumerate(ids)}
    for row, step in enumerate(steps):
        indices = [index for index, point_id in enumerate(step.ids) if point_id in column_of]
        columns = [column_of[step.ids[index]] for index in indices]
        positions[row, columns] = step.points.positions[indices]
        present[row, columns] = True
        confidence[row, columns] = step.points.confidence[indices]
        lost[row, columns] = step.points.lost[indices]

    # Fill in the positions of missing points.
    for column in np.flatnonzero(present.any(axis=0)):
        known_rows = present[:, column].nonzero()[0]
        last_known = np.searchsorted(known_rows, np.arange(len(steps)), side="right") - 1
        positions[:, column] = positions[known_rows[np.clip(last_known, 0, None)], column]

    return [TrackedFrame(row, positions[row], confidence[row], lost[row]) for row in range(len(steps))]


def _draw_tracks(
    panels: Sequence[Image.Image], trails: Iterable[tuple[Watched, ...]], view: View, look: TrackStyle
) -> np.ndarray:
    """Draw each watcher's tracks on its panel, and join the panels side by side. `trails` ends with this frame."""
    drawn = []
    history = [watched for watched in trails if len(watched) == len(panels)]
    for panel, steps in zip(panels, zip(*history, strict=True), strict=True):
        caption = (steps[-1].name, f"{view.rate:.1f} frames/s, {view.dropped:.0%} dropped")
        drawn.append(np.asarray(look.picture(np.asarray(panel), aligned(steps, steps[-1].ids), caption)))
    return np.concatenate(drawn, axis=1)


def _strip_images(view: View) -> View:
    """Return a view without its frame and flow, which take the most memory."""
    watched = tuple(replace(result, flow=None) for result in view.watched)
    return replace(view, frame=np.empty((0, 0, 3), np.uint8), watched=watched)


def _save_tracks(path: Path, views: Sequence[View], watcher_index: int, size: Sequence[int], source: str) -> bool:
    """Save one watcher's tracks, scaled from the display `size` (height, width) to the original size.

    Returns:
        False if there are no tracks, in which case nothing is written.
    """
    steps = [view.watched[watcher_index] for view in views if watcher_index < len(view.watched)]
    ids = sorted({point_id for step in steps for point_id in step.ids})
    if not ids:
        return False

    height, width = views[-1].own_size
    scale = np.array([width / size[1], height / size[0]])
    tracked = aligned(steps, ids)
    about = {"height": height, "width": width, "model": steps[-1].name, "source": source}
    Tracks(
        positions=((np.stack([frame.positions for frame in tracked]) + 0.5) * scale - 0.5).astype(np.float32),
        confidence=np.stack([frame.confidence for frame in tracked]),
        lost=np.stack([frame.lost for frame in tracked]),
        frames=np.array([view.number for view in views], dtype=np.int64),
        about={**about, "seconds": [round(view.seconds, 3) for view in views]},
    ).save(path)
    return True


# Keeping the last 30 seconds


def _layout(view: View) -> tuple[Any, ...]:
    """Return the frame size and the watchers' names, which must be equal for all views of one recording."""
    return (view.own_size, *(watched.name for watched in view.watched))


class Recent:
    """A buffer of the last 30 seconds of a live view, in bounded memory."""

    def __init__(self) -> None:
        self._buffer: deque[tuple[View, tuple[bytes, ...]]] = deque(maxlen=MAX_KEPT_FRAMES)

    def __len__(self) -> int:
        return len(self._buffer)

    def keep(self, view: View, pictures: Sequence[bytes]) -> None:
        """Add a view and its JPEG images, one per watcher. A change of watchers or frame size clears the buffer."""
        if _layout(self.last or view) != _layout(view):
            self._buffer.clear()
        self._buffer.append((_strip_images(view), tuple(pictures)))
        while view.seconds - self._buffer[0][0].seconds > KEPT_SECONDS:
            self._buffer.popleft()

    @property
    def last(self) -> View | None:
        """The last view, without frame and flow."""
        return self._buffer[-1][0] if self._buffer else None

    def ways(self, trail: int) -> list[tuple[Watched, ...]]:
        """Return the watchers' results for the last frame and the `trail` frames before it, oldest first."""
        return [view.watched for view, _ in list(self._buffer)[-1 - trail :]]

    def save(
        self, folder: Path, *, name: str, look: TrackStyle = DEFAULT_LOOK, progress: Progress = no_progress
    ) -> list[Path]:
        """Write `live.mp4`, and each watcher's tracks as `live_tracks.npz` and `live_tracks.json`.

        Args:
            name: Name of the source, which is stored with the tracks.

        Returns:
            The files that were written.

        Raises:
            ValueError: The buffer is empty.
        """
        if not self._buffer:
            raise ValueError("there are no frames to save yet; start the live view first")
        views, jpegs = zip(*self._buffer, strict=True)

        def render() -> Iterator[np.ndarray]:
            for number, view in enumerate(views):
                panels = [Image.open(io.BytesIO(jpeg)) for jpeg in jpegs[number]]
                trails = [earlier.watched for earlier in views[max(0, number - look.trail) : number + 1]]
                yield _draw_tracks(panels, trails, view, look)
                progress("frames", number + 1, len(views))

        files = [folder / "live.mp4"]
        times = [view.seconds for view in views]
        write_video(files[0], render(), fps=NOMINAL_FPS, shown_at=times, pixel_aspect=views[0].pixel_aspect)

        # The files of all watchers but the first have the watcher's name as a suffix.
        size = Image.open(io.BytesIO(jpegs[-1][0])).size[::-1]
        for index, watched in enumerate(views[-1].watched):
            safe_name = "".join(letter if letter.isalnum() or letter in "_-" else "_" for letter in watched.name)
            suffix = f"_{safe_name}" if index else ""
            for extension in (".npz", ".json"):
                path = folder / f"live_tracks{suffix}{extension}"
                if _save_tracks(path, views, index, size, name):
                    files.append(path)
        return files


# Recording from start to end


def write_live(
    live: Live,
    out: str | Path | None,
    *,
    tracks_out: str | Path | None = None,
    seconds: float | None = None,
    look: TrackStyle = DEFAULT_LOOK,
    goes_on: Callable[[], bool] = lambda: True,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Record a live view to files, and close it.

    Frames that arrive during processing are dropped; the video shows the others at their original times. If the source
    fails during the recording, for example because a camera is unplugged, the frames so far are saved first. An earlier
    recording cannot be made again, so existing files are moved to `OUT.replaced`.

    Args:
        out: The video to write, if any: .mp4 or .webm.
        tracks_out: File for the first watcher's tracks, if any: .npz or .json.
        seconds: Stop after this duration; default: when the source ends.
        goes_on: Polled between frames; the recording stops when it returns False.

    Returns:
        The files, the number of frames, the frame rate, and the fraction of dropped frames.

    Raises:
        ValueError: An extension is not supported, or no frame arrived.
        RuntimeError: The source or a watcher failed after the first frame; the files are complete.
    """
    check_written(out, tracks_out)
    scale = RecentScale()
    trails = deque[tuple[Watched, ...]](maxlen=look.trail + 1)
    endpoints: list[View] = []  # the first and the last view
    count = 0
    failure = None
    backup = Backup(Path(out or tracks_out or ""))

    def views(spool: IO[bytes]) -> Iterator[View]:
        """Yield the views to record. An error after the first view is stored in `failure` and ends the recording."""
        nonlocal count, failure
        while goes_on() and not (seconds is not None and endpoints and endpoints[-1].seconds >= seconds):
            try:
                view = live.take(POLL_INTERVAL)
                if view is not None and endpoints and view.frame.shape != endpoints[0].frame.shape:
                    height, width = view.frame.shape[:2]
                    raise ValueError(f"the frame size changed to {width}×{height} pixels, which a video cannot store")
            except Exception as error:
                if not endpoints:
                    raise
                failure = error
                break

            if view is not None:
                endpoints[1:] = [view]
                count += 1
                stripped = _strip_images(view)
                trails.append(stripped.watched)
                if tracks_out is not None:  # on disk, as thousands of small arrays would fragment the memory
                    pickle.dump(stripped, spool)
                progress("frames", count, 0)
                yield view
            elif live.ended:
                break
        if not endpoints:
            raise ValueError(f"{live.source.name} ended before its first frame; check the source")

    def render(spool: IO[bytes], video: Path) -> Iterator[np.ndarray]:
        for view in views(spool):
            largest = scale.of(watched.flow for watched in view.watched)
            panels = [tinted(view.frame, watched.flow, largest) for watched in view.watched]
            yield _draw_tracks(panels, trails, view, look)
        backup.move(video)  # only now, as another process may have finished a recording in the meantime

    with TemporaryFile() as spool, live, backup:
        if out is None:
            live.flow = False  # it would not be shown
            deque(views(spool), maxlen=0)
        else:
            images = render(spool, Path(out))
            first = next(images)  # its view has the shape of the pixels
            write_video(
                out,
                chain([first], images),
                fps=NOMINAL_FPS,
                shown_at=lambda _: endpoints[-1].seconds - endpoints[0].seconds,
                pixel_aspect=endpoints[0].pixel_aspect,
            )
        if tracks_out is not None:
            spool.seek(0)
            steps = [pickle.load(spool) for _ in range(count)]
            backup.move(Path(tracks_out))
            if not _save_tracks(Path(tracks_out), steps, 0, endpoints[0].frame.shape, live.source.name):
                raise ValueError("there are no tracks to write; add at least one point")

    written = {"out": None if out is None else str(out), "tracks": None if tracks_out is None else str(tracks_out)}
    if failure is not None:
        files = " and ".join(filter(None, written.values()))
        raise RuntimeError(f"{failure}; the frames so far were saved to {files}") from failure

    duration = endpoints[-1].seconds - endpoints[0].seconds
    source_frames = endpoints[-1].number - endpoints[0].number + 1
    rate = round((count - 1) / duration, 2) if duration else 0.0
    return {**written, "frames": count, "frames_per_second": rate, "dropped": round(1 - count / source_frames, 3)}


def check_written(out: str | Path | None, tracks_out: str | Path | None, source: str | Path | None = None) -> None:
    """Check that the outputs can be written. Call this before opening a camera, to fail early."""
    if out is None and tracks_out is None:
        raise ValueError("no output was given; pass a video (out) or a file for the tracks (tracks_out)")
    if out is not None:
        check_video_ending(Path(out))
    if tracks_out is not None:
        checked_tracks_file(tracks_out)
    check_places([] if source is None else [source], (out, tracks_out))
