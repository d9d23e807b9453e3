"""What the manual promises of every recommended checkpoint, with the real encoders and small frames."""

import copy
import pickle

import pytest
import torch
from authors_checkpoint import build_dino_stand_in
from locations import ROOT
from PIL import Image
from torch import nn
from torch.testing import assert_close
from transformers import AutoBackbone, AutoConfig, AutoImageProcessor, AutoModel, pipeline

import midway_hub as mh
from midway_hub import MidwayBackbone, MidwayNetwork
from midway_hub.analysis.pca import cls_attention
from midway_hub.models.storage.conversion.convert import convert_checkpoint

pytestmark = [pytest.mark.whole, pytest.mark.filterwarnings("ignore:Training the encoder")]


@pytest.fixture(scope="module", params=["midway_dinov2_v3", "midway_dino_s16", "midway_pico_flow_v3", "midway_vits"])
def name(request, tmp_path_factory):
    """A registry name; for the authors' checkpoint, the folder of a converted stand-in."""
    if request.param != "midway_vits":
        return request.param
    folder = tmp_path_factory.mktemp("authors")
    build_dino_stand_in(folder / "stand_in.pth", dynamics_depth=2)
    convert_checkpoint(folder / "stand_in.pth", folder / "converted")
    return str(folder / "converted")


@pytest.fixture(scope="module")
def net(name):
    return MidwayNetwork.from_pretrained(name)


@pytest.fixture(scope="module")
def frames(net):
    """Two frames of 4×5 patches."""
    with mh.open_video(mh.sample_clip()) as video:
        return video.get_frames([187, 189])[:, : 16 * net.patch_size : 4, : 20 * net.patch_size : 4].copy()


@pytest.fixture(scope="module")
def images(net, frames):
    return net.image_processor(list(frames))["pixel_values"]


@torch.no_grad()
def outputs(net, images):
    source, target = (net.encode_frame(image[None]) for image in images)
    results = {"features": net.encode(source).last, "motion": net.infer_motion(source, target).latents[-1]}
    if net.has_flow_head:
        results["flow"] = net.flow(source, target).flow
    if net.has_segmentation_head:
        results["logits"] = net.segment(source).logits
    return results


@pytest.fixture(scope="module")
def expected(net, images):
    return outputs(net, images)


def test_output_shapes(net, images, expected):
    shapes = {
        "features": (1, net.num_features, 4, 5),
        "motion": (1, net.config.num_motion_tokens, net.config.motion_dim),
        "flow": (1, 2, *images.shape[2:]),
        "logits": (1, net.config.num_labels, *images.shape[2:]),
    }
    assert {key: value.shape for key, value in expected.items()}.items() <= shapes.items()
    motion = net(images[None]).motion.pair(0)
    assert_close(motion.latents[-1], expected["motion"], atol=2e-3, rtol=1e-3)
    assert_close(net.predict(images[:1], motion), motion.predicted, atol=2e-3, rtol=1e-3)


@torch.no_grad()
def test_feature_interfaces_agree(net, images):
    features = net.encode(images)
    tokens = net.forward_features(images)
    assert_close(net.encoder()(images), features.cls)
    assert_close(net.encoder().forward_features(images), tokens)
    output = net(images, output_hidden_states=True)
    assert_close(output.last_hidden_state, tokens)
    assert_close(net.encoder().norm(output.hidden_states[-1])[:, 1:], tokens[:, 1:])
    assert_close(net.forward_intermediates(images, 1, intermediates_only=True), [features.last])
    assert_close(net.get_intermediate_layers(images), (tokens[:, 1:],))

    attention = cls_attention(net, images)
    assert attention.shape[2:] == (4, 5)
    assert 0 < attention.sum((2, 3)).min() <= attention.sum((2, 3)).max() <= 1


def test_parameter_counts_agree(net):
    parameters = set(net.parameters())
    assert parameters == set(nn.Sequential(net).parameters()) == set(dict(net.named_parameters()).values())
    assert parameters > set(net.encoder().parameters()) > set()
    assert net.num_parameters() == sum(parameter.numel() for parameter in parameters)


def test_auto_classes(name, net, frames, images, expected):
    assert AutoConfig.from_pretrained(name).hidden_size == net.num_features
    assert_close(AutoImageProcessor.from_pretrained(name)(list(frames))["pixel_values"], images)
    assert_close(outputs(AutoModel.from_pretrained(name), images), expected)
    if net.has_segmentation_head:
        segments = pipeline("image-segmentation", model=name, device="cpu")(Image.fromarray(frames[0]))
        classes = expected["logits"].argmax(1).unique().tolist()
        assert {segment["label"] for segment in segments} == {net.config.id2label[each] for each in classes}


def test_backbone(name, images, expected, tmp_path):
    loader = AutoBackbone if name in mh.list_models() else MidwayBackbone
    backbone = loader.from_pretrained(name, out_indices=[1, -1])
    assert backbone.load_report.missing == ()
    assert all(parameter.requires_grad for parameter in backbone.parameters())
    backbone.save_pretrained(tmp_path)
    for each in (backbone, MidwayBackbone.from_pretrained(tmp_path)):
        assert_close(each(images[:1]).feature_maps[-1], expected["features"])


def test_torch_hub_without_weights(name, net, frames, images, expected):
    entry, options = (
        (name, {}) if name in mh.list_models() else ("midway_vits", {"midway_depth": 2, "predictor_depth": 2})
    )
    untrained = torch.hub.load(str(ROOT), entry, source="local", pretrained=False, **options).eval()
    assert untrained.heads.keys() == net.heads.keys()
    assert not torch.allclose(untrained.encode(images[:1]).last, expected["features"], atol=0.1)

    untrained.load_state_dict(net.state_dict())
    processor = torch.hub.load(str(ROOT), "midway_processor", name, source="local")
    assert_close(outputs(untrained, processor(list(frames))["pixel_values"]), expected)


@pytest.mark.matrix(keep=2)
def test_copies(net, frames, images, expected, tmp_path):
    net.save_pretrained(tmp_path)
    saved = MidwayNetwork.from_pretrained(tmp_path)
    for other in (copy.deepcopy(net), pickle.loads(pickle.dumps(net)), saved):
        assert other.state_dict().keys() == net.state_dict().keys()
        assert_close(outputs(other, images), expected)
    assert_close(*(mh.track(frames, grid=2, size="original", model=model).tracks for model in (net, saved)))


def test_hooks(net, images):
    captured = []
    with net.encoder().blocks[-1].register_forward_hook(lambda module, inputs, output: captured.append(output)):
        tokens = net.forward_features(images)
    assert_close([net.encoder().norm(output) for output in captured], [tokens])


def test_compile_reaches_the_encoder(net, images, monkeypatch):
    # On some processors only uncompiled code would multiply in oneDNN, which rounds differently.
    monkeypatch.setattr("midway_hub.models.layers.products.prefers_onednn", lambda: False)
    graphs = []
    compiled = copy.deepcopy(net)
    torch.compiler.reset()
    compiled.compile(backend=lambda graph, inputs: graphs.append(graph) or graph)
    assert_close(compiled.encode(images[:1]).last, net.encode(images[:1]).last)
    assert graphs


@pytest.mark.matrix(keep=2)
def test_torch_export(net, images):
    exported = torch.export.export(net, (images,), strict=False).module()
    assert_close(exported(images).last_hidden_state, net(images).last_hidden_state, atol=1e-3, rtol=1e-3)


@pytest.mark.matrix(keep=4)
@pytest.mark.parametrize("blocks", [None, 2])
def test_finetuning_survives_saving(net, images, expected, blocks, tmp_path):
    tuned = copy.deepcopy(net)
    tuned.gradient_checkpointing_enable()
    tuned.unfreeze_encoder(blocks)
    assert_close(outputs(tuned, images), expected)

    encoder = tuned.encoder()
    calls = []
    with encoder.blocks[-1].norm1.register_forward_pre_hook(lambda *_: calls.append(1)):
        tuned.train()(images[None]).motion.predicted[-1].square().mean().backward()
    assert len(calls) == 2  # the backward pass repeats it
    trained = encoder if blocks is None else nn.ModuleList([*encoder.blocks[-blocks:], encoder.norm])
    assert {each for each in encoder.parameters() if each.grad is not None} == set(trained.parameters())

    # Heads that are not trained along with the encoder would be refused after saving.
    if tuned.has_flow_head:
        tuned.flow(images[:1], images[1:]).flow.square().mean().backward()
    if tuned.has_segmentation_head:
        tuned.segment(images).logits.square().mean().backward()
    torch.optim.Adam(nn.ModuleList([encoder, *tuned.heads.values()]).parameters(), lr=1e-4).step()

    tuned.eval().save_pretrained(tmp_path)
    after = outputs(tuned, images)
    assert not torch.allclose(after["features"], expected["features"], atol=1e-4)
    assert_close(outputs(MidwayNetwork.from_pretrained(tmp_path), images), after)
    assert_close(net.encode(images[:1]).last, expected["features"])
