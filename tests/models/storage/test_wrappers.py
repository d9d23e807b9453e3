"""Saving a network whose parts are wrapped: it loads with the same values, or the last checkpoint stays."""

import pytest
import torch
from peft import LoraConfig, get_peft_model
from tiny_networks import WARPING, make_minimal_net
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.utils import parametrizations, prune
from torch.testing import assert_close

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.conv import ConvConfig, ConvNetwork
from midway_hub.models.storage.identity import network_identity

HEAD = {"classes": ("a", "b"), "palette": ((1, 1, 1), (2, 2, 2))}
PIXELS = torch.randn(1, 3, 32, 32, generator=torch.Generator().manual_seed(0))
LORA = {"r": 2, "target_modules": ["qkv"], "init_lora_weights": False}


def wrap(net, name, wrapper=lambda module: torch.compile(module, backend="eager")):
    net.set_submodule(name, wrapper(net.get_submodule(name)))


def contents(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir()}


@pytest.mark.parametrize("with_state", [False, True])
@pytest.mark.parametrize("name", ["teacher.blocks.0", "student", "dynamics", "segmentation_head"])
def test_compiled_part_loads(name, with_state, tmp_path):
    net = make_minimal_net(segmentation_head=HEAD)
    expected, identity = net.state_dict(), network_identity(net)
    wrap(net, name)
    wrapper, random_state = net.get_submodule(name), torch.get_rng_state()

    net.save_pretrained(tmp_path, state_dict=net.state_dict() if with_state else None)
    assert net.get_submodule(name) is wrapper
    assert torch.equal(torch.get_rng_state(), random_state)
    assert network_identity(net) == identity
    assert_close(MidwayNetwork.from_pretrained(tmp_path).state_dict(), expected, rtol=0, atol=0)


@pytest.mark.parametrize("wrapper", [torch.compile, checkpoint_wrapper])
def test_frozen_weight_of_wrapped_block_stays_frozen(wrapper, tmp_path):
    net = make_minimal_net()
    net.student.blocks[0].norm1.weight.requires_grad_(False)
    wrap(net, "student.blocks.0", wrapper)
    net.save_pretrained(tmp_path)
    norm = MidwayNetwork.from_pretrained(tmp_path).student.blocks[0].norm1
    assert (norm.weight.requires_grad, norm.bias.requires_grad) == (False, True)


@pytest.mark.parametrize("is_trained", [False, True])
def test_compiled_block_of_external_encoder(is_trained, tmp_path):
    net = MidwayNetwork(MidwayConfig(**WARPING))
    net.student.module.encoder.blocks[0].norm1.bias.data += is_trained
    expected = net.state_dict()
    wrap(net, "student.module.encoder.blocks.0")
    net.save_pretrained(tmp_path)
    assert (b"student." in (tmp_path / "model.safetensors").read_bytes()) == is_trained
    assert_close(MidwayNetwork.from_pretrained(tmp_path).state_dict(), expected, rtol=0, atol=0)


def test_compiled_head_attaches_to_the_plain_network(tmp_path):
    net = make_minimal_net(segmentation_head=HEAD)
    net.save_pretrained(tmp_path / "net")
    expected = net.segment(PIXELS).logits
    wrap(net, "teacher.blocks.0")
    wrap(net, "segmentation_head")
    net.save_head("segmentation", tmp_path / "head")
    loaded = MidwayNetwork.from_pretrained(tmp_path / "net", heads=[tmp_path / "head"])
    assert_close(loaded.segment(PIXELS).logits, expected)


@pytest.mark.parametrize("way", ["get_peft_model", "add_adapter"])
def test_adapter_in_compiled_block_loads(way, tmp_path):
    make_minimal_net().save_pretrained(tmp_path / "base")
    net = MidwayNetwork.from_pretrained(tmp_path / "base")
    model = get_peft_model(net, LoraConfig(**LORA)) if way == "get_peft_model" else net.add_adapter(LoraConfig(**LORA))
    expected = net.encode(PIXELS).last
    wrap(net, "teacher.blocks.0")
    (model or net).save_pretrained(tmp_path / "adapter")
    assert_close(MidwayNetwork.from_pretrained(tmp_path / "adapter").encode(PIXELS).last, expected)


UNLOADABLE = {
    "DataParallel": nn.DataParallel,
    "Sequential": nn.Sequential,
    "weight_norm": parametrizations.weight_norm,
    "pruned": lambda layer: prune.l1_unstructured(layer, "weight", 0.5),
    "removed": lambda layer: nn.Identity(),
    "narrower": lambda layer: nn.Linear(layer.in_features, 1),
}


@pytest.mark.parametrize("layer", ["student.blocks.0.attn.qkv", "dynamics.motion_proj"])
def test_added_weights_leave_the_checkpoint(layer, tmp_path):
    net = make_minimal_net()
    net.save_pretrained(tmp_path)
    before = contents(tmp_path)
    net.get_submodule(layer).low_rank = nn.Linear(2, 2)
    with pytest.raises(ValueError, match=rf"{layer}\.low_rank\.weight"):
        net.save_pretrained(tmp_path)
    assert contents(tmp_path) == before


@pytest.mark.parametrize("change", UNLOADABLE)
@pytest.mark.parametrize("encoder", ["student", "student.module.encoder"])
def test_other_wrappers_leave_the_checkpoint(encoder, change, tmp_path):
    net = make_minimal_net() if encoder == "student" else MidwayNetwork(MidwayConfig(**WARPING))
    net.save_pretrained(tmp_path)
    before = contents(tmp_path)
    wrap(net, f"{encoder}.blocks.0.mlp.fc1", UNLOADABLE[change])
    with pytest.raises(ValueError, match=r"blocks\.0\.mlp\.fc1\.weight"):
        net.save_pretrained(tmp_path)
    assert contents(tmp_path) == before


def test_given_state_of_wrapped_part_is_refused(tmp_path):
    net = make_minimal_net()
    wrap(net, "dynamics", nn.DataParallel)
    with pytest.raises(ValueError, match=r"dynamics\."):
        net.save_pretrained(tmp_path, state_dict=net.state_dict())


def test_wrapped_head_leaves_the_saved_head(tmp_path):
    net = make_minimal_net(segmentation_head=HEAD)
    net.save_head("segmentation", tmp_path)
    before = contents(tmp_path)
    name = next(name for name, layer in net.segmentation_head.named_modules() if isinstance(layer, nn.Conv2d))
    wrap(net.segmentation_head, name, nn.Sequential)
    with pytest.raises(ValueError, match=f"{name}.weight"):
        net.save_head("segmentation", tmp_path)
    assert contents(tmp_path) == before


OTHER_STATES = {
    "of a wrapper": lambda net: nn.DataParallel(net).state_dict(),
    "of a model around it": lambda net: nn.ModuleDict({"backbone": net}).state_dict(),
    "of a part": lambda net: net.student.state_dict(prefix="student."),
    "with a further key": lambda net: {**net.state_dict(), "step": torch.zeros(1)},
    "empty": lambda net: {},
}


@pytest.mark.parametrize("state", OTHER_STATES)
@pytest.mark.parametrize("is_published", [False, True])
def test_other_state_leaves_the_checkpoint(is_published, state, tmp_path):
    net = MidwayNetwork(MidwayConfig(**WARPING)) if is_published else make_minimal_net()
    net.save_pretrained(tmp_path)
    before = contents(tmp_path)
    with pytest.raises(ValueError, match="step" if state == "with a further key" else r"(student|dynamics|teacher)\."):
        net.save_pretrained(tmp_path, state_dict=OTHER_STATES[state](net))
    assert contents(tmp_path) == before


@pytest.mark.parametrize("kind", ["subclass", "adapter", "encoder alone", "convolutional"])
def test_wrapped_state_of_other_models_is_refused(kind, tmp_path):
    if kind == "subclass":
        net = type("Subclass", (MidwayNetwork,), {})(make_minimal_net().config)
    elif kind == "adapter":
        net = make_minimal_net()
        net.add_adapter(LoraConfig(**LORA))
    elif kind == "encoder alone":
        net = MidwayNetwork.from_pretrained("timm:test_vit@untrained")
    else:
        net = ConvNetwork(ConvConfig(timm="test_resnet"))
    net.save_pretrained(tmp_path, state_dict=net.state_dict())
    before = contents(tmp_path)
    with pytest.raises(ValueError, match=r"(student|body)\."):
        net.save_pretrained(tmp_path, state_dict=nn.DataParallel(net).state_dict())
    assert contents(tmp_path) == before


@pytest.mark.parametrize("probe", [nn.Linear(2, 2), nn.Parameter(torch.zeros(2))], ids=["layer", "parameter"])
def test_added_probe_leaves_the_checkpoint(probe, tmp_path):
    net = make_minimal_net()
    net.save_pretrained(tmp_path)
    before = contents(tmp_path)
    net.probe = probe
    with pytest.raises(ValueError, match="probe"):
        net.save_pretrained(tmp_path)
    assert contents(tmp_path) == before


def test_other_processes_need_no_state(tmp_path):
    make_minimal_net().save_pretrained(tmp_path, is_main_process=False, state_dict={})
    assert contents(tmp_path) == {}
