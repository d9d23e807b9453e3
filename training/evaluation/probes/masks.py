"""A quick score of correspondence: the first mask of a video, carried to later frames by nearest features."""

from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F

from midway_hub.media.labels import IGNORE
from midway_hub.training.evaluation.labelled_videos import LabelledSequence, folder_sequences
from midway_hub.training.evaluation.probes.labels import evenly_spaced
from midway_hub.training.evaluation.probes.recognition import (
    class_shares,
    patch_features,
    resize_by_area,
    upsampled_argmax,
)
from midway_hub.training.evaluation.propagation_scores import region_similarity

GRID = (16, 28)  # rows and columns of patches
FRAMES = (0, 8, 16, 24)  # the first is the source, which each of the others is matched with
NEIGHBOURS = 5
TEMPERATURE = 0.1  # of their votes
MAX_VIDEOS = 30


class MaskProbe:
    """The mean overlap J of the carried masks with the true ones, in percent.

    Args:
        root: Videos and their masks, in the layout of DAVIS.

    Raises:
        FileNotFoundError: The folder has another layout.
        ValueError: No video can be scored.
    """

    def __init__(self, root: Path) -> None:
        self.videos = evenly_spaced([*filter(_is_scorable, folder_sequences(root).sequences)], MAX_VIDEOS)
        if not self.videos:
            raise ValueError(
                f"no video in {root} has masks of an object in frame 0 and in one of the frames {FRAMES[1:]}; give "
                "--masks a folder such as DAVIS"
            )

    def __call__(self, network: Any) -> float:
        """Score an encoder in eval mode."""
        return 100 * fmean(_mean_overlap(network, video) for video in self.videos)


def _read_masks(video: LabelledSequence) -> dict[int, np.ndarray]:
    return {frame: video.label_map(frame) for frame in FRAMES if frame < len(video) and video.labels[frame].is_file()}


def _objects(mask: np.ndarray) -> set[int]:
    return set(np.flatnonzero(np.bincount(mask.ravel())).tolist()) - {0, IGNORE}


def _is_scorable(video: LabelledSequence) -> bool:
    objects = {frame: _objects(mask) for frame, mask in _read_masks(video).items()}
    first = objects.pop(0, set())
    return any(first & later for later in objects.values())


def _mean_overlap(network: Any, video: LabelledSequence) -> float:
    masks = _read_masks(video)
    size = [network.config.patch_size * side for side in GRID]
    features = torch.stack([patch_features(network, resize_by_area(video.frame(frame), *size)) for frame in masks])
    source, *targets = F.normalize(features - features.mean(dim=(0, 1, 2)), dim=3).flatten(1, 2)

    first = masks.pop(0)
    objects = _objects(first)
    shares = class_shares(torch.tensor(first)[None], max(objects) + 1, GRID).flatten(0, 2)

    overlaps = []
    for target, truth in zip(targets, masks.values(), strict=True):
        similarity, nearest = (target @ source.T).topk(NEIGHBOURS)
        votes = ((similarity / TEMPERATURE).softmax(dim=1)[..., None] * shares[nearest]).sum(dim=1)
        prediction = upsampled_argmax(votes.unflatten(0, GRID), *truth.shape)
        for label in objects & _objects(truth):
            overlaps.append(region_similarity((prediction == label) & (truth != IGNORE), truth == label))
    return fmean(overlaps)
