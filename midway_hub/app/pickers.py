"""The start frame as each tab shows it for clicks, with what has been selected in it."""

from collections.abc import Callable, Sequence
from functools import wraps

import numpy as np
from PIL import Image, ImageDraw
from scipy import ndimage

from midway_hub.app import excerpts, html
from midway_hub.app.selection import ADD_PART, Selection
from midway_hub.app.session import Session
from midway_hub.inference.points.drawing import DEFAULT_LOOK
from midway_hub.media.drawing import INK, PAPER, font_for
from midway_hub.media.video import VideoError
from midway_hub.tracking.points.tracks import TrackedFrame

MAX_POINTS = 12
CLICK_AGAIN = f"If a mask covers only a part of its object, choose that object and “{ADD_PART}”, and click on the rest."
NUMBER_SHARE = 1 / 28  # height of an object's number, relative to the frame's long side
MIN_NUMBER_SIZE = 8  # in pixels


def _or_error(draw: Callable[[Session], str]) -> Callable[[Session], str]:
    """Show the error in place of a start frame that cannot be decoded."""

    @wraps(draw)
    def checked(session: Session) -> str:
        try:
            return draw(session)
        except VideoError as error:
            return session.error(error)

    return checked


@_or_error
def draw_query(session: Session) -> str:
    """Mark the query of the correspondence."""
    return html.picker(_marked_frame(session, [session.place]), f"Frame {session.source}: click to move the query")


@_or_error
def draw_points(session: Session) -> str:
    """Mark the points to track."""
    points = session.points.current
    which = f"{len(points)} selected" if points else "points are chosen automatically until you click one"
    picker = html.picker(_marked_frame(session, points), f"Frame {session.source}: {which}")
    return _cleared_note(session, "tracks") + picker


def add_point(session: Session, point: excerpts.Place) -> None:
    """Add a point to track, unless it is there already."""
    points = session.points.current
    if point in points:
        return
    if len(points) >= MAX_POINTS:
        raise ValueError(f"You can select up to {MAX_POINTS} points. Undo or clear them to select others.")
    session.points.change((*points, point))


@_or_error
def draw_objects(session: Session) -> str:
    """Show the masks of the objects to follow, and which of them a click corrects."""
    selection = session.selection
    if selection is None or not selection.objects:
        return _cleared_note(session, "objects") + html.picker(_start_frame(session), f"Frame {session.source}")
    caption = (
        f"Frame {session.source}: {len(selection.objects)} selected. Object {selection.chosen} is chosen (outlined)"
    )
    return html.picker(_numbered_masks(selection), caption) + html.note(CLICK_AGAIN)


def _cleared_note(session: Session, kind: str) -> str:
    text = session.cleared.get(kind)
    return html.note(text, "warn") if text else ""


def _numbered_masks(selection: Selection) -> Image.Image:
    """Draw the masks with their numbers, and an outline around the chosen one."""
    image = excerpts.reduced(selection.draw())
    size = max(MIN_NUMBER_SIZE, round(NUMBER_SHARE * max(image.size)))
    # Averaging keeps a mask that is smaller than a pixel of the reduced image.
    masks = [
        np.asarray(Image.fromarray(each.mask.astype(np.float32)).resize(image.size, Image.Resampling.BOX)) > 0
        for each in selection.objects
    ]

    for number, mask in enumerate(masks, start=1):
        if number == selection.chosen:
            for colour, width in ((INK, 3), (PAPER, 2)):
                image.paste(colour, mask=Image.fromarray(ndimage.binary_dilation(mask, iterations=width) & ~mask))

    # A number stands above its mask, which it could hide otherwise.
    draw = ImageDraw.Draw(image)
    for number, mask in enumerate(masks, start=1):
        y, x = np.argwhere(mask)[0].tolist()
        position = (min(max(x, size), image.width - size), max(y - size / 3, size))
        text = str(number)
        draw.text(position, text, PAPER, font_for([text], size), anchor="ms", stroke_width=2, stroke_fill=INK)
    return image


def _start_frame(session: Session) -> Image.Image:
    return excerpts.reduced(next(session.clip.frames([session.source])))


def _marked_frame(session: Session, points: Sequence[excerpts.Place]) -> Image.Image:
    frame = _start_frame(session)
    positions = np.array(points, np.float32).reshape(-1, 2) * frame.size - 0.5
    marks = TrackedFrame(0, positions, np.ones(len(positions), np.float32), np.zeros(len(positions), bool))
    return DEFAULT_LOOK.picture(np.asarray(frame), [marks]).crop((0, 0, *frame.size))
