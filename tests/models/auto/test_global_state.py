"""Threads that build and load networks leave torch and transformers as they were."""

import sys
from concurrent.futures import ThreadPoolExecutor

import torch
from hub_client import small_network
from transformers import AutoModel, PreTrainedModel

from midway_hub import MidwayNetwork


def global_state():
    return torch.linspace, torch.nn.init.normal_, PreTrainedModel.tie_weights, torch.get_default_dtype()


def test_threads_restore_global_state(tmp_path):
    net = small_network()
    net.save_pretrained(tmp_path)
    jobs = [
        lambda: MidwayNetwork.from_pretrained(tmp_path),
        lambda: MidwayNetwork.from_pretrained(tmp_path, dtype="float64"),
        lambda: AutoModel.from_config(net.config),
        small_network,
    ]
    before = global_state()
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-4)
    try:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda job: job(), jobs * 3))
    finally:
        sys.setswitchinterval(interval)
    assert global_state() == before
