"""Does search find the same action in other scenes? Compares new indexes with those of earlier releases.

    python benchmarks/quality/search_actions.py ACTIONS/night/train ACTIONS/gestures

A clip's class is its folder's name, and its scene is its name up to the last underscore. The middle of every clip is a
query; clips of its class from the same scene are left out. The score is the mean average precision in %.
"""

import argparse
import tempfile
from pathlib import Path

import numpy as np

from midway_hub import MidwayNetwork
from midway_hub._utils.files.deletion import delete_tree
from midway_hub._utils.files.json import read_json, write_json
from midway_hub.inference.retrieval.index import PARTS, RECORD, MomentIndex
from midway_hub.jobs.index import build_index


def mean_average_precision(index: MomentIndex) -> float:
    classes = np.array([Path(video).parent.name for video in index.videos])
    scenes = np.array([Path(video).stem.rpartition("_")[0] for video in index.videos])
    windows = [index.motion[index.video == number] for number in range(len(classes))]
    precisions = []
    for query, label, scene in zip(windows, classes, scenes, strict=True):
        scores = np.array([float((each @ query[len(query) // 2]).max()) for each in windows])
        others = (classes != label) | (scenes != scene)
        hits = (classes == label)[others][np.argsort(-scores[others])]
        precisions.append((hits.cumsum() / np.arange(1, len(hits) + 1))[hits].mean())
    return 100 * float(np.mean(precisions))


def compare(net: MidwayNetwork, videos: Path, folder: Path) -> str:
    build_index(net, videos, folder)
    current = mean_average_precision(MomentIndex.open(folder))

    # An index whose record names no descriptor continues with the earlier one
    record = read_json(folder / RECORD)
    record["request"].pop("descriptor", None)
    write_json(folder / RECORD, record)
    delete_tree(folder / PARTS, own_root=folder)
    build_index(net, videos, folder)
    return f"new index {current:.0f}, mean latents {mean_average_precision(MomentIndex.open(folder)):.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folders", type=Path, nargs="+")
    parser.add_argument("-m", "--model", default="midway_dinov2_v3")
    arguments = parser.parse_args()

    net = MidwayNetwork.from_pretrained(arguments.model)
    for videos in arguments.folders:
        with tempfile.TemporaryDirectory(prefix="midway-hub-") as folder:
            print(f"{videos}: {compare(net, videos, Path(folder))}", flush=True)


if __name__ == "__main__":
    main()
