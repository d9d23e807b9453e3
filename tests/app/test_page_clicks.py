"""Selecting, correcting and undoing objects and points through the page's handlers, without a browser."""

import numpy as np
import pytest

from midway_hub.app import pickers
from midway_hub.app.selection import ADD_PART, NEW_OBJECT, REMOVE_PART
from midway_hub.registry import TOY_MODEL

gr = pytest.importorskip("gradio")
pytestmark = [pytest.mark.whole, pytest.mark.usefixtures("squares")]

WINDOW, BODY, MAN, BUSH = (0.1, 0.1), (0.1, 0.3), (0.5, 0.5), (0.8, 0.8)


def click(app, position, action=NEW_OBJECT):
    return app.trigger("mw-objects-source", action, at=position)


def areas(app):
    return [each.mask.sum() for each in app.sessions.of(app.user).objects]


def chosen(shown):
    """Return the numbers that the list of objects offers, and its value."""
    radio = shown["mw-objects-chosen"]
    assert radio.visible == bool(radio.choices)
    return [number for _, number in radio.choices], radio.value


def test_undo_takes_back_a_new_object(app):
    click(app, WINDOW)
    before = click(app, MAN)
    assert chosen(click(app, BUSH)) == ([1, 2, 3], 3)
    after = app.trigger("mw-objects-undo")
    assert after["mw-objects-source"] == before["mw-objects-source"]
    assert chosen(after) == ([1, 2], 2)


def test_undo_takes_back_corrections_and_clearing(app):
    click(app, WINDOW)
    click(app, BODY, ADD_PART)
    click(app, (0.15, 0.3), REMOVE_PART)
    assert chosen(app.trigger("mw-objects-clear")) == ([], None)
    app.trigger("mw-objects-clear")  # which changes nothing
    for expected in ([96], [128], [64], []):
        app.trigger("mw-objects-undo")
        assert areas(app) == expected
    assert 'role="alert"' in app.trigger("mw-objects-undo")["mw-objects-source"]


def test_undo_takes_back_points_and_clearing(app):
    for position in (WINDOW, MAN, BUSH):
        app.trigger("mw-tracks-source", at=position)
    app.trigger("mw-tracks-clear")
    for expected in ((WINDOW, MAN, BUSH), (WINDOW, MAN), (WINDOW,), ()):
        app.trigger("mw-tracks-undo")
        assert app.sessions.of(app.user).points.current == expected
    assert 'role="alert"' in app.trigger("mw-tracks-undo")["mw-tracks-source"]


@pytest.mark.parametrize(("kind", "action"), [("tracks", []), ("objects", [NEW_OBJECT])])
def test_undo_outdates_the_result(app, kind, action):
    app.trigger(f"mw-{kind}-source", *action, at=MAN)
    app.cancel(kind)
    assert [*app.open_tab(kind)] == [gr.skip()]
    app.trigger(f"mw-{kind}-undo")
    assert "Computing" in next(app.open_tab(kind))


@pytest.mark.parametrize(("position", "action", "area"), [(BODY, ADD_PART, 128), ((0.15, 0.1), REMOVE_PART, 32)])
def test_a_click_corrects_the_chosen_object(app, position, action, area):
    click(app, WINDOW)
    click(app, MAN)
    assert "Object 1" in app.trigger("mw-objects-chosen", 1)["mw-objects-source"]
    assert chosen(click(app, position, action)) == ([1, 2], 1)
    assert areas(app) == [area, 64]

    app.trigger("mw-objects-chosen", 2)
    assert chosen(app.trigger("mw-objects-undo")) == ([1, 2], 1)  # so that the click can be tried again
    assert chosen(app.trigger("mw-objects-chosen", 3)) == ([1, 2], 1)


def test_only_the_chosen_object_is_outlined(app):
    click(app, WINDOW)
    click(app, MAN)
    selection = app.sessions.of(app.user).selection
    for number in (1, 2):
        selection.choose(number)
        image = np.asarray(pickers._numbered_masks(selection))
        corners = [np.argwhere(each.mask)[-1] for each in selection.objects]
        assert [(image[y + 1, x] == 255).all() for y, x in corners] == [number == 1, number == 2]


@pytest.mark.parametrize("action", [REMOVE_PART, ADD_PART])
@pytest.mark.parametrize("emptied_by", [None, "undo", "clear"])
def test_a_correction_without_an_object_selects_nothing(app, action, emptied_by):
    if emptied_by:
        click(app, WINDOW)
        app.trigger(f"mw-objects-{emptied_by}")
    shown = click(app, MAN, action)["mw-objects-source"]
    assert areas(app) == []
    assert 'role="alert"' in shown
    assert NEW_OBJECT in shown


@pytest.mark.parametrize(
    ("change", "is_cleared"),
    [
        (lambda app, video: app.trigger("mw-source", 4, 1), True),
        (lambda app, video: [app.trigger("mw-source", frame, 1) for frame in (4, 5, 3)], True),
        (lambda app, video: app.trigger("mw-upload", [video()]), True),
        (lambda app, video: app.trigger("mw-bundled"), True),
        (lambda app, video: app.trigger("mw-gap", 3, 2), False),
        (lambda app, video: app.trigger("mw-model", TOY_MODEL), False),
    ],
    ids=["next frame", "dragged and back", "upload", "sample clip", "frame step", "model"],
)
def test_cleared_marks_are_announced(app, video, change, is_cleared):
    session = app.sessions.of(app.user)
    app.trigger("mw-source", 3, 1)
    click(app, MAN)
    app.trigger("mw-tracks-source", at=MAN)
    change(app, video)

    assert [len(session.objects), len(session.points.current)] == [not is_cleared] * 2
    assert app.handler("adapt_objects")(gr.Request(session_hash=app.user)).visible != is_cleared
    for shown in (pickers.draw_objects(session), pickers.draw_points(session)):
        assert ("mw-warn" in shown) == ("in frame 3" in shown) == is_cleared

    assert "mw-warn" not in click(app, BUSH)["mw-objects-source"]
    assert ("mw-warn" in pickers.draw_points(session)) == is_cleared


def test_another_frame_has_nothing_to_undo_or_announce(app):
    session = app.sessions.of(app.user)
    click(app, MAN)
    app.trigger("mw-tracks-source", at=MAN)
    for kind in ("objects", "tracks"):
        app.trigger(f"mw-{kind}-clear")
    app.trigger("mw-source", 1, 1)
    for kind in ("objects", "tracks"):
        assert "mw-warn" not in app.trigger(f"mw-{kind}-undo")[f"mw-{kind}-source"]
    assert (session.objects, session.points.current) == ((), ())
