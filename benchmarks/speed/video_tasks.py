"""The tasks and baselines that `gpu_day.py` times. Each reads a video with its defaults."""

import math
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

import midway_hub as mh

Run = Callable[[int], int]
"""Processes about this many frames, from the file to results on the host, and returns the exact number."""

BASELINE_BATCH = 8  # frames
CLIP_FRAMES = 10  # that `embed_clip` reads of each clip


def run_lengths(video: Path, frames: int) -> tuple[int, int]:
    """Return the lengths of a short and a long run that differ by `frames`. Both have a first frame to start pairs.

    Raises:
        SystemExit: The video is shorter than the long run.
    """
    short = 1 + math.ceil(frames / 2)
    long = short + frames
    with mh.open_video(video) as reader:
        if len(reader) < long:
            raise SystemExit(f"{video} has {len(reader)} frames, but measuring {frames} needs {long}")
    return short, long


def frame_size(video: Path) -> tuple[int, int]:
    with mh.open_video(video) as reader:
        return reader.get_frames([0])[0].shape[:2]


def task(name: str, video: Path, device: str, **options: object) -> Run:
    def run(frames: int) -> int:
        getattr(mh, name)(video, end=frames, device=device, progress=False, **options)
        return frames

    return run


def propagate(video: Path, device: str) -> Run:
    """Follow one rectangle near the middle of the first frame."""
    height, width = frame_size(video)
    mask = np.zeros((height, width), dtype=bool)
    mask[height // 3 : height // 2, width // 3 : width // 2] = True
    return task("propagate", video, device, mask=mask)


def embed_clip(video: Path, device: str) -> Run:
    """Embed a collection of short clips, each of which is the start of the video."""

    def run(frames: int) -> int:
        clips = [video] * math.ceil(frames / CLIP_FRAMES)
        mh.embed_clip(clips, end=CLIP_FRAMES, device=device, progress=False)
        return len(clips) * CLIP_FRAMES

    return run


def baseline_batches(video: Path, frames: int, size: tuple[int, int], device: str) -> Iterator[Tensor]:
    """Yield all frames but the first as (B, 3, H, W) in [-1, 1], prepared on the host as the baselines' examples do."""
    with mh.open_video(video) as reader:
        for start in range(1, frames, BASELINE_BATCH):
            decoded = reader.get_frames(range(start, min(start + BASELINE_BATCH, frames)))
            images = torch.from_numpy(np.stack(decoded)).permute(0, 3, 1, 2)
            resized = F.interpolate(images, size, mode="bilinear", antialias=True)
            yield (resized.contiguous() / 127.5 - 1).to(device)


def raft_small(video: Path, device: str) -> Run:
    """torchvision's RAFT-small with random weights, which cost as much as trained ones."""
    from torchvision.models import optical_flow

    net = optical_flow.raft_small().eval().to(device)
    height, width = frame_size(video)
    size = (height // 8 * 8, width // 8 * 8)

    @torch.inference_mode()
    def run(frames: int) -> int:
        previous = None
        for targets in baseline_batches(video, frames, size, device):
            sources = torch.cat([targets[:1] if previous is None else previous, targets[:-1]])
            net(sources, targets)[-1].cpu()
            previous = targets[-1:]
        return frames - 1

    return run


def dinov2(video: Path, device: str) -> Run:
    """transformers' DINOv2-small with random weights, at the size that `embed` uses."""
    from transformers import Dinov2Config, Dinov2Model

    net = Dinov2Model(Dinov2Config(hidden_size=384, num_attention_heads=6, image_size=518)).eval().to(device)
    height, width = frame_size(video)
    size = (224, 14 * round(16 * width / height))

    @torch.inference_mode()
    def run(frames: int) -> int:
        for images in baseline_batches(video, frames, size, device):
            net(images).pooler_output.cpu()
        return frames - 1

    return run


TASKS: dict[str, Callable[[Path, str], Run]] = {
    "raft_small": raft_small,
    "flow": partial(task, "flow"),
    "flow_dinov2": partial(task, "flow", model="midway_dinov2_v3"),
    "segment": partial(task, "segment"),
    "track": partial(task, "track"),
    "propagate": propagate,
    "segment_motion": partial(task, "segment_motion", method="features"),  # subtraction hardly uses the device
    "dinov2": dinov2,
    "embed": partial(task, "embed"),
    "motion": partial(task, "motion"),
    "embed_clip": embed_clip,
}
