"""Threads that build and load networks leave torch and transformers as they were."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from hub_client import small_network
from huggingface_hub.utils import are_progress_bars_disabled
from huggingface_hub.utils.tqdm import progress_bar_states
from transformers import AutoModel, PreTrainedModel
from transformers.utils import logging as hf_logging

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


@pytest.mark.parametrize("hub_bars", [True, False])
def test_progress_bar_settings_survive_loading(minimal_net, tmp_path, monkeypatch, capsys, hub_bars):
    monkeypatch.setattr(hf_logging, "_tqdm_active", True)
    monkeypatch.setitem(progress_bar_states, "_global", hub_bars)
    disabled = are_progress_bars_disabled()  # an environment variable can overrule the setting

    minimal_net.save_pretrained(tmp_path)
    MidwayNetwork.from_pretrained(tmp_path)
    assert "%|" not in capsys.readouterr().err
    assert are_progress_bars_disabled() == disabled

    list(hf_logging.tqdm(range(2)))
    assert "%|" in capsys.readouterr().err
