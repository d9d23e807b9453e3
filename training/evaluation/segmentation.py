"""Semantic segmentation against ground truth, measured as mmsegmentation does."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, Unpack

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

from midway_hub import MidwayNetwork
from midway_hub.hub.verify import describe_network
from midway_hub.media.drawing import PAPER, strip
from midway_hub.media.files import some_of
from midway_hub.media.labels import Palette, class_legend, overlay_labels
from midway_hub.models.heads import IGNORE
from midway_hub.models.network import MissingHeadError
from midway_hub.training.data.segmentation.datasets import LabelledImage, SegmentationDataset
from midway_hub.training.evaluation.loop import (
    HeadProbe,
    Lines,
    Options,
    Rows,
    evaluate,
    first_items,
    inputs_of,
    part,
    shown,
)

if TYPE_CHECKING:
    from midway_hub.training.data.segmentation.pipeline import SegmentationPipeline

SMALL = ("pole", "bicycle", "person", "motorcycle", "traffic sign", "rider", "traffic light")
RARE = ("bus", "wall", "train", "bicycle", "motorcycle", "rider")
ROAD_CLASSES = 19
MEASURED = "network"

Slide = tuple[int, int] | Literal["default"] | None

logger = logging.getLogger("midway_hub")


# -- scores ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class SegmentationResult:
    """Numbers of one network on one dataset, in percent; NaN where nothing counts."""

    miou: float  # mean over classes that occur (in truth or prediction) of intersection over union
    accuracy: float  # share of the labelled pixels that are right (mmsegmentation's aAcc)
    class_accuracy: float  # mean over classes that occur in the truth of the share that is right (mAcc)
    iou: dict[str, float]  # per class; NaN for those that do not occur
    recall: dict[str, float]  # per class (mmsegmentation's Acc); NaN for those that the truth does not hold
    groups: dict[str, float]  # mIoU of PooDLe's class groups, for the 19 classes of BDD100K and Cityscapes
    pixels: dict[str, int]  # labelled pixels of the truth, per class


class SegmentationMeter:
    """Accumulates a confusion matrix over a dataset; meters of several processes can be merged."""

    def __init__(self, classes: Sequence[str]) -> None:
        self.classes = tuple(classes)
        self._confusion = np.zeros((len(self.classes), len(self.classes)), dtype=np.int64)

    def update(self, labels: np.ndarray, truth: np.ndarray, *, name: str = "the picture") -> None:
        """Add predicted class numbers (H, W); pixels whose truth (H, W) is 255 count nowhere."""
        if np.shape(labels) != np.shape(truth):
            raise ValueError(
                f"{name}: the prediction has shape {np.shape(labels)}, but the ground truth has {np.shape(truth)}"
            )
        counts, size = np.asarray(truth) != IGNORE, len(self.classes)
        right, found = np.asarray(truth)[counts].astype(np.int64), np.asarray(labels)[counts].astype(np.int64)
        for what, values in (("truth", right), ("prediction", found)):
            wrong = np.unique(values[(values < 0) | (values >= size)]).tolist()
            if wrong:
                raise ValueError(
                    f"{name}: the {what} contains invalid labels {', '.join(map(str, wrong[:5]))}; expected 0 to "
                    f"{size - 1}, or {IGNORE} for ignored pixels in the ground truth"
                )
        self._confusion += np.bincount(right * size + found, minlength=size * size).reshape(size, size)

    def state(self) -> dict[str, Any]:
        """Return what was counted as JSON-able data, for `merge`: the cells K·true + predicted that hold any."""
        cells = np.flatnonzero(self._confusion)  # few of K·K, where K is large
        return {"classes": len(self.classes), "cells": cells.tolist(), "counts": self._confusion.flat[cells].tolist()}

    def merge(self, state: Mapping[str, Any]) -> None:
        if state["classes"] != len(self.classes):
            raise ValueError(f"cannot merge counts for {state['classes']} classes with counts for {len(self.classes)}")
        self._confusion.flat[state["cells"]] += np.array(state["counts"], dtype=np.int64)

    def result(self) -> SegmentationResult:
        hit = np.diagonal(self._confusion)
        true, found = self._confusion.sum(axis=1), self._confusion.sum(axis=0)
        iou, recall = _percent(hit, true + found - hit), _percent(hit, true)
        named = dict(zip(self.classes, iou.tolist(), strict=True))
        return SegmentationResult(
            miou=_mean(iou),
            accuracy=float(_percent(hit.sum(), true.sum())),
            class_accuracy=_mean(recall),
            iou=named,
            recall=dict(zip(self.classes, recall.tolist(), strict=True)),
            groups={group: _mean([named[name] for name in names]) for group, names in _groups(self.classes).items()},
            pixels=dict(zip(self.classes, true.tolist(), strict=True)),
        )


def _groups(classes: Sequence[str]) -> dict[str, list[str]]:
    """PooDLe's groups (App. H): by a class's share of a picture, and by how many pictures show it."""
    if len(classes) != ROAD_CLASSES or not {*SMALL, *RARE} <= set(classes):
        return {}
    return {
        "large": [name for name in classes if name not in SMALL],
        "small": list(SMALL),
        "common": [name for name in classes if name not in RARE],
        "rare": list(RARE),
    }


def _percent(part: Any, whole: Any) -> np.ndarray:
    whole = np.asarray(whole, dtype=np.float64)
    return 100 * np.asarray(part) / np.where(whole > 0, whole, np.nan)


def _mean(values: Any) -> float:
    known = [value for value in values if not np.isnan(value)]
    return float(np.mean(known)) if known else float("nan")


# -- evaluations -------------------------------------------------------------------------------------------------------


class ClassMismatchError(ValueError):
    """A head's classes are not those of a dataset; the message says how they differ."""


def check_classes(head: Sequence[str], dataset: Sequence[str], *, name: str) -> list[str]:
    """Compare the classes of a head with those of a dataset called `name`, in order.

    Returns:
        One line per class of another name, for a warning: the classes may be the same under other names.

    Raises:
        ClassMismatchError: There are more or fewer, or the same ones in another order.
    """
    if len(head) != len(dataset):
        lacks = [each for each in dataset if each not in head]
        beyond = [each for each in head if each not in dataset]
        raise ClassMismatchError(
            f"the head has {len(head)} classes, but {name} has {len(dataset)}. Missing from the head: "
            f"{_listed(lacks)}. Only in the head: {_listed(beyond)}. Evaluate on a dataset with the head's classes, "
            "or train a head on this one"
        )
    pairs = enumerate(zip(head, dataset, strict=True))
    differing = [
        f"{n} is {ours!r} in the head but {theirs!r} in {name}" for n, (ours, theirs) in pairs if ours != theirs
    ]
    if differing and set(head) == set(dataset):
        raise ClassMismatchError(
            f"the head and {name} order their classes differently: {_listed(differing)}. The scores would be wrong; "
            "list the dataset's classes in the head's order"
        )
    return differing


def _listed(names: Sequence[str]) -> str:
    return some_of(names, 8) or "none"


@dataclass(frozen=True)
class SegmentationEvaluation:
    """Results of an evaluation of segmentation."""

    dataset: str
    pictures: int  # that were measured
    of: int  # that the dataset has
    numbers: SegmentationResult
    settings: dict[str, Any]  # what the numbers depend on: weights, head, resizing, window, precision, device
    differing_names: list[str]  # classes that head and dataset call differently


def evaluate_segmentation(
    network: MidwayNetwork,
    dataset: SegmentationDataset,
    pipeline: SegmentationPipeline | None = None,
    *,
    slide: Slide = "default",
    **options: Unpack[Options],
) -> SegmentationEvaluation:
    """Evaluate a network as mmsegmentation does.

    Pictures are resized as the pipeline says, labels are not: logits are brought to the labels' size, then argmax.

    Args:
        pipeline: How pictures are resized; default: they keep their size.
        slide: Side of the window and step in pixels, None for whole pictures, `default` for what the head says.
    """
    if not network.has_segmentation_head:
        raise MissingHeadError(
            "this network has no segmentation head to evaluate; train one with "
            "`python -m midway_hub.training segmentation RECIPE`"
        )
    head, classes = network.segmentation_head.config, dataset.classes
    window = head.slide if slide == "default" else slide
    differing = check_classes(head.classes, classes, name=dataset.name)
    if differing:
        logger.warning("these class names differ and are assumed to mean the same: %s", "; ".join(differing))
    settings = {
        "head": head.name,
        "features": head.features,
        "layers": list(head.layers),
        "slide": None if window is None else list(window),
        "scale": None if pipeline is None else list(pipeline.scale),
        **describe_network(network),
    }

    def measure(name: str, sample: LabelledImage, drawn: bool) -> tuple[dict[str, Any], Image.Image | None]:
        labels, meter = predict_labels(network, sample, pipeline, slide=window), SegmentationMeter(classes)
        meter.update(labels, sample.labels, name=sample.name)
        height, width = sample.labels.shape
        numbers = {"accuracy": meter.result().accuracy, "size": f"{height}x{width}", "state": meter.state()}
        return numbers, segmentation_strip(sample, labels, classes, dataset.palette) if drawn else None

    def gather(lines: Lines) -> SegmentationEvaluation:
        meter = SegmentationMeter(classes)
        for line in lines[MEASURED]:
            meter.merge(line["state"])
        count = len(lines[MEASURED])
        return SegmentationEvaluation(dataset.name, count, len(dataset), meter.result(), settings, differing)

    shared = {"classes": classes}
    return evaluate("segmentation", dataset, {MEASURED: settings}, measure, gather, protocol=shared, **options)


@torch.no_grad()
def predict_labels(
    network: MidwayNetwork,
    sample: LabelledImage,
    pipeline: SegmentationPipeline | None = None,
    *,
    slide: tuple[int, int] | None,
) -> np.ndarray:
    """Segment a picture as `evaluate_segmentation` does: (H, W) int64 class numbers, at the labels' size."""
    image = sample.image
    if pipeline is not None:
        from midway_hub.training.data.segmentation.pipeline import resize_for_test

        image = resize_for_test(image, pipeline)
    logits = network.segment(*inputs_of(network, image), slide=slide).logits
    logits = F.interpolate(logits, size=sample.labels.shape, mode="bilinear", align_corners=False)
    return logits[0].argmax(dim=0).cpu().numpy()


def segmentation_probe(dataset: SegmentationDataset, limit: int | None = None) -> HeadProbe:
    """Return a measurement of a network's segmentation, for training, at the pictures' own size.

    It gives, in percent, `segmentation/miou`, `segmentation/accuracy` and `segmentation/class_accuracy` of the first
    `limit` pictures; default: all.
    """
    pictures = first_items(dataset, limit)

    @torch.no_grad()
    def measure(network: MidwayNetwork) -> dict[str, float]:
        check_classes(network.segmentation_head.config.classes, dataset.classes, name=dataset.name)
        meter = SegmentationMeter(dataset.classes)
        for sample in map(dataset.__getitem__, pictures):
            labels = network.segment(*inputs_of(network, sample.image)).labels[0].cpu().numpy()
            meter.update(labels, sample.labels, name=sample.name)
        scores = meter.result()
        return {f"segmentation/{name}": getattr(scores, name) for name in ("miou", "accuracy", "class_accuracy")}

    return measure


# -- pictures and tables -----------------------------------------------------------------------------------------------


def segmentation_strip(
    sample: LabelledImage, labels: np.ndarray, classes: Sequence[str], palette: Palette, *, width: int = 400
) -> Image.Image:
    """Draw a picture, its truth and predicted labels (H, W) side by side, with a legend of the classes that occur."""
    scored, grey = sample.labels != IGNORE, Image.fromarray(sample.image).convert("L")
    right = f"{(labels == sample.labels)[scored].mean():.0%}" if scored.any() else "-"
    panels = [
        (sample.name, Image.fromarray(sample.image)),
        ("truth", overlay_labels(grey, sample.labels, palette)),
        (f"prediction, {right} of pixels correct", overlay_labels(grey, labels, palette)),
    ]
    occurring = sorted({*np.unique(sample.labels).tolist(), *np.unique(labels).tolist()} - {IGNORE})
    sheet, legend = strip(panels, width=width), class_legend(classes, palette, occurring)
    joined = Image.new("RGB", (sheet.width + legend.width, max(sheet.height, legend.height)), PAPER)
    joined.paste(sheet, (0, 0))
    joined.paste(legend, (sheet.width, 0))
    return joined


def segmentation_tables(result: SegmentationEvaluation) -> list[Rows]:
    """Return the numbers in percent, one row; and IoU, accuracy and share of the pixels of every class."""
    numbers = result.numbers
    header = ["head", "input", "mIoU", "aAcc", "mAcc", *(f"mIoU {group}" for group in numbers.groups)]
    values = [numbers.miou, numbers.accuracy, numbers.class_accuracy, *numbers.groups.values()]
    title = f"{result.dataset}, {part(result.pictures, result.of, 'images')}"
    total = max(sum(numbers.pixels.values()), 1)
    by_class = [
        [name, shown(numbers.iou[name]), shown(numbers.recall[name]), f"{100 * pixels / total:.2f}"]
        for name, pixels in numbers.pixels.items()
    ]
    return [
        Rows(title, header, [[result.settings["head"], how(result.settings), *map(shown, values)]]),
        Rows("By class", ["class", "IoU", "Acc", "% of pixels"], by_class),
    ]


def how(settings: dict[str, Any]) -> str:
    """Describe resolution and windows of a prediction."""
    size = f"within {'x'.join(map(str, settings['scale']))}" if settings["scale"] else "original size"
    if not settings["slide"]:
        return f"{size}, whole"
    return f"{size}, window {settings['slide'][0]}, stride {settings['slide'][1]}"
