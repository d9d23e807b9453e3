"""Do points stay on their object? Tracks on real clips, against masks of one object in some of the frames.

    python benchmarks/quality/tracks_on_objects.py car.mp4:325,195 --every 4 --out runs/masks

Every clip is named with pixels of the object in its first frame, from which SAM 2.1 (tiny, of transformers) makes the
masks: they are model-labelled, and kept in `--out`. Points start on a grid. On the object: how many of those that began
there are visible on it, over all masked frames. Off it: how many of the others are not visible on it.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from rich.console import Console
from rich.table import Table
from scipy.ndimage import binary_dilation, binary_erosion

from midway_hub import MidwayNetwork
from midway_hub.analysis.tracking import TrackOptions, grid_points
from midway_hub.media.video import open_video
from midway_hub.training.evaluation import trackers
from midway_hub.training.evaluation.tapvid import PointTracker, Queries

SEGMENTER = "facebook/sam2.1-hiera-tiny"
MARGIN = 3
"""Pixels around an object's outline that say nothing."""


def masks_of(frames: list[np.ndarray], points: list[list[float]]) -> np.ndarray:
    """Return masks (T, H, W) of what lies at points of the first frame."""
    from transformers import Sam2VideoModel, Sam2VideoProcessor

    model, processor = Sam2VideoModel.from_pretrained(SEGMENTER).eval(), Sam2VideoProcessor.from_pretrained(SEGMENTER)
    session = processor.init_video_session(video=frames, inference_device="cpu")
    prompt = {"input_points": [[points]], "input_labels": [[[1] * len(points)]]}
    processor.add_inputs_to_inference_session(inference_session=session, frame_idx=0, obj_ids=1, **prompt)
    found, size = [], [[session.video_height, session.video_width]]
    with torch.inference_mode():
        model(inference_session=session, frame_idx=0)
        for output in model.propagate_in_video_iterator(session):
            found.append(processor.post_process_masks([output.pred_masks], original_sizes=size)[0][0, 0].numpy())
    return np.stack(found)


def kept(places: np.ndarray, lost: np.ndarray, masks: np.ndarray, began: np.ndarray) -> tuple[float, float]:
    """Return the shares of points (P, T) on the object and off it, by masks (T, H, W); `began` (P,) is 1, 0, or -1."""
    column, row = places.round().astype(int).clip(0, np.array(masks.shape[:0:-1]) - 1).transpose(2, 0, 1)
    wide = np.stack([binary_dilation(mask, iterations=MARGIN) for mask in masks])
    core = np.stack([binary_erosion(mask, iterations=MARGIN) for mask in masks])
    frame = np.arange(len(masks))
    on, inside = ~lost & wide[frame, row, column], ~lost & core[frame, row, column]
    return float(on[began == 1, 1:].mean()), float(1 - inside[began == 0, 1:].mean())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("clips", nargs="+", help="VIDEO:X,Y;X,Y")
    parser.add_argument("--model", default="midway_pico_flow", help="name, repo, folder or file")
    parser.add_argument("--every", type=int, default=4, help="frames from one mask to the next")
    parser.add_argument("--frames", type=int, default=80, help="of every clip, at most")
    parser.add_argument("--side", type=int, default=256, help="short side in pixels that all trackers see")
    parser.add_argument("--across", type=int, default=16, help="points across")
    parser.add_argument("--out", type=Path, default=Path("runs/masks"), help="where masks are kept")
    arguments = parser.parse_args()
    net = MidwayNetwork.from_pretrained(arguments.model)
    methods: list[PointTracker] = [
        trackers.PointTracks(net, name="track"),
        trackers.FlowTracker(net, name="flow alone"),
        trackers.NetworkTracker(net, TrackOptions(method="similarity", refine=True), name="features alone"),
        trackers.LucasKanade(),
    ]
    table = Table("clip", "points", *(method.name for method in methods), title="on the object / off it, %")
    for clip in arguments.clips:
        path, _, at = clip.rpartition(":")
        with open_video(path) as video:
            frames = list(video.get_frames(range(min(arguments.frames, len(video)))))
        masked, stored = range(0, len(frames), arguments.every), arguments.out / f"{Path(path).stem}.npz"
        if not stored.is_file():
            arguments.out.mkdir(parents=True, exist_ok=True)
            points = [[float(part) for part in pair.split(",")] for pair in at.split(";")]
            np.savez_compressed(stored, masks=masks_of([frames[number] for number in masked], points))
        masks = np.load(stored)["masks"]
        height, width = frames[0].shape[:2]
        scale = arguments.side / min(height, width)
        size = round(width * scale), round(height * scale)
        small = [np.asarray(Image.fromarray(frame).resize(size, Image.Resampling.LANCZOS)) for frame in frames]
        masks = np.stack([np.asarray(Image.fromarray(mask).resize(size, Image.Resampling.NEAREST)) for mask in masks])
        start = grid_points(size[::-1], arguments.across)
        column, row = start.round().astype(int).T
        sure = binary_erosion(masks[0], iterations=MARGIN), binary_dilation(masks[0], iterations=MARGIN)
        began = np.where(sure[0][row, column], 1, np.where(sure[1][row, column], -1, 0))
        queries, shares = Queries(np.zeros(len(start), int), start, both_ways=False), []
        for method in methods:
            places, lost = method(small, queries)
            shares.append("{:.0%} / {:.0%}".format(*kept(places[:, masked], lost[:, masked], masks, began)))
        table.add_row(Path(path).stem, f"{(began == 1).sum()} / {(began == 0).sum()}", *shares)
        Console(width=120).print(table)


if __name__ == "__main__":
    main()
