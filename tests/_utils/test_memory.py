"""Which errors count as a failed allocation."""

import pytest
import torch

from midway_hub._utils.memory import TooLargeError, explain_out_of_memory, is_out_of_memory
from midway_hub.media.video import VideoError
from midway_hub.training.data.packs.layout import PackError
from midway_hub.training.engine.resources import NotEnoughMemoryError


def test_failed_allocations():
    with pytest.raises(RuntimeError) as raised:
        torch.empty(2**60, dtype=torch.uint8)
    errors = [raised.value, torch.OutOfMemoryError("CUDA out of memory"), MemoryError()]
    errors += [torch.AcceleratorError("CUDA error: out of memory"), RuntimeError("CUBLAS_STATUS_ALLOC_FAILED")]
    assert all(map(is_out_of_memory, errors))


@pytest.mark.parametrize("kind", [NotEnoughMemoryError, PackError, TooLargeError, VideoError])
def test_own_errors_keep_their_message(kind):
    assert not is_out_of_memory(kind("out of memory.mp4 ran out of memory; do this"))


def test_quoted_failure_keeps_its_message():
    error = RuntimeError("CUDA out of memory; the frames so far were saved")
    error.__cause__ = torch.OutOfMemoryError("CUDA out of memory")
    assert not is_out_of_memory(error)


def test_advice_depends_on_the_memory_that_ran_out():
    usage = "GPU 1 has a total capacity of 79.15 GiB of which 6.25 MiB is free"
    error = torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate 20.00 MiB. {usage}. Process 7 has 78 GiB.")
    assert usage in explain_out_of_memory(error)
    for gpu_error in (error, RuntimeError("cuDNN error: CUDNN_STATUS_ALLOC_FAILED")):
        assert "--device" in explain_out_of_memory(gpu_error)
    assert "GPU" not in explain_out_of_memory(MemoryError())
