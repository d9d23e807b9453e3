"""Shapes of COCO, labelme, Label Studio and YOLO are drawn where their tools show them."""

import base64
import json

import numpy as np
import pytest
from PIL import Image

from midway_hub.segmentation.labels import open_label_folder

SQUARE = [10, 10, 30, 10, 30, 30, 10, 30]
BRUSH = "AABOIDkb/wf3AL//wF/AI/+MAv//AXcAv//QvcAA"


@pytest.fixture
def read(tmp_path):
    Image.new("RGB", (100, 50)).save(tmp_path / "a b.png")

    def read(document):
        is_text = isinstance(document, str)
        (tmp_path / ("a b.txt" if is_text else "a.json")).write_text(document if is_text else json.dumps(document))
        folder = open_label_folder(tmp_path)
        return folder.classes, folder.read(0)[1]

    return read


def labelme(kind, points, **changes):
    return {
        "imagePath": "..\\photos\\a b.png",
        "shapes": [{"label": "x", "shape_type": kind, "points": points}],
    } | changes


def coco(*annotations, width=100):
    return {
        "images": [{"id": 0, "file_name": "a b.png", "width": width, "height": 50}],
        "annotations": [{"image_id": 0, "category_id": 1} | each for each in annotations],
        "categories": [{"id": 0, "name": "x", "supercategory": "none"}, {"id": 1, "name": "x", "supercategory": "x"}],
    }


def label_studio(*values, url="/data/upload/1/0a1b2c3d-a_b.png"):
    result = [{"id": "r", "type": "t", "original_width": 100, "original_height": 50, "value": each} for each in values]
    return [
        {"data": {"image": url}, "annotations": [{"result": result}, {"result": result[:1], "was_cancelled": True}]}
    ]


BOXES = {  # left, top, right, bottom
    "rectangle": (labelme("rectangle", [[30, 20], [10, 5]]), (10, 5, 30, 20)),
    "circle": (labelme("circle", [[50, 25], [56, 33]]), (40, 15, 60, 35)),
    "point": (labelme("point", [[50, 25]]), (45, 20, 55, 30)),
    "line": (labelme("linestrip", [[10, 20], [60, 20]]), (10, 16, 60, 25)),
    "coco polygon": (coco({"segmentation": [SQUARE]}), (10, 10, 30, 30)),
    "yolo": ("0 0.1 0.2 0.3 0.2 0.3 0.6", (10, 10, 30, 30)),
    "rotated": (
        label_studio({"x": 50, "y": 20, "width": 30, "height": 20, "rotation": 90, "rectanglelabels": ["x"]}),
        (40, 10, 50, 40),
    ),
    "ellipse": (label_studio({"x": 50, "y": 50, "radiusX": 20, "radiusY": 20, "labels": ["x"]}), (30, 15, 70, 35)),
    "separate label": (
        label_studio({"points": [[10, 20], [30, 20], [30, 60]]}, {"labels": ["x"]}, url="/f/?d=my/a%20b.png"),
        (10, 10, 30, 30),
    ),
}


@pytest.mark.parametrize(("document", "box"), BOXES.values(), ids=BOXES)
def test_extent(read, document, box):
    classes, labels = read(document)
    assert classes == ("background", "class 0" if isinstance(document, str) else "x")
    rows, columns = np.nonzero(labels == 1)
    assert (columns.min(), rows.min(), columns.max(), rows.max()) == box


@pytest.mark.parametrize(
    "document",
    [
        coco({"segmentation": {"size": [50, 100], "counts": "i?3_1NbN0^12001N10RS4"}}),  # encoded by pycocotools
        label_studio({"rle": list(base64.b64decode(BRUSH)), "brushlabels": ["x"]}),  # by label-studio-converter
    ],
)
def test_compressed_masks(read, document):
    expected = np.zeros((50, 100), dtype=np.uint8)
    expected[5:8, 10:14] = 1
    expected[6, 11:16] = [0, 1, 1, 1, 1]
    np.testing.assert_array_equal(read(document)[1], expected)


def test_boxes_are_unlabelled(read, caplog):
    _, labels = read(coco({"segmentation": [SQUARE]}, {"segmentation": [], "bbox": [20, 20, 40, 20]}))
    assert labels[25, [0, 25, 50]].tolist() == [0, 1, 255]
    assert "a.json" in caplog.text


@pytest.mark.parametrize(
    ("text", "classes", "values"),
    [("a\nb", ("background", "a", "b"), [0, 1, 2]), ("_unlabelled_\na\nb", ("a", "b"), [255, 0, 1])],
)
def test_small_covers_large(read, tmp_path, text, classes, values):
    (tmp_path / "classes.txt").write_text(text)
    names, labels = read("1 .5 .4 .7 .4 .7 .6 .5 .6\n0 .2 0 1 0 1 1 .2 1\n")
    assert (names, labels[25, [0, 30, 60]].tolist()) == (classes, values)


def test_embedded_image(read, tmp_path):
    image = base64.b64encode((tmp_path / "a b.png").read_bytes()).decode()
    (tmp_path / "a b.png").unlink()
    assert read(labelme("polygon", SQUARE, imageData=image))[1].shape == (50, 100)


@pytest.mark.parametrize(
    ("document", "value"),
    [
        (labelme("cuboid", SQUARE), "cuboid"),
        (labelme("polygon", [[0, float("nan")]]), "nan"),
        (labelme("polygon", SQUARE, shapes=[{"points": SQUARE}]), "label"),
        (coco({"segmentation": [SQUARE]}, width=200), "200x50"),
        (coco({"segmentation": [SQUARE], "category_id": 9}), "9"),
        (coco({"segmentation": {"counts": [3, 4]}}), "7 pixels"),
        (label_studio({"rle": [0, 0], "brushlabels": ["x"]}), r"a\.json"),
        ("0 .5 .5 .2 .2", r"a b\.txt"),
        ("0 10 10 30 10 30 30", "10 10 30"),
    ],
)
def test_malformed(read, document, value):
    with pytest.raises(ValueError, match=value):
        read(document)
