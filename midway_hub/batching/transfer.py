"""Copying batches to a device and back."""

from collections import deque
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.threads import map_in_threads
from midway_hub._utils.transfer import Download, send_batch, to_device
from midway_hub.media.arrays import pixels_from_array
from midway_hub.media.clip import Pixels

MIN_THREADED_BYTES = 2**25  # of a batch, from which copying it takes far longer than starting threads


def upload(frames: Sequence[Pixels], device: torch.device) -> Tensor:
    """Stack frames of one size on a device, without waiting for it.

    Returns:
        (n, 3, H, W), uint8 if all frames are, and otherwise float32 in [0, 1].
    """
    if all(isinstance(frame, np.ndarray) and frame.dtype == np.uint8 for frame in frames):
        shape = (len(frames), *frames[0].shape)
        batch = torch.empty(shape, dtype=torch.uint8, device="cpu", pin_memory=device.type == "cuda")
        rows = batch.numpy()
        if device.type == "cpu" or rows.nbytes < MIN_THREADED_BYTES:
            np.stack(frames, out=rows)
        else:  # one thread copies fewer large frames per second than a GPU encodes
            deque(map_in_threads(lambda row: np.copyto(rows[row], frames[row]), range(len(frames))), maxlen=0)
        return send_batch(batch, device).movedim(-1, 1)
    tensors = [frame if isinstance(frame, Tensor) else pixels_from_array(frame, "frame") for frame in frames]
    if len({tensor.device for tensor in tensors}) > 1:
        tensors = [to_device(tensor, device) for tensor in tensors]
    return to_device(torch.stack(tensors), device)


class HostRows:
    """The rows of a batch on their way to the host. Reading one waits for them, and keeping it does not keep others."""

    def __init__(self, batch: Tensor) -> None:
        self._download = Download(batch.contiguous())
        self._length = len(batch)
        self._is_shared = batch.is_cuda or len(batch) > 1  # pinned memory is scarce

    def __getitem__(self, index: int) -> np.ndarray:
        row = self._download.wait().numpy()[index]
        return row.copy() if self._is_shared else row

    def __iter__(self) -> Iterator[np.ndarray]:
        return map(self.__getitem__, range(self._length))
