"""R² of a linear probe that reads the camera's shift from motion latents, on photographs that neither has seen.

    python benchmarks/quality/camera_shift.py PHOTOGRAPHS -m midway_dino_s16

A pair is two crops of one photograph. The probe is fitted on two thirds of the photographs and scored on the rest.
"""

import argparse
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from rich.progress import track
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.media.finding import files_in
from midway_hub.training.evaluation.audit.measure import fit_probe
from midway_hub.training.evaluation.loop import inputs_of
from midway_hub.training.evaluation.perturbation import SIDE, untrained_copy
from midway_hub.training.evaluation.probes.solvers import r_squared

MAX_SHIFT = 32  # pixels, along each axis
PAIRS = 6  # per photograph


@torch.no_grad()
def shifted_latents(net: MidwayNetwork, path: Path, shifts: Tensor) -> Tensor:
    """Return the finest latents (N, M·D) from a photograph's centre to the crops at `shifts` (N, 2)."""
    with Image.open(path) as image:
        photograph = np.array(ImageOps.fit(image.convert("RGB"), (SIDE + 2 * MAX_SHIFT,) * 2))
    corners = [(MAX_SHIFT, MAX_SHIFT), *(MAX_SHIFT + shifts).tolist()]
    crops = [photograph[y : y + SIDE, x : x + SIDE] for x, y in corners]
    source, *targets = (net.encode_frame(pixels, heads=["motion"]) for pixels in inputs_of(net, *crops))
    return torch.cat([net.infer_motion(source, target).latents[-1].flatten(1) for target in targets])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("photographs", type=Path)
    parser.add_argument("--model", "-m", default="midway_dino_s16")
    options = parser.parse_args()

    networks = {options.model: MidwayNetwork.from_pretrained(options.model)}
    if networks[options.model].config.projection_dim is not None:
        networks["untrained"] = untrained_copy(networks[options.model])

    paths = files_in(options.photographs)
    torch.manual_seed(0)
    shifts = torch.randint(-MAX_SHIFT, MAX_SHIFT + 1, (len(paths), PAIRS, 2))
    truth = shifts.flatten(0, 1).double()
    split = 2 * len(paths) // 3 * PAIRS
    for name, net in networks.items():
        latents = torch.cat([shifted_latents(net, paths[i], shifts[i]) for i in track(range(len(paths)), name)])
        probe = fit_probe(latents[:split], truth[:split], rows_per_scene=PAIRS)
        print(f"{name}: R² = {r_squared(probe(latents[split:]), truth[split:]):.3f}")


if __name__ == "__main__":
    main()
