"""Segmentation on real benchmarks beside a linear probe, and its time relative to the encoder alone.

    python benchmarks/quality/segmentation.py ROOT [--every 1] [--pictures FOLDER]

ROOT contains coco/train, coco/val, camvid/train and camvid/val, each with images/ and labels/. COCO's labels are
COCO-Stuff's; CamVid's are 0 to 10, and 11 is void. The probe is one linear layer on the last block of the same
encoder, upsampled bilinearly. It is fitted to coco/train, or to the same frames of CamVid as the head beside it.
"""

import argparse
import shutil
import statistics
import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from rich.console import Console
from rich.progress import track
from rich.table import Table
from torch import Tensor, nn

from midway_hub import MidwayNetwork
from midway_hub.media.labels import IGNORE, class_legend, most_common, overlay_labels
from midway_hub.models.layers.windows import round_up
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.segmentation import fit_examples
from midway_hub.training.data.segmentation import LabelledImage, build_segmentation_dataset
from midway_hub.training.data.segmentation.classes import CAMVID, COCO_STUFF
from midway_hub.training.data.segmentation.datasets import LabelledFolder
from midway_hub.training.evaluation.segmentation import SegmentationMeter

SHARED_GROUPS = {0: "sky", 1: "building", 3: "ground", 4: "ground", 5: "plant", 8: "vehicle", 9: "person"}  # of CamVid
PROBE_PATCHES = 540  # per image that the probe is fitted to
PROBE_STEPS = 700
TIMED_SIZES = ((224, 224), (364, 490))  # the head's share of the time is largest in small frames
PICTURES = 20


def pixels_of(net: MidwayNetwork, image: np.ndarray) -> Tensor:
    return net.image_processor.normalisation(torch.tensor(image).permute(2, 0, 1)[None] / 255)


def encoder_input(net: MidwayNetwork, image: np.ndarray) -> tuple[Tensor, tuple[int, int]]:
    """Pad an image or scale it down as `net.segment` does; also return the size to upsample its logits to."""
    height, width = image.shape[:2]
    rows, columns = (net.patch_size * side for side in net.segmentation_head.patch_grid((height, width)))
    pixels = pixels_of(net, image)
    if rows >= height and columns >= width:
        return F.pad(pixels, (0, columns - width, 0, rows - height), mode="replicate"), (rows, columns)
    return F.interpolate(pixels, (rows, columns), mode="bilinear", antialias=True), (height, width)


def progress(items: Sequence, description: str) -> Sequence:
    return track(items, description, console=Console(stderr=True), transient=True)


class LinearProbe:
    """Logistic regression on standardised patch features, with the share of each class in a patch as the target."""

    def __init__(self, patches: Sequence[tuple[Tensor, Tensor]], *, penalty: float = 1e-2, lr: float = 3e-3) -> None:
        features, shares = (torch.cat(each) for each in zip(*patches, strict=True))
        self.mean = features.mean(0)
        self.std = features.std(0)
        weights = (shares.mean(0) + 1e-3) ** -0.3
        weights /= (weights * shares.mean(0)).sum()

        torch.manual_seed(0)
        self.layer = nn.Linear(features.shape[1], shares.shape[1])
        optimizer = torch.optim.Adam(self.layer.parameters())
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, lr, total_steps=PROBE_STEPS)
        for batch in torch.randint(len(features), (PROBE_STEPS, 1024)):
            logits = self.layer((features[batch] - self.mean) / self.std)
            loss = F.cross_entropy(logits, shares[batch], weight=weights) + penalty * self.layer.weight.square().sum()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            schedule.step()

    @staticmethod
    @torch.no_grad()
    def patches(
        net: MidwayNetwork, sample: LabelledImage, classes: int, count: int = PROBE_PATCHES
    ) -> tuple[Tensor, Tensor]:
        """Return the features (N, D) and class shares (N, K) of an image's mostly labelled patches."""
        scale = (count / sample.labels.size) ** 0.5
        grid = [round(scale * side) for side in sample.labels.shape]
        size = [net.patch_size * side for side in grid]
        features = net.encode(F.interpolate(pixels_of(net, sample.image), size, mode="bilinear", antialias=True)).last

        labels = F.interpolate(
            torch.tensor(sample.labels)[None, None], [4 * side for side in grid], mode="nearest-exact"
        )
        shares = F.avg_pool2d((labels == torch.arange(classes)[:, None, None]).float(), 4)[0].flatten(1).T
        known = shares.sum(1) > 0.7
        return features[0].flatten(1).T[known], F.normalize(shares[known], p=1)

    def __call__(self, features: Tensor) -> Tensor:
        return self.layer((features.permute(0, 2, 3, 1) - self.mean) / self.std).permute(0, 3, 1, 2)


def fit_to_subset(net: MidwayNetwork, dataset: LabelledFolder, indices: Sequence[int]) -> MidwayNetwork:
    """Run `fit_examples` on some images of a dataset."""
    with TemporaryDirectory() as temporary:
        folder = Path(temporary)
        (folder / "classes.txt").write_text("\n".join(dataset.classes))
        for name, field in (("images", "image"), ("labels", "labels")):
            (folder / name).mkdir()
            for index in indices:
                shutil.copy(getattr(dataset.files[index], field), folder / name)
        return fit_examples(net, folder)


@torch.no_grad()
def measure(
    net: MidwayNetwork, samples: Sequence[LabelledImage], tasks: dict[str, tuple[nn.Module, LinearProbe, np.ndarray]]
) -> dict[str, tuple[float, float]]:
    """Return the mIoU of the probe and of the head for each task, over the classes that occur.

    A task is a head, a probe, and a table that maps the samples' labels to their classes. All share one encoder pass,
    at the size that `net.segment` takes.
    """
    meters = {name: [SegmentationMeter(head.config.classes) for _ in range(2)] for name, (head, _, _) in tasks.items()}
    for sample in progress(samples, ", ".join(tasks)):
        height, width = sample.labels.shape
        pixels, size = encoder_input(net, sample.image)
        frame = net.encode_frame(pixels, heads=["segmentation"])

        for name, (head, probe, table) in tasks.items():
            features = net.encode(frame, layers=head.layers)
            for meter, logits in zip(meters[name], (probe(features.last), head(features.layers, pixels)), strict=True):
                logits = F.interpolate(logits, size, mode="bilinear")
                meter.update(logits[0, :, :height, :width].max(0).indices.numpy(), table[sample.labels])
    return {name: (occurring_miou(probe), occurring_miou(head)) for name, (probe, head) in meters.items()}


def occurring_miou(meter: SegmentationMeter) -> float:
    result = meter.result()
    return statistics.mean(iou for name, iou in result.iou.items() if result.pixels[name])


@torch.inference_mode()
def time_over_encoder(net: MidwayNetwork, size: tuple[int, int], rounds: int = 5) -> float:
    pixels = torch.randn(1, 3, *size)
    ratios = []
    for _ in range(rounds):
        start = time.process_time()
        net.encode(pixels)
        middle = time.process_time()
        net.segment(pixels)
        ratios.append((time.process_time() - middle) / (middle - start))
    return statistics.median(ratios)


@torch.inference_mode()
def draw(net: MidwayNetwork, samples: Sequence[LabelledImage], folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for sample in progress(samples, "pictures"):
        output = net.segment(pixels_of(net, sample.image))
        labels = output.labels[0].numpy()
        picture = overlay_labels(Image.fromarray(sample.image), labels, output.palette)
        picture.paste(class_legend(output.classes, output.palette, most_common(labels, 7), font_size=18))
        picture.save(folder / f"{sample.name}.png")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("root", type=Path)
    parser.add_argument(
        "--model", "-m", default=DEFAULT_CHECKPOINT, help="a checkpoint with a head for COCO-Stuff's groups"
    )
    parser.add_argument("--every", type=int, default=1, help="measure every n-th frame of CamVid")
    parser.add_argument("--pictures", type=Path, help=f"folder for the first {PICTURES} segmented images of COCO")
    options = parser.parse_args()
    net = MidwayNetwork.from_pretrained(options.model)

    coco_train, coco_val = (
        build_segmentation_dataset("folder", options.root / "coco" / split, classes="coco_stuff", encoding="coco_stuff")
        for split in ("train", "val")
    )
    camvid_train, camvid_val = (
        build_segmentation_dataset("folder", options.root / "camvid" / split, classes="camvid", ignore=(11,))
        for split in ("train", "val")
    )
    unchanged = np.arange(256)
    to_groups = np.full(256, IGNORE)
    to_groups[list(SHARED_GROUPS)] = [COCO_STUFF.names.index(name) for name in SHARED_GROUPS.values()]

    # COCO's groups
    indices = progress(range(len(coco_train)), "probe")
    probe = LinearProbe([LinearProbe.patches(net, coco_train[index], len(COCO_STUFF)) for index in indices])
    photographs = [coco_val[index] for index in range(len(coco_val))]
    results = measure(net, photographs, {f"COCO ({len(photographs)})": (net.segmentation_head, probe, unchanged)})

    # CamVid: the same head, and heads for its own classes
    frames = [camvid_val[index] for index in range(0, len(camvid_val), options.every)]
    tasks = {f"CamVid ({len(frames)}), six shared groups": (net.segmentation_head, probe, to_groups)}
    patches = [LinearProbe.patches(net, camvid_train[index], len(CAMVID)) for index in range(len(camvid_train))]
    for step in (5, 1):
        chosen = range(0, len(camvid_train), step)
        head = fit_to_subset(net, camvid_train, chosen).segmentation_head
        tasks[f"CamVid from {len(chosen)} examples"] = (head, LinearProbe(patches[::step]), unchanged)
    results |= measure(net, frames, tasks)

    table = Table("", *results, title="mIoU")
    for row, name in enumerate(("linear probe", options.model)):
        table.add_row(name, *(f"{values[row]:.1f}" for values in results.values()))
    console = Console(width=160, markup=False)
    console.print(table)
    for size in (round_up(size, net.patch_size) for size in TIMED_SIZES):
        console.print(f"CPU time of segment over encode at {size[0]}x{size[1]}: {time_over_encoder(net, size):.2f}")
    if options.pictures:
        draw(net, photographs[:PICTURES], options.pictures)


if __name__ == "__main__":
    main()
