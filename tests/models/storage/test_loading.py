"""Keywords of the loaders take effect or are refused by name, and what is saved loads."""

import re
import shutil

import pytest
import torch
from doc_pages import PAGES
from gpu_machines import imitate_gpus
from locations import ROOT
from safetensors.torch import load_file, save_file
from torch import nn
from transformers import AutoImageProcessor, AutoModel, Dinov2Config, Dinov2Model

from midway_hub import MidwayBackbone, MidwayConfig, MidwayNetwork
from midway_hub.models.heads.staleness import stale_heads

PIXELS = torch.linspace(-1, 1, 3 * 32 * 32).view(1, 3, 32, 32)


def hub_load(**keywords):
    return torch.hub.load(str(ROOT), "midway_pico", source="local", **keywords)


@pytest.mark.whole
@pytest.mark.parametrize("keyword", ["do_normalize", "crop_size", "do_resize", "image_means"])
def test_processor_refuses_unknown_keywords(keyword, tmp_path):
    MidwayNetwork.from_pretrained("midway_pico").save_pretrained(tmp_path)
    for name in ("midway_pico", tmp_path):
        assert AutoImageProcessor.from_pretrained(name, fit="crop", size=32, local_files_only=True).size == (32, 32)
        with pytest.raises(TypeError, match=keyword):
            AutoImageProcessor.from_pretrained(name, **{keyword: False})


def test_pretrained_is_not_a_folder():
    with pytest.raises(TypeError, match="mine"):
        hub_load(pretrained="mine")


@pytest.mark.parametrize("keyword", ["weights", "heads", "num_classes"])
def test_untrained_refuses_unknown_keywords(keyword):
    with pytest.raises(TypeError, match=keyword):
        hub_load(pretrained=False, **{keyword: "mine"})


def test_untrained_keywords_take_effect():
    net = hub_load(pretrained=False, dtype=torch.bfloat16, device="cpu", num_labels=3)
    assert {parameter.dtype for parameter in net.parameters()} == {torch.bfloat16}
    assert len(net.segmentation_head.config.classes) == 3
    with pytest.raises(ValueError, match="cuda:99"):
        hub_load(pretrained=False, device="cuda:99")


def test_encoder_refuses_unknown_keywords():
    with pytest.raises(TypeError, match="num_classes"):
        MidwayNetwork.from_pretrained("dinov2_small", num_classes=5)


def test_empty_heads_are_refused():
    with pytest.raises(ValueError, match=r"heads=\[\]"):
        MidwayNetwork.from_pretrained("midway_pico", heads=[])


@pytest.mark.whole
@pytest.mark.parametrize(("name", "bias"), [("midway_pico", True), ("midway_dino_s16", False)])
def test_saved_classifier_loads(name, bias, tmp_path):
    net = MidwayNetwork.from_pretrained(name)
    net.encoder().head = nn.Linear(net.num_features, 5, bias=bias)
    net.save_pretrained(tmp_path)
    loaded = MidwayNetwork.from_pretrained(tmp_path)
    for each in (loaded, loaded.with_shared_encoder()):
        torch.testing.assert_close(each.encoder()(PIXELS), net.encoder()(PIXELS))


def test_key_mapping_renames_a_classifier(tmp_path):
    net = MidwayNetwork.from_pretrained("midway_pico").with_shared_encoder()
    net.encoder().head = nn.Linear(net.num_features, 5)
    net.save_pretrained(tmp_path)
    file = tmp_path / "model.safetensors"
    save_file({key.replace("student.", "backbone."): each.clone() for key, each in load_file(file).items()}, file)
    loaded = MidwayNetwork.from_pretrained(tmp_path, key_mapping={"^backbone": "student"})
    torch.testing.assert_close(loaded.encoder()(PIXELS), net.encoder()(PIXELS))


def test_key_mapping_renames_a_finetuned_encoder(tmp_path):
    config = Dinov2Config(hidden_size=12, num_hidden_layers=1, num_attention_heads=3, image_size=32, patch_size=16)
    Dinov2Model(config).save_pretrained(tmp_path / "encoder")
    net = MidwayNetwork.from_pretrained(f"transformers:{tmp_path / 'encoder'}")
    for parameter in net.parameters():
        parameter.data += 0.1
    net.save_pretrained(tmp_path / "net")
    file = tmp_path / "net/model.safetensors"
    save_file({key.replace("student.", "backbone."): each.clone() for key, each in load_file(file).items()}, file)
    loaded = MidwayNetwork.from_pretrained(tmp_path / "net", key_mapping={"^backbone": "student"})
    torch.testing.assert_close(loaded.state_dict(), net.state_dict())


def test_own_config_keeps_what_was_frozen(tiny_net, tmp_path):
    tiny_net.dynamics.requires_grad_(False)
    tiny_net.save_pretrained(tmp_path)
    loaded = MidwayNetwork.from_pretrained(tmp_path, config=tiny_net.config)
    assert not any(parameter.requires_grad for parameter in loaded.dynamics.parameters())


def test_backbone_ignores_a_pair_decoder(tiny_net, tmp_path):
    tiny_net.save_pretrained(tmp_path / "plain")
    decoder = {"dim": 24, "depth": 1}
    MidwayNetwork.from_pretrained(tmp_path / "plain", pair_decoder=decoder, strict=False).save_pretrained(tmp_path)
    assert MidwayBackbone.from_pretrained(tmp_path).config.pair_decoder == decoder | {"heads": 6}


def test_levels_are_read_as_by_the_constructor():
    config = MidwayConfig.from_pretrained("midway_pico")
    for levels in tuple(config.levels), [(level + 1) / config.depth for level in config.levels]:
        assert MidwayNetwork.from_pretrained("midway_pico", levels=levels).config.levels == config.levels


def test_subclass_may_build_another_network_first(tiny_net, tmp_path):
    class Distilled(MidwayNetwork):
        def __init__(self, config):
            other = MidwayNetwork(MidwayConfig(embed_dim=12, depth=1, num_heads=3, dynamics=False))
            super().__init__(config)
            self.other_width = other.num_features

    tiny_net.save_pretrained(tmp_path)
    torch.testing.assert_close(Distilled.from_pretrained(tmp_path).state_dict(), tiny_net.state_dict())


@pytest.mark.parametrize("dtype", ["float32", "best"])
def test_device_map_of_the_cpu_opens_no_gpu(monkeypatch, dtype):
    imitate_gpus(monkeypatch, "A100", context_error="CUDA error: out of memory")
    assert MidwayNetwork.from_pretrained("midway_pico", device_map="cpu", dtype=dtype).device.type == "cpu"


def test_setting_a_head_again_accepts_it():
    net = MidwayNetwork.from_pretrained("midway_pico").with_shared_encoder()
    for parameter in net.encoder().parameters():
        parameter.data += 0.01
    assert "segmentation" in stale_heads(net)
    net.set_head(net.segmentation_head)
    assert "segmentation" not in stale_heads(net)


def test_wrong_argument_is_named():
    with pytest.raises(ValueError, match="arguments out_indices"):
        MidwayNetwork.from_pretrained("midway_pico", out_indices=[99])


def test_unloadable_classifier_is_not_saved(tiny_net, tmp_path):
    tiny_net.encoder().head = nn.Sequential(nn.Linear(tiny_net.num_features, 5))
    with pytest.raises(ValueError, match="Sequential"):
        tiny_net.save_pretrained(tmp_path)
    assert not list(tmp_path.iterdir())


def test_local_encoder_moves_with_its_network(tmp_path):
    project = tmp_path / "private"
    config = Dinov2Config(hidden_size=12, num_hidden_layers=1, num_attention_heads=3, image_size=32, patch_size=16)
    Dinov2Model(config).save_pretrained(project / "encoder")
    net = MidwayNetwork.from_pretrained(f"transformers:{project / 'encoder'}")
    net.save_pretrained(project / "net")
    assert not any("private" in file.read_text(encoding="utf-8") for file in (project / "net").glob("*.json"))

    folder = project.rename(tmp_path / "moved") / "net"
    file = shutil.copy(folder / "model.safetensors", folder / "best.safetensors")
    for loaded in (AutoModel.from_pretrained(folder), *map(MidwayNetwork.from_pretrained, (folder, file))):
        torch.testing.assert_close(loaded.encode(PIXELS).last, net.encode(PIXELS).last)


def test_intermediate_layers_as_documented():
    net = MidwayNetwork.from_pretrained("midway_pico")
    (normalised,) = net.get_intermediate_layers(PIXELS, n=1)
    (raw,) = net.encoder().get_intermediate_layers(PIXELS, n=1)
    torch.testing.assert_close(net.encoder().norm(raw), normalised)
    torch.testing.assert_close(net.encoder().get_intermediate_layers(PIXELS, n=1, norm=True)[0], normalised)
    torch.testing.assert_close(net.forward_features(PIXELS)[:, 1:], normalised)


def test_documented_hub_calls_need_no_terminal():
    text = "\n".join(page.read_text(encoding="utf-8") for page in [*PAGES, ROOT / "hubconf.py"])
    calls = re.findall(r"torch\.hub\.load\([^)]+\)", text)
    assert calls
    assert [call for call in calls if "trust_repo=True" not in call and 'source="local"' not in call] == []
