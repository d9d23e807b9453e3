"""Speed of an exported ViT-S encoder, and of the network in bfloat16, as ratios against timm's in the same run.

    python benchmarks/speed/exported.py                   # batches of 8 frames of 224x224, on the CPU

Everything computes in float32 but what says bfloat16, and `OpenVINO, free`, which chooses itself. How far features are
from the network's in float32 stands beside the speed.
"""

import argparse
import tempfile
from pathlib import Path

import numpy as np
import torch
from encode import medians, network, timm_vit
from rich.console import Console
from rich.table import Table

from midway_hub.export.runtime import load
from midway_hub.export.writing import export_part


def main() -> None:
    """Export, run in turn, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--batch", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=9)
    wanted = parser.parse_args()
    torch.manual_seed(0)
    net, bare = network(), timm_vit(224, 224)
    half = network().to(torch.bfloat16)
    half.load_state_dict(net.state_dict())
    images = torch.randn(wanted.batch, 3, 224, 224)
    frames = [images.numpy()]
    with tempfile.TemporaryDirectory() as folder, torch.no_grad():
        files = {name: Path(folder) / f"encoder{ending}" for name, ending in (("onnx", ".onnx"), ("openvino", ".xml"))}
        for path in files.values():
            export_part(net, path)
        export_part(net, Path(folder) / "int8.onnx", int8=True)
        int8 = load(Path(folder) / "int8.onnx").run
        onnx, vino = (load(path).run for path in files.values())
        free = load(files["openvino"], exact=False).run
        cases = {
            "timm, eager": lambda: bare.forward_features(images),
            "ours, eager": lambda: net.encode(images).last,
            "ours, eager bfloat16": lambda: half.encode(images.bfloat16()).last,
            "ours, ONNX Runtime": lambda: onnx(frames)[0],
            "ours, ONNX Runtime, int8 weights": lambda: int8(frames)[0],
            "ours, OpenVINO": lambda: vino(frames)[0],
            "ours, OpenVINO, free": lambda: free(frames)[0],
        }
        seconds = medians(cases, wanted.rounds, torch.device("cpu"))
        exact = net.encode(images).last.flatten(2)
        alike = {name: _alike(case(), exact) for name, case in cases.items() if name.startswith("ours")}
    table = Table("encoder", "ms a frame", "as fast as timm", "least cosine of patches", title="ViT-S, 224x224")
    for name, taken in seconds.items():
        ratio = seconds["timm, eager"] / taken
        cosine = f"{alike[name]:.5f}" if name in alike else ""
        table.add_row(name, f"{1000 * taken / wanted.batch:.1f}", f"{ratio:.2f}x", cosine)
    Console(width=110).print(table)


def _alike(found: torch.Tensor | np.ndarray, exact: torch.Tensor) -> float:
    return float(torch.cosine_similarity(torch.as_tensor(found).float().flatten(2), exact, dim=1).min())


if __name__ == "__main__":
    main()
