"""The same five labelled CamVid frames in every label format, and the mIoU of the head that is fitted to each.

    python benchmarks/quality/label_formats.py CAMVID [--every 1]

CAMVID contains train/ and val/, each with images/ and labels/; the labels are 0 to 10, and 11 is void. Every image is
encoded once. The script exits with 1 if a format gives other classes, or an mIoU more than 1 from the plain layout's.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import numpy as np
import torch
import torch.nn.functional as F
from label_exports import MASK_FORMATS, POLYGON_FORMATS, LabelledSet
from rich.console import Console
from rich.table import Table
from segmentation import occurring_miou, pixels_of, progress
from torch import Tensor, nn

from midway_hub import MidwayNetwork
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.segmentation import fit_examples
from midway_hub.segmentation.examples import read_examples
from midway_hub.training.data.segmentation import LabelledImage, build_segmentation_dataset
from midway_hub.training.evaluation.segmentation import SegmentationMeter

EVERY_EXAMPLE = 5  # of the 21 training frames
TOLERANCE = 1.0  # mIoU in %


def fit_heads(net: MidwayNetwork, folders: dict[str, Path]) -> dict[str, nn.Module]:
    """Run `fit_examples` on folders with the same images, whose features are computed once."""
    encode = MidwayNetwork.segmentation_features
    features = {}

    def encode_once(network: MidwayNetwork, pixels: Tensor) -> Sequence[Tensor]:
        key = pixels.numpy().tobytes()
        if key not in features:
            features[key] = encode(network, pixels)
        return features[key]

    with patch.object(MidwayNetwork, "segmentation_features", encode_once):
        return {
            name: fit_examples(net, folders[name], verbose=False).segmentation_head
            for name in progress(list(folders), "fitting")
        }


@torch.no_grad()
def measure(
    net: MidwayNetwork, heads: dict[str, nn.Module], samples: Sequence[LabelledImage], classes: Sequence[str]
) -> dict[str, float]:
    """Return the mIoU of each head. All share one encoder pass per frame, and their classes are matched by name."""
    meters = {name: SegmentationMeter(classes) for name in heads}
    layers = next(iter(heads.values())).layers
    for sample in progress(samples, "measuring"):
        height, width = sample.labels.shape
        padding = (0, -width % net.patch_size, 0, -height % net.patch_size)
        pixels = F.pad(pixels_of(net, sample.image), padding, mode="replicate")
        features = net.encode(pixels, layers=layers).layers
        for name, head in heads.items():
            logits = F.interpolate(head(features, pixels), pixels.shape[2:], mode="bilinear")
            predicted = logits[0, :, :height, :width].max(0).indices.numpy()
            meters[name].update(class_ids(head.config.classes, classes)[predicted], sample.labels)
    return {name: occurring_miou(meter) for name, meter in meters.items()}


def class_ids(names: Sequence[str], classes: Sequence[str]) -> np.ndarray:
    """Return a table (256,) from the ids of `names` to those of `classes`."""
    table = np.arange(256)
    table[: len(names)] = [classes.index(name) for name in names]
    return table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("camvid", type=Path)
    parser.add_argument("--every", type=int, default=1, help="measure every n-th frame")
    options = parser.parse_args()
    net = MidwayNetwork.from_pretrained(DEFAULT_CHECKPOINT)

    train, val = (
        build_segmentation_dataset("folder", options.camvid / split, classes="camvid", ignore=(11,))
        for split in ("train", "val")
    )
    chosen = range(0, len(train), EVERY_EXAMPLE)
    data = LabelledSet(
        images=[Path(train.files[index].image) for index in chosen],
        labels=[train[index].labels for index in chosen],
        classes=train.classes,
        palette=train.palette,
    )

    # Write, read and fit every format
    with TemporaryDirectory() as temporary:
        folders = {}
        agreement = {}
        for number, (name, write) in enumerate((MASK_FORMATS | POLYGON_FORMATS).items()):
            folders[name] = Path(temporary, str(number))
            write(folders[name], data)
            examples = read_examples(folders[name])
            if sorted(examples.classes) != sorted(data.classes):
                raise SystemExit(f"{name} has the classes {examples.classes}, expected {data.classes}")
            labels = class_ids(examples.classes, data.classes)[np.stack(examples.labels)]
            agreement[name] = 100 * (labels == np.stack(data.labels)).mean()
        heads = fit_heads(net, folders)

    frames = [val[index] for index in range(0, len(val), options.every)]
    mious = measure(net, heads, frames, data.classes)
    differences = {name: miou - mious["plain layout"] for name, miou in mious.items()}

    title = f"{len(data.images)} examples, {len(data.classes)} classes, {len(frames)} frames"
    table = Table("format", "same pixels, %", "mIoU", "difference", title=title)
    for name, miou in mious.items():
        table.add_row(name, f"{agreement[name]:.1f}", f"{miou:.1f}", f"{differences[name]:+.1f}")
    Console(markup=False).print(table)
    raise SystemExit(max(map(abs, differences.values())) > TOLERANCE)


if __name__ == "__main__":
    main()
