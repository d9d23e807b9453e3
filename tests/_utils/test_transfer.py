"""Copies that overlap a GPU's work. `test_simulated_gpu.py` checks their order."""

import pytest
import torch

from midway_hub._utils.transfer import Download, send_batch


def test_cpu_needs_no_copy():
    values = torch.arange(3)
    assert send_batch(values, torch.device("cpu")) is values
    assert Download(values).wait() is values


@pytest.mark.gpu
def test_copies_stay_right_behind_a_busy_gpu():
    device, busy = torch.device("cuda"), torch.ones(4096, 4096, device="cuda")
    downloads = []
    for number in range(20):
        batch = send_batch(torch.full((2**22,), number).pin_memory(), device)
        busy @ busy
        downloads.append(Download(torch.stack(batch.aminmax())))
    assert [download.wait().tolist() for download in downloads] == [[number] * 2 for number in range(20)]
