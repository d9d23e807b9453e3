"""labelme's JSON, with one file per image, and its export of single images, with one folder per image."""

from base64 import b64decode
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.json import load_json
from midway_hub.media.picture_files import opened_picture, read_picture
from midway_hub.segmentation.labels.class_files import read_class_file
from midway_hub.segmentation.labels.samples import Size
from midway_hub.segmentation.labels.shapes import Bitmap, Drawing, Polygon, Shape, Stroke, as_points, ellipse, rectangle

LINE_WIDTH = 10  # pixels, as in labelme's own export
POINT_RADIUS = 5  # pixels, likewise

# The files of `labelme_export_json`
EXPORTED_IMAGE = "img.png"
EXPORTED_LABELS = "label.png"
EXPORTED_NAMES = "label_names.txt"


def is_labelme(document: Any) -> bool:
    """Return whether a JSON document is labelme's."""
    return isinstance(document, dict) and {"shapes", "imagePath"} <= document.keys()


def read_labelme(path: Path, document: dict[str, Any]) -> list[Drawing]:
    """Return the shapes of the file's one image, in the order in which they were drawn."""
    size = (int(document["imageWidth"]), int(document["imageHeight"])) if document.get("imageWidth") else None
    drawing = Drawing(
        annotation=path,
        reference=str(document["imagePath"]),
        shapes=[_shape(shape) for shape in document["shapes"]],
        size=size,
        embedded_image=partial(_read_embedded_image, path) if document.get("imageData") else None,
    )
    return [drawing]


def is_labelme_export(path: Path) -> bool:
    """Return whether a file is the label map of an exported image."""
    return path.name == EXPORTED_LABELS and path.with_name(EXPORTED_NAMES).is_file()


def read_labelme_export(path: Path) -> Drawing:
    """Return an exported label map as one shape per class, since every export numbers its classes anew."""
    classes = read_class_file(path.with_name(EXPORTED_NAMES)).classes
    shapes = [Bitmap(each.name, partial(_exported_mask, path, each.value)) for each in classes]
    with opened_picture(path, "label map") as (image, _):
        return Drawing(annotation=path, reference=EXPORTED_IMAGE, shapes=shapes, size=image.size)


def _exported_mask(path: Path, value: int, size: Size) -> np.ndarray:
    with opened_picture(path, "label map") as (image, _):
        return np.asarray(image) == value


def _shape(shape: dict[str, Any]) -> Shape:
    name = str(shape["label"])
    points = as_points(shape["points"])
    match shape.get("shape_type") or "polygon":
        case "polygon" | "oriented_rectangle":
            return Polygon(name, points)
        case "rectangle":
            return Polygon(name, points.min(0) + rectangle(*np.ptp(points, axis=0)))
        case "circle":
            radius = float(np.linalg.norm(points[1] - points[0]))
            return Polygon(name, points[0] + ellipse(radius, radius))
        case "point":
            return Polygon(name, points[0] + ellipse(POINT_RADIUS, POINT_RADIUS))
        case "line" | "linestrip":
            return Stroke(name, points, LINE_WIDTH)
        case "mask":
            origin = (int(points[0, 0]), int(points[0, 1]))
            return Bitmap(name, partial(_decode_mask, b64decode(shape["mask"])), origin)
        case other:
            raise ValueError(f"the shape type {other!r} is not supported")


def _decode_mask(png: bytes, size: Size) -> np.ndarray:
    return read_picture(png, "a shape's mask").max(axis=2) > 0


def _read_embedded_image(path: Path) -> np.ndarray:
    return read_picture(b64decode(load_json(path.read_bytes())["imageData"]), f"the image in {path}")
