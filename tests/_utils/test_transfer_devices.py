"""Copies of one GPU leave the other GPUs alone."""

from contextlib import contextmanager
from unittest.mock import MagicMock, patch

import pytest
import torch

from midway_hub._utils import transfer

SECOND_GPU = torch.device("cuda", 1)


@pytest.mark.parametrize("direction", ["to the device", "to the host"])
def test_streams_are_switched_on_their_own_device(direction):
    """Leaving `torch.cuda.stream` selects the device that was current on entry, which creates a context on it."""
    current, selected = [0], []

    @contextmanager
    def device(index):
        current.append(index.index if isinstance(index, torch.device) else index)
        yield
        current.pop()

    @contextmanager
    def stream(_):
        previous = current[-1]
        yield
        selected.append(previous)

    with (
        patch.multiple(torch.cuda, device=device, stream=stream, current_stream=MagicMock()),
        patch.object(transfer, "_copy_stream"),
        patch.object(torch, "empty"),
    ):
        if direction == "to the device":
            transfer.send_batch(MagicMock(is_cpu=True), SECOND_GPU)
        else:
            transfer.Download(MagicMock(is_cuda=True, device=SECOND_GPU))
    assert selected == [1]
