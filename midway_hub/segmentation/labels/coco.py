"""COCO's JSON, as CVAT, Label Studio and Roboflow export it: polygons and run-length encoded masks."""

import math
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import Any

from midway_hub.segmentation.labels.class_files import IGNORED
from midway_hub.segmentation.labels.rle import coco_runs, decode_coco
from midway_hub.segmentation.labels.shapes import Bitmap, Drawing, Polygon, Shape, as_points, rectangle, warn_of_boxes


def is_coco(document: Any) -> bool:
    """Return whether a JSON document is a COCO dataset."""
    return isinstance(document, dict) and {"images", "annotations", "categories"} <= document.keys()


def coco_classes(document: dict[str, Any]) -> list[str]:
    """Return the category names by id, without the unused parent category that Roboflow adds."""
    categories = sorted(document["categories"], key=lambda category: category["id"])
    used = {annotation["category_id"] for annotation in document["annotations"]}
    parents = {category.get("supercategory") for category in categories}
    return [str(each["name"]) for each in categories if each["id"] in used or each["name"] not in parents]


def read_coco(path: Path, document: dict[str, Any]) -> list[Drawing]:
    """Return the shapes of every image that has annotations. COCO has no layers, so small shapes cover large ones."""
    names = {category["id"]: str(category["name"]) for category in document["categories"]}
    by_image: dict[Any, list[tuple[float, Shape]]] = defaultdict(list)
    for annotation in document["annotations"]:
        if annotation["category_id"] not in names:
            raise ValueError(f"there is no category with the id {annotation['category_id']!r}")
        by_image[annotation["image_id"]] += _shapes(annotation, names[annotation["category_id"]])
    warn_of_boxes(sum(not annotation.get("segmentation") for annotation in document["annotations"]), path)

    images = {image["id"]: image for image in document["images"]}
    drawings = []
    for image_id, shapes in by_image.items():
        if image_id not in images:
            raise ValueError(f"there is no image with the id {image_id!r}")
        image = images[image_id]
        size = (int(image["width"]), int(image["height"])) if image.get("width") else None
        shapes.sort(key=lambda pair: -pair[0])
        drawings.append(Drawing(path, str(image["file_name"]), [shape for _, shape in shapes], size))
    return drawings


def _shapes(annotation: dict[str, Any], name: str) -> list[tuple[float, Shape]]:
    """Return the shapes of one object, each after its area."""
    segmentation = annotation.get("segmentation")
    if not segmentation:
        x, y, width, height = annotation["bbox"]
        return [(math.inf, Polygon(IGNORED, rectangle(width, height) + as_points([x, y])))]
    if isinstance(segmentation, dict):
        runs = coco_runs(segmentation["counts"])
        return [(sum(runs[1::2]), Bitmap(name, partial(decode_coco, runs)))]
    parts = segmentation if isinstance(segmentation[0], list) else [segmentation]
    polygons = [Polygon(name, as_points(part)) for part in parts if part]
    return [(polygon.area, polygon) for polygon in polygons]
