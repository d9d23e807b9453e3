"""CamVid's classes with the `Trainer` snippet of docs/finetuning.md, beside `--examples` on the same frames.

    python benchmarks/quality/own_classes.py CAMVID [--every 1]

CAMVID contains train and val, each with images/ and labels/. Its labels are 0 to 10, and 11 is void. The snippet is run
as it is printed, and both heads are scored through `mh.segment`. Times are CPU seconds, with the loading of the model.
"""

import argparse
import contextlib
import re
import runpy
import shutil
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from PIL import Image
from rich.console import Console
from rich.table import Table

import midway_hub as mh
from midway_hub.media.labels import IGNORE
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.segmentation import fit_examples
from midway_hub.training.data.segmentation.classes import CAMVID
from midway_hub.training.evaluation.segmentation import SegmentationMeter

PAGE = Path(__file__).resolve().parents[2] / "docs" / "finetuning.md"
VOID = 11


def read_labels(file: Path) -> np.ndarray:
    labels = np.array(Image.open(file))
    return np.where(labels == VOID, IGNORE, labels)


def with_trainer(train: Path) -> mh.MidwayNetwork:
    """Run the manual's snippet in the working directory, and load the folder that it saves."""
    shutil.copytree(train, "camvid/train")
    shutil.copy(min(train.glob("images/*.jpg")), "street.jpg")
    snippet = re.findall(r"(?s)```python\n(.*?)```", PAGE.read_text(encoding="utf-8"))[0]
    Path("snippet.py").write_text(snippet, encoding="utf-8")
    runpy.run_path("snippet.py")
    return mh.MidwayNetwork.from_pretrained("my-segmenter")


def with_examples(train: Path) -> mh.MidwayNetwork:
    """Fit a head as `--examples` does, to a copy of the frames in the working directory."""
    shutil.copytree(train / "images", "examples/images")
    Path("examples/labels").mkdir()
    for file in train.glob("labels/*.png"):
        Image.fromarray(read_labels(file)).save(f"examples/labels/{file.name}")
    Path("examples/classes.txt").write_text("\n".join(CAMVID.names), encoding="utf-8")
    return fit_examples(mh.MidwayNetwork.from_pretrained(DEFAULT_CHECKPOINT), "examples")


def mean_iou(net: mh.MidwayNetwork, images: list[Path]) -> float:
    meter = SegmentationMeter(CAMVID.names)
    for image in images:
        truth = read_labels(image.parents[1] / "labels" / f"{image.stem}.png")
        meter.update(mh.segment(image, model=net, progress=False).labels.reshape(truth.shape), truth)
    return float(np.mean(list(meter.result().iou.values())))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("root", type=Path)
    parser.add_argument("--every", type=int, default=1, help="score every n-th frame")
    options = parser.parse_args()
    root = options.root.resolve()
    images = sorted(root.glob("val/images/*.jpg"))[:: options.every]

    table = Table("method", f"mIoU on {len(images)} frames", "CPU seconds to train")
    with TemporaryDirectory() as folder, contextlib.chdir(folder):
        for name, train in (("--examples", with_examples), ("Trainer", with_trainer)):
            started = time.process_time()
            net = train(root / "train")
            seconds = time.process_time() - started
            table.add_row(name, f"{mean_iou(net, images):.1f}", f"{seconds:.0f}")
    Console(markup=False).print(table)


if __name__ == "__main__":
    main()
