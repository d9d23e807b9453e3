"""The start frame as each tab shows it for clicks, with what has been selected in it."""

from collections.abc import Callable, Sequence
from functools import wraps

import numpy as np
from PIL import Image

from midway_hub.app import excerpts, html
from midway_hub.app.selection import ADD_PART
from midway_hub.app.session import Session
from midway_hub.inference.points.drawing import DEFAULT_LOOK
from midway_hub.media.video import VideoError
from midway_hub.tracking.points.tracks import TrackedFrame

MAX_POINTS = 12
CLICK_AGAIN = f"If a mask covers only a part of its object, choose “{ADD_PART}” and click on the rest."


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
    count = len(session.points)
    which = f"{count} selected" if count else "points are chosen automatically until you click one"
    return html.picker(_marked_frame(session, session.points), f"Frame {session.source}: {which}")


def add_point(session: Session, point: excerpts.Place) -> None:
    """Add a point to track, unless it is there already."""
    if point in session.points:
        return
    if len(session.points) >= MAX_POINTS:
        raise ValueError(f"You can select up to {MAX_POINTS} points. Clear them to select others.")
    session.points.append(point)


@_or_error
def draw_objects(session: Session) -> str:
    """Show the masks of the objects to follow."""
    selection = session.selection
    if selection is None:
        return html.picker(_start_frame(session), f"Frame {session.source}")
    caption = f"Frame {session.source}: {len(selection.masks)} selected"
    hint = html.note(CLICK_AGAIN) if selection.masks else ""
    return html.picker(excerpts.reduced(selection.draw()), caption) + hint


def _start_frame(session: Session) -> Image.Image:
    return excerpts.reduced(next(session.clip.frames([session.source])))


def _marked_frame(session: Session, points: Sequence[excerpts.Place]) -> Image.Image:
    frame = _start_frame(session)
    positions = np.array(points, np.float32).reshape(-1, 2) * frame.size - 0.5
    marks = TrackedFrame(0, positions, np.ones(len(positions), np.float32), np.zeros(len(positions), bool))
    return DEFAULT_LOOK.picture(np.asarray(frame), [marks]).crop((0, 0, *frame.size))
