"""Train the recipe `guess_what_moves` on videos, and score its masks of single frames. No label is used in training.

    python benchmarks/quality/guess_what_moves.py --davis DAVIS --cdnet CDNET --out runs/guess_what_moves

DAVIS has the layout of that dataset; J is scored on every second frame of the videos with binary masks. CDNET is as for
fixed_cameras.py; each clip gets its own head, trained on its first 200 frames and scored on the later ones.
The runs share one cache, and those that are finished are kept.
"""

import argparse
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from fixed_cameras import f_measure
from PIL import Image

import midway_hub as mh
from midway_hub._utils import console
from midway_hub.media.clip import VideoClip
from midway_hub.models.running.segmentation import segmentation_features
from midway_hub.training.evaluation.propagation_scores import region_similarity
from midway_hub.training.experimental.guess_what_moves.run import MovingObjectsRun

SEEDS = (0, 1, 2)
EARLIER_FRAMES = 200  # of each clip of CDNET
SAMPLED_FRAMES = 29  # of those: 26 to train on, and 3 that the run holds out


class WrongFlowRun(MovingObjectsRun):
    """The control: every frame is trained with the flow of another video."""

    def open(self) -> None:
        super().open()
        examples = self.batches.examples
        read = examples.example

        def with_other_flow(index: int, generator: np.random.Generator) -> dict[str, np.ndarray]:
            samples = self.selection.training
            others = [other for other, sample in enumerate(samples) if sample.video != samples[index].video]
            other = np.random.default_rng(index).choice(others)
            return read(index, generator) | {"flow": read(other, generator)["flow"]}

        examples.example = with_other_flow


def train(
    videos: Sequence[Path], folder: Path, *overrides: str, run_class: type[MovingObjectsRun] = MovingObjectsRun
) -> Path:
    """Train on some folders of frames, and return the export."""
    links = folder.with_name(f"{folder.name}_videos")
    links.mkdir(parents=True, exist_ok=True)
    for video in videos:
        if not (links / video.name).exists():
            (links / video.name).symlink_to(video.resolve())

    if not (folder / "export").is_dir():
        data = ["data.source=frames", f"data.path={links}", f"data.cache={folder.parent / 'cache'}"]
        run_class(run_class.load("guess_what_moves", [*data, *overrides]), folder).run()
    return folder / "export"


@torch.inference_mode()
def segment(net: mh.MidwayNetwork, heads: Sequence[torch.nn.Module], file: Path) -> Iterator[np.ndarray]:
    """Yield each head's mask of an image. The encoder runs once, at the size that `mh.segment` gives it."""
    image = Image.open(file).convert("RGB")
    rows, columns = net.segmentation_head.patch_grid((image.height, image.width))
    resized = np.array(image.resize((columns * net.patch_size, rows * net.patch_size)))
    pixels = net.image_processor.normalisation(torch.from_numpy(resized).permute(2, 0, 1)[None] / 255)
    features = segmentation_features(net, pixels)
    for head in heads:
        logits = F.interpolate(head(features, pixels), (image.height, image.width), mode="bilinear")
        yield (logits[0, 1] > logits[0, 0]).numpy()


def score_davis(root: Path, out: Path) -> None:
    masks = {folder.name: sorted(folder.glob("*.png")) for folder in sorted((root / "Annotations/480p").iterdir())}
    videos = [root / "JPEGImages/480p" / name for name in masks if len(np.unique(Image.open(masks[name][0]))) <= 2]

    # For each row of the table, the export that segments each video
    exports = {}
    for seed in SEEDS:
        exports[f"all videos, seed {seed}"] = dict.fromkeys(videos, train(videos, out / f"seed_{seed}", f"seed={seed}"))
    exports["the other videos"] = {
        video: train([other for other in videos if other != video], out / f"without_{video.name}") for video in videos
    }
    exports["other videos' flow"] = dict.fromkeys(videos, train(videos, out / "wrong_flow", run_class=WrongFlowRun))

    heads = {}
    for export in {export for by_video in exports.values() for export in by_video.values()}:
        net = mh.MidwayNetwork.from_pretrained(export)
        heads[export] = net.segmentation_head

    scores = []
    for video in videos:
        overlaps = []
        for file in masks[video.name][::2]:
            truth = np.asarray(Image.open(file)) > 0
            predictions = segment(net, [heads[row[video]] for row in exports.values()], video / f"{file.stem}.jpg")
            overlaps.append([100 * region_similarity(mask, truth) for mask in predictions])
        scores.append(np.mean(overlaps, axis=0))

    columns = [[name, *(f"{j:.1f}" for j in row)] for name, row in zip([v.name for v in videos], scores, strict=True)]
    mean = ["mean", *(f"{j:.1f}" for j in np.mean(scores, axis=0))]
    console.table("J in %, by what the head was trained on", ["video", *exports], [*columns, mean])


def score_cdnet(root: Path, out: Path) -> None:
    scores = {}
    for file in sorted(root.glob("*/clip.mp4")):
        name = file.parent.name
        with VideoClip.open(file) as clip:
            frames = [frame.rgb for frame in clip]
        earlier = out / "earlier_frames" / name
        earlier.mkdir(parents=True, exist_ok=True)
        for number, frame in enumerate(frames[:EARLIER_FRAMES]):
            Image.fromarray(frame).save(earlier / f"{number:05}.png", compress_level=0)

        net = mh.MidwayNetwork.from_pretrained(train([earlier], out / name, f"data.max_frames={SAMPLED_FRAMES}"))
        later = [mask for mask in sorted(file.parent.glob("masks/*.png")) if int(mask.stem) >= EARLIER_FRAMES]
        masks = np.zeros((len(frames), *frames[0].shape[:2]), bool)
        for number in (int(mask.stem) for mask in later):
            masks[number] = mh.segment(frames[number], model=net, progress=False).mask("moving")
        scores[name] = f_measure(masks, later)

    scores["mean"] = np.mean([*scores.values()])
    console.table("F-measure in % on later frames", [*scores], [[f"{value:.1f}" for value in scores.values()]])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--davis", type=Path)
    parser.add_argument("--cdnet", type=Path)
    parser.add_argument("--out", type=Path, default=Path("runs/guess_what_moves"), help="where runs are kept")
    arguments = parser.parse_args()
    if not (arguments.davis or arguments.cdnet):
        parser.error("give --davis, --cdnet or both")

    if arguments.davis:
        score_davis(arguments.davis, arguments.out)
    if arguments.cdnet:
        score_cdnet(arguments.cdnet, arguments.out)


if __name__ == "__main__":
    main()
