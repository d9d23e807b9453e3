"""Heads are saved, loaded and attached by themselves."""

import json

import pytest
import torch
from commands import run_cli
from safetensors.torch import load_file, save_file
from tiny_networks import make_tiny_net

from midway_hub import MidwayBackbone, MidwayConfig, MidwayImageProcessor, MidwayNetwork
from midway_hub.checkpoints.verify import describe_network
from midway_hub.hub import CorruptWeightsError
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.storage.heads.parts import IncompatibleHeadError
from midway_hub.models.storage.sharing.cards import write_model_card
from midway_hub.registry import HeadSource, get_entry

FAST = "midway_pico_fast"  # midway_pico's encoder and dynamics, with a pixel-only flow head
LINEAR = {"classes": ["a", "b"], "palette": [[0, 0, 0], [9, 9, 9]]}
SMALL_DPT = {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 8}
PIXELS = torch.rand(1, 3, 64, 96, generator=torch.Generator().manual_seed(0))


def load(name, **options):
    return MidwayNetwork.from_pretrained(name, **options)


@torch.no_grad()
def flow_of(net):
    frames = net.image_processor.normalisation(PIXELS)
    return net.flow(frames, frames.roll(2, -1)).flow


@torch.no_grad()
def logits_of(net):
    return net.segment(net.image_processor.normalisation(PIXELS)).logits


@pytest.fixture(scope="module")
def pico():
    return load("midway_pico")


@pytest.fixture(scope="module")
def heads(pico, tmp_path_factory):
    folder = tmp_path_factory.mktemp("heads")
    pico.save_head("flow", folder / "correlation")
    pico.save_head("segmentation", folder / "upernet")
    load(FAST).save_head("flow", folder / "pixels")
    return folder


@pytest.mark.whole
def test_saved_heads_give_what_they_gave_in_their_checkpoint(pico, heads):
    net = load(FAST, heads=[heads / "correlation", str(heads / "upernet")])
    torch.testing.assert_close(flow_of(net), flow_of(pico))
    torch.testing.assert_close(logits_of(net), logits_of(pico))
    assert net.config.id2label == pico.config.id2label
    assert not any(module.training for module in net.modules())
    assert all(key.startswith("flow_head.") for key in load_file(heads / "correlation" / "model.safetensors"))


@pytest.mark.whole
def test_a_whole_checkpoint_gives_all_its_heads_or_the_chosen_one(pico):
    torch.testing.assert_close(flow_of(load(FAST).attach_head("midway_pico")), flow_of(pico))
    net = load(FAST).attach_head("midway_pico", task="segmentation")
    torch.testing.assert_close(logits_of(net), logits_of(pico))
    torch.testing.assert_close(flow_of(net), flow_of(load(FAST)))


@pytest.mark.whole
@pytest.mark.parametrize("encoder", ["own", "external"])
def test_a_pixel_only_head_attaches_to_any_network(heads, encoder):
    net = make_tiny_net().eval() if encoder == "own" else load("timm:test_vit@untrained")
    torch.testing.assert_close(flow_of(net.attach_head(heads / "pixels")), flow_of(load(FAST)), atol=1e-3, rtol=0)


@pytest.mark.whole
def test_a_pixel_only_head_keeps_the_normalisation_that_it_was_trained_with(tmp_path):
    expected = flow_of(load(FAST))
    net = make_tiny_net().eval()
    net.image_processor = MidwayImageProcessor(image_mean=[0.1, 0.5, 0.9], image_std=[1.0, 0.5, 0.1])
    net.attach_head(FAST)
    net.save_pretrained(tmp_path / "whole")
    net.save_head("flow", tmp_path / "head")
    moved = [make_tiny_net().eval().attach_head(tmp_path / source) for source in ("whole", "head")]
    for each in (net, load(tmp_path / "whole"), *moved):
        torch.testing.assert_close(flow_of(each), expected, atol=1e-3, rtol=0)


@pytest.mark.whole
@pytest.mark.parametrize("head", ["correlation", "upernet"])
def test_a_head_that_reads_features_refuses_another_encoder(heads, head):
    net = load("midway_pico_synthetic")  # the same architecture
    before = net.config.to_dict(), dict(net.heads), net.load_report
    for source in (heads / head, "midway_pico"):
        with pytest.raises(IncompatibleHeadError, match=f"{source}.*another encoder"):
            net.attach_head(source)
    assert (net.config.to_dict(), net.heads, net.load_report) == before
    with pytest.raises(IncompatibleHeadError, match="another encoder"):
        load("timm:test_vit@untrained", heads=[heads / head])


def test_only_the_modules_that_a_head_reads_have_to_match(heads):
    net = load(FAST)
    net.dynamics.motion_tokens.data += 0.01
    with pytest.raises(IncompatibleHeadError, match="another dynamics"):
        net.attach_head("midway_pico")
    assert not net.has_segmentation_head
    assert net.attach_head(heads / "upernet").has_segmentation_head


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_an_encoder_is_recognised_in_any_precision(tmp_path, dtype):
    trained = make_tiny_net(segmentation_head=LINEAR)
    trained.save_head("segmentation", tmp_path)
    trained.remove_head("segmentation")
    net = trained.to(dtype).attach_head(tmp_path)
    assert {weight.dtype for weight in net.segmentation_head.parameters()} == {dtype}


@pytest.mark.whole
def test_heads_trained_on_the_frozen_teacher_fit_the_checkpoint_that_it_came_from(tmp_path):
    pretrained = make_tiny_net(target_network="ema").eval()
    pretrained.student.cls_token.data += 0.1
    shared = pretrained.with_shared_encoder("teacher")
    config = {**shared.config.to_dict(), "segmentation_head": LINEAR, "flow_head": SMALL_DPT}
    finetuned = MidwayNetwork(MidwayConfig.from_dict(config)).eval()
    finetuned.load_state_dict(shared.state_dict(), strict=False)
    finetuned.save_pretrained(tmp_path)

    torch.testing.assert_close(logits_of(pretrained.attach_head(tmp_path, task="segmentation")), logits_of(finetuned))
    with pytest.raises(IncompatibleHeadError, match=r"source encoder.*with_shared_encoder"):
        pretrained.attach_head(tmp_path, task="flow")
    torch.testing.assert_close(flow_of(shared.attach_head(tmp_path, task="flow")), flow_of(finetuned))


@pytest.mark.whole
def test_settings_override_the_configuration_and_count_in_provenance():
    plain = load("midway_pico", heads=[FAST])
    slower = load("midway_pico", heads=[HeadSource(FAST, settings={"updates": 3})])
    assert slower.config.flow_head["updates"] == 3
    assert not torch.allclose(flow_of(slower), flow_of(plain))
    assert plain.load_report.sha256["flow head"] == get_entry(FAST).sha256
    assert slower.load_report.sha256 != plain.load_report.sha256
    assert describe_network(slower)["heads"]["flow"]["settings"] == {"updates": 3}
    assert slower.attach_head(FAST).load_report.sha256 == plain.load_report.sha256


@pytest.mark.parametrize(
    ("source", "options", "message"),
    [
        (FAST, {"settings": {"hidden_dim": 8}}, r"{'hidden_dim': 8}"),
        (FAST, {"settings": {"iters": 8}}, "iters"),
        (FAST, {"settings": {"updates": 0}}, "updates.*got 0"),
        (FAST, {"settings": 3}, "settings.*got 3"),
        (FAST, {"task": "depth"}, "got 'depth'"),
        (FAST, {"task": "segmentation"}, "no segmentation head.*midway_dinov2_v3"),
        ("midway_pico_untrained", {}, "has no head"),
        ("midway_pico", {"settings": {"updates": 2}}, "task="),
        ("midway_pico", {"task": "segmentation", "settings": {"layers": [0, 0, 0, 0]}}, "which features"),
    ],
)
def test_what_cannot_be_attached_is_refused(pico, source, options, message):
    before = dict(pico.heads)
    with pytest.raises(ValueError, match=message):
        pico.attach_head(source, **options)
    assert pico.heads == before


def test_attaching_changes_neither_the_random_state_nor_a_shared_configuration():
    first = make_tiny_net()
    second = MidwayNetwork(first.config)
    state = torch.get_rng_state()
    first.attach_head(FAST)
    assert torch.equal(torch.get_rng_state(), state)
    assert second.config.flow_head is None


def test_a_damaged_head_is_refused(pico, tmp_path):
    pico.save_head("segmentation", tmp_path)
    config = json.loads((tmp_path / "config.json").read_text())
    # Copies, because Windows cannot replace a file that is mapped
    weights = {name: value.clone() for name, value in load_file(tmp_path / "model.safetensors").items()}
    key, _ = weights.popitem()
    save_file(weights, tmp_path / "model.safetensors")
    with pytest.raises(ValueError, match=key.removeprefix("segmentation_head.")):
        pico.attach_head(tmp_path)

    (tmp_path / "config.json").write_text(json.dumps({**config, "reads": {}}))
    with pytest.raises(IncompatibleHeadError, match="not recorded"):
        pico.attach_head(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps({**config, "head_normalisation": None}))
    with pytest.raises(CorruptWeightsError, match=r"config\.json"):
        pico.attach_head(tmp_path)


def test_saving_a_head_never_overwrites_a_checkpoint(tmp_path):
    net = load(FAST)
    net.save_pretrained(tmp_path)
    with pytest.raises(FileExistsError, match=r"config\.json"):
        net.save_head("flow", tmp_path)
    with pytest.raises(ValueError, match="'segmentation'; available heads: flow"):
        net.save_head("segmentation", tmp_path / "head")
    assert load(tmp_path).config.dynamics


def test_a_head_is_not_a_network_and_a_backbone_takes_none(heads):
    with pytest.raises(ValueError, match=r"heads=\['.*pixels'\]"):
        load(heads / "pixels")
    with pytest.raises(ValueError, match=r"MidwayBackbone.*heads"):
        MidwayBackbone.from_pretrained(FAST, heads=[FAST])


@pytest.mark.whole
def test_the_line_in_a_missing_head_error_works():
    net = load("midway_pico_untrained")
    with pytest.raises(MissingHeadError, match=r'net\.attach_head\("\w+"\).*--model \w+') as caught:
        flow_of(net)
    name = str(caught.value).split('attach_head("')[1].split('"')[0]
    assert flow_of(net.attach_head(name)).shape == (1, 2, 64, 96)


def test_info_and_the_card_say_what_a_saved_head_attaches_to(heads):
    assert "any network" in run_cli("info", heads / "pixels").stdout
    assert "reads" in json.loads(run_cli("info", heads / "pixels", "--json").stdout)["config"]
    assert "the encoder that it was trained on" in write_model_card(heads / "upernet").read_text()
