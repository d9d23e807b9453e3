"""YOLO's text files: one per image, with a class id and a polygon per line."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from midway_hub._utils.messages import shown
from midway_hub.media.text import read_lines
from midway_hub.segmentation.labels.class_files import IGNORED, UNLABELLED, ClassFile
from midway_hub.segmentation.labels.shapes import Drawing, Polygon, as_points, parsing, rectangle, warn_of_boxes

MARGIN = 0.5  # how far outside the image a point may lie, as a fraction of its size


def read_yolo(paths: Sequence[Path], listed: ClassFile) -> tuple[list[Drawing], list[str]]:
    """Read the label files of a folder. YOLO has no layers, so small shapes cover large ones.

    Args:
        paths: The text files. An empty one stands for an image without objects.
        listed: The folder's class file.

    Returns:
        The shapes of each image, and the class names in the order of their ids.

    Raises:
        ValueError: A line is not a polygon or a box, or its class is not listed.
    """
    # The marker for unlabelled pixels takes no id, so that adding it to a class file shifts no name
    offset = int(bool(listed.classes) and listed.classes[0].name == UNLABELLED)
    names = {each.value - offset: each.name for each in listed.classes[offset:]}

    rows = {path: _read_rows(path) for path in paths}
    listed.check_values({class_id + offset for each in rows.values() for class_id, _ in each})

    drawings = []
    box_count = 0
    for path in paths:
        boxes = []
        polygons = []
        for class_id, points in rows[path]:
            if listed.classes and class_id not in names:
                raise ValueError(f"{path} contains the class {class_id}, which is not in {listed.source}. Add it.")
            if len(points) == 2:
                centre, size = points
                boxes.append(Polygon(IGNORED, centre - size / 2 + rectangle(*size), relative=True))
            else:
                polygons.append(Polygon(names.setdefault(class_id, f"class {class_id}"), points, relative=True))
        drawings.append(Drawing(path, None, boxes + sorted(polygons, key=lambda polygon: -polygon.area)))
        box_count += len(boxes)

    warn_of_boxes(box_count, paths[0].parent)
    return drawings, [names[class_id] for class_id in sorted(names)]


def _read_rows(path: Path) -> list[tuple[int, np.ndarray]]:
    rows = []
    for number, line in enumerate(read_lines(path), start=1):
        if not line.strip():
            continue
        with parsing(path):
            try:
                class_id, *coordinates = map(float, line.split())
                points = as_points(coordinates)
                valid = class_id.is_integer() and class_id >= 0 and len(points) > 1
            except ValueError:
                valid = False
            if not valid or points.min() < -MARGIN or points.max() > 1 + MARGIN:
                raise ValueError(f"line {number} is {shown(line)}; expected a class id, then x y x y ... from 0 to 1")
        rows.append((int(class_id), points))
    return rows
