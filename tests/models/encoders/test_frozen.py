"""Somebody else's encoder under a network's dynamics: read as its own library reads it, named and not copied."""

import json
import re
import shutil

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import (
    Dinov2Config,
    Dinov2Model,
    Dinov2WithRegistersConfig,
    Dinov2WithRegistersModel,
    DINOv3ViTConfig,
    DINOv3ViTModel,
    SiglipVisionConfig,
    SiglipVisionModel,
    ViTConfig,
    ViTModel,
    VJEPA2Config,
    VJEPA2Model,
)

from midway_hub import MidwayBackbone, MidwayConfig, MidwayNetwork, open_video, sample_clip
from midway_hub.analysis.pca import cls_attention
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.checkpoints import push_folder
from midway_hub.checkpoints.verify import verify
from midway_hub.hub.errors import CorruptWeightsError, WeightsError
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.frozen import config_for_encoder
from midway_hub.models.encoders.libraries import load_external
from midway_hub.models.processing import IMAGENET
from midway_hub.models.storage.sharing.cards import write_model_card

SIZES = {"hidden_size": 48, "num_hidden_layers": 4, "num_attention_heads": 4, "intermediate_size": 96}
KINDS = {
    "dinov2": (Dinov2Model, Dinov2Config, {"patch_size": 14, "image_size": 70, "mlp_ratio": 2}),
    "registers": (
        Dinov2WithRegistersModel,
        Dinov2WithRegistersConfig,
        {"patch_size": 14, "image_size": 70, "mlp_ratio": 2, "num_register_tokens": 3},
    ),
    "vit": (ViTModel, ViTConfig, {"patch_size": 8, "image_size": 64}),
}
UNTRAINED = "timm:test_vit@untrained"


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """Small models of transformers, saved as people have them."""
    place = tmp_path_factory.mktemp("encoders")
    torch.manual_seed(0)
    for name, (model, config, options) in KINDS.items():
        model(config(**SIZES, **options)).save_pretrained(place / name)
        (place / name / "preprocessor_config.json").write_text(
            json.dumps({"image_processor_type": "BitImageProcessor", "image_mean": [0.5] * 3, "image_std": [0.25] * 3})
        )
    return place


def on(encoder, **keywords):
    """A small untrained network on an encoder."""
    found = load_external(encoder)
    small = {"motion_dim": 16, "midway_heads": 2, "midway_depth": 1, "predictor_depth": 2, "num_motion_tokens": 3}
    return MidwayNetwork(config_for_encoder(found, small | keywords, side=64), found).eval()


@pytest.fixture(scope="module")
def saved(folders, tmp_path_factory):
    place = tmp_path_factory.mktemp("saved")
    on(f"transformers:{folders / 'dinov2'}").save_pretrained(place)
    return place


@pytest.mark.parametrize("kind", KINDS)
def test_a_model_of_transformers_is_read_as_it_reads_itself(folders, kind):
    encoder = load_external(f"transformers:{folders / kind}")
    module, patch = KINDS[kind][0].from_pretrained(folders / kind).eval(), KINDS[kind][2]["patch_size"]
    images = torch.randn(2, 3, 3 * patch, 5 * patch)
    with torch.no_grad():
        options = {"interpolate_pos_encoding": True} if kind == "vit" else {}
        said = module(images, output_hidden_states=True, **options)
        first, last = encoder.tokens(images, (0, 3))
    registers = 3 if kind == "registers" else 0
    wanted, early = said.last_hidden_state, module.layernorm(said.hidden_states[1])
    for found, whole in ((last, wanted), (first, early)):
        assert found.shape == (2, 1 + 15, 48)
        torch.testing.assert_close(found, torch.cat([whole[:, :1], whole[:, 1 + registers :]], dim=1))
    assert encoder.config.image_mean == (0.5, 0.5, 0.5)


@pytest.mark.slow
def test_released_weights_are_read_and_find_what_has_moved():
    """DINOv2 as its authors released it, from the Hub or a cache; its own library says what is right."""
    try:
        encoder = load_external("transformers:facebook/dinov2-small")
    except OSError as missing:
        pytest.skip(f"no released weights here: {missing}")
    assert re.fullmatch("[0-9a-f]{40}", encoder.config.revision)
    with open_video(sample_clip()) as video:
        frame = torch.from_numpy(video.get_frames([220])).permute(0, 3, 1, 2)[..., :252, :308] / 255
    images = IMAGENET(torch.cat([frame[..., :280], frame[..., 28:]]))  # the second looks two patches further right
    with torch.no_grad():
        (tokens,) = encoder.tokens(images, (11,))
        wanted = Dinov2Model.from_pretrained("facebook/dinov2-small").eval()(images).last_hidden_state
    torch.testing.assert_close(tokens, wanted, atol=1e-3, rtol=1e-3)
    before, after = (torch.nn.functional.normalize(each[1:], dim=-1) for each in tokens)
    found = (after @ before.T).argmax(1).reshape(18, 20)[:, :18] % 20
    assert (found == torch.arange(2, 20)).float().mean() > 0.4  # by chance 0.05


def test_a_model_of_timms_is_read_as_it_reads_itself():
    encoder = load_external(UNTRAINED)
    images = torch.randn(1, 3, 32, 64)
    with torch.no_grad():
        torch.testing.assert_close(encoder.tokens(images, (5,))[0], encoder.module.forward_features(images))
    assert encoder.config.sha256 == load_external(UNTRAINED).config.sha256


def test_the_mean_of_the_patches_stands_in_for_a_missing_cls_token(monkeypatch):
    import timm

    create = timm.create_model
    monkeypatch.setattr(
        timm, "create_model", lambda name, **options: create(name, **options, class_token=False, global_pool="avg")
    )
    encoder = load_external(UNTRAINED)
    with torch.no_grad():
        (tokens,) = encoder.tokens(torch.randn(1, 3, 32, 48), (2,))
    assert tokens.shape == (1, 1 + 6, 64)
    torch.testing.assert_close(tokens[:, 0], tokens[:, 1:].mean(dim=1))


def test_an_encoder_of_ours_is_the_teacher():
    encoder, net = load_external("midway:midway_pico"), MidwayNetwork.from_pretrained("midway_pico")
    images = torch.randn(1, 3, 32, 48)
    with torch.no_grad():
        (tokens,) = encoder.tokens(images, (1,))
        wanted = net.encode(images, layers=[1], output_format="tokens").layers[0]
    torch.testing.assert_close(tokens, wanted)


def test_levels_are_shares_of_the_depth_or_numbers():
    assert MidwayConfig(levels=(0.75, 0.5, 0.25)).levels == [8, 5, 2]
    assert MidwayConfig(levels=(0.75, 0.5, 0.25), depth=24).levels == [17, 11, 5]
    assert on("midway:midway_pico").config.levels == [1, 0]
    with pytest.raises(ValueError, match="between 0 and 2"):
        on("midway:midway_pico", levels=[7, 1])
    with pytest.raises(ValueError, match=r"embed_dim.*96.*encoder midway:midway_pico.*64"):
        on("midway:midway_pico", embed_dim=96)


def test_a_saved_network_names_its_encoder_and_holds_none_of_it(saved, folders):
    keys = load_file(saved / "model.safetensors")
    assert {key.split(".")[0] for key in keys} == {"dynamics"}
    said = json.loads((saved / "config.json").read_text())["encoder"]
    assert (saved / said["source"].removeprefix("transformers:")).resolve() == (folders / "dinov2").resolve()
    assert len(said["sha256"]) == 64
    card = write_model_card(saved).read_text()
    assert said["sha256"] in card
    assert "under their own licence" in " ".join(card.split())


def test_card_hides_a_local_folder(saved, folders):
    card = write_model_card(saved).read_text()
    assert "PATH/dinov2" in card
    assert str(folders) not in card


def test_what_others_could_not_load_is_not_published(saved):
    with pytest.raises(ValueError, match=r"dinov2.*this machine"):
        push_folder(saved, "me/motion")


def test_a_loaded_network_does_all_that_others_do(saved, folders):
    assert ("encoder", True) in [(check.name, check.passed) for check in verify(saved)]
    net = MidwayNetwork.from_pretrained(saved)
    inputs = net.image_processor(clips=torch.rand(3, 3, 60, 90))["pixel_values"]
    assert inputs.shape == (1, 3, 3, 70, 98)
    assert net.image_processor.image_std == (0.25, 0.25, 0.25)
    module = Dinov2Model.from_pretrained(folders / "dinov2").eval()
    with torch.no_grad():
        output = net(inputs)
        torch.testing.assert_close(output.last_hidden_state[0], module(inputs[0]).last_hidden_state)
        motion = net.infer_motion(inputs[:, 1], inputs[:, 2])
        torch.testing.assert_close(motion.latents[0], output.motion.pair(1).latents[0])
        predicted = net.predict(inputs[:, 1], motion)
        torch.testing.assert_close(predicted[-1], motion.predicted[-1])
    assert perturbation_heatmaps(net, motion, [0, 9], draws=2).shape == (2, 5, 7)
    assert net.encode(inputs, layers=[0]).layers[0].shape == (1, 3, 48, 5, 7)


def test_the_encoder_goes_where_the_network_goes(saved):
    net = MidwayNetwork.from_pretrained(saved, dtype="bfloat16")
    assert {p.dtype for p in net.student.parameters()} == {torch.bfloat16}
    assert {p.dtype for p in net.double().student.parameters()} == {torch.float64}
    net.train()
    assert not net.student.module.training
    shared = net.with_shared_encoder()
    assert all(p.requires_grad for p in shared.dynamics.parameters())
    assert shared.encode(torch.randn(1, 3, 28, 28)).last.shape == (1, 48, 2, 2)


def test_another_encoder_in_its_place_is_refused(saved, folders, tmp_path):
    other = tmp_path / "dinov2"
    shutil.copytree(folders / "dinov2", other)
    weights = load_file(other / "model.safetensors")
    weights["layernorm.weight"][0] += 1e-3
    save_file(weights, other / "model.safetensors", metadata={"format": "pt"})
    network = tmp_path / "network"
    shutil.copytree(saved, network)
    config = json.loads((network / "config.json").read_text())
    config["encoder"]["source"] = f"transformers:{other}"
    (network / "config.json").write_text(json.dumps(config))
    with pytest.raises(CorruptWeightsError, match="differ from those that these dynamics were trained on"):
        MidwayNetwork.from_pretrained(network)
    shutil.rmtree(other)
    with pytest.raises(WeightsError, match=r"encoder transformers:.*dinov2 could not be loaded"):
        MidwayNetwork.from_pretrained(network)


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("timm:resnet18@untrained", r"\(ResNet\) returns feature maps"),
        ("timm:vit_smal@untrained", "cannot be loaded: Unknown model"),
        ("dinov2", r"timm:NAME.*transformers:ID.*midway:NAME.*got 'dinov2'"),
        ("keras:vit", "must be given as"),
        ("midway:midway_pic", "midway_pico"),
    ],
)
def test_what_is_no_encoder_is_a_sentence(name, said):
    with pytest.raises((ValueError, OSError), match=said) as caught:
        load_external(name)
    assert "\n" not in str(caught.value)


def test_names_may_carry_a_revision_and_folders_their_full_path(tmp_path, monkeypatch):
    of = FrozenEncoderConfig.of
    assert of("transformers:a/b@v1").revision == "v1"
    assert of("timm:hf-hub:a/b@v1").name == "hf-hub:a/b@v1"
    (tmp_path / "a@b").mkdir()
    assert of(f"transformers:{tmp_path}/a@b").revision is None
    monkeypatch.chdir(tmp_path)
    assert of("transformers:a@b").name == of("midway:./a@b").name == str(tmp_path / "a@b")
    assert of("timm:local-dir:a@b").name == f"local-dir:{tmp_path / 'a@b'}"


def test_what_needs_an_encoder_of_ours_says_so(saved):
    net = MidwayNetwork.from_pretrained(saved)
    with pytest.raises(ValueError, match="only for Midway encoders"):
        cls_attention(net, torch.randn(1, 3, 28, 28))
    with pytest.raises(ValueError, match="load the backbone with that library"):
        MidwayBackbone(net.config)


# An encoder of another library as a network of its own

SMALL = {"hidden_size": 48, "num_hidden_layers": 3, "num_attention_heads": 4, "patch_size": 16}


@pytest.mark.parametrize("kind", KINDS)
def test_an_encoder_of_another_library_is_a_network_without_dynamics(folders, kind):
    net = MidwayNetwork.from_pretrained(f"transformers:{folders / kind}", dtype="bfloat16")
    assert (net.load_report.source, net.dtype) == (f"encoder transformers:{folders / kind}", torch.bfloat16)
    patch = net.patch_size
    assert net.image_processor.image_std == (0.25, 0.25, 0.25)
    assert net.encode(torch.randn(2, 3, 2 * patch, 3 * patch), layers=[0]).layers[0].shape == (2, 48, 2, 3)
    with pytest.raises(ValueError, match="without dynamics"):
        net.infer_motion(*torch.randn(2, 1, 3, 2 * patch, 2 * patch))


def test_such_a_network_is_saved_by_name_and_loaded_again(tmp_path):
    net, images = MidwayNetwork.from_pretrained(UNTRAINED), torch.randn(1, 3, 32, 48)
    net.save_pretrained(tmp_path)
    assert load_file(tmp_path / "model.safetensors") == {}
    torch.testing.assert_close(MidwayNetwork.from_pretrained(tmp_path).encode(images).last, net.encode(images).last)
    with pytest.raises(ValueError, match="is an external encoder"):
        MidwayBackbone.from_pretrained(UNTRAINED)


def test_short_names_stand_for_what_their_publishers_have(monkeypatch):
    assert FrozenEncoderConfig.of("dinov2_small").source == "transformers:facebook/dinov2-small"
    assert FrozenEncoderConfig.of("dinov2_small@v1").revision == "v1"
    with pytest.raises(ValueError, match="Did you mean 'dinov2_small'"):
        MidwayNetwork.from_pretrained("dinov2_smal")


@pytest.mark.whole
def test_siglip_and_dinov3_are_read_patch_by_patch(tmp_path):
    torch.manual_seed(0)
    siglip = SiglipVisionModel(SiglipVisionConfig(**SMALL, image_size=64, intermediate_size=96))
    dinov3 = DINOv3ViTModel(DINOv3ViTConfig(**SMALL, image_size=64, intermediate_size=96, num_register_tokens=2))
    images = torch.randn(1, 3, 64, 64)
    for name, model, prefix in (("siglip", siglip.eval(), 0), ("dinov3", dinov3.eval(), 3)):
        model.save_pretrained(tmp_path / name)
        net = MidwayNetwork.from_pretrained(f"transformers:{tmp_path / name}")
        with torch.no_grad():
            wanted = model(images).last_hidden_state[:, prefix:]
            torch.testing.assert_close(net.encode(images, output_format="tokens").last[:, 1:], wanted)
        assert net.encode(torch.randn(1, 3, 32, 80)).last.shape == (1, 48, 2, 5)


def test_features_of_a_video_encoder_are_aligned_with_frames(tmp_path):
    sizes = {"crop_size": 64, "frames_per_clip": 4, "tubelet_size": 2, "mlp_ratio": 2, "pred_num_hidden_layers": 1}
    torch.manual_seed(0)
    model = VJEPA2Model(VJEPA2Config(**SMALL, **sizes, pred_hidden_size=24, pred_num_attention_heads=2)).eval()
    model.save_pretrained(tmp_path)
    net, clips = MidwayNetwork.from_pretrained(f"transformers:{tmp_path}"), torch.randn(2, 4, 3, 64, 64)
    with torch.no_grad():
        found = net.encode(clips, output_format="tokens").last
        spans = model.get_vision_features(clips).unflatten(1, (2, 16))
        still = model.get_vision_features(clips[:, :1])
    torch.testing.assert_close(found[:, :, 1:], spans.repeat_interleave(2, dim=1))
    torch.testing.assert_close(net.encode(clips[:, 0], output_format="tokens").last[:, 1:], still)
    assert net.encode(torch.randn(1, 5, 3, 32, 96)).last.shape == (1, 5, 48, 2, 6)
