"""Saving a live view as a video and tracks: either its last 30 seconds, or all of it."""

import io
import pickle
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

import numpy as np
from PIL import Image

from midway_hub._utils.files.backups import Backup
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.app.live.drawing import TRAIL_VIEWS, RecentScale, draw_tracks
from midway_hub.app.live.runner import Live, View
from midway_hub.app.live.tracks import collect_tracks
from midway_hub.media.outputs import check_places
from midway_hub.media.video.writer import check_video_ending, write_video
from midway_hub.tracking.points.tracks import checked_tracks_file

KEPT_SECONDS = 30.0  # duration that `RecentViews` keeps
MAX_KEPT_FRAMES = 600
NOMINAL_FPS = 25  # of written videos; each frame has its own timestamp
POLL_INTERVAL = 0.5  # seconds between checks whether to stop, while no frame arrives


def _write_views(path: Path, frames: Iterator[tuple[View, Iterable[Image.Image]]]) -> None:
    """Write views as a video, each at its own time. Each comes with an image per pipeline; these are side by side."""
    first, first_images = next(frames)
    trail = deque[View](maxlen=TRAIL_VIEWS)

    def render() -> Iterator[np.ndarray]:
        for view, images in chain([(first, first_images)], frames):
            trail.append(view.without_images())
            yield np.hstack([np.asarray(draw_tracks(image, trail, index)) for index, image in enumerate(images)])

    write_video(
        path,
        render(),
        fps=NOMINAL_FPS,
        shown_at=lambda _: trail[-1].seconds - first.seconds,
        pixel_aspect=first.pixel_aspect,
    )


# Keeping the last 30 seconds


def _layout(view: View) -> tuple[Any, ...]:
    """Return the frame size and the pipelines' names, which must be equal for all views of one recording."""
    return (view.original_size, *(prediction.name for prediction in view.predictions))


class RecentViews:
    """A buffer of the last 30 seconds of a live view, in bounded memory."""

    def __init__(self) -> None:
        self._buffer: deque[tuple[View, tuple[bytes, ...]]] = deque(maxlen=MAX_KEPT_FRAMES)

    @property
    def views(self) -> list[View]:
        """The views without their images, oldest first."""
        return [view for view, _ in self._buffer.copy()]  # another thread may append meanwhile

    def append(self, view: View, jpegs: Sequence[bytes]) -> None:
        """Add a view and its images, one per pipeline. A change of pipelines or frame size clears the buffer."""
        if self._buffer and _layout(self._buffer[-1][0]) != _layout(view):
            self._buffer.clear()
        self._buffer.append((view.without_images(), tuple(jpegs)))
        while view.seconds - self._buffer[0][0].seconds > KEPT_SECONDS:
            self._buffer.popleft()

    def save(self, folder: Path, *, name: str, progress: Progress = no_progress) -> list[Path]:
        """Write `live.mp4`, and each pipeline's tracks as `live_tracks.npz` and `live_tracks.json`.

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

        def decode() -> Iterator[tuple[View, Iterable[Image.Image]]]:
            for number, view in enumerate(views):
                yield view, [Image.open(io.BytesIO(jpeg)) for jpeg in jpegs[number]]
                progress("frames", number + 1, len(views))

        files = [folder / "live.mp4"]
        _write_views(files[0], decode())

        # The files of all pipelines but the first have the pipeline's name as a suffix.
        for index, prediction in enumerate(views[-1].predictions):
            safe_name = "".join(letter if letter.isalnum() or letter in "_-" else "_" for letter in prediction.name)
            suffix = f"_{safe_name}" if index else ""
            if (tracks := collect_tracks(views, index, name)) is not None:
                for extension in (".npz", ".json"):
                    files.append(folder / f"live_tracks{suffix}{extension}")
                    tracks.save(files[-1])
        return files


# Recording from start to end


def write_live(
    live: Live,
    out: str | Path | None,
    *,
    tracks_out: str | Path | None = None,
    seconds: float | None = None,
    should_stop: Callable[[], bool] = lambda: False,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Record a live view to files, and close it.

    Frames that arrive during processing are dropped; the video shows the others at their original times. If the source
    fails during the recording, for example because a camera is unplugged, the frames so far are saved first. An earlier
    recording cannot be made again, so existing files are moved to `OUT.replaced`.

    Args:
        out: The video to write, if any: .mp4 or .webm.
        tracks_out: File for the first pipeline's tracks, if any: .npz or .json.
        seconds: Stop after this duration; default: when the source ends.
        should_stop: Polled between frames.

    Returns:
        The files, the number of frames, the frame rate, and the fraction of dropped frames.

    Raises:
        ValueError: An extension is not supported, or no frame arrived.
        RuntimeError: The source or a pipeline failed after the first frame; the files are complete.
    """
    check_outputs(out, tracks_out)
    endpoints: list[View] = []  # the first and the last view
    count = 0
    failure = None
    backup = Backup(Path(out or tracks_out or ""))

    def views(spool: IO[bytes]) -> Iterator[View]:
        """Yield the views to record. An error after the first view is stored in `failure` and ends the recording."""
        nonlocal count, failure
        while not should_stop() and not (seconds is not None and endpoints and endpoints[-1].seconds >= seconds):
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
                if tracks_out is not None:  # on disk, as thousands of small arrays would fragment the memory
                    pickle.dump(view.without_images(), spool)
                progress("frames", count, 0)
                yield view
            elif live.ended:
                break
        if not endpoints:
            raise ValueError(f"{live.source.name} ended before its first frame; check the source")

    def tinted(spool: IO[bytes], video: Path) -> Iterator[tuple[View, Iterable[Image.Image]]]:
        scale = RecentScale()
        for view in views(spool):
            yield view, scale.tint(view)
        backup.move(video)  # only now, as another process may have finished a recording in the meantime

    with TemporaryFile() as spool, live, backup:
        if out is None:
            live.flow = False  # it would not be shown
            deque(views(spool), maxlen=0)
        else:
            _write_views(Path(out), tinted(spool, Path(out)))
        if tracks_out is not None:
            spool.seek(0)
            tracks = collect_tracks([pickle.load(spool) for _ in range(count)], 0, live.source.name)
            if tracks is None:
                raise ValueError("there are no tracks to write; add at least one point")
            backup.move(Path(tracks_out))
            tracks.save(tracks_out)

    written = {"out": None if out is None else str(out), "tracks": None if tracks_out is None else str(tracks_out)}
    if failure is not None:
        files = " and ".join(filter(None, written.values()))
        raise RuntimeError(f"{failure}; the frames so far were saved to {files}") from failure

    duration = endpoints[-1].seconds - endpoints[0].seconds
    source_frames = endpoints[-1].number - endpoints[0].number + 1
    rate = round((count - 1) / duration, 2) if duration else 0.0
    return {**written, "frames": count, "frames_per_second": rate, "dropped": round(1 - count / source_frames, 3)}


def check_outputs(out: str | Path | None, tracks_out: str | Path | None, source: str | Path | None = None) -> None:
    """Check that the outputs can be written. Call this before opening a camera, to fail early."""
    if out is None and tracks_out is None:
        raise ValueError("no output was given; pass a video (out) or a file for the tracks (tracks_out)")
    if out is not None:
        check_video_ending(Path(out))
    if tracks_out is not None:
        checked_tracks_file(tracks_out)
    check_places([] if source is None else [source], (out, tracks_out))
