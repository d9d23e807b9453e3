"""Point tracks of a video file, written as an annotated video and as coordinates."""

import colorsys
import logging
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageDraw, ImageFont

from midway_hub.analysis.queries import mask_points
from midway_hub.analysis.tracking import (
    TrackOptions,
    VideoFrames,
    checked_points,
    checked_query_frames,
    grid_points,
    track_points,
)
from midway_hub.analysis.tracks import TrackedFrame, Tracks, checked_tracks_file
from midway_hub.apply.frames import Clip
from midway_hub.apply.writing import Progress, check_places, no_progress
from midway_hub.media.drawing import INK, PAPER
from midway_hub.media.labels import foreground_mask
from midway_hub.media.video import as_uint8, open_video
from midway_hub.models.network import MidwayNetwork

# Okabe and Ito's colour-blind-safe palette; more points get hues in between.
COLOURS = (
    *((230, 159, 0), (86, 180, 233), (0, 158, 115), (240, 228, 66)),
    *((0, 114, 178), (213, 94, 0), (204, 121, 167)),
)
GOLDEN = 0.618034
SMOOTH = 2  # marks are drawn this much larger and then reduced, which smooths their edges
LOST_OPACITY = 0.45
LOST_MEANS = "occluded or lost"
GREY = (150, 150, 150)
DEFAULT_GRID = 10  # points per row when none are given

Colour = tuple[int, int, int]

logger = logging.getLogger("midway_hub")


def point_colours(count: int) -> list[Colour]:
    """Return one colour per point, red, green and blue from 0 to 255; a point keeps its colour whatever the count."""
    colours = list(COLOURS)
    for number in range(count - len(COLOURS)):
        saturation, value = ((0.9, 1.0), (0.6, 0.85))[number % 2]
        red, green, blue = colorsys.hsv_to_rgb(number * GOLDEN % 1, saturation, value)
        colours.append((round(255 * red), round(255 * green), round(255 * blue)))
    return colours[:count]


@dataclass(frozen=True)
class TrackLook:
    """How tracks are drawn."""

    trail: int = 24  # length of a point's trail in frames
    numbers: bool | None = None  # whether to label points with their number, from 1; default: if there are at most 40

    def __post_init__(self) -> None:
        if self.trail < 0:
            raise ValueError(f"trail must be at least 0 frames, got {self.trail}")

    def picture(self, frame: np.ndarray, tracked: Sequence[TrackedFrame], caption: Sequence[str] = ()) -> Image.Image:
        """Draw points over a frame.

        Args:
            frame: (H, W, 3) uint8.
            tracked: The points in this frame last, and before it those that are drawn as trails.
            caption: Parts of the caption; as many are written as fit.

        Returns:
            The image, with the caption and the legend below it.
        """
        now, way = tracked[-1], tracked[-1 - self.trail :]
        colours = point_colours(len(now.lost))
        marks = Image.new("RGBA", (frame.shape[1] * SMOOTH, frame.shape[0] * SMOOTH))
        unit = max(1.0, min(frame.shape[:2]) / 240) * SMOOTH
        pen = ImageDraw.Draw(marks)
        edge = np.array([frame.shape[1], frame.shape[0]]) - 1
        left = now.lost & ((now.positions <= 0) | (now.positions >= edge)).any(axis=1)
        order = np.argsort(~now.lost, kind="stable")  # lost ones first, under the others; none that have left the frame
        for point in order[~left[order]]:
            _draw_trail(pen, way, point, colours[point], unit)
            _draw_point(pen, now, point, colours[point], unit)
        if self.numbers or (self.numbers is None and len(now.lost) <= 40):
            _draw_numbers(pen, now, colours, unit, ~left)
        drawn = Image.fromarray(frame).convert("RGBA")
        drawn.alpha_composite(marks.reduce(SMOOTH))
        return _with_caption(drawn.convert("RGB"), caption, int(now.lost.sum()), len(now.lost))


DEFAULT_LOOK = TrackLook()


def _draw_trail(pen: ImageDraw.ImageDraw, way: Sequence[TrackedFrame], point: int, colour: Colour, unit: float) -> None:
    """Draw a point's trail, which fades with age and has gaps where the point was lost."""
    for age, (start, end) in enumerate(pairwise(way)):
        if not (start.lost[point] or end.lost[point]):
            line = [_on_layer(step.positions[point]) for step in (start, end)]
            if max(abs(line[0][0] - line[1][0]), abs(line[0][1] - line[1][1])) < 0.25:
                continue
            opacity = (age + 1) / len(way) * (LOST_OPACITY if way[-1].lost[point] else 1)
            pen.line(line, fill=(*colour, round(255 * opacity)), width=round(1.6 * unit), joint="curve")


def _draw_point(pen: ImageDraw.ImageDraw, now: TrackedFrame, point: int, colour: Colour, unit: float) -> None:
    """Draw a disc, or a faint cross where it was last seen."""
    x, y = _on_layer(now.positions[point])
    if not now.lost[point]:
        reach = 3.5 * unit
        pen.ellipse([x - reach, y - reach, x + reach, y + reach], (*colour, 255), (*INK, 255), round(0.8 * unit))
        return
    reach, opacity = 3 * unit, round(255 * LOST_OPACITY)
    for ink, width in ((INK, 3.2), (colour, 1.8)):
        for side in (-1, 1):
            line = [(x - reach, y - side * reach), (x + reach, y + side * reach)]
            pen.line(line, (*ink, opacity), round(width * unit))


def _draw_numbers(
    pen: ImageDraw.ImageDraw, now: TrackedFrame, colours: Sequence[Colour], unit: float, shown: np.ndarray
) -> None:
    """Write the number of each point that is shown beside it, on the side where the frame has room."""
    font = ImageFont.load_default(size=9 * unit)
    for point in np.flatnonzero(shown).tolist():
        colour = colours[point]
        (x, y), opacity = _on_layer(now.positions[point]), round(255 * (LOST_OPACITY if now.lost[point] else 1))
        lighter = tuple((part + 255) // 2 for part in colour)  # dark colours could not be read on the dark edge
        right, below = x < pen.im.size[0] - 20 * unit, y < 12 * unit
        place = (x + (5 if right else -5) * unit, y + (3 if below else -3) * unit)
        anchor = ("l" if right else "r") + ("a" if below else "d")
        edge: dict[str, Any] = {"stroke_width": round(unit), "stroke_fill": (*INK, opacity)}
        pen.text(place, str(point + 1), fill=(*lighter, opacity), font=font, anchor=anchor, **edge)


def _on_layer(position: np.ndarray) -> tuple[float, float]:
    """Where a pixel's centre lies on the layer that marks are drawn on."""
    return (float(position[0]) + 0.5) * SMOOTH - 0.5, (float(position[1]) + 0.5) * SMOOTH - 0.5


def _with_caption(picture: Image.Image, caption: Sequence[str], lost: int, count: int) -> Image.Image:
    """Add the caption and the legend below an image; their height depends only on its width."""
    size = max(10, min(16, picture.width // 36))
    font, line = ImageFont.load_default(size=size), round(1.5 * size)
    sheet = Image.new("RGB", (picture.width, picture.height + 2 * line), PAPER)
    sheet.paste(picture, (0, 0))
    pen, top, room = ImageDraw.Draw(sheet), picture.height, picture.width - 8
    texts = [" · ".join(caption[:parts]) for parts in range(len(caption), -1, -1)]
    fitting = next(text for text in texts if font.getlength(text) <= room)
    pen.text((4, top + line / 2), fitting, fill=INK, font=font, anchor="lm")
    middle, reach = top + 1.5 * line, size / 3
    pen.ellipse([5, middle - reach, 5 + 2 * reach, middle + reach], fill=GREY, outline=INK)
    pen.text((size + 3, middle), f"{count - lost} of {count} visible", fill=INK, font=font, anchor="lm")
    left = size + 3 + font.getlength(f"{count} of {count} visible") + size
    if left + size + font.getlength(LOST_MEANS) <= room:
        for side in (-1, 1):
            pen.line([left, middle - side * reach, left + 2 * reach, middle + side * reach], fill=GREY, width=2)
        pen.text((left + size, middle), LOST_MEANS, fill=INK, font=font, anchor="lm")
    return sheet


# -- files -------------------------------------------------------------------------------------------------------------


def write_video_tracks(
    net: MidwayNetwork,
    video: str | Path,
    out: str | Path | None,
    *,
    points: Sequence[Sequence[float]] | np.ndarray | None = None,
    grid: int | None = None,
    mask: str | Path | np.ndarray | None = None,
    query_frames: int | Sequence[int] | np.ndarray = 0,
    backward: bool = False,
    tracks_out: str | Path | None = None,
    every: int = 1,
    size: int | None = 224,
    reader: str = "auto",
    stretch: bool = False,
    look: TrackLook = DEFAULT_LOOK,
    progress: Progress = no_progress,
    encoder: Any = None,
    **options: Any,
) -> dict[str, Any]:
    """Track points through a clip and write where they are.

    Args:
        net: The network.
        video: A video, a folder of frames or a multi-page TIFF.
        out: An .mp4 of the tracks over the frames, if any.
        points: x and y in pixels; default: a regular grid.
        grid: Points per row of the grid; default: 10, or about 64 points in all with a mask.
        mask: An image or an array (H, W) of the frames' size; only grid points inside it are tracked.
        query_frames: The frame of the video, from 0, in which the points are given: one for all, or one per point.
        backward: Also track from the query frames back to the first frame.
        tracks_out: Where to write the coordinates, if anywhere: .csv, .npz or .json, which `Tracks.load` reads.
        every: Frame stride; query frames must be multiples of it.
        size: Short side in pixels that points are tracked at; None: the original size.
        reader: The video reader.
        stretch: Map the range of values that the clip uses to the full range; see `open_video`.
        look: How tracks are drawn.
        progress: Called with a description, the number of finished frames and their total.
        encoder: As for `track_points`.
        **options: As for `TrackOptions`.

    Returns:
        What was written, how many points end lost, and the mean confidence.

    Raises:
        ValueError: There is nothing to write, an extension is unsupported, points are combined with a grid or a mask,
            or a query frame is not among the frames; and as `track_points`.
    """
    if out is None and tracks_out is None:
        raise ValueError("there is nothing to write: pass an output video (.mp4) or a tracks file (.csv, .npz, .json)")
    if points is not None and (grid is not None or mask is not None):
        raise ValueError(f"pass either points or a {'grid' if mask is None else 'mask'}, got both")
    place = None if tracks_out is None else checked_tracks_file(tracks_out)
    check_places([video, mask] if isinstance(mask, str | Path) else [video], (out, place))
    chosen = TrackOptions(**options).for_network(net)

    with open_video(video, reader=reader, stretch=stretch) as opened:
        if len(opened) < 2:
            logger.warning("%s has only one frame, so no point moves; pass a video or a folder of frames", video)
        clip = Clip(opened, every)
        height, width = opened.height, opened.width
        start = spread_points((height, width), grid, mask) if points is None else checked_points(points)
        given_in = checked_query_frames(query_frames, len(start))
        check_among_frames(given_in, len(opened), every)
        frames = VideoFrames(opened, every)
        tracked = track_points(
            net,
            frames,
            start,
            query_frames=given_in // every,
            backward=backward,
            size=size,
            encoder=encoder,
            **asdict(chosen),
        )
        steps: list[TrackedFrame] = []

        def pictures() -> Iterator[np.ndarray]:
            for step in tracked:
                steps.append(step)
                caption = [
                    f"frame {step.number * every}, {clip.times[step.number]:.2f} s",
                    f"tracked by {chosen.method}",
                ]
                caption += [f"every {every} frames"] if every > 1 else []
                yield np.asarray(look.picture(as_uint8(frames[step.number]), steps[-1 - look.trail :], caption))

        def tell(done: int) -> None:
            progress("tracks", done, len(frames))

        if out is None:
            for step in tracked:
                steps.append(step)
                tell(len(steps))
        else:
            clip.write(out, pictures(), tell)

    about = {"video": Path(video).name, "height": height, "width": width, "fps": clip.fps, "size": size}
    about |= {"seconds": clip.times[:-1].round(9).tolist(), "options": asdict(chosen)}
    about |= {"query_frames": given_in.tolist(), "backward": backward}
    about |= {} if net.load_report is None else {"model": net.load_report.source}
    tracks = Tracks.collect(steps, every=every, about=about)
    if place is not None:
        tracks.save(place)
    return {
        "out": None if out is None else str(out),
        "tracks": None if place is None else str(place),
        "frames": len(tracks.frames),
        "points": len(start),
        "lost_at_the_end": int(tracks.lost[-1].sum()),
        "mean_confidence": round(float(tracks.confidence.mean()), 3),
        "fps": round(clip.fps, 3),
        **clip.notes,
    }


def spread_points(
    size: tuple[int, int], grid: int | None, mask: str | Path | Image.Image | np.ndarray | None
) -> np.ndarray:
    """Return a grid of points over frames of a height and width, or over a mask."""
    if mask is None:
        return grid_points(size, min(DEFAULT_GRID, size[1]) if grid is None else grid)
    pixels = foreground_mask(mask)
    if pixels.shape != size:
        shape = "×".join(map(str, pixels.shape))
        raise ValueError(
            f"the mask is {shape} pixels (height×width), but the frames are {size[0]}×{size[1]}; resize it to match"
        )
    return mask_points(pixels, grid)


def check_among_frames(query_frames: np.ndarray, length: int, every: int) -> None:
    """Raise a ValueError for a query frame that is past the end of a clip, or that the frame stride skips."""
    for frame in np.unique(query_frames).tolist():
        if frame >= length:
            raise ValueError(f"query frame {frame} is past the end: the clip has frames 0 to {length - 1}")
        if frame % every:
            raise ValueError(
                f"query frame {frame} is skipped with a frame stride of {every}; use a multiple of {every}"
            )
