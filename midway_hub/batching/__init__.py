"""Batches of frames: the one step between a stream of frames and a device, for every task.

    decode ahead -> a batch of uint8 frames -> one copy to the device -> the task -> one result per frame

A task is a chain of lazy stages. `Batcher.map` runs a stage on batches of frames, and `Batcher.map_pairs` on batches of
pairs. `Batcher.map_clips` feeds the frames of many clips to such a chain, so that batches span them.
"""

from midway_hub.batching.batcher import Batcher, check_batch
from midway_hub.batching.clips import Marked, mark_first
from midway_hub.batching.pairs import CONSECUTIVE, Pairing
from midway_hub.batching.rows import Row, gather
from midway_hub.batching.transfer import HostRows, upload

__all__ = [
    "CONSECUTIVE",
    "Batcher",
    "HostRows",
    "Marked",
    "Pairing",
    "Row",
    "check_batch",
    "gather",
    "mark_first",
    "upload",
]
