"""`forward` takes the arguments that transformers' models take."""

import pytest
import torch
from tiny_networks import make_tiny_net

from midway_hub import MidwayBackbone
from midway_hub.models.auto.segmentation import MidwayForSemanticSegmentation

IMAGES = torch.randn(2, 3, 32, 48, generator=torch.Generator().manual_seed(0))


@pytest.fixture(scope="module")
def net():
    return make_tiny_net(segmentation_head={"classes": ("a", "b"), "palette": ((1, 2, 3), (4, 5, 6)), "layers": [1]})


@pytest.mark.parametrize("frames", [IMAGES, IMAGES[None]], ids=["images", "clip"])
def test_hidden_states(net, frames):
    output = net(frames, output_hidden_states=True)
    expected = net.encode(frames, layers=range(4), output_format="tokens").layers
    torch.testing.assert_close(output.hidden_states, expected)
    assert net(frames).hidden_states is None


@pytest.mark.parametrize("kind", [None, MidwayBackbone, MidwayForSemanticSegmentation])
def test_tuple_by_argument_or_config(net, kind, monkeypatch):
    model = net if kind is None else kind(net.config).eval()
    expected = model(IMAGES, return_dict=True, output_hidden_states=True, output_attentions=False).to_tuple()
    assert len(expected[-1]) == 4
    assert type(model(IMAGES, return_dict=False)) is tuple

    monkeypatch.setattr(model.config, "return_dict", False)
    monkeypatch.setattr(model.config, "output_hidden_states", True)
    torch.testing.assert_close(model(IMAGES), expected)


def test_attentions_are_refused(net):
    with pytest.raises(ValueError, match="output_attentions"):
        net(IMAGES, output_attentions=True)


def test_missing_head_advice():
    with pytest.raises(RuntimeError, match=r'examples=.*from_pretrained\("midway_dinov2_v3"\)'):
        make_tiny_net().segment(IMAGES)
