"""Writes labelled images as annotation tools export them.

Every writer takes a folder and a `LabelledSet`. Polygons are the outer contours of a class's regions, so holes are
lost unless another region lies in them; unlabelled regions are marked as each format allows.
"""

import base64
import io
import json
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import cv2
import numpy as np
from PIL import Image

VOID = 255


@dataclass(frozen=True)
class LabelledSet:
    images: Sequence[Path]
    labels: Sequence[np.ndarray]  # (H, W) uint8; 255 is unlabelled
    classes: Sequence[str]
    palette: Sequence[tuple[int, int, int]]  # without black

    def __iter__(self) -> Iterator[tuple[Path, np.ndarray]]:
        return zip(self.images, self.labels, strict=True)

    @property
    def colours(self) -> np.ndarray:
        """Black for unlabelled pixels, followed by the classes' colours."""
        return np.uint8([(0, 0, 0), *self.palette])


def place(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def write_lines(path: Path, lines: Sequence[str]) -> None:
    place(path).write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")


def write_json(path: Path, document: object) -> None:
    place(path).write_text(json.dumps(document), encoding="utf-8")


def mark_sparse(folder: Path) -> None:
    """Say that what no class covers is unlabelled."""
    write_lines(folder / "classes.txt", ["_unlabelled_"])


def from_one(labels: np.ndarray) -> np.ndarray:
    """Number the classes from 1, with 0 for unlabelled."""
    return labels + np.uint8(1)


def polygons(labels: np.ndarray) -> list[tuple[int, np.ndarray]]:
    """Return the label and the outline (N, 2) of every region, the largest first."""
    outlines = []
    for label in np.unique(labels).tolist():
        contours, hierarchy = cv2.findContours(np.uint8(labels == label), cv2.RETR_CCOMP, cv2.CHAIN_APPROX_SIMPLE)
        outer = [contour for contour, links in zip(contours, hierarchy[0], strict=True) if links[3] < 0]
        outlines += [(label, contour[:, 0]) for contour in outer if len(contour) >= 3]
    return sorted(outlines, key=lambda outline: -cv2.contourArea(outline[1]))


def runs_of(values: np.ndarray) -> tuple[list[int], list[int]]:
    """Return the value and the length of each run."""
    starts = np.flatnonzero(np.r_[True, values[1:] != values[:-1]])
    return values[starts].tolist(), np.diff(starts, append=len(values)).tolist()


def coco_rle(mask: np.ndarray) -> dict:
    values, lengths = runs_of(mask.ravel(order="F"))
    return {"size": list(mask.shape), "counts": [0] * values[0] + lengths}


def brush_rle(mask: np.ndarray) -> list[int]:
    """Encode a mask as an RGBA image with 8-bit values, in runs whose lengths have 16 bits."""
    bits = [f"{4 * mask.size:032b}", f"{7:05b}", "1111" * 4]
    for value, length in zip(*runs_of(mask.ravel().repeat(4)), strict=True):
        bits += [f"100{min(length - start, 65536) - 1:016b}{255 * value:08b}" for start in range(0, length, 65536)]
    return np.packbits(np.frombuffer("".join(bits).encode(), np.uint8) - ord("0")).tolist()


# -- masks -------------------------------------------------------------------------------------------------------------


def plain(folder: Path, data: LabelledSet) -> None:
    write_lines(folder / "classes.txt", data.classes)
    for image, labels in data:
        shutil.copy(image, place(folder / "images" / image.name))
        Image.fromarray(labels).save(place(folder / "labels" / f"{image.stem}.png"))


def painted_layers(folder: Path, data: LabelledSet) -> None:
    lines = [f"{name} #{bytes(colour).hex()}" for name, colour in zip(data.classes, data.palette, strict=True)]
    write_lines(folder / "classes.txt", lines)
    for image, labels in data:
        shutil.copy(image, place(folder / "images" / image.name))
        layer = np.dstack([data.colours[from_one(labels)], np.uint8(labels != VOID) * 255])
        Image.fromarray(layer).save(place(folder / "masks" / f"{image.stem}.png"))


def cvat_masks(folder: Path, data: LabelledSet) -> None:
    names = ["background", *data.classes]
    lines = [f"{name}:{red},{green},{blue}::" for name, (red, green, blue) in zip(names, data.colours, strict=True)]
    write_lines(folder / "labelmap.txt", ["# label:color_rgb:parts:actions", *lines])
    write_lines(folder / "ImageSets/Segmentation/default.txt", [image.stem for image in data.images])
    mark_sparse(folder)
    for image, labels in data:
        shutil.copy(image, place(folder / "JPEGImages" / image.name))
        for name in ("SegmentationClass", "SegmentationObject"):
            Image.fromarray(data.colours[from_one(labels)]).save(place(folder / name / f"{image.stem}.png"))


def labelme_voc(folder: Path, data: LabelledSet) -> None:
    write_lines(folder / "class_names.txt", ["_background_", *data.classes])
    mark_sparse(folder)
    for image, labels in data:
        for name in ("JPEGImages", "SegmentationClassVisualization"):
            shutil.copy(image, place(folder / name / image.name))
        mask = Image.fromarray(from_one(labels))
        mask.putpalette(data.colours.tobytes())
        mask.save(place(folder / "SegmentationClass" / f"{image.stem}.png"))


def roboflow_masks(folder: Path, data: LabelledSet) -> None:
    rows = [f"{value}, {name}" for value, name in enumerate(["background", *data.classes])]
    write_lines(folder / "train/_classes.csv", ["Pixel Value, Class", *rows])
    write_lines(folder / "README.roboflow.txt", ["Exported from Roboflow"])
    mark_sparse(folder)
    for image, labels in data:
        stem = f"{image.stem}_jpg.rf.0a1b2c"
        shutil.copy(image, folder / "train" / f"{stem}{image.suffix}")
        Image.fromarray(from_one(labels)).save(folder / "train" / f"{stem}_mask.png")


def cvat_cityscapes(folder: Path, data: LabelledSet) -> None:
    names = ["background", *data.classes]
    lines = [f"{red} {green} {blue} {name}" for name, (red, green, blue) in zip(names, data.colours, strict=True)]
    write_lines(folder / "label_colors.txt", lines)
    mark_sparse(folder)
    for image, labels in data:
        shutil.copy(image, place(folder / "imgsFine/leftImg8bit/default" / f"{image.stem}_leftImg8bit{image.suffix}"))
        ids = from_one(labels)
        for name, mask in (("labelIds", ids), ("color", data.colours[ids]), ("instanceIds", ids * np.uint16(1000))):
            Image.fromarray(mask).save(place(folder / "gtFine/default" / f"{image.stem}_gtFine_{name}.png"))


def napari(folder: Path, data: LabelledSet) -> None:
    write_lines(folder / "classes.txt", ["_unlabelled_", *data.classes])
    for image, labels in data:
        shutil.copy(image, place(folder / "images" / image.name))
        mask = Image.fromarray(from_one(labels).astype(np.int32))
        mask.save(place(folder / "labels" / f"{image.stem}.tif"), compression="tiff_adobe_deflate")


# -- shapes ------------------------------------------------------------------------------------------------------------


def labelme(folder: Path, data: LabelledSet, *, masks: bool = False) -> None:
    mark_sparse(folder)
    names = dict(enumerate(data.classes)) | {VOID: "__ignore__"}
    for image, labels in data:
        shutil.copy(image, folder / image.name)
        height, width = labels.shape
        shapes = []
        if masks:
            for label in np.unique(labels).tolist():
                rows, columns = np.nonzero(labels == label)
                box = np.array([[columns.min(), rows.min()], [columns.max(), rows.max()]])
                png = io.BytesIO()
                Image.fromarray(np.uint8(labels == label)).crop((*box[0].tolist(), *(box[1] + 1).tolist())).save(
                    png, "PNG"
                )
                mask = base64.b64encode(png.getvalue()).decode()
                shapes.append({"label": names[label], "points": box.tolist(), "shape_type": "mask", "mask": mask})
        else:
            for label, points in polygons(labels):
                shapes.append({"label": names[label], "points": points.tolist(), "shape_type": "polygon"})
        document = {"shapes": shapes, "imagePath": image.name, "imageHeight": height, "imageWidth": width}
        write_json(folder / f"{image.stem}.json", document)


def coco(folder: Path, data: LabelledSet, *, masks: bool = False) -> None:
    mark_sparse(folder)
    images = []
    annotations = []
    for number, (image, labels) in enumerate(data, start=1):
        shutil.copy(image, place(folder / "images/default" / image.name))
        images.append({"id": number, "file_name": image.name, "height": labels.shape[0], "width": labels.shape[1]})
        if masks:
            regions = [(label, coco_rle(labels == label)) for label in np.unique(labels).tolist()]
        else:
            regions = [(label, [(points + 0.5).ravel().tolist()]) for label, points in polygons(labels)]
        annotations += [
            {"image_id": number, "category_id": label + 1, "segmentation": segmentation}
            for label, segmentation in regions
            if label != VOID
        ]
    categories = [{"id": number, "name": name} for number, name in enumerate(data.classes, start=1)]
    document = {"images": images, "annotations": annotations, "categories": categories}
    write_json(folder / "annotations/instances_default.json", document)


def label_studio(folder: Path, data: LabelledSet, *, masks: bool = False) -> None:
    mark_sparse(folder)
    tasks = []
    for image, labels in data:
        shutil.copy(image, folder / image.name)
        height, width = labels.shape
        if masks:
            kind = "brushlabels"
            regions = [(label, {"rle": brush_rle(labels == label)}) for label in np.unique(labels).tolist()]
        else:
            kind = "polygonlabels"
            scale = 100 / np.array([width, height])
            regions = [(label, {"points": ((points + 0.5) * scale).tolist()}) for label, points in polygons(labels)]
        common = {"type": kind, "original_width": width, "original_height": height}
        results = [
            common | {"value": value | {kind: [data.classes[label]]}} for label, value in regions if label != VOID
        ]
        tasks.append({"data": {"image": f"/data/upload/1/0a1b2c3d-{image.name}"}, "annotations": [{"result": results}]})
    write_json(folder / "project-1.json", tasks)


def yolo(folder: Path, data: LabelledSet) -> None:
    write_lines(folder / "data.yaml", ["train: ../train/images", f"names: {list(data.classes)}"])
    mark_sparse(folder)
    for image, labels in data:
        shutil.copy(image, place(folder / "train/images" / image.name))
        rows = [
            " ".join([str(label), *(f"{value:.6f}" for value in ((points + 0.5) / labels.shape[::-1]).ravel())])
            for label, points in polygons(labels)
            if label != VOID
        ]
        write_lines(folder / "train/labels" / f"{image.stem}.txt", rows)


MASK_FORMATS = {
    "plain layout": plain,
    "painted layers in masks/": painted_layers,
    "CVAT, segmentation mask": cvat_masks,
    "CVAT, Cityscapes": cvat_cityscapes,
    "labelme, VOC": labelme_voc,
    "Roboflow, masks": roboflow_masks,
    "napari, 32-bit TIFF": napari,
    "COCO JSON, RLE": partial(coco, masks=True),
    "labelme JSON, masks": partial(labelme, masks=True),
    "Label Studio JSON, brush": partial(label_studio, masks=True),
}
POLYGON_FORMATS = {
    "COCO JSON, polygons": coco,
    "labelme JSON, polygons": labelme,
    "Label Studio JSON, polygons": label_studio,
    "YOLO text": yolo,
}
