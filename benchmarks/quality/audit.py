"""What an audit finds in three networks with one encoder: trained, untrained, and one that copies its target.

    PYTHONPATH=tests/support python benchmarks/quality/audit.py             # midway_pico; a few minutes on one core
    PYTHONPATH=tests/support python benchmarks/quality/audit.py --steps 600 --worlds 192

The other two are made here, see `tests/support/audit_networks.py`. It prints a table in Markdown for every level, with
gates, and leaves the page of every network in `--out`.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from audit_networks import copier, untrained

from midway_hub import MidwayNetwork
from midway_hub.media.samples import sample_clip
from midway_hub.training.data.synthetic import TextureSettings
from midway_hub.training.evaluation.audit.page import LINES, judge, versions, write_audit
from midway_hub.training.evaluation.audit.scenes import CAMERA, render_scenes
from midway_hub.training.evaluation.loop import shown


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="midway_pico", help="the trained one")
    parser.add_argument("--steps", type=int, default=300, help="that the copier learns for")
    parser.add_argument("--worlds", type=int, default=96, help="of each kind that linear maps are taught")
    parser.add_argument("--out", type=Path, default=Path("audits"), help="folder for the pages")
    parser.add_argument("--threads", type=int, default=1)
    chosen = parser.parse_args()
    torch.set_num_threads(chosen.threads)

    trained = MidwayNetwork.from_pretrained(chosen.model, dtype="float32")
    frames = render_scenes(CAMERA, CAMERA.settings(trained.config.image_size, TextureSettings()), range(512)).frames
    networks = {
        chosen.model: trained,
        "untrained": untrained(trained),
        "copier": copier(trained, frames[:, 0], steps=chosen.steps),
    }
    audits = {
        name: write_audit(net, chosen.out / name, model=name, videos=[sample_clip()], worlds=chosen.worlds)[0]
        for name, net in networks.items()
    }
    for level in trained.config.levels:
        found = [versions(audit, level) for audit in audits.values()]
        print(f"\n| level {level} | {' | '.join(audits)} |\n|{' --- |' * (len(audits) + 1)}")
        print(f"| in words | {' | '.join(str(judge(*each)) for each in found)} |")
        for line in LINES:
            print(f"| {line.name} | {' | '.join(shown(line.of(each[0])) for each in found)} |")


if __name__ == "__main__":
    main()
