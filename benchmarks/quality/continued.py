"""What some hundred steps of continued pretraining are worth on one's own videos.

    python benchmarks/quality/continued.py --out runs/continued CLIP CLIP          # beside the sample clip

Trains on the first half of every clip, from every seed: `continued` continues from midway_pico by the recipe
`continue_pico`, `from scratch` initialises the same network and trains it for equal steps, at the rate and with the
first weights that midway_pico itself began with. Measured on pairs of frames of the second halves, which no run sees.

The dense prediction error 2 - 2·cos is made small by features that say little, so two more numbers stand beside it:

- own features: that error as a share of that of predicting that nothing moves (below 1: the dynamics know more than
  standing still). Features of one value for all give no share.
- the start's features: what the predictions say of features that no run can change, those of midway_pico before. A
  linear map from predictions to them is fitted on the first halves; the number is the share of their variance that it
  leaves unexplained on the second ones. Collapsed features would leave all of it, 1.

Frames are small and a step has two pairs, so that it takes minutes. Runs that are there are kept, so a stopped
benchmark continues.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from rich.console import Console
from rich.table import Table
from seeded_runs import folder
from torch import Tensor

from midway_hub import MidwayNetwork, open_video
from midway_hub.samples import sample_clip
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.pretraining import HeldOutPairs, PredictionProbe
from midway_hub.training.runs.pretraining import pretrain
from midway_hub.training.runs.pretraining_config import load_config
from midway_hub.training.runs.warm_start import DYNAMICS, ENCODER

START, CONTINUED, SCRATCH = "midway_pico", "continued", "from scratch"
ERROR, OWN = "own features: prediction error ↓", "over that of standing still ↓"
FIXED = "the start's features: unexplained ↓"
SIDE, GAP, MOST_PAIRS, PATCH = 64, 4, 12, 8
SMALL = (
    *("data.source=frames", "data.visits_per_step=1", "data.epoch_pairs=20", "data.workers=0", "engine.progress=false"),
    "views.dense_area=[0.4, 0.55]",  # squares of about the frame's height
)
GENTLE = ("method.base_lr=2.56e-2",)  # x 2/256 = 2e-4, as in the recipe
ANEW = (
    *("start.weights=null", "method.base_lr=0.128", "method.min_lr=3.0e-4"),  # x 2/256 = 1e-3
    "method.initial={matching_std: 0.4, position_amplitude: 0.5, gate: -2, patch_embedding: normal}",
)
"""What midway_pico itself began with; see the recipe `midway_pico`."""


def decode(clips: Sequence[Path], out: Path) -> None:
    """Write the frames of every clip, small: first halves to `new`, second ones to `held_out`."""
    for clip in clips:
        if (out / "held_out" / clip.stem).is_dir():
            continue
        with open_video(clip) as video:
            frames = video.get_frames(range(len(video)))
        height, width = frames.shape[1:3]
        scale = SIDE / min(height, width)
        size = tuple(round(side * scale / PATCH) * PATCH for side in (width, height))
        for part, chosen in (("new", frames[: len(frames) // 2]), ("held_out", frames[len(frames) // 2 :])):
            place = out / f".{clip.stem}.partial"
            place.mkdir(parents=True, exist_ok=True)
            for number, frame in enumerate(chosen):
                Image.fromarray(frame).resize(size, Image.Resampling.BOX).save(place / f"{number:05d}.png")
            (out / part).mkdir(exist_ok=True)
            shutil.rmtree(out / part / clip.stem, ignore_errors=True)
            place.rename(out / part / clip.stem)


def pairs_of(folder: Path) -> HeldOutPairs:
    """Frames of one clip and those that come `GAP` after them."""
    files = sorted(folder.glob("*.png"))
    frames = normalise(torch.from_numpy(np.stack([np.asarray(Image.open(file)) for file in files])).permute(0, 3, 1, 2))
    first = np.unique(np.linspace(0, len(files) - 1 - GAP, MOST_PAIRS).round().astype(int))
    source, target = frames[first], frames[first + GAP]
    unknown = torch.zeros(len(first), *source.shape[-2:])
    return HeldOutPairs(source, target, torch.stack([unknown] * 2, 1), unknown.bool(), unknown.long())


@torch.no_grad()
def measure(network: MidwayNetwork, start: MidwayNetwork, data: Path) -> dict[str, float]:
    """The error, and both numbers that can be compared; means over clips."""
    held_out = [pairs_of(folder) for folder in sorted((data / "held_out").iterdir())]
    (level,) = network.config.levels
    found = [PredictionProbe(pairs)(network) for pairs in held_out]
    error, over_still = (
        statistics.mean(each[f"prediction/level_{level}/{number}"] for each in found)
        for number in ("error", "error_over_trivial")
    )
    seen = [read(network, start, pairs_of(folder)) for folder in sorted((data / "new").iterdir())]
    features, wanted = (torch.cat(parts) for parts in zip(*seen, strict=True))
    mapped = torch.linalg.lstsq(features, wanted, driver="gelsd").solution
    fixed = []
    for pairs in held_out:
        features, wanted = read(network, start, pairs)
        left = (wanted - features @ mapped).square().sum() / (wanted - wanted.mean(dim=0)).square().sum()
        fixed.append(left.item())
    return {ERROR: error, OWN: over_still, FIXED: statistics.mean(fixed)}


def read(network: MidwayNetwork, start: MidwayNetwork, pairs: HeldOutPairs) -> tuple[Tensor, Tensor]:
    """What a network predicts of every patch of the target frames, and the start's features of it; float64."""
    predicted = network.infer_motion(pairs.source, pairs.target).predicted[0][:, 1:].flatten(0, 1).double()
    wanted = start.encode(pairs.target, layers=start.config.levels, output_format="tokens").layers[0][:, 1:]
    return torch.cat([predicted, torch.ones(len(predicted), 1).double()], dim=1), wanted.flatten(0, 1).double()


def train(name: str, seed: int, out: Path, steps: int) -> Path:
    """Train one network, if that is not done, and return where its weights are."""
    run_dir = folder(out, name, seed)
    if not (run_dir / "export").is_dir():
        model = MidwayNetwork.from_pretrained(START).config
        sizes = json.dumps({key: getattr(model, key) for key in (*ENCODER, *DYNAMICS)})
        chosen = (*ANEW, f"model={sizes}") if name == SCRATCH else GENTLE
        pretrain(
            load_config(
                "continue_pico", [*SMALL, f"data.path={out / 'new'}", f"seed={seed}", f"steps={steps}", *chosen]
            ),
            run_dir,
        )
    return run_dir / "export"


def main() -> None:
    """Train, measure, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("clips", nargs="*", type=Path, help="videos beside the sample clip")
    parser.add_argument("--out", type=Path, default=Path("runs/continued"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--steps", type=int, default=300)
    wanted = parser.parse_args()
    out = wanted.out.resolve()
    decode([sample_clip(), *wanted.clips], out)
    start = MidwayNetwork.from_pretrained(START)
    found = {START: measure(start, start, out)}
    for seed in wanted.seeds:
        for name in (CONTINUED, SCRATCH):
            network = MidwayNetwork.from_pretrained(train(name, seed, out, wanted.steps))
            found[f"{name}, seed {seed}"] = measure(network, start, out)
            print(f"{name}, seed {seed}", found[f"{name}, seed {seed}"], flush=True)
    table = Table("second halves", ERROR, OWN, FIXED, title=f"{wanted.steps} steps, {len(wanted.clips) + 1} clips")
    for name, numbers in sorted(found.items(), key=lambda row: (row[0] != START, row[0])):
        table.add_row(name, *(f"{value:.3f}" for value in numbers.values()))
    Console().print(table)


if __name__ == "__main__":
    main()
