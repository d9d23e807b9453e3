"""PEFT adapters whose keys and patterns have the encoder's path in earlier releases."""

import copy

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file, save_file

from midway_hub import MidwayNetwork, migrate_adapter_config

OLD = "student.external.module."
OPTIONS = {
    "suffixes": lambda _: {"target_modules": ["blocks.1.attn.qkv"], "modules_to_save": ["blocks.1.norm1"]},
    "paths": lambda prefix: {
        "target_modules": rf"{prefix}blocks\.[12]\..*qkv",
        "modules_to_save": [f"{prefix}blocks.1.norm1"],
        "alpha_pattern": {f"{prefix}blocks.2.attn.qkv": 32},
    },
}


@pytest.mark.parametrize("selection", OPTIONS)
@pytest.mark.parametrize(
    ("name", "prefix"),
    [("timm:test_vit@untrained", "student.module."), pytest.param("dinov2_small", "student.", marks=pytest.mark.slow)],
)
@torch.no_grad()
def test_earlier_adapter_loads(name, prefix, selection, tmp_path):
    net = MidwayNetwork.from_pretrained(name)
    adapted = get_peft_model(copy.deepcopy(net), LoraConfig(**OPTIONS[selection](prefix)))
    for parameter in adapted.parameters():
        if parameter.requires_grad:
            parameter.add_(0.05 * torch.randn_like(parameter))
    adapted.save_pretrained(tmp_path / "new", save_embedding_layers=False)  # PEFT would look for the base on the Hub

    LoraConfig(**OPTIONS[selection](OLD)).save_pretrained(tmp_path)
    weights = load_file(tmp_path / "new/adapter_model.safetensors")
    save_file(
        {key.replace(prefix, OLD): value for key, value in weights.items()}, tmp_path / "adapter_model.safetensors"
    )

    config = migrate_adapter_config(tmp_path, net) if selection == "paths" else None
    images = torch.randn(1, 3, net.patch_size, net.patch_size)
    loaded = PeftModel.from_pretrained(net, tmp_path, config=config)
    torch.testing.assert_close(loaded.encode(images).last, adapted.encode(images).last)
