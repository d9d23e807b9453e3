"""Videos and tracks of a live view: the last half minute, or everything from start to end."""

import io
import pickle
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

import numpy as np
from PIL import Image, ImageChops

from midway_hub.analysis.tracks import TrackedFrame, Tracks, checked_tracks_file
from midway_hub.apply.flow_colours import common_length, step_above
from midway_hub.apply.tracks import DEFAULT_LOOK, TrackLook
from midway_hub.apply.writing import Progress, check_places, no_progress
from midway_hub.live.watching import Live, View, Watched
from midway_hub.media.flow import flow_picture
from midway_hub.media.video.writer import check_video_ending, write_video

KEPT_SECONDS, MAX_KEPT = 30.0, 600
NOMINAL_FPS = 25
SCALE_FRAMES = 60  # number of frames that the colour scale is computed from
POLL = 0.5  # seconds between checks whether to stop, while no frame arrives


# -- pictures ----------------------------------------------------------------------------------------------------------
class RecentScale:
    """The colour scale of flow over the last frames, so that it also shrinks, unlike `ColourScale`."""

    def __init__(self) -> None:
        self._recent, self.largest = deque[float](maxlen=SCALE_FRAMES), 1.0

    def of(self, flows: Iterable[np.ndarray | None]) -> float:
        """Return the displacement in pixels with saturated colours, for all flows (h, w, 2) of the next frame."""
        self._recent.extend(common_length(flow) for flow in flows if flow is not None)
        if self._recent:
            self.largest = step_above(float(np.percentile(self._recent, 90)))
        return self.largest


def tinted(frame: np.ndarray, flow: np.ndarray | None, largest: float) -> Image.Image:
    """Colour the moving regions of a frame (H, W, 3) uint8 by flow (h, w, 2) in its pixels, at any resolution."""
    picture = Image.fromarray(frame)
    if flow is None:
        return picture
    colours = flow_picture(flow, largest=largest).resize(picture.size, Image.Resampling.BILINEAR)
    return ImageChops.multiply(picture, colours)


def aligned(steps: Sequence[Watched], ids: Sequence[int]) -> list[TrackedFrame]:
    """Return the tracks of given points in consecutive frames; missing ones are lost, at their nearest known place."""
    table, column = np.zeros((len(steps), len(ids), 2), np.float32), {name: place for place, name in enumerate(ids)}
    confidence, lost = np.zeros(table.shape[:2], np.float32), np.ones(table.shape[:2], bool)
    there = np.zeros_like(lost)
    for row, step in enumerate(steps):
        own = [place for place, name in enumerate(step.ids) if name in column]
        theirs = [column[step.ids[place]] for place in own]
        table[row, theirs], there[row, theirs] = step.points.positions[own], True
        confidence[row, theirs], lost[row, theirs] = step.points.confidence[own], step.points.lost[own]
    for point in np.flatnonzero(there.any(axis=0)):
        known = there[:, point].nonzero()[0]
        nearest = known[np.clip(np.searchsorted(known, np.arange(len(steps)), side="right") - 1, 0, None)]
        table[:, point] = table[nearest, point]
    return [TrackedFrame(row, table[row], confidence[row], lost[row]) for row in range(len(steps))]


def _annotated(
    panels: Sequence[Image.Image], trails: Iterable[tuple[Watched, ...]], view: View, look: TrackLook
) -> np.ndarray:
    """Draw the tracks of every watcher over its panel, side by side; `trails` ends with this frame."""
    drawn, ways = [], [watched for watched in trails if len(watched) == len(panels)]
    for panel, steps in zip(panels, zip(*ways, strict=True), strict=True):
        caption = (steps[-1].name, f"{view.rate:.1f} frames/s, {view.dropped:.0%} dropped")
        drawn.append(np.asarray(look.picture(np.asarray(panel), aligned(steps, steps[-1].ids), caption)))
    return np.concatenate(drawn, axis=1)


def _bare(view: View) -> View:
    """Return a view without its frame and flow, which take the most memory."""
    watched = tuple(replace(each, flow=None) for each in view.watched)
    return replace(view, frame=np.empty((0, 0, 3), np.uint8), watched=watched)


def _save_tracks(path: Path, views: Sequence[View], place: int, size: Sequence[int], source: str) -> bool:
    """Write the tracks of one watcher, of frames shown at a (height, width); returns False if there are none."""
    steps = [view.watched[place] for view in views if place < len(view.watched)]
    ids = sorted({name for step in steps for name in step.ids})
    if not ids:
        return False
    height, width = views[-1].own_size
    scale, points = np.array([width / size[1], height / size[0]]), aligned(steps, ids)
    about = {"height": height, "width": width, "model": steps[-1].name, "source": source}
    Tracks(
        positions=((np.stack([point.positions for point in points]) + 0.5) * scale - 0.5).astype(np.float32),
        confidence=np.stack([point.confidence for point in points]),
        lost=np.stack([point.lost for point in points]),
        frames=np.array([view.number for view in views], dtype=np.int64),
        about={**about, "seconds": [round(view.seconds, 3) for view in views]},
    ).save(path)
    return True


# -- the last half minute ----------------------------------------------------------------------------------------------
class Recent:
    """The last half minute of a live view, in bounded memory."""

    def __init__(self) -> None:
        self._kept: deque[tuple[View, tuple[bytes, ...]]] = deque(maxlen=MAX_KEPT)

    def __len__(self) -> int:
        return len(self._kept)

    def keep(self, view: View, pictures: Sequence[bytes]) -> None:
        """Add a view and its JPEG pictures, one per watcher; others replace those before."""
        kinds = {(each.own_size, *(watched.name for watched in each.watched)) for each in (self.last or view, view)}
        if len(kinds) > 1:
            self._kept.clear()
        self._kept.append((_bare(view), tuple(pictures)))
        while view.seconds - self._kept[0][0].seconds > KEPT_SECONDS:
            self._kept.popleft()

    @property
    def last(self) -> View | None:
        """The last view, without frame and flow."""
        return self._kept[-1][0] if self._kept else None

    def ways(self, trail: int) -> list[tuple[Watched, ...]]:
        """Return the results for the last frame and `trail` frames before it."""
        return [view.watched for view, _ in list(self._kept)[-1 - trail :]]

    def save(
        self, folder: Path, *, name: str, look: TrackLook = DEFAULT_LOOK, progress: Progress = no_progress
    ) -> list[Path]:
        """Write live.mp4, and the tracks of every watcher as live_tracks.npz and .json."""
        if not self._kept:
            raise ValueError("there are no frames to save yet; start the live view first")
        views, pictures = zip(*self._kept, strict=True)

        def drawn() -> Iterator[np.ndarray]:
            for number, view in enumerate(views):
                panels = [Image.open(io.BytesIO(picture)) for picture in pictures[number]]
                trails = [before.watched for before in views[max(0, number - look.trail) : number + 1]]
                yield _annotated(panels, trails, view, look)
                progress("frames", number + 1, len(views))

        files = [folder / "live.mp4"]
        write_video(files[0], drawn(), fps=NOMINAL_FPS, shown_at=[view.seconds for view in views])
        size = Image.open(io.BytesIO(pictures[-1][0])).size[::-1]
        for place, watched in enumerate(views[-1].watched):
            safe = "".join(letter if letter.isalnum() or letter in "_-" else "_" for letter in watched.name)
            for ending in (".npz", ".json"):
                path = folder / f"live_tracks{f'_{safe}' if place else ''}{ending}"
                if _save_tracks(path, views, place, size, name):
                    files.append(path)
        return files


# -- from start to end -------------------------------------------------------------------------------------------------
def write_live(
    live: Live,
    out: str | Path | None,
    *,
    tracks_out: str | Path | None = None,
    seconds: float | None = None,
    look: TrackLook = DEFAULT_LOOK,
    goes_on: Callable[[], bool] = lambda: True,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Write a live view until it ends, or for some seconds, or until `goes_on` returns False, and close it.

    Frames that arrive during processing are dropped; the video shows the others at their times. If the source fails
    later on, such as a camera that is unplugged, everything until then is written first.

    Args:
        out: An .mp4 or .webm, if any.
        tracks_out: File for the first watcher's tracks, if any: .npz or .json.

    Returns:
        The files, the number of frames, the frame rate, and the share of dropped frames.

    Raises:
        ValueError: An unsupported extension, or no frame arrived.
        RuntimeError: The source or a watcher failed after the first frame; the files are complete.
    """
    check_written(out, tracks_out)
    scale, trails = RecentScale(), deque[tuple[Watched, ...]](maxlen=look.trail + 1)
    ends: list[View] = []  # the first and the last view
    count, failure = 0, None

    def views(kept: IO[bytes]) -> Iterator[View]:
        """Yield views until the end; once there is something to write, an error is an end, too."""
        nonlocal count, failure
        while goes_on() and not (seconds is not None and ends and ends[-1].seconds >= seconds):
            try:
                view = live.take(POLL)
                if view is not None and ends and view.frame.shape != ends[0].frame.shape:
                    height, width = view.frame.shape[:2]
                    raise ValueError(f"the frame size changed to {width}×{height} pixels, which a video cannot store")
            except Exception as error:
                if not ends:
                    raise
                failure = error
                break
            if view is not None:
                ends[1:], count, bare = [view], count + 1, _bare(view)
                trails.append(bare.watched)
                if tracks_out is not None:  # on disk, as thousands of small arrays would fragment the memory
                    pickle.dump(bare, kept)
                progress("frames", count, 0)
                yield view
            elif live.ended:
                break
        if not ends:
            raise ValueError(f"{live.source.name} ended before its first frame; check the source")

    def pictures(kept: IO[bytes]) -> Iterator[np.ndarray]:
        for view in views(kept):
            largest = scale.of(watched.flow for watched in view.watched)
            panels = [tinted(view.frame, watched.flow, largest) for watched in view.watched]
            yield _annotated(panels, trails, view, look)

    with TemporaryFile() as kept, live:
        if out is None:
            live.flow = False  # it would not be shown
            deque(views(kept), maxlen=0)
        else:
            write_video(out, pictures(kept), fps=NOMINAL_FPS, shown_at=lambda _: ends[-1].seconds - ends[0].seconds)
        if tracks_out is not None:
            kept.seek(0)
            steps = [pickle.load(kept) for _ in range(count)]
            if not _save_tracks(Path(tracks_out), steps, 0, ends[0].frame.shape, live.source.name):
                raise ValueError("there are no tracks to write; add at least one point")
    written = {"out": None if out is None else str(out), "tracks": None if tracks_out is None else str(tracks_out)}
    if failure is not None:
        files = " and ".join(filter(None, written.values()))
        raise RuntimeError(f"{failure}; the frames so far were saved to {files}") from failure
    took, came = ends[-1].seconds - ends[0].seconds, ends[-1].number - ends[0].number + 1
    rate = round((count - 1) / took, 2) if took else 0.0
    return {**written, "frames": count, "frames_per_second": rate, "dropped": round(1 - count / came, 3)}


def check_written(out: str | Path | None, tracks_out: str | Path | None, source: str | Path | None = None) -> None:
    """Refuse outputs that cannot be written, before a camera is opened."""
    if out is None and tracks_out is None:
        raise ValueError("no output was given; pass a video (out) or a file for the tracks (tracks_out)")
    if out is not None:
        check_video_ending(Path(out))
    if tracks_out is not None:
        checked_tracks_file(tracks_out)
    check_places([] if source is None else [source], (out, tracks_out))
