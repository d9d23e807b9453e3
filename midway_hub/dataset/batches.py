"""Batches of items that differ in length."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate

FRAME_NUMBERS = ("frame_indices", "pairs")  # which are padded with -1, since 0 is a frame
SECONDS = ("timestamps", "pair_timestamps", "part")


def collate(items: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Join items into a batch, and pad them to the longest. Pass this to a `DataLoader` as `collate_fn`.

    Tensors are padded with zeros, also those that you have added to the items. Frame numbers are padded with -1. Times
    become float32, because trainers move whole batches to the device, and Apple's GPUs have no float64.

    Args:
        items: Items of a `FeatureDataset`, or results of its `extract` or of a `FeatureExtractor`.

    Returns:
        The items' keys with a leading batch axis, and `mask` (B, T), which is True for real rows. In a folder of
        `features`, the mask of the latents is `mask[:, 1:]`.

    Raises:
        ValueError: The items have no `timestamps`, or a `mask` of their own.
    """
    if "timestamps" not in items[0]:
        raise ValueError(
            f"collate needs the items' 'timestamps', got only {[*items[0]]}; with transformers' Trainer, set "
            "remove_unused_columns=False"
        )
    if "mask" in items[0]:
        raise ValueError("collate adds the key 'mask', which the items have already; give your own another name")
    batch = {key: _stack([item[key] for item in items], -1 if key in FRAME_NUMBERS else 0) for key in items[0]}
    batch |= {key: batch[key].float() for key in SECONDS if key in batch}
    lengths = torch.tensor([len(item["timestamps"]) for item in items], device="cpu")
    batch["mask"] = torch.arange(batch["timestamps"].shape[1], device="cpu") < lengths[:, None]
    return batch


def _stack(values: list[Any], padding: int) -> Any:
    if isinstance(values[0], torch.Tensor) and len({value.shape for value in values}) > 1:
        return pad_sequence(values, batch_first=True, padding_value=padding)
    return default_collate(values)
