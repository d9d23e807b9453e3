"""The examples of the motion probe: crops of a run's pairs of frames, with model-labelled optical flow."""

from collections.abc import Callable
from contextlib import suppress
from itertools import cycle, islice

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

from midway_hub.models.running.flow_baselines import DIS
from midway_hub.training.comparison.footage import data_settings, open_footage
from midway_hub.training.data.clip import ClipSource, SampleError, order_of
from midway_hub.training.evaluation.probes.labels import split_by_video
from midway_hub.training.evaluation.probes.motion import CropPair, MotionPairs
from midway_hub.training.report.record import RunRecord

TRAIN_PAIRS = 300
TEST_PAIRS = 100
MIN_PAIRS = 8  # different ones, of each of the two kinds
PAIRS_PER_VISIT = 4  # to one video
CROPS_PER_PAIR = 3
CROP_SHARE = 0.6  # side of a crop, as a share of the frame's short side
MAX_SHORT_SIDE = 256  # pixels; larger frames are reduced
MIN_MOTION = 1 / 64  # of a crop's side, by which one of its quarters must move for the crop to count as moving
MIN_MOVING_SHARE = 0.1  # of the crops

FramePairs = dict[tuple[str, tuple[int, ...]], tuple[np.ndarray, np.ndarray]]
"""Two frames (H, W, 3) uint8, by the name of their video and their numbers."""


def label_pairs(record: RunRecord, progress: Callable[[str, int, int], None]) -> MotionPairs:
    """Sample pairs of a pretraining run's frames, and label them with OpenCV's DIS flow.

    The test pairs are held-out frames. If the run has none, they come from other videos than the training pairs.

    Raises:
        OSError: The frames cannot be read.
        ValueError: There are too few of them, or they hardly move.
    """
    data = data_settings(record)
    if data.source in ("webdataset", "huggingface") or isinstance(data.path, str):
        raise ValueError("it streams its data")
    footage = open_footage(record)

    # Frames
    generator = np.random.default_rng(0)
    if footage.held_out is not None:
        train_frames = _sample_pairs(footage.training, TRAIN_PAIRS, generator, progress, "reading training pairs")
        test_frames = _sample_pairs(footage.held_out, TEST_PAIRS, generator, progress, "reading held-out pairs")
        origin = "held-out ones"
    else:
        frames = _sample_pairs(footage.training, TRAIN_PAIRS + TEST_PAIRS, generator, progress, "reading pairs")
        keys = sorted(frames)
        *parts, rule = split_by_video([video for video, _ in keys])
        train_frames, test_frames = ({keys[index]: frames[keys[index]] for index in part} for part in parts)
        origin = f"others, split {rule}"
    if min(len(train_frames), len(test_frames)) < MIN_PAIRS:
        raise ValueError(
            f"it gives {len(train_frames)} pairs of frames to fit the probe to and {len(test_frames)} to score it on, "
            f"and each needs {MIN_PAIRS}"
        )

    # Crops and their flow
    train, test = (_crop_pairs(frames, generator) for frames in (train_frames, test_frames))
    moving_share = min(np.mean([crop.motion >= MIN_MOTION for crop in crops]) for crops in (train, test))
    if moving_share < MIN_MOVING_SHARE:
        raise ValueError(
            f"its footage hardly moves; {moving_share:.0%} of the crops do, and {MIN_MOVING_SHARE:.0%} are needed"
        )
    description = (
        f"flow of {record.directory}'s footage, model-labelled by OpenCV's DIS: fitted to {len(train_frames)} training "
        f"pairs, and scored on {len(test_frames)} {origin}"
    )
    return MotionPairs(train=train, test=test, description=description)


def _sample_pairs(
    source: ClipSource,
    count: int,
    generator: np.random.Generator,
    progress: Callable[[str, int, int], None],
    step: str,
) -> FramePairs:
    """Draw `count` pairs, and return the different ones."""
    pairs = {}
    visits = count // PAIRS_PER_VISIT
    for visit, index in enumerate(islice(cycle(order_of(source, generator).tolist()), visits)):
        with suppress(SampleError):
            for clip in source.clips(index, PAIRS_PER_VISIT, generator):
                pairs[clip.name, clip.frames] = (_reduce(clip.first), _reduce(clip.second))
        progress(step, visit + 1, visits)
    return pairs


def _reduce(frame: np.ndarray) -> np.ndarray:
    height, width = frame.shape[:2]
    scale = MAX_SHORT_SIDE / min(height, width)
    if scale >= 1:
        return frame
    return np.array(Image.fromarray(frame).resize((round(scale * width), round(scale * height)), reducing_gap=2))


def _crop_pairs(pairs: FramePairs, generator: np.random.Generator) -> list[CropPair]:
    """Cut random squares out of each pair. Half of the pairs are reversed, so that the usual motion is no clue."""
    estimate_flow = DIS()
    crops = []
    for pair in pairs.values():
        source, target = pair if generator.random() < 0.5 else pair[::-1]
        flow = torch.from_numpy(estimate_flow(source, target))
        side = max(2, round(CROP_SHARE * min(source.shape[:2])))
        for _ in range(CROPS_PER_PAIR):
            top, left = (generator.integers(length - side + 1) for length in source.shape[:2])
            rows = slice(top, top + side)
            columns = slice(left, left + side)
            quarters = F.adaptive_avg_pool2d(flow[:, rows, columns], 2).numpy() / side
            crops.append(CropPair(source=source[rows, columns], target=target[rows, columns], flow=quarters))
    return crops
