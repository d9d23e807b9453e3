"""Segmentation into the 133 classes of COCO's panoptic task, beside a linear probe on the same encoder.

    python benchmarks/quality/fine_classes.py ROOT [--model NAME]

ROOT contains coco/train, coco/val, ade20k and camvid/val for the test, and coco133/train for the probe, each with
images/ and labels/; see benchmarks/subsets.md. COCO's images that are in a training manifest are left out.

The mIoU is the mean over the classes that a test set shares with the head, and that occur in at least three of its
images. Pixels of other true classes are ignored, and the prediction of any other class is a miss.
"""

import argparse
import csv
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from rich.console import Console
from rich.table import Table
from segmentation import LinearProbe, encoder_input, progress

from midway_hub import MidwayNetwork
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.training.data.manifests import read_manifest
from midway_hub.training.data.segmentation import build_segmentation_dataset, coco_panoptic

MIN_IMAGES = 3  # in which a class must occur to be averaged
CAMVID_STRIDE = 5  # frames
CAMVID_CLASSES = {
    (0,): "sky",
    (1,): "building house roof bridge window door wall wall-brick wall-stone",
    (3,): "road",
    (4,): "pavement",
    (5,): "tree",
    (7,): "fence",
    (8,): "car bus truck",
    (9, 10): "person bicycle motorcycle",
}

SharedClasses = Sequence[tuple[Sequence[int], Sequence[int]]]
"""For each scored class, its values in a test set's label maps and its labels among the 133."""


class SharedClassMeter:
    """Accumulates the mIoU of the classes that a test set shares with the head."""

    def __init__(self, classes: SharedClasses) -> None:
        self._other = len(classes)
        self._true = np.full(256, self._other)
        self._predicted = np.full(256, self._other)
        for index, (values, labels) in enumerate(classes):
            self._true[[*values]] = index
            self._predicted[[*labels]] = index
        self._confusion = np.zeros((self._other, self._other + 1))
        self._images = np.zeros(self._other)

    def update(self, labels: np.ndarray, values: np.ndarray) -> None:
        truth = self._true[values]
        pairs = (truth * (self._other + 1) + self._predicted[labels])[truth < self._other]
        confusion = np.bincount(pairs, minlength=self._confusion.size).reshape(self._confusion.shape)
        self._confusion += confusion
        self._images += confusion.any(1)

    def miou(self) -> float:
        correct = self._confusion.diagonal()
        union = self._confusion.sum(1) + self._confusion.sum(0)[:-1] - correct
        is_scored = self._images >= MIN_IMAGES
        return float(100 * (correct[is_scored] / union[is_scored]).mean())


def open_test_sets(root: Path) -> dict[str, tuple[list[Path], SharedClasses]]:
    """Return the images and the scored classes of each test set. One that lacks either is left out."""
    names = list(coco_panoptic.CLASSES)
    trained = {row["name"] for manifest in ("coco133", "coco133_things") for row in read_manifest(manifest)}
    coco = [path for split in ("train", "val") for path in sorted(root.glob(f"coco/{split}/images/*"))]
    table = root / "ade20k/shared_classes.tsv"
    rows = (
        list(csv.DictReader(table.read_text(encoding="utf-8").splitlines(), delimiter="\t")) if table.is_file() else []
    )

    def numbers(text: str) -> list[int]:
        return [int(number) for number in text.split(",")]

    test_sets = {
        "COCO": (
            [path for path in coco if path.stem not in trained],
            [(values, [label]) for label, (_, values) in enumerate(coco_panoptic.CLASSES.values())],
        ),
        "ADE20K": (
            sorted(root.glob("ade20k/images/*")),
            [(numbers(row["ade20k_values"]), numbers(row["coco133_values"])) for row in rows],
        ),
        "CamVid": (
            sorted(root.glob("camvid/val/images/*"))[::CAMVID_STRIDE],
            [(values, [*map(names.index, text.split())]) for values, text in CAMVID_CLASSES.items()],
        ),
    }
    if missing := [name for name, parts in test_sets.items() if not all(parts)]:
        print(f"left out, because {root} lacks their images or table of classes: {', '.join(missing)}")
    return {name: parts for name, parts in test_sets.items() if name not in missing}


@torch.no_grad()
def measure(
    net: MidwayNetwork, probe: LinearProbe, name: str, paths: list[Path], classes: SharedClasses
) -> list[float]:
    """Return the mIoU of the probe and of the head. They share one encoder pass, at the size of `net.segment`."""
    head = net.segmentation_head
    meters = [SharedClassMeter(classes) for _ in range(2)]
    for path in progress(paths, name):
        values = np.array(Image.open(path.parents[1] / "labels" / f"{path.stem}.png"))
        pixels, size = encoder_input(net, np.array(Image.open(path).convert("RGB")))
        features = net.encode(pixels, layers=head.layers)
        outputs = (probe(features.last), head(features.layers, pixels, head.config.class_set("all")))
        for meter, logits in zip(meters, outputs, strict=True):
            labels = F.interpolate(logits.contiguous(memory_format=torch.channels_last), size, mode="bilinear").argmax(
                1
            )
            meter.update(labels[0, : values.shape[0], : values.shape[1]].numpy(), values)
    return [meter.miou() for meter in meters]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("root", type=Path)
    parser.add_argument(
        "--model", "-m", default=DEFAULT_CHECKPOINT, help="a checkpoint with a head for the 133 classes"
    )
    options = parser.parse_args()
    net = MidwayNetwork.from_pretrained(options.model)

    train = build_segmentation_dataset("folder", options.root / "coco133/train", classes="coco_panoptic")
    indices = progress(range(len(train)), "probe")
    probe = LinearProbe([LinearProbe.patches(net, train[index], len(train.classes)) for index in indices])
    test_sets = open_test_sets(options.root).items()
    results = {
        f"{name} ({len(paths)})": measure(net, probe, name, paths, classes) for name, (paths, classes) in test_sets
    }

    table = Table("", *results, title="mIoU")
    for row, name in enumerate(("linear probe", options.model)):
        table.add_row(name, *(f"{values[row]:.1f}" for values in results.values()))
    Console(markup=False).print(table)


if __name__ == "__main__":
    main()
