"""Training an external encoder, in every way that users do, and saving the result."""

import copy
import pickle
import warnings

import pytest
import timm
import torch
from processes import Python, torchrun_environments
from torch import nn
from torch.testing import assert_close
from transformers import AutoModel, AutoModelForSemanticSegmentation

from midway_hub import MidwayNetwork
from midway_hub.hub.cards import generated_card
from midway_hub.models.pixel_flow import PixelFlow
from midway_hub.tracking.flow_tracking import flow_network

DEFAULT = "midway_dinov2_v2"
IMAGES = torch.randn(2, 3, 28, 42, generator=torch.Generator().manual_seed(0))

pytestmark = pytest.mark.filterwarnings("ignore:Training the encoder")


@pytest.fixture(scope="module")
def published():
    return MidwayNetwork.from_pretrained(DEFAULT)


@pytest.fixture
def net(published):
    return copy.deepcopy(published)


@pytest.fixture
def small():
    """An encoder that stays its library's model."""
    return MidwayNetwork.from_pretrained("timm:test_vit@untrained")


def train(net, images=IMAGES):
    optimizer = torch.optim.Adam(net.parameters(), lr=1e-4)
    for _ in range(2):
        optimizer.zero_grad()
        net(images).last_hidden_state[..., 0].mean().backward()
        optimizer.step()


def assert_saved(folder, tuned, published):
    """The folder has the encoder of `tuned`, which has changed, and credits its publisher."""
    features = MidwayNetwork.from_pretrained(folder).encode(IMAGES).last
    assert_close(features, tuned.eval().encode(IMAGES).last, atol=1e-3, rtol=1e-3)
    assert not torch.allclose(features, published.encode(IMAGES).last, atol=1e-2)
    assert "Oquab" in generated_card(folder)
    assert "not included" not in generated_card(folder)


@pytest.mark.whole
@torch.no_grad()
def test_imported_encoders_match_their_libraries(published):
    dinov2 = AutoModel.from_pretrained("facebook/dinov2-small")
    assert_close(published.forward_features(IMAGES), dinov2(IMAGES).last_hidden_state, atol=1e-3, rtol=1e-3)
    images = torch.randn(1, 3, 48, 256)
    dino = timm.create_model("vit_small_patch16_224.dino", pretrained=True, dynamic_img_size=True).eval()
    tokens = MidwayNetwork.from_pretrained("midway_dino_s16").forward_features(images)
    assert_close(tokens, dino.forward_features(images), atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("call", [MidwayNetwork.requires_grad_, MidwayNetwork.with_shared_encoder])
def test_staying_frozen_warns(small, call):
    with pytest.warns(UserWarning, match="unfreeze_encoder") as caught:
        assert not any(parameter.requires_grad for parameter in call(small).parameters())
    assert caught[0].filename == __file__
    with warnings.catch_warnings(action="error"):
        assert all(parameter.requires_grad for parameter in call(small.unfreeze_encoder()).parameters())


@pytest.mark.parametrize("blocks", [0, -1, 7, 1.5, True])
def test_invalid_blocks(small, blocks):
    with pytest.raises(ValueError, match=str(blocks)):
        small.unfreeze_encoder(blocks)
    assert not small.state_dict()


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_precision_is_no_change(small, dtype):
    assert not small.to(dtype).state_dict()
    assert not small.float().state_dict()


def test_any_change_is_stored(small):
    other = copy.deepcopy(small)
    weight = small.student.loaded().module.patch_embed.proj.weight
    weight.data = weight.data.flip(1)  # the same values in another order
    other.load_state_dict(small.state_dict())
    assert_close(list(other.parameters()), list(small.parameters()), atol=0, rtol=0)
    with pytest.raises(RuntimeError, match="patch_embed"):
        small.load_state_dict({})


def test_other_libraries_finetune(small, tmp_path):
    images = torch.randn(1, 3, 32, 32)
    before = small.encode(images, layers=[-2])
    train(small.unfreeze_encoder(1), images)
    small.requires_grad_(False).save_pretrained(tmp_path)
    loaded = MidwayNetwork.from_pretrained(tmp_path)
    assert_close(loaded.encode(images).last, small.encode(images).last)
    assert not torch.allclose(loaded.encode(images).last, before.last)
    assert loaded.state_dict().keys() == small.state_dict().keys()
    assert loaded.load_report.unexpected == ()


def test_initialising_keeps_the_encoder(small):
    small.post_init()
    assert not small.state_dict()


def test_earlier_pickle(small):
    images = torch.randn(1, 3, 32, 32)
    expected = small.encode(images).last
    external = small.student._modules.pop("external")
    del external._published, vars(small.load_report)["name"]
    small.student._held = [external]

    loaded = pickle.loads(pickle.dumps(small))
    assert_close(loaded.encode(images).last, expected)
    assert dict(loaded.named_parameters())
    assert (loaded.state_dict(), loaded.load_report.name) == ({}, "timm:test_vit@untrained")


@pytest.mark.whole
def test_unfreezing_names_stale_heads(net, published):
    with pytest.warns(UserWarning, match="flow, segmentation"):
        net.unfreeze_encoder()
    assert (net.config.encoder, published.config.encoder["source"]) == (None, net.config.encoder_source)

    train(net)
    frozen = copy.deepcopy(published)
    frozen.load_state_dict(net.state_dict())
    assert_close(frozen.encode(IMAGES).last, net.encode(IMAGES).last, atol=1e-4, rtol=1e-4)


@pytest.mark.whole
def test_unfreezing_each_parameter(net, published, tmp_path):
    nn.Sequential(net).requires_grad_(True)
    train(net)
    net.save_pretrained(tmp_path)
    assert_saved(tmp_path, net, published)


@pytest.mark.whole
def test_trainer(published, tmp_path):
    from transformers import Trainer, TrainingArguments

    model = AutoModelForSemanticSegmentation.from_pretrained(DEFAULT).unfreeze_encoder(2)
    examples = [{"pixel_values": image, "labels": (image[0] > 0).long()} for image in IMAGES]
    arguments = TrainingArguments(tmp_path, max_steps=3, use_cpu=True, report_to="none", gradient_checkpointing=True)
    Trainer(model, arguments, train_dataset=examples).train()
    assert_saved(tmp_path / "checkpoint-3", model, published)


@pytest.mark.whole
def test_lora(net, published, tmp_path):
    from peft import LoraConfig, PeftModel, get_peft_model

    adapted = get_peft_model(net, LoraConfig(target_modules=["qkv"]))
    train(adapted)
    adapted.save_pretrained(tmp_path / "adapter")
    restored = PeftModel.from_pretrained(copy.deepcopy(published), tmp_path / "adapter")
    restored.merge_and_unload().save_pretrained(tmp_path / "merged")
    assert_saved(tmp_path / "merged", adapted, published)


DDP = f"""
import torch
from midway_hub import MidwayNetwork

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
net = MidwayNetwork.from_pretrained("{DEFAULT}").requires_grad_(False).unfreeze_encoder(2)
wrapped = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.Adam(net.parameters(), lr=1e-4)
torch.manual_seed(rank)
for _ in range(3):
    optimizer.zero_grad()
    wrapped(torch.randn(1, 3, 28, 28)).last_hidden_state[..., 0].mean().backward()
    optimizer.step()
torch.distributed.destroy_process_group()
net.save_pretrained(str(rank))
"""


@pytest.mark.whole
def test_ddp(published, tmp_path):
    for process in [Python("-c", DDP, env=env, cwd=tmp_path) for env in torchrun_environments(2)]:
        process.wait()
        assert process.poll() == 0, process.stderr
    assert_saved(tmp_path / "0", MidwayNetwork.from_pretrained(tmp_path / "1"), published)


@pytest.mark.whole
def test_tracker_keeps_a_finetuned_flow_head(net):
    assert isinstance(flow_network(net, None), PixelFlow)
    next(net.flow_head.parameters()).data += 1e-3
    assert flow_network(net, None) is net
