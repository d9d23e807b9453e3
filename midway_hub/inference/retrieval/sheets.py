"""Contact sheets of moments."""

from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
from PIL import Image, ImageOps

from midway_hub._utils.progress import duration
from midway_hub.media.drawing import PAPER, captioned_sheet, stacked, strip
from midway_hub.media.video import VideoError, open_video

FRAMES = 4  # per moment
WIDTH = 190  # pixels of a panel
HEIGHT = 150
BLANK = (225, 226, 230)  # colour of a frame that cannot be read
PER_ROW = 5  # panels
MOST = 15  # panels of a curated sheet

Span = tuple[str, float, float]  # A video, and start and end in seconds


def moment_rows(moments: Iterable[tuple[str, Span]], sentences: Sequence[str]) -> Image.Image:
    """Draw moments below each other, each titled, with frames from its start to its end; sentences are below all."""
    rows = [
        strip([(text, first), *(("", frame) for frame in others)], width=WIDTH)
        for text, (first, *others) in ((text, _frames_of(span, np.linspace(0, 1, FRAMES))) for text, span in moments)
    ]
    return captioned_sheet(stacked(rows), sentences)


def curated_sheet(kept: Sequence[Span], left_out: Sequence[tuple[str, Span]]) -> Image.Image:
    """Draw the middle frames of the kept moments, and below them those of the dropped ones with the reason."""
    parts = []
    for what, items in (("kept", [(moment_name(span), span) for span in kept]), ("left out", left_out)):
        if items:
            shown = items[:: -(-len(items) // MOST)]
            some = f" ({len(shown)} shown)" if len(shown) < len(items) else ""
            panels = [(text, _frames_of(span, [0.5])[0]) for text, span in shown]
            rows = [strip(panels[start : start + PER_ROW], width=WIDTH) for start in range(0, len(panels), PER_ROW)]
            parts.append(captioned_sheet(stacked(rows), [f"Above: {len(items)} {what}{some}."]))
    return stacked(parts)


def _frames_of(span: Span, fractions: Sequence[float] | np.ndarray) -> list[Image.Image]:
    """Read frames at fractions of a moment; they are grey if the video cannot be read."""
    path, start, end = span
    try:
        with open_video(path) as video:
            video.stretch = video.has_narrow_range()
            times = np.clip(start + np.asarray(fractions) * (end - start), 0, video.duration)
            frames = video.get_frames([video.index_at(float(time)) for time in times])
    except VideoError, OSError:  # moved or deleted since it was indexed
        return [Image.new("RGB", (WIDTH, HEIGHT), BLANK)] * len(fractions)
    return [ImageOps.pad(Image.fromarray(frame), (WIDTH, HEIGHT), color=PAPER) for frame in frames]


def moment_name(span: Span) -> str:
    """Name a moment briefly: `clip.mp4 0:12-0:14`."""
    return f"{Path(span[0]).name} {duration(span[1])}-{duration(span[2])}"
