"""Evaluation of semantic segmentation against ground truth, following mmsegmentation's protocol."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, Unpack

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

from midway_hub import MidwayNetwork
from midway_hub._utils.messages import some_of
from midway_hub.inference.masks.printable_names import drawable_names
from midway_hub.media.drawing import PAPER, strip
from midway_hub.media.labels import IGNORE, Palette, class_legend, overlay_labels
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.heads.class_sets import ClassSelection, as_keyword
from midway_hub.training.data.segmentation.datasets import LabelledImage, SegmentationDataset
from midway_hub.training.data.segmentation.pipeline import SegmentationPipeline, resize_for_test
from midway_hub.training.evaluation.loop import (
    HeadProbe,
    Lines,
    Options,
    Rows,
    evaluate,
    first_items,
    inputs_of,
    network_settings,
    part,
    shown,
)
from midway_hub.training.migrations import scored_classes

# PooDLe's class groups (App. H). Small classes cover few pixels of an image, and rare ones occur in few images.
SMALL_CLASSES = ("pole", "bicycle", "person", "motorcycle", "traffic sign", "rider", "traffic light")
RARE_CLASSES = ("bus", "wall", "train", "bicycle", "motorcycle", "rider")
NUM_DRIVING_CLASSES = 19  # of BDD100K and Cityscapes, to which the groups apply
METHOD_NAME = "network"  # of the only method in the output folder

Slide = tuple[int, int] | Literal["default"] | None


# -- metrics -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class SegmentationResult:
    """Metrics of one network on one dataset, in percent. A metric is NaN if no pixel contributes to it."""

    miou: float  # mean IoU over the classes that occur in the ground truth or the prediction
    accuracy: float  # over all labelled pixels (mmsegmentation's aAcc)
    class_accuracy: float  # mean recall over the classes that occur in the ground truth (mAcc)
    iou: dict[str, float]  # per class; NaN for classes that do not occur
    recall: dict[str, float]  # per class (mmsegmentation's Acc); NaN for classes that are not in the ground truth
    groups: dict[str, float]  # mIoU of PooDLe's class groups, for the 19 classes of BDD100K and Cityscapes
    pixels: dict[str, int]  # number of ground-truth pixels per class


class SegmentationMeter:
    """Accumulates a confusion matrix over a dataset. Meters of several processes can be merged."""

    def __init__(self, classes: Sequence[str]) -> None:
        self.classes = tuple(classes)
        self._confusion = np.zeros((len(self.classes), len(self.classes)), dtype=np.int64)  # [true, predicted]

    def update(self, labels: np.ndarray, truth: np.ndarray, *, name: str = "the picture") -> None:
        """Add the prediction for one image.

        Args:
            labels: Predicted class indices (H, W).
            truth: True class indices (H, W). Pixels labelled 255 are ignored.
            name: Name of the image in error messages.

        Raises:
            ValueError: The shapes differ, or a class index is out of range.
        """
        if np.shape(labels) != np.shape(truth):
            raise ValueError(
                f"{name}: the prediction has shape {np.shape(labels)}, but the ground truth has {np.shape(truth)}"
            )
        labelled = np.asarray(truth) != IGNORE
        num_classes = len(self.classes)
        true = np.asarray(truth)[labelled].astype(np.int64)
        predicted = np.asarray(labels)[labelled].astype(np.int64)

        for role, values in (("truth", true), ("prediction", predicted)):
            invalid = np.unique(values[(values < 0) | (values >= num_classes)]).tolist()
            if invalid:
                raise ValueError(
                    f"{name}: the {role} contains invalid labels {', '.join(map(str, invalid[:5]))}; expected 0 to "
                    f"{num_classes - 1}, or {IGNORE} for ignored pixels in the ground truth"
                )

        counts = np.bincount(true * num_classes + predicted, minlength=num_classes * num_classes)
        self._confusion += counts.reshape(num_classes, num_classes)

    def state(self) -> dict[str, Any]:
        """Return the confusion matrix as JSON-serialisable data.

        With many classes K, most cells are zero, so only the others are listed, by their index K·true + predicted.
        """
        cells = np.flatnonzero(self._confusion)
        return {"classes": len(self.classes), "cells": cells.tolist(), "counts": self._confusion.flat[cells].tolist()}

    def merge(self, state: Mapping[str, Any]) -> None:
        """Add the `state()` of another meter with the same number of classes."""
        if state["classes"] != len(self.classes):
            raise ValueError(f"cannot merge counts for {state['classes']} classes with counts for {len(self.classes)}")
        self._confusion.flat[state["cells"]] += np.array(state["counts"], dtype=np.int64)

    def result(self) -> SegmentationResult:
        """Return the metrics of all images added so far."""
        num_correct = np.diagonal(self._confusion)
        num_true = self._confusion.sum(axis=1)
        num_predicted = self._confusion.sum(axis=0)

        iou = _percent(num_correct, num_true + num_predicted - num_correct)
        recall = _percent(num_correct, num_true)
        class_iou = dict(zip(self.classes, iou.tolist(), strict=True))
        groups = _class_groups(self.classes)
        return SegmentationResult(
            miou=_nanmean(iou),
            accuracy=float(_percent(num_correct.sum(), num_true.sum())),
            class_accuracy=_nanmean(recall),
            iou=class_iou,
            recall=dict(zip(self.classes, recall.tolist(), strict=True)),
            groups={group: _nanmean([class_iou[name] for name in names]) for group, names in groups.items()},
            pixels=dict(zip(self.classes, num_true.tolist(), strict=True)),
        )


def _class_groups(classes: Sequence[str]) -> dict[str, list[str]]:
    """Return the classes of each of PooDLe's groups, or an empty dict for other class lists."""
    if len(classes) != NUM_DRIVING_CLASSES or not {*SMALL_CLASSES, *RARE_CLASSES} <= set(classes):
        return {}
    return {
        "large": [name for name in classes if name not in SMALL_CLASSES],
        "small": list(SMALL_CLASSES),
        "common": [name for name in classes if name not in RARE_CLASSES],
        "rare": list(RARE_CLASSES),
    }


def _percent(count: Any, total: Any) -> np.ndarray:
    """Return 100·count / total, and NaN where the total is 0."""
    total = np.asarray(total, dtype=np.float64)
    return 100 * np.asarray(count) / np.where(total > 0, total, np.nan)


def _nanmean(values: Any) -> float:
    """Like `np.nanmean`, but without a warning if all values are NaN."""
    defined = [value for value in values if not np.isnan(value)]
    return float(np.mean(defined)) if defined else float("nan")


# -- evaluation --------------------------------------------------------------------------------------------------------


class ClassMismatchError(ValueError):
    """The classes of a head do not match those of a dataset. The message lists the differences."""


def check_classes(head: Sequence[str], dataset: Sequence[str], *, name: str) -> list[str]:
    """Compare the class names of a head with those of a dataset, index by index.

    Args:
        name: Name of the dataset in messages.

    Returns:
        One message per index at which the names differ. Case and underscores are not compared.

    Raises:
        ClassMismatchError: The numbers of classes differ, or the same classes are in a different order.
    """
    if len(head) != len(dataset):
        only_in_dataset = [class_name for class_name in dataset if class_name not in head]
        only_in_head = [class_name for class_name in head if class_name not in dataset]
        raise ClassMismatchError(
            f"the head has {len(head)} classes, but {name} has {len(dataset)}. Missing from the head: "
            f"{_format_list(only_in_dataset)}. Only in the head: {_format_list(only_in_head)}. Evaluate on a dataset "
            "with the head's classes, or train a head on this one"
        )

    differences = [
        f"{index} is {head_class!r} in the head but {dataset_class!r} in {name}"
        for index, (head_class, dataset_class) in enumerate(zip(head, dataset, strict=True))
        if _comparable(head_class) != _comparable(dataset_class)
    ]
    if differences and set(head) == set(dataset):
        raise ClassMismatchError(
            f"the head and {name} order their classes differently: {_format_list(differences)}. The scores would be "
            "wrong; list the dataset's classes in the head's order"
        )
    return differences


def _comparable(name: str) -> str:
    return name.replace("_", " ").strip().casefold()


def _format_list(names: Sequence[str]) -> str:
    return some_of(names, 8) or "none"


@dataclass(frozen=True)
class SegmentationEvaluation:
    """Results of `evaluate_segmentation`."""

    dataset: str
    pictures: int  # number of evaluated images
    of: int  # number of images in the dataset
    numbers: SegmentationResult
    settings: dict[str, Any]  # weights, head, resizing, sliding window, precision, device
    differing_names: list[str]  # classes that have different names in the head and in the dataset


def evaluate_segmentation(
    network: MidwayNetwork,
    dataset: SegmentationDataset,
    pipeline: SegmentationPipeline | None = None,
    *,
    slide: Slide = "default",
    **options: Unpack[Options],
) -> SegmentationEvaluation:
    """Evaluate a network's segmentation head as mmsegmentation does.

    Images are resized by the pipeline, but labels are not: the logits are resized to the labels before the argmax.

    Args:
        pipeline: Determines how images are resized; default: as in the head's training, if it records a `scale`.
        slide: Size and stride of the sliding window in pixels, None for whole images, or `default` for the head's
            setting.

    Raises:
        MissingHeadError: The network has no segmentation head.
        ClassMismatchError: The head's classes do not match the dataset's.
    """
    if not network.has_segmentation_head:
        raise MissingHeadError(
            "this network has no segmentation head to evaluate; train one with "
            "`python -m midway_hub.training segmentation RECIPE`"
        )
    head = network.segmentation_head.config
    classes = dataset.classes
    pipeline = pipeline or pipeline_of(network)
    window = head.slide if slide == "default" else slide
    differing_names = check_classes(head.class_set(_selection(network, dataset)).names, classes, name=dataset.name)
    if differing_names and not scored_classes(options.get("out"), classes):
        raise ClassMismatchError(
            f"the class names differ: {_format_list(differing_names)}. If they mean the same, give the dataset the "
            "head's names in its class file or export, or with -s classes=[...] if it has neither"
        )
    settings = {
        "head": head.name,
        "features": head.features,
        "layers": list(head.layers),
        "slide": None if window is None else list(window),
        "scale": None if pipeline is None else list(pipeline.scale),
        **network_settings(network),
    }

    def measure(name: str, sample: LabelledImage, draw: bool) -> tuple[dict[str, Any], Image.Image | None]:
        labels = predict_labels(network, sample, pipeline, slide=window, classes=_selection(network, dataset))
        meter = SegmentationMeter(classes)
        meter.update(labels, sample.labels, name=sample.name)
        height, width = sample.labels.shape
        metrics = {"accuracy": meter.result().accuracy, "size": f"{height}x{width}", "state": meter.state()}
        preview = segmentation_strip(sample, labels, classes, dataset.palette) if draw else None
        return metrics, preview

    def gather(lines: Lines) -> SegmentationEvaluation:
        meter = SegmentationMeter(classes)
        for line in lines[METHOD_NAME]:
            meter.merge(line["state"])
        return SegmentationEvaluation(
            dataset=dataset.name,
            pictures=len(lines[METHOD_NAME]),
            of=len(dataset),
            numbers=meter.result(),
            settings=settings,
            differing_names=differing_names,
        )

    protocol = {"classes": classes}
    return evaluate("segmentation", dataset, {METHOD_NAME: settings}, measure, gather, protocol=protocol, **options)


@torch.no_grad()
def predict_labels(
    network: MidwayNetwork,
    sample: LabelledImage,
    pipeline: SegmentationPipeline | None = None,
    *,
    slide: Slide,
    classes: ClassSelection = None,
) -> np.ndarray:
    """Segment one image as `evaluate_segmentation` does.

    Returns:
        Class indices (H, W) int64, at the size of the sample's labels.
    """
    image = sample.image
    if pipeline is not None:
        image = resize_for_test(image, pipeline)
    logits = network.segment(*inputs_of(network, image), slide=slide, **as_keyword(classes)).logits
    logits = F.interpolate(logits, size=sample.labels.shape, mode="bilinear", align_corners=False)
    return logits[0].argmax(dim=0).cpu().numpy()


def pipeline_of(network: MidwayNetwork) -> SegmentationPipeline | None:
    """Return the pipeline that resizes images as in the head's training; None if the head has no `scale`."""
    scale = network.segmentation_head.config.scale
    return None if scale is None else SegmentationPipeline(scale=scale)


def _selection(network: MidwayNetwork, dataset: SegmentationDataset) -> ClassSelection:
    """Return the value of `classes=` that fits a dataset: a head with groups is scored on these or on all classes."""
    return network.segmentation_head.config.selection_for(dataset.classes)


def segmentation_probe(dataset: SegmentationDataset, limit: int | None = None) -> HeadProbe:
    """Build a function that validates a network's segmentation head during training, at the head's scale.

    Args:
        limit: Use only the first `limit` images; default: all.

    Returns:
        A probe that reports `segmentation/miou`, `segmentation/accuracy` and `segmentation/class_accuracy` in percent.
    """
    indices = first_items(dataset, limit)

    @torch.no_grad()
    def measure(network: MidwayNetwork) -> dict[str, float]:
        classes = _selection(network, dataset)
        check_classes(network.segmentation_head.config.class_set(classes).names, dataset.classes, name=dataset.name)
        meter = SegmentationMeter(dataset.classes)
        for sample in map(dataset.__getitem__, indices):
            labels = predict_labels(network, sample, pipeline_of(network), slide="default", classes=classes)
            meter.update(labels, sample.labels, name=sample.name)
        scores = meter.result()
        return {f"segmentation/{name}": getattr(scores, name) for name in ("miou", "accuracy", "class_accuracy")}

    return measure


# -- previews and tables -----------------------------------------------------------------------------------------------


def segmentation_strip(
    sample: LabelledImage, labels: np.ndarray, classes: Sequence[str], palette: Palette, *, width: int = 400
) -> Image.Image:
    """Draw an image, its ground truth and the predicted `labels` (H, W) side by side, with a legend."""
    labelled = sample.labels != IGNORE
    grey = Image.fromarray(sample.image).convert("L")
    accuracy = f"{(labels == sample.labels)[labelled].mean():.0%}" if labelled.any() else "-"
    panels = [
        (sample.name, Image.fromarray(sample.image)),
        ("truth", overlay_labels(grey, sample.labels, palette)),
        (f"prediction, {accuracy} of pixels correct", overlay_labels(grey, labels, palette)),
    ]

    # The legend goes to the right of the panels, and lists only the classes that occur.
    occurring = sorted({*np.unique(sample.labels).tolist(), *np.unique(labels).tolist()} - {IGNORE})
    row = strip(panels, width=width)
    legend = class_legend(drawable_names(classes), palette, occurring)
    canvas = Image.new("RGB", (row.width + legend.width, max(row.height, legend.height)), PAPER)
    canvas.paste(row, (0, 0))
    canvas.paste(legend, (row.width, 0))
    return canvas


def segmentation_tables(result: SegmentationEvaluation) -> list[Rows]:
    """Return a table of the overall metrics, and one of IoU, accuracy and pixel frequency by class, in percent."""
    scores = result.numbers
    header = ["head", "input", "mIoU", "aAcc", "mAcc", *(f"mIoU {group}" for group in scores.groups)]
    values = [scores.miou, scores.accuracy, scores.class_accuracy, *scores.groups.values()]
    title = f"{result.dataset}, {part(result.pictures, result.of, 'images')}"

    total_pixels = max(sum(scores.pixels.values()), 1)
    class_rows = [
        [name, shown(scores.iou[name]), shown(scores.recall[name]), f"{100 * pixels / total_pixels:.2f}"]
        for name, pixels in scores.pixels.items()
    ]
    return [
        Rows(title, header, [[result.settings["head"], _describe_input(result.settings), *map(shown, values)]]),
        Rows("By class", ["class", "IoU", "Acc", "% of pixels"], class_rows),
    ]


def _describe_input(settings: dict[str, Any]) -> str:
    """Describe the resolution and the sliding window that the network ran with."""
    size = f"within {'x'.join(map(str, settings['scale']))}" if settings["scale"] else "original size"
    if not settings["slide"]:
        return f"{size}, whole"
    return f"{size}, window {settings['slide'][0]}, stride {settings['slide'][1]}"
