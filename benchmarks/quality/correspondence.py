"""Do heatmaps of dynamics find where patches go better than standing still, and than their encoder's nearest features?

    python benchmarks/quality/correspondence.py car.mp4:325,195 'dog.mp4:90,130;210,170' --pairs PAIRS -m MODEL

Every patch goes to its heatmap's peak at the finest level. End-point errors are in pixels of the frames, on held-out
scenes with textures cut from the clips, Middlebury's motorcycle, and PAIRS/pairs.txt. Clips are named with pixels of an
object, as for tracks_on_objects.py, whose model-labelled masks tell how many patches stay on it, and off it, over half
a second. Masks and pictures are kept in `--out`. Use clips of other sources than the networks learned from.

docs/numbers.md is of 360-pixel excerpts from GitHub repositories, which are not ours to pass on. showlab/Tune-A-Video:
car_turn:325,195 surfing:185,190;200,240 snowboard:300,170;290,260. lixirui142/VidToMe: dog_garden:90,110;205,160
flamingo:185,130 breakdance:110,210;125,130. rehg-lab/RAVE: truck_race:245,180. TIGER-AI-Lab/AnyV2V:
ballet:230,230;235,190. nvidia-cosmos/cosmos-transfer1: cat_leash:140,285. DAMO-NLP-SG/Video-LLaMA: skate_dog:200,280.
"""

import argparse
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageDraw
from rich.progress import track
from torch import Tensor
from tracks_on_objects import kept, masks_of

from midway_hub import MidwayNetwork, open_video
from midway_hub.analysis.coarse_flow import coarse_flow, matching_heatmaps
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.media.drawing import strip
from midway_hub.training.data.flow import PhotographedFlow, WorldFlow, build_flow_dataset
from midway_hub.training.data.flow.files import FlowSample
from midway_hub.training.data.mixed_clips import scene_settings
from midway_hub.training.data.synthetic import held_out_seeds

Networks = dict[str, MidwayNetwork]
Pair = tuple[np.ndarray, np.ndarray]


def matched(features: Tensor, grid: tuple[int, int]) -> Tensor:
    """Return the flow (2, h, w) in patches to the nearest of two frames' features (2, N, D)."""
    return coarse_flow(matching_heatmaps(*features.mT.unflatten(2, grid)), patch_size=1)


def median(flow: Tensor) -> Tensor:
    return F.pad(flow, (2,) * 4, mode="reflect").unfold(1, 5, 1).unfold(2, 5, 1).flatten(3).median(3).values


def flows(networks: Networks, frames: Pair, grid: tuple[int, int]) -> Iterator[tuple[str, Tensor]]:
    """Yield flow (2, h, w) in patches by every method; networks on one frozen encoder share its matches."""
    yield "standing still", torch.zeros(2, *grid)
    seen: dict[str, dict[int, Tensor]] = {}
    for name, net in networks.items():
        encoder = net.config.encoder["source"] if net.config.encoder else name
        size = grid[1] * net.patch_size, grid[0] * net.patch_size
        pixels = net.image_processor([Image.fromarray(frame).resize(size) for frame in frames])["pixel_values"]
        if encoder not in seen:
            tokens = seen[encoder] = dict(enumerate(net.encoder().tokens(pixels, range(net.config.depth))))
            for block in (net.config.depth - 1, *net.config.levels):
                yield f"{encoder}: matching, block {block}", matched(tokens[block][:, 1:], grid)
            if net.config.predictor == "warp":
                for block, content in net.dynamics.contents(tokens, grid).items():
                    yield f"{encoder}: block {block} less positions, median of 5×5", median(matched(content, grid))
        source, target = ({block: each[side, None] for block, each in seen[encoder].items()} for side in (0, 1))
        motion = net.dynamics(source, target, grid) if net.config.encoder else net.infer_motion(*pixels.split(1))
        yield name, coarse_flow(perturbation_heatmaps(net, motion, draws=8), patch_size=1)


def moves(networks: Networks, frames: Pair, patches: int) -> tuple[np.ndarray, dict[str, np.ndarray]]:
    """Return the pixels (N, 2) at the patches' centres, x then y, and by method how far they move."""
    size = np.array(frames[0].shape[1::-1])
    columns, rows = (patches * size / size.min()).round().astype(int).tolist()
    cell = size / (columns, rows)
    centres = ((np.indices((rows, columns)).reshape(2, -1).T[:, ::-1] + 0.5) * cell).astype(int)
    return centres, {name: flow.flatten(1).T.numpy() * cell for name, flow in flows(networks, frames, (rows, columns))}


def errors(networks: Networks, sample: FlowSample, patches: int) -> dict[str, np.ndarray]:
    """Return by method the errors of the patches that are visible in both frames."""
    centres, found = moves(networks, (sample.first, sample.second), patches)
    x, y = centres.T
    truth = sample.flow[y, x]
    counts = sample.valid[y, x] & ((centres + truth >= 0) & (centres + truth < sample.valid.shape[::-1])).all(1)
    if sample.occluded is not None:
        counts &= ~sample.occluded[y, x]
    cell = np.array(sample.valid.shape[::-1]) / (len(set(x)), len(set(y)))
    found["the true patch"] = (truth / cell).round() * cell
    return {name: np.linalg.norm(each - truth, axis=1)[counts] for name, each in found.items()}


def masked_clip(clip: str, out: Path) -> tuple[str, np.ndarray, np.ndarray]:
    """Return a clip's name, four frames half a second apart, and their masks; the frames become textures."""
    path, _, at = clip.rpartition(":")
    with open_video(path) as video:
        name, frames = Path(path).stem, video.get_frames(np.arange(4) * round(video.fps / 2))
    if not (stored := out / f"{name}.npy").is_file():
        np.save(stored, masks_of(list(frames), [[float(part) for part in pair.split(",")] for pair in at.split(";")]))
    Image.fromarray(frames[0]).save(out / "textures" / f"{name}.png")
    return name, frames, np.load(stored)


def dotted(frame: np.ndarray, centres: np.ndarray, moved: np.ndarray, on: np.ndarray) -> Image.Image:
    """Draw where patches go: those on the object as dots, coloured by where they began, others as lines."""
    picture = Image.fromarray(frame)
    draw = ImageDraw.Draw(picture)
    for start, end in zip(centres[~on], (centres + moved)[~on], strict=True):
        draw.line([*start, *end], fill="white")
    shares = (centres[on] - centres[on].min(0)) / np.ptp(centres[on], axis=0).clip(1)
    for end, (red, green) in zip((centres + moved)[on], (255 * shares).astype(int), strict=True):
        draw.ellipse([*(end - 7), *(end + 7)], fill=(red, green, 255 - red), outline="black")
    return picture


@torch.no_grad()
def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("clips", nargs="+", help="VIDEO:X,Y;X,Y")
    parser.add_argument("--models", "-m", nargs="+", default=["midway_dinov2_small", "midway_pico"])
    parser.add_argument("--pairs", type=Path, help="a folder of pairs with true flow")
    parser.add_argument("--scenes", type=int, default=64)
    parser.add_argument("--patches", type=int, default=16, help="along the short side")
    parser.add_argument("--out", type=Path, default=Path("runs/correspondence"))
    arguments = parser.parse_args()
    (arguments.out / "textures").mkdir(parents=True, exist_ok=True)
    clips = [masked_clip(clip, arguments.out) for clip in track(arguments.clips, "masks")]
    networks = {name: MidwayNetwork.from_pretrained(name) for name in arguments.models}
    sets = {
        "scenes": WorldFlow(scene_settings(arguments.out / "textures"), held_out_seeds(arguments.scenes)),
        "motorcycle": PhotographedFlow(),
        **({"pairs": build_flow_dataset("folder", arguments.pairs)} if arguments.pairs else {}),
    }
    table: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for column, pairs in sets.items():
        for number in track(range(len(pairs)), column):
            for method, off in errors(networks, pairs[number], arguments.patches).items():
                table[method][column].extend(off)
    for name, frames, masks in track(clips, "clips"):
        for number, pair in enumerate(pairwise(frames)):
            centres, found = moves(networks, pair, arguments.patches)
            on = masks[number][centres[:, 1], centres[:, 0]]
            if not on.any():
                continue
            for method, moved in found.items():
                places = np.stack([centres, centres + moved], 1)
                shares = kept(places, np.zeros(places.shape[:2], bool), masks[number : number + 2], on)
                for column, share in zip(("on, %", "off, %"), shares, strict=True):
                    table[method][column].append(100 * share)
            shown = {"source": 0 * centres, "heatmaps": found[arguments.models[0]], "matching": [*found.values()][1]}
            panels = [(title, dotted(pair[title != "source"], centres, moved, on)) for title, moved in shown.items()]
            strip(panels).save(arguments.out / f"{name}_{number}.jpg")
    columns = list(table["standing still"])
    print("| |", " | ".join(columns), "|\n|" + " --- |" * (1 + len(columns)))
    for method, row in table.items():
        print("|", " | ".join([method, *(f"{np.mean(row[key]):.1f}" if row[key] else "" for key in columns)]), "|")


if __name__ == "__main__":
    main()
