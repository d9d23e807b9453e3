"""Saving never deletes weights that the model did not load."""

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from tiny_networks import make_minimal_net
from transformers import AutoModel, AutoModelForSemanticSegmentation, AutoModelForVideoClassification

from midway_hub import MidwayBackbone, MidwayNetwork

HEAD = {"classes": ("a", "b"), "palette": ((1, 1, 1), (2, 2, 2))}


@pytest.fixture
def folder(tmp_path):
    make_minimal_net(segmentation_head=HEAD).save_pretrained(tmp_path / "net")
    return tmp_path / "net"


def assert_refused(net, folder, part, **options):
    before = {path: path.read_bytes() for path in folder.iterdir()}
    with pytest.raises(FileExistsError, match=part):
        net.save_pretrained(folder, **options)
    assert {path: path.read_bytes() for path in folder.iterdir()} == before


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("options", [{}, {"variant": "fp16"}])
@pytest.mark.parametrize("loader", [AutoModel, AutoModelForSemanticSegmentation, MidwayBackbone])
def test_classifier_is_kept(loader, options, folder):
    AutoModelForVideoClassification.from_pretrained(folder).save_pretrained(folder, max_shard_size="20KB")
    assert_refused(loader.from_pretrained(folder), folder, "classifier", **options)


def test_adapters_classifier_is_kept(folder, tmp_path):
    model = AutoModelForVideoClassification.from_pretrained(folder)
    model.remove_head("segmentation")
    model.add_adapter(LoraConfig(r=2, target_modules=["qkv"], modules_to_save=["classifier"]))
    model.save_pretrained(tmp_path / "adapter")
    assert_refused(MidwayNetwork.from_pretrained(tmp_path / "adapter"), tmp_path / "adapter", "classifier")


def test_backbone_keeps_the_dynamics(folder):
    assert_refused(MidwayBackbone.from_pretrained(folder), folder, "dynamics")


def test_skipped_weights_are_kept(folder):
    assert_refused(MidwayNetwork.from_pretrained(folder, dynamics=False, strict=False), folder, "dynamics")


def test_saved_head_is_kept(folder, minimal_net, tmp_path):
    MidwayNetwork.from_pretrained(folder).save_head("segmentation", tmp_path / "head")
    assert_refused(minimal_net, tmp_path / "head", "segmentation_head")


def test_removed_head_goes(folder):
    net = MidwayNetwork.from_pretrained(folder)
    net.remove_head("segmentation")
    net.save_pretrained(folder)
    assert not MidwayNetwork.from_pretrained(folder).heads


def test_damaged_weights_are_replaced(folder, minimal_net):
    (folder / "model.safetensors").write_bytes(b"damaged")
    minimal_net.save_pretrained(folder)
    assert not MidwayNetwork.from_pretrained(folder).heads


def test_own_tensors_are_saved_again(folder):
    net = type("Subclass", (MidwayNetwork,), {}).from_pretrained(folder)
    net.logit_scale = torch.nn.Parameter(torch.ones(1))
    net.register_buffer("prototypes", torch.zeros(3))
    net.save_pretrained(folder)
    net.logit_scale.data += 1
    net.save_pretrained(folder)
    assert load_file(folder / "model.safetensors")["logit_scale"].item() == 2
    assert_refused(MidwayNetwork.from_pretrained(folder, strict=False), folder, "logit_scale")


@pytest.mark.whole
@pytest.mark.parametrize("options", [{}, {"variant": "fp16"}])
def test_merged_model_stays_out_of_its_adapter(options, folder, tmp_path):
    model = get_peft_model(MidwayNetwork.from_pretrained(folder), LoraConfig(r=2, target_modules=["qkv"]))
    model.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)
    assert_refused(model.merge_and_unload(), tmp_path / "adapter", "adapter_config.json", **options)


def test_adapter_is_saved_beside_its_base(folder):
    net = MidwayNetwork.from_pretrained(folder)
    net.add_adapter(LoraConfig(r=2, target_modules=["qkv"], init_lora_weights=False))
    net.save_pretrained(folder)
    MidwayNetwork.from_pretrained(folder).save_pretrained(folder)
    images = torch.randn(1, 3, 32, 32)
    torch.testing.assert_close(MidwayNetwork.from_pretrained(folder).encode(images).last, net.encode(images).last)
