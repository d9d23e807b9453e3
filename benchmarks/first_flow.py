"""How long a fresh process takes to its first flow, beside one that imports the libraries and does nothing else.

    python benchmarks/first_flow.py

The libraries are the floor: `MidwayNetwork` is a model of transformers, and its encoder one of timm.
"""

import statistics
import subprocess
import sys

LOAD = 'from midway_hub import MidwayNetwork, open_video; net = MidwayNetwork.from_pretrained("midway_pico_fast")'
FLOW = """
from midway_hub.app.demo import sample_clip
from midway_hub.apply import flow_between
flow_between(net, open_video(sample_clip()).get_frames([13, 23]))
"""
LIBRARIES = "torch, timm and transformers"
CASES = {
    "torch": "import gc; gc.disable(); import torch",
    LIBRARIES: "import gc; gc.disable(); import timm; from transformers import PreTrainedModel",
    "the network, loaded": LOAD,
    "and flow of two frames of 720p": LOAD + FLOW,
}


def seconds(code: str) -> float:
    """Return how long a fresh process takes over the code."""
    timed = f"import time; start = time.perf_counter()\n{code}\nprint(time.perf_counter() - start)"
    return float(subprocess.run([sys.executable, "-c", timed], check=True, capture_output=True).stdout)


def main() -> None:
    rounds = [{name: seconds(code) for name, code in CASES.items()} for _ in range(3)]
    taken = {name: statistics.median(each[name] for each in rounds) for name in CASES}
    for name, value in taken.items():
        print(f"{name:<32} {value:5.1f} s   {value / taken[LIBRARIES]:.2f} times the libraries")


if __name__ == "__main__":
    main()
