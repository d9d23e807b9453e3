"""This build beside an earlier one: the same calls on the same inputs, each build in a process of its own, in turn.

    python benchmarks/speed/builds.py --against 07b7551             # a commit, tag or branch of this repository
    python benchmarks/speed/builds.py --against v0.1.0 --cases encode track --rounds 5

Both run in this environment; the earlier build's files are taken out of the repository into a temporary folder.
Weights are random but for the flow, which is the bundled checkpoint's of each build. What a build cannot do is left
out. Figures are medians.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable
from pathlib import Path

import torch
from encode import medians, network
from moving_blocks import moving_blocks
from other_process import OtherProcess, serve
from rich.console import Console
from rich.table import Table

ROOT = Path(__file__).resolve().parents[2]


def _images(*shape: int) -> torch.Tensor:
    return torch.randn(*shape, 3, 224, 224, generator=torch.Generator().manual_seed(1))


def encode() -> Callable[[], object]:
    net, images = network(), _images(8)
    return lambda: net.encode(images)


def clip() -> Callable[[], object]:
    net, frames = network(), _images(1, 8)
    return lambda: net(frames)


def heatmaps() -> Callable[[], object]:
    from midway_hub.analysis.perturbation import perturbation_heatmaps

    net = network()
    motion = net.infer_motion(*_images(2, 1))
    return lambda: perturbation_heatmaps(net, motion, range(0, 196, 4), level=motion.levels[-1], draws=16)


def track() -> Callable[[], object]:
    from midway_hub.analysis.tracking import track_points

    frames = list(moving_blocks(4, 224, 224))
    points = [(x, y) for x in (40, 90, 130, 180) for y in (40, 90, 130, 180)]
    net = network()
    return lambda: list(track_points(net, frames, points, method="dynamics", when_lost="ignore"))


def flow() -> Callable[[], object]:
    from midway_hub import MidwayNetwork
    from midway_hub.registry import DEFAULT_MODEL

    net, pair = MidwayNetwork.from_pretrained(DEFAULT_MODEL), torch.randn(2, 1, 3, 256, 384)
    return lambda: net.flow(*pair)


def features() -> Callable[[], object]:
    from midway_hub.extraction import extract_features

    net, out, video = network(), tempfile.TemporaryDirectory(), ROOT / "midway_hub/samples/highway.mp4"
    small = net.image_processor.with_short_side(224)
    return lambda: extract_features(net, video, tempfile.mkdtemp(dir=out.name), every=12, processor=small)


def pretraining() -> Callable[[], object]:
    from pretrain_step import Step

    torch.set_grad_enabled(True)
    return Step(argparse.Namespace(model="pico", batch=2, locals=2, prototypes=4096, precision="fp32", device="cpu"))


def start() -> Callable[[], object]:
    code = "from midway_hub import MidwayNetwork; MidwayNetwork.from_pretrained('midway_pico')"
    return lambda: subprocess.run([sys.executable, "-P", "-c", code], check=True)


CASES = {
    "encode": ("encode, ViT-S, 8 frames of 224×224", encode),
    "clip": ("clip of 8 frames, ViT-S", clip),
    "heatmaps": ("49 heatmaps of a level, ViT-S, 16 draws", heatmaps),
    "track": ("16 points by dynamics through 4 frames, ViT-S", track),
    "flow": ("flow of 256×384, bundled checkpoint", flow),
    "features": ("features of a video, ViT-S, short side 224", features),
    "pretraining": ("pretraining step of a small network", pretraining),
    "start": ("a fresh process loads the bundled checkpoint", start),
}


def compare(earlier: Path, name: str, rounds: int) -> tuple[float, float] | None:
    """Median seconds of this build and the earlier one, or None where one of them cannot do it."""
    command = [sys.executable, __file__, "--serve", name]
    builds = {
        when: OtherProcess(command, PYTHONPATH=str(folder)) for when, folder in (("now", ROOT), ("before", earlier))
    }
    try:
        if not all(build.able for build in builds.values()):
            return None
        taken = medians(dict(builds), rounds, torch.device("cpu"))
        return taken["now"], taken["before"]
    finally:
        for build in builds.values():
            build.close()


def main() -> None:
    """Take the earlier build out, run both in turn, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", metavar="REV", help="commit, tag or branch of the earlier build")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--serve", choices=CASES, help=argparse.SUPPRESS)
    wanted = parser.parse_args()
    if wanted.serve:
        warnings.filterwarnings("ignore")
        torch.set_grad_enabled(False)
        torch.manual_seed(0)
        return serve(CASES[wanted.serve][1]())
    if wanted.against is None:
        parser.error("--against names the earlier build")
    table = Table("what", "seconds now", "before", "as fast", title=f"this build against {wanted.against}")
    with tempfile.TemporaryDirectory() as folder:
        packed = subprocess.run(["git", "archive", wanted.against], cwd=ROOT, stdout=subprocess.PIPE, check=True)
        subprocess.run(["tar", "-x", "-C", folder], input=packed.stdout, check=True)
        for name in wanted.cases:
            taken = compare(Path(folder), name, wanted.rounds)
            figures = ("", "", "one cannot") if taken is None else (*map("{:.3f}".format, taken), _ratio(*taken))
            table.add_row(CASES[name][0], *figures)
    Console(width=110).print(table)
    return None


def _ratio(now: float, before: float) -> str:
    return f"{before / now:.2f}×"


if __name__ == "__main__":
    main()
