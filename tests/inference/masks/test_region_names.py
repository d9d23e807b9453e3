"""Overlays name their large regions, and list only the classes that occur."""

import numpy as np
import pytest
from PIL import ImageDraw

from midway_hub.inference.masks.drawing import LISTED_FRAMES, Classes, LabelPainter, LabelStyle, Objects

CLASSES = Classes(("sky", "road", "dog", "cat"), ((0, 0, 200), (90, 0, 90), (200, 90, 0), (0, 200, 0)))
FRAME = np.zeros((240, 320, 3), np.uint8)


@pytest.fixture
def written(monkeypatch):
    """The texts that are drawn: names on regions with their positions, and the lines of legends."""
    texts = {"regions": {}, "legend": []}
    draw = ImageDraw.ImageDraw.text

    def record(self, position, text, *args, **options):
        if "stroke_width" in options:
            texts["regions"][text] = position
        else:
            texts["legend"].append(text)
        draw(self, position, text, *args, **options)

    monkeypatch.setattr(ImageDraw.ImageDraw, "text", record)
    return texts


def scene(left=40):
    labels = np.zeros(FRAME.shape[:2], np.uint8)
    labels[140:] = 1
    labels[80:200, left : left + 90] = 2
    labels[10:14, 10:14] = 3
    return labels


def test_large_regions_get_their_names(written):
    LabelPainter(LabelStyle()).draw(FRAME, scene(), CLASSES)
    assert {name: scene()[round(y), round(x)] for name, (x, y) in written["regions"].items()} == {
        "sky": 0,
        "road": 1,
        "dog": 2,
    }
    assert written["legend"] == ["sky", "road", "dog", "cat"]


@pytest.mark.parametrize(("name", "is_written"), [("dog", True), ("a very long class name", False)])
def test_name_covers_no_other_class(written, name, is_written):
    classes = Classes(("sky", "road", name, "cat"), CLASSES.palette)
    LabelPainter(LabelStyle()).draw(FRAME, scene(), classes)
    assert (name in written["regions"]) is is_written


def test_name_stays_until_its_region_has_left(written):
    painter = LabelPainter(LabelStyle())
    positions = []
    for left in (40, 46, 180):
        painter.draw(FRAME, scene(left), CLASSES)
        positions.append(written["regions"]["dog"])
    assert positions[0] == positions[1]
    assert 180 < positions[2][0] < 270


def test_legend_drops_a_class_that_is_gone(written):
    painter = LabelPainter(LabelStyle())
    painter.draw(FRAME, scene(), CLASSES)
    for _ in range(LISTED_FRAMES + 1):
        written["legend"].clear()
        painter.draw(FRAME, scene().clip(max=1), CLASSES)
    assert written["legend"] == ["sky", "road"]


@pytest.mark.parametrize(
    ("look", "classes"), [(LabelStyle(legend=False), CLASSES), (LabelStyle(), Objects.of([1, 2, 3]))]
)
def test_no_names_without_a_legend_or_on_objects(look, classes, written):
    LabelPainter(look).draw(FRAME, scene(), classes)
    assert written["regions"] == {}


@pytest.mark.parametrize("size", [(1, 1), (2, 40), (40, 2), (30, 30)])
@pytest.mark.parametrize("label", [0, 255])
def test_any_size_and_unlabelled_pixels(size, label):
    painter = LabelPainter(LabelStyle())
    painter.draw(FRAME, scene(), CLASSES)
    assert painter.draw(np.zeros((*size, 3), np.uint8), np.full(size, label, np.uint8), CLASSES).size == size[::-1]


def test_threads_draw_the_same_video():
    frames = [(FRAME, scene(left), CLASSES) for left in (0, 3, 40, 80, 5)]
    painter = LabelPainter(LabelStyle())
    expected = [np.asarray(painter.draw(*each)) for each in frames]
    np.testing.assert_array_equal([*LabelPainter(LabelStyle()).draw_all(frames)], expected)
