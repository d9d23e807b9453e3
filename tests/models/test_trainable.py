"""Training an external encoder, in every way that users do, and saving the result."""

import copy
import warnings
from unittest.mock import patch

import pytest
import timm
import torch
from processes import Python, torchrun_environments
from safetensors.torch import load_file
from torch import nn
from torch.testing import assert_close
from transformers import AutoModel, AutoModelForSemanticSegmentation

import hubconf
import midway_hub as mh
from midway_hub import MidwayNetwork
from midway_hub.models.encoders.published import PublishedWeights
from midway_hub.models.running.pixel_flow import PixelFlow
from midway_hub.models.storage.sharing.cards import generated_card
from midway_hub.models.storage.states import stored_form
from midway_hub.models.storage.weight_checks import WeightsMismatchError
from midway_hub.tracking.points.flow_tracker import flow_network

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


def test_staying_frozen_warns(small):
    with pytest.warns(UserWarning, match="unfreeze_encoder") as caught:
        assert not any(parameter.requires_grad for parameter in small.with_shared_encoder().parameters())
    assert caught[0].filename == __file__
    with warnings.catch_warnings(action="error"):
        for net in (copy.deepcopy(small).unfreeze_encoder(), small.requires_grad_()):
            assert all(parameter.requires_grad for parameter in net.with_shared_encoder().parameters())


@pytest.mark.filterwarnings("ignore:The encoder")
def test_subclass_that_takes_only_a_config(monkeypatch):
    class Classifier(MidwayNetwork):
        def __init__(self, config):
            super().__init__(config)
            self.classifier = nn.Linear(config.embed_dim, 2)

    monkeypatch.delattr("midway_hub.models.encoders.frozen.load_published")  # the encoder at hand is used
    net = Classifier.from_pretrained("timm:test_vit@untrained")
    shared = net.with_shared_encoder()
    assert type(shared) is Classifier
    assert shared.student is not net.student
    assert_close(shared.state_dict(), net.state_dict(), rtol=0, atol=0)


@pytest.mark.whole
@pytest.mark.parametrize("name", ["midway_pico", "midway_dinov2_v3"])
def test_subclass_loads_its_own_layers(name, tmp_path):
    class Classifier(MidwayNetwork):
        def __init__(self, config):
            super().__init__(config)
            self.classifier = nn.Linear(config.embed_dim, 2)

    net = Classifier.from_pretrained(name)
    assert net.load_report.missing == ("classifier.bias", "classifier.weight")
    net.save_pretrained(tmp_path)
    assert "stored_weights" not in (tmp_path / "config.json").read_text(encoding="utf-8")
    assert_close(Classifier.from_pretrained(tmp_path).state_dict(), net.state_dict(), rtol=0, atol=0)


def test_published_encoder_refuses_partial_patches(net):
    images = torch.zeros(1, 3, 28, 45)
    with pytest.raises(ValueError, match="45"):
        net.encoder()(images)
    assert net.unfreeze_encoder().encoder()(images).shape == (1, 384)  # it then crops, as timm's models do
    net.student.norm.bias.data += 1
    assert net.requires_grad_(False).encoder()(images).shape == (1, 384)


@pytest.mark.filterwarnings("ignore:The state dict has no encoder")
@pytest.mark.parametrize("change", [0, 1])
def test_restoring_an_encoder_checksums_it_once(small, change):
    expected = copy.deepcopy(small.student.state_dict())
    small.student.norm.bias.data += change
    with patch.object(PublishedWeights, "matches", autospec=True, side_effect=PublishedWeights.matches) as matches:
        small.student.load_state_dict({})
    assert matches.call_count == 1
    assert_close(small.student.state_dict(), expected, rtol=0, atol=0)


@pytest.mark.parametrize("blocks", [0, -1, 7, 1.5, True])
def test_invalid_blocks(small, blocks):
    with pytest.raises(ValueError, match=str(blocks)):
        small.unfreeze_encoder(blocks)
    assert not any(parameter.requires_grad for parameter in small.parameters())


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_precision_is_no_change(small, dtype):
    assert not stored_form(small.to(dtype))[1]
    assert not stored_form(small.float())[1]


def test_any_change_is_stored(small):
    weight = small.student.module.patch_embed.proj.weight.data.view(-1)
    weight[[1, 2]] = weight[[2, 1]]  # the same values in another order
    assert len(stored_form(small)[1]) == len(small.state_dict())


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
    assert small.student.has_published_weights()


def test_forward_pass_changes_no_attribute(small):
    small.requires_grad_(True)
    before = [dict(vars(module)) for module in (small, small.student, small.config)]
    with warnings.catch_warnings(action="error"):
        small(torch.randn(1, 3, 32, 32))
    assert [vars(module) for module in (small, small.student, small.config)] == before


def test_encoder_trains_only_while_unfrozen(small):
    assert not small.train().student.training
    assert small.requires_grad_(True).train().student.training
    assert not small.requires_grad_(False).train().student.training


SLOW = pytest.mark.slow
README_CHECKPOINTS = [
    "midway_dinov2_v3",
    "midway_pico_flow_v3",
    *(pytest.param(name, marks=SLOW) for name in ("midway_dino_s16", "midway_vits", "midway_vitb", "midway_vits_wt")),
]


@pytest.mark.whole
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", README_CHECKPOINTS)
def test_checkpoint_is_an_ordinary_module(name, tmp_path):
    is_authors = name.startswith("midway_vit")  # these get random weights
    net = getattr(hubconf, name)(pretrained=not is_authors).eval()
    for flag in (True, False, True):
        assert net.requires_grad_(flag) is net
        assert {parameter.requires_grad for parameter in net.parameters()} == {flag}

    images = torch.randn(1, 3, net.patch_size, 2 * net.patch_size)
    before = net.encode(images).last.detach()
    net(images).last_hidden_state[..., 0].mean().backward()
    torch.optim.SGD(net.parameters(), lr=1e-2).step()
    after = net.encode(images).last.detach()
    assert not torch.allclose(after, before, atol=1e-3)
    net.save_pretrained(tmp_path)
    loaded = MidwayNetwork.from_pretrained(tmp_path)
    assert_close(loaded.encode(images).last, after, atol=1e-4, rtol=1e-4)
    assert all(parameter.requires_grad for parameter in loaded.parameters())


@pytest.mark.whole
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", README_CHECKPOINTS)
def test_apply_reaches_every_parameter(name):
    def reset(module):
        for parameter in module.parameters(recurse=False):
            nn.init.zeros_(parameter)

    net = getattr(hubconf, name)(pretrained=not name.startswith("midway_vit"))
    assert net.apply(reset) is net
    assert not any(parameter.any() for parameter in net.parameters())


@pytest.mark.whole
def test_name_follows_the_weights():
    from peft import LoraConfig, get_peft_model

    def name(model):
        return mh.flow(*torch.zeros(2, 32, 32, 3, dtype=torch.uint8).numpy(), model=model).model

    net = MidwayNetwork.from_pretrained("midway_pico").unfreeze_encoder()
    assert name(net) == name(copy.deepcopy(net).double()) == "midway_pico"
    assert name(get_peft_model(copy.deepcopy(net), LoraConfig(target_modules=["qkv"])).eval()) != "midway_pico"
    net.set_head(MidwayNetwork.from_pretrained("midway_pico_fast").flow_head)
    assert name(net) == "midway_pico"
    train(net, torch.randn(1, 3, 32, 32))
    assert name(net) == "midway_pico (finetuned)"


@pytest.mark.whole
def test_two_loads_have_one_hash():
    from datasets.fingerprint import Hasher

    assert Hasher.hash(MidwayNetwork.from_pretrained("midway_pico")) == Hasher.hash(
        MidwayNetwork.from_pretrained("midway_pico")
    )


@pytest.mark.whole
def test_unfreezing_names_stale_heads(net, published):
    with pytest.warns(UserWarning, match="flow, segmentation"):
        net.unfreeze_encoder()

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
    adapted.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)  # PEFT would ask the Hub
    restored = PeftModel.from_pretrained(copy.deepcopy(published), tmp_path / "adapter")
    restored.merge_and_unload().save_pretrained(tmp_path / "merged")
    assert_saved(tmp_path / "merged", adapted, published)


@pytest.mark.whole
def test_lora_trains_and_saves_a_new_head(tmp_path):
    from peft import LoraConfig, get_peft_model

    model = AutoModelForSemanticSegmentation.from_pretrained(mh.registry.DEFAULT_CHECKPOINT, id2label={0: "a", 1: "b"})
    adapted = get_peft_model(model, LoraConfig(target_modules=["qkv"], modules_to_save=["segmentation_head"]))
    labels = torch.ones(len(IMAGES), *IMAGES.shape[2:], dtype=torch.long)
    optimizer = torch.optim.Adam(adapted.parameters(), lr=1e-2)
    for _ in range(5):
        optimizer.zero_grad()
        adapted(pixel_values=IMAGES, labels=labels).loss.backward()
        optimizer.step()

    adapted.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)  # PEFT would ask the Hub
    with pytest.raises(WeightsMismatchError, match="id2label"):
        MidwayNetwork.from_pretrained(tmp_path / "adapter")
    restored = AutoModelForSemanticSegmentation.from_pretrained(tmp_path / "adapter", id2label={0: "a", 1: "b"})
    assert restored.segment(IMAGES).labels.eq(1).all()
    adapted.merge_and_unload().save_pretrained(tmp_path / "merged")
    assert MidwayNetwork.from_pretrained(tmp_path / "merged").segment(IMAGES).labels.eq(1).all()


DDP = f"""
import torch
from midway_hub.models.storage.weight_checks import WeightsMismatchError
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


FSDP = f"""
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from midway_hub.models.storage.weight_checks import WeightsMismatchError
from midway_hub import MidwayNetwork

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
mesh = init_device_mesh("cpu", (2,))
batches = torch.randn(2, 1, 3, 28, 28, generator=torch.Generator().manual_seed(rank))


def build():
    net = MidwayNetwork.from_pretrained("{DEFAULT}").requires_grad_(False).unfreeze_encoder(2)
    for module in (*net.encoder().blocks, net):
        fully_shard(module, mesh=mesh)
    return net, torch.optim.Adam([each for each in net.parameters() if each.requires_grad], lr=1e-4)


def step(net, optimizer, images):
    net(images).last_hidden_state[..., 0].mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def training_state(net, optimizer):
    return dict(zip(["model", "optimizer"], get_state_dict(net, optimizer)))


def save(net, folder):
    state = get_model_state_dict(net, options=StateDictOptions(full_state_dict=True))
    net.save_pretrained(folder, is_main_process=rank == 0, state_dict=state)


net, optimizer = build()
save(net, "unchanged")
step(net, optimizer, batches[0])
dcp.save(training_state(net, optimizer), checkpoint_id="checkpoint")
step(net, optimizer, batches[1])
save(net, "uninterrupted")

net, optimizer = build()
state = training_state(net, optimizer)
dcp.load(state, checkpoint_id="checkpoint")
set_state_dict(net, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
step(net, optimizer, batches[1])
save(net, "resumed")
torch.distributed.destroy_process_group()
"""


@pytest.mark.slow
def test_fsdp_saves_and_resumes(published, tmp_path):
    for process in [Python("-c", FSDP, env=env, cwd=tmp_path) for env in torchrun_environments(2)]:
        process.wait()
        assert process.poll() == 0, process.stderr
    weights = {name: load_file(tmp_path / name / "model.safetensors") for name in ("resumed", "uninterrupted")}
    assert_close(*weights.values(), atol=0, rtol=0)
    assert_saved(tmp_path / "resumed", MidwayNetwork.from_pretrained(tmp_path / "uninterrupted"), published)
    assert load_file(tmp_path / "unchanged/model.safetensors").keys() == stored_form(published)[1].keys()


@pytest.mark.slow
def test_lightning_backbone_finetuning(net, published, tmp_path):
    import pytorch_lightning as lightning
    from pytorch_lightning.callbacks import BackboneFinetuning, ModelCheckpoint

    class Classifier(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.backbone = net.encoder()
            self.head = nn.Linear(net.num_features, 2)

        def training_step(self, batch):
            return nn.functional.cross_entropy(self.head(self.backbone(batch[0])), batch[1])

        test_step = training_step

        def configure_optimizers(self):
            return torch.optim.Adam(self.head.parameters(), lr=1e-3)

    batches = torch.utils.data.DataLoader([(IMAGES[0], 0), (IMAGES[1], 1)], batch_size=2)
    callbacks = [BackboneFinetuning(1), ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1, save_weights_only=True)]
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=2, callbacks=callbacks, **quiet)
    model = Classifier()
    trainer.fit(model, batches)
    net.save_pretrained(tmp_path / "tuned")
    assert_saved(tmp_path / "tuned", net, published)

    trainer.test(model, batches, ckpt_path=tmp_path / "epoch=0.ckpt")  # when only the head had been trained
    assert net.encoder().has_published_weights()


@pytest.mark.whole
def test_tracker_keeps_a_finetuned_flow_head(net):
    assert isinstance(flow_network(net, None), PixelFlow)
    next(net.flow_head.parameters()).data += 1e-3
    assert flow_network(net, None) is net
