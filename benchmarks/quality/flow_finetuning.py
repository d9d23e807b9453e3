"""The paper's main flow result at the scale of midway_dino_s16: do pretrained dynamics make finetuning better?

    python -m midway_hub.training prepare-data midway_pico_flow_v2      # the collages' material, into data/
    python benchmarks/quality/flow_finetuning.py PAIRS DAVIS

It runs the recipe `flow_dino_s16` from three starts. PAIRS and DAVIS are as for flow.py. Runs use one thread, and the
same command resumes. To use two cores, start it with `--seeds 0` and with `--seeds 1`, and afterwards without the
option for the table.

The starts of one seed see the same frames with the same frozen encoder, so its tokens are computed once and kept in
OUT/tokens (1.2 MB per step), which may be deleted at any time.
"""

import argparse
import hashlib
import json
import logging
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from safetensors.torch import load_file, save_file
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub._utils import console
from midway_hub._utils.files.atomic import whole_file
from midway_hub.models.running.flow_baselines import DIS, FlowPeer
from midway_hub.training.data.flow import build_flow_dataset
from midway_hub.training.evaluation.flow import NetworkFlow, Resized, ZeroMotion, evaluate_flow
from midway_hub.training.evaluation.loop import spread
from midway_hub.training.evaluation.point_flow import evaluate_point_flow, point_flow_strip, point_pairs
from midway_hub.training.evaluation.tapvid_data import open_tracks
from midway_hub.training.runs.finetuning import FlowFinetuning

STARTS = {
    "pretrained": [],
    "matching": ["start.dynamics=reinitialised", "start.initial.local_attention=true"],
    "random": ["start.dynamics=reinitialised"],
}
GAPS = (4, 8)  # frames between the two of a pair
NUM_IMAGES = 5


def cache_tokens(net: MidwayNetwork, folder: Path) -> None:
    """Let a network's frozen encoder store its tokens in float16, and read them if it gets the same images again."""
    encode = net.student.tokens
    folder.mkdir(parents=True, exist_ok=True)

    def tokens(images: Tensor, layers: Sequence[int]) -> tuple[Tensor, ...]:
        digest = hashlib.sha256(repr((images.shape, layers)).encode() + images.numpy().tobytes())
        path = folder / f"{digest.hexdigest()}.safetensors"
        if not path.is_file():
            with whole_file(path) as partial:
                save_file({"tokens": torch.stack(encode(images, layers)).half()}, partial)
        return load_file(path)["tokens"].float().unbind()

    net.student.tokens = tokens


class CachedFinetuning(FlowFinetuning):
    """A run that shares its encoder's tokens with the other runs in its parent folder."""

    def open(self) -> None:
        super().open()
        cache_tokens(self.trainable.network.model, self.directory.parent / "tokens")


def finetune(folder: Path, overrides: Sequence[str]) -> FlowPeer:
    """Train or resume a run. Return its flow in the paper's tiles, on frames as high as the training crop."""
    config = CachedFinetuning.load("flow_dino_s16", ["engine.accelerator=cpu", *overrides])
    outcome = CachedFinetuning(config, folder).run()
    if outcome is not None and outcome.exit_code:
        sys.exit(outcome.exit_code)

    net = MidwayNetwork.from_pretrained(folder / "export")
    cache_tokens(net, folder.parent / "tokens")
    return Resized(NetworkFlow(net, name=folder.name), min(config.data.example_size()))


def errors_of(estimator: FlowPeer, pairs: Path, davis: Path, out: Path) -> list[float]:
    """Return the error at the tracked points for each of `GAPS`, and the geometric mean over the pairs, in pixels."""
    console.say(f"scoring {estimator.name}")
    result = evaluate_point_flow(open_tracks(davis), [estimator], out=out / "davis", pictures=0)
    by_gap = dict(zip(result.gaps, result.estimators[estimator.name].errors, strict=True))

    by_pair = []
    for listing in sorted(pairs.glob("*/pairs.txt")):
        folder = out / listing.parent.name
        evaluate_flow(build_flow_dataset("folder", listing.parent), [estimator], out=folder, pictures=0)
        by_pair += [json.loads(line)["epe"] for line in (folder / "per_pair.jsonl").read_text("utf-8").splitlines()]
    return [*(by_gap[gap] for gap in GAPS), statistics.geometric_mean(by_pair)]


def draw(estimators: Mapping[str, FlowPeer], davis: Path, path: Path) -> None:
    """Draw the first pair with the largest gap of evenly spaced videos."""
    videos = open_tracks(davis)
    rows = []
    for index in spread(len(videos), NUM_IMAGES):
        pair = max(point_pairs(videos[index]), key=lambda pair: pair.gap)
        flows = {name: estimator(pair.first, pair.second) for name, estimator in estimators.items()}
        rows.append(point_flow_strip(pair, flows))
    Image.fromarray(np.concatenate(rows)).save(path, quality=90)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pairs", type=Path)
    parser.add_argument("davis", type=Path)
    parser.add_argument("overrides", nargs="*", help="of the recipe, such as steps=100")
    parser.add_argument("--out", "-o", type=Path, default=Path("runs/flow_finetuning"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    options = parser.parse_args()
    if not any(options.pairs.glob("*/pairs.txt")):
        parser.error(f"{options.pairs} contains no DATASET/pairs.txt")
    open_tracks(options.davis)  # fails now instead of after training
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%H:%M:%S")
    logging.getLogger("midway_hub").setLevel(logging.INFO)  # the progress of training
    torch.set_num_threads(1)

    rows = []
    for seed in options.seeds:
        estimators = {
            start: finetune(options.out / f"{start}_{seed}", [*overrides, f"seed={seed}", *options.overrides])
            for start, overrides in STARTS.items()
        }
        estimators["DIS"] = DIS()
        scores = options.out / f"scores_{seed}"
        errors = {
            name: errors_of(estimator, options.pairs, options.davis, scores / name)
            for name, estimator in {"no motion": ZeroMotion(), **estimators}.items()
        }
        for name, values in errors.items():
            ratios = np.divide(values, errors["no motion"])
            cells = [f"{ratio:.3f} ({value:.2f})" for ratio, value in zip(ratios, values, strict=True)]
            rows.append([str(seed), name, *cells])
        draw(estimators, options.davis, options.out / f"flow_{seed}.jpg")

    header = ["seed", "start", *(f"DAVIS, gap {gap}" for gap in GAPS), "pairs"]
    console.table("Errors over those of no motion, and in pixels", header, rows)


if __name__ == "__main__":
    main()
