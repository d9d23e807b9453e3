"""`forward` takes the arguments that transformers' models take."""

import pytest
import torch
import transformers
from tiny_networks import make_tiny_net
from torch.testing import assert_close

from midway_hub import MidwayBackbone, MidwayNetwork
from midway_hub.models.auto.segmentation import MidwayForSemanticSegmentation

IMAGES = torch.randn(2, 3, 32, 48, generator=torch.Generator().manual_seed(0))
PATCHES = torch.randn(1, 3, 56, 70, generator=torch.Generator().manual_seed(0))  # of DINOv2


@pytest.fixture(scope="module")
def net():
    return make_tiny_net(segmentation_head={"classes": ("a", "b"), "palette": ((1, 2, 3), (4, 5, 6)), "layers": [1]})


@pytest.mark.parametrize("frames", [IMAGES, IMAGES[None]], ids=["images", "clip"])
def test_hidden_states(net, frames):
    output = net(frames, output_hidden_states=True)
    expected = net.encode(frames, layers=range(4), output_format="tokens").layers
    torch.testing.assert_close(tuple(map(net.encoder().norm, output.hidden_states[1:])), expected)
    assert net(frames).hidden_states is None


@pytest.mark.parametrize("kind", [None, MidwayBackbone, MidwayForSemanticSegmentation])
def test_tuple_by_argument_or_config(net, kind, monkeypatch):
    model = net if kind is None else kind(net.config).eval()
    expected = model(IMAGES, return_dict=True, output_hidden_states=True, output_attentions=False).to_tuple()
    assert len(expected[-1]) == 5
    assert type(model(IMAGES, return_dict=False)) is tuple

    monkeypatch.setattr(model.config, "return_dict", False)
    monkeypatch.setattr(model.config, "output_hidden_states", True)
    torch.testing.assert_close(model(IMAGES), expected)


@pytest.mark.parametrize("changes", [{}, {"positions": "rope"}, {"num_registers": 2}, {"attn_implementation": "eager"}])
@pytest.mark.parametrize("frames", [IMAGES, IMAGES[None]], ids=["images", "clip"])
def test_attention_maps_change_no_output(frames, changes):
    net = make_tiny_net(**changes)
    output = net(frames, output_attentions=True)
    length = 7 + changes.get("num_registers", 0)
    assert [each.shape for each in output.attentions] == [(*frames.shape[:-3], 4, length, length)] * 4
    assert_close(output.attentions[0].sum(-1), torch.ones_like(output.attentions[0][..., 0]))
    assert_close(output.last_hidden_state, net(frames).last_hidden_state)
    assert net(frames).attentions is None


def test_segmenter_traces_its_only_pass(net):
    model = MidwayForSemanticSegmentation(net.config).eval()
    passes = []
    model.get_input_embeddings().register_forward_hook(lambda *_: passes.append(1))
    output = model(IMAGES, output_hidden_states=True, output_attentions=True)
    assert (len(passes), len(output.hidden_states), len(output.attentions)) == (1, 5, 4)
    assert_close(output.logits, model(IMAGES).logits)


@pytest.fixture(scope="module")
def dinov2():
    return transformers.AutoModel.from_pretrained("facebook/dinov2-small", attn_implementation="eager")


@pytest.mark.whole
@torch.no_grad()
@pytest.mark.parametrize("name", ["midway_dinov2_v3", "dinov2_small"])
def test_values_are_those_of_dinov2(dinov2, name):
    options = {"pixel_values": PATCHES, "output_hidden_states": True, "output_attentions": True}
    output, expected = MidwayNetwork.from_pretrained(name)(**options), dinov2(**options)
    for field in ("hidden_states", "attentions", "last_hidden_state", "pooler_output"):
        assert_close(output[field], expected[field], atol=2e-3, rtol=1e-3)


@pytest.mark.whole
@pytest.mark.parametrize("name", ["midway_dinov2_v3", "dinov2_small"])
def test_eager_attention_reaches_a_downloaded_encoder(name):
    net = MidwayNetwork.from_pretrained(name, attn_implementation="eager")
    assert not any(block.attn.fused_attn for block in net.encoder().blocks)


def test_attention_of_an_external_encoder_switches(tmp_path):
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "patch_size": 16, "image_size": 32}
    transformers.Dinov2Model(transformers.Dinov2Config(**sizes)).save_pretrained(tmp_path)
    net = MidwayNetwork.from_pretrained(f"transformers:{tmp_path}", attn_implementation="eager")
    assert net.encoder().module.config._attn_implementation == "eager"
    for implementation in ("sdpa", "eager"):
        net.set_attn_implementation(implementation)
        assert net.encoder().module.config._attn_implementation == implementation


@torch.no_grad()
def test_external_encoder_gives_its_own_states(tmp_path):
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "patch_size": 16, "image_size": 32}
    model = transformers.Dinov2Model(transformers.Dinov2Config(**sizes, attn_implementation="eager")).eval()
    model.save_pretrained(tmp_path)
    options = {"pixel_values": IMAGES, "output_hidden_states": True, "output_attentions": True}
    output, expected = MidwayNetwork.from_pretrained(f"transformers:{tmp_path}")(**options), model(**options)
    assert_close((output.hidden_states, output.attentions), (expected.hidden_states, expected.attentions))


@pytest.mark.whole
@torch.no_grad()
@pytest.mark.parametrize("options", [{}, {"apply_layernorm": False, "reshape_hidden_states": False}])
def test_backbone_equals_that_of_dinov2(options):
    options = {**options, "out_features": ["stem", "stage3", "stage12"]}
    output = MidwayBackbone.from_pretrained("midway_dinov2_v3", **options)(PATCHES)
    expected = transformers.Dinov2Backbone.from_pretrained("facebook/dinov2-small", **options)(PATCHES)
    assert_close(output.feature_maps, expected.feature_maps, atol=2e-3, rtol=1e-3)


@pytest.mark.whole
@torch.no_grad()
@pytest.mark.parametrize("kind", ["DPT", "DepthAnything"])
def test_depth_equals_that_with_dinov2(kind):
    def depth_model(backbone):
        sizes = {"neck_hidden_sizes": [8] * 4, "fusion_hidden_size": 8, "initializer_range": 0.2}
        model = getattr(transformers, f"{kind}ForDepthEstimation")(
            getattr(transformers, f"{kind}Config")(backbone_config=backbone.config, **sizes)
        )
        model.backbone.load_state_dict(backbone.state_dict())
        return model.eval()

    options = {"out_indices": [3, 6, 9, 12], "reshape_hidden_states": False}
    model = depth_model(MidwayBackbone.from_pretrained("midway_dinov2_v3", **options))
    control = depth_model(transformers.Dinov2Backbone.from_pretrained("facebook/dinov2-small", **options))
    for part in ("neck", "head"):
        control.get_submodule(part).load_state_dict(model.get_submodule(part).state_dict())
    expected = control(PATCHES).predicted_depth
    assert expected.std() > 0
    assert_close(model(PATCHES).predicted_depth, expected, atol=1e-3 * expected.max().item(), rtol=0)


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("trained", ["student.blocks.2.attn.qkv", "student.blocks.0", "dynamics.levels.2.backward"])
@pytest.mark.parametrize("attentions", [False, True])
def test_reentrant_checkpointing_trains_every_part(trained, attentions):
    net = make_tiny_net(target_network="shared").requires_grad_(False).train()
    weights = [*net.get_submodule(trained).requires_grad_(True).parameters()]

    def gradients():
        net.zero_grad()
        net(IMAGES[None], output_attentions=attentions).motion.predicted[0].square().mean().backward()
        return [each.grad for each in weights]

    expected = gradients()
    net.gradient_checkpointing_enable({"use_reentrant": True})
    assert_close(gradients(), expected)


def test_shuffling_encoder_is_refused(tmp_path):
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    transformers.ViTMAEModel(transformers.ViTMAEConfig(**sizes, mask_ratio=0.0)).save_pretrained(tmp_path)
    with pytest.raises(ValueError, match=tmp_path.name):
        MidwayNetwork.from_pretrained(f"transformers:{tmp_path}")


def test_missing_head_advice():
    with pytest.raises(RuntimeError, match=r'examples=.*from_pretrained\("midway_dinov2_v3"\)'):
        make_tiny_net().segment(IMAGES)


def test_reentrant_checkpointing_trains_an_external_encoder(tmp_path):
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "patch_size": 8, "image_size": 16}
    transformers.Dinov2Model(transformers.Dinov2Config(**sizes)).save_pretrained(tmp_path)
    net = MidwayNetwork.from_pretrained(f"transformers:{tmp_path}").unfreeze_encoder(1).train()
    net.gradient_checkpointing_enable({"use_reentrant": True})
    net.encode(torch.randn(1, 3, 16, 16)).last.square().sum().backward()
    assert all(each.grad is not None for each in net.parameters() if each.requires_grad)
