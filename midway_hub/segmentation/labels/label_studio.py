"""Label Studio's JSON export: a list of tasks with polygons, brush masks, rectangles and ellipses."""

import logging
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import numpy as np

from midway_hub._utils.messages import some_of
from midway_hub.media.finding import IMAGE_SUFFIXES
from midway_hub.segmentation.labels.class_files import IGNORED
from midway_hub.segmentation.labels.rle import decode_brush
from midway_hub.segmentation.labels.shapes import Bitmap, Drawing, Polygon, Shape, as_points, ellipse, rectangle

logger = logging.getLogger("midway_hub")


def is_label_studio(document: Any) -> bool:
    """Return whether a JSON document is a list of Label Studio's tasks."""
    first = document[0] if isinstance(document, list) and document else None
    return isinstance(first, dict) and {"data", "annotations"} <= first.keys()


def read_label_studio(path: Path, document: list[dict[str, Any]]) -> list[Drawing]:
    """Return the shapes of every annotated task. Of several annotations, the ground truth or the last one is taken."""
    drawings = []
    repeated = []
    unsupported = set()
    for task in document:
        annotations = [each for each in task["annotations"] if each["result"] and not each.get("was_cancelled")]
        annotations = [each for each in annotations if each.get("ground_truth")] or annotations
        if not annotations:
            continue
        reference = _image_path(task["data"])
        if len(annotations) > 1:
            repeated.append(PurePosixPath(reference).name)

        # A region's outline and its label can be separate results with the same id
        regions: dict[Any, dict[str, Any]] = {}
        size = None
        for position, result in enumerate(annotations[-1]["result"]):
            if "original_width" in result:
                size = (int(result["original_width"]), int(result["original_height"]))
                regions.setdefault(result.get("id", position), {"type": result["type"]}).update(result["value"])
        if size is None:
            continue
        shapes = [(region["type"], _shape(region, np.array(size))) for region in regions.values()]
        unsupported |= {kind for kind, shape in shapes if shape is None}
        drawings.append(Drawing(path, reference, [shape for _, shape in shapes if shape is not None], size))

    if repeated:
        logger.warning("%s has several annotations of %s; using the last of each.", path, some_of(repeated))
    if unsupported:
        logger.warning("%s: skipping regions of the type %s.", path, some_of(sorted(unsupported)))
    return drawings


def _image_path(data: dict[str, Any]) -> str:
    """Return the path in a task's image URL, such as `/data/upload/1/a.jpg` or `/data/local-files/?d=a.jpg`."""
    urls = {key: urlsplit(value) for key, value in data.items() if isinstance(value, str)}
    paths = {key: parse_qs(url.query).get("d", [unquote(url.path)])[0] for key, url in urls.items()}
    images = [path for path in paths.values() if path.lower().endswith(IMAGE_SUFFIXES)]
    if not images:  # an address need not have an extension
        images = [paths["image"]] if "image" in paths else [path for path in paths.values() if "/" in path]
    if len(images) != 1:
        raise ValueError(f"expected one image per task, got {some_of(images) or 'none'}")
    return images[0]


def _shape(region: dict[str, Any], size: np.ndarray) -> Shape | None:
    """Return a region's shape. Its coordinates are in percent of the image, and its rotation is in degrees."""
    name = next((str(value[0]) for key, value in region.items() if key.endswith("labels") and value), IGNORED)
    scale = size / 100
    if "rle" in region:
        return Bitmap(name, partial(decode_brush, bytes(list(region["rle"]))))
    if "points" in region:
        return Polygon(name, as_points(region["points"]) * scale)

    if "radiusX" in region:
        outline = ellipse(*scale * (region["radiusX"], region["radiusY"]))
    elif "height" in region:
        outline = rectangle(*scale * (region["width"], region["height"]))
    else:
        return None
    angle = np.radians(region.get("rotation") or 0)
    rotation = np.array([[np.cos(angle), np.sin(angle)], [-np.sin(angle), np.cos(angle)]])
    return Polygon(name, outline @ rotation + as_points([region["x"], region["y"]]) * scale)
