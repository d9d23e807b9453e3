"""oneDNN's products equal torch's, on any processor that has the operator."""

import copy
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.nn.functional as F
from tiny_networks import make_minimal_net
from torch import nn
from torch.autograd import forward_ad
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode
from transformers import Dinov2Config, Dinov2Model

from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.external import ExternalEncoder
from midway_hub.models.layers import products
from midway_hub.models.layers.products import fast_products, linear_gelu

pytestmark = pytest.mark.skipif(not products.has_onednn(), reason="this build of torch has no oneDNN")
prefers_onednn = products.prefers_onednn.__wrapped__


@pytest.fixture(autouse=True)
def calls(monkeypatch):
    """Choose oneDNN for layers of any size, and list the shapes that it is given."""
    shapes = []
    onednn = products._onednn

    def recorded(x, weight, *options):
        shapes.append((*x.shape, len(weight)))
        return onednn(x, weight, *options)

    monkeypatch.setattr(products, "prefers_onednn", lambda: True)
    monkeypatch.setattr(products, "_onednn", recorded)
    monkeypatch.setattr(products, "_exact_shapes", set())
    monkeypatch.setattr(products, "MIN_WEIGHTS", 1)
    monkeypatch.setattr(products, "MIN_SCORES", 1)
    torch.manual_seed(0)
    return shapes


def fast(function, x, *args, **kwargs):
    with fast_products(x):
        return function(x, *args, **kwargs)


def assert_close(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("shape", [(48,), (1, 48), (2, 37, 48), (3, 2, 200, 48)])
@pytest.mark.parametrize("max_shapes", [0, 48])
def test_linear_and_gradients(calls, monkeypatch, shape, max_shapes):
    monkeypatch.setattr(products, "MAX_EXACT_SHAPES", max_shapes)
    layer = nn.Sequential(nn.Linear(48, 40), nn.ReLU(inplace=True), nn.Linear(40, 24, bias=False))
    x = torch.randn(shape, requires_grad=True)

    def derivatives(output):
        first = torch.autograd.grad(output.square().mean(), [x, *layer.parameters()], create_graph=True)
        return output, first, torch.autograd.grad(sum(each.square().sum() for each in first), [x, *layer.parameters()])

    assert_close(derivatives(fast(layer, x)), derivatives(layer(x)))
    assert len(calls) > 6


@pytest.mark.parametrize("activation", [nn.GELU(), nn.GELU("tanh"), nn.ReLU()])
@torch.no_grad()
def test_linear_gelu(calls, activation):
    layer, x = nn.Linear(48, 40), 5 * torch.randn(2, 37, 48)
    torch.testing.assert_close(fast(linear_gelu, x, layer, activation), activation(layer(x)), rtol=1e-5, atol=1e-5)
    assert calls


@pytest.mark.parametrize("has_hook", [False, True])
@pytest.mark.parametrize("has_gradient", [False, True])
def test_linear_gelu_without_onednn_changes_no_bit(monkeypatch, has_hook, has_gradient):
    monkeypatch.setattr(products, "prefers_onednn", lambda: False)
    layer, x = nn.Linear(48, 40).requires_grad_(has_gradient), 5 * torch.randn(2, 37, 48)
    hidden = layer(x)
    outputs = []
    if has_hook:
        layer.register_forward_hook(lambda module, inputs, output: outputs.append(output))

    result = linear_gelu(x, layer, nn.GELU())
    assert torch.equal(result, F.gelu(hidden))
    assert result.requires_grad == has_gradient
    assert [torch.equal(output, hidden) for output in outputs] == [True] * has_hook


def test_strided_arguments(calls):
    x, weight, bias = torch.randn(64, 9).T, torch.randn(20, 128)[:, :64], torch.randn(40)[::2]
    assert_close(fast(F.linear, x, weight, bias), F.linear(x, weight, bias))
    assert calls


def test_vectorised_jacobian():
    layer, x = nn.Linear(8, 5), torch.randn(8)
    assert_close(torch.autograd.functional.jacobian(lambda x: fast(layer, x), x, vectorize=True), layer.weight)


@torch.no_grad()
def test_many_sizes_share_few_shapes(calls, monkeypatch):
    layer, x = nn.Linear(384, 96), torch.randn(1100, 384)
    exact = fast(layer, x)
    monkeypatch.setattr(products, "MAX_EXACT_SHAPES", 4)
    for rows in [*range(1, 20), *range(20, 1100, 37)]:
        assert torch.equal(fast(layer, x[:rows]), exact[:rows])
    assert len(set(calls)) <= 9


@pytest.mark.parametrize("shape", [(2, 3, 37, 16), (1, 2, 64, 8), (1, 1, 1100, 8)])
@pytest.mark.parametrize("scale", [None, 0.7])
def test_attention(calls, shape, scale):
    inputs = torch.randn(3, *shape)
    before = inputs.clone()
    expected = F.scaled_dot_product_attention(*inputs.double(), scale=scale).float()
    assert_close(fast(F.scaled_dot_product_attention, *inputs, attn_mask=None, dropout_p=0.0, scale=scale), expected)
    assert calls
    assert torch.equal(inputs, before)


@pytest.mark.parametrize("options", [{"is_causal": True}, {"attn_mask": torch.eye(20, dtype=torch.bool)}])
def test_masked_attention(options):
    inputs = torch.randn(3, 1, 2, 20, 8)
    attention = F.scaled_dot_product_attention
    assert torch.equal(fast(attention, *inputs, **options), attention(*inputs, **options))


def test_wrong_shape_raises():
    with pytest.raises(RuntimeError, match="3x7"):
        fast(nn.Linear(8, 4), torch.randn(3, 7))


class Subclass(torch.Tensor):
    pass


def within(context, function, x):
    with context:
        return function(x)


def dual(function, x):
    with forward_ad.dual_level():
        return forward_ad.unpack_dual(function(forward_ad.make_dual(x, x))).tangent


PLAIN = {
    "autocast": lambda function, x: within(torch.autocast("cpu"), function, x),
    "dispatch mode": lambda function, x: within(FlopCounterMode(display=False), function, x),
    "dual": dual,
    "jvp": lambda function, x: torch.func.jvp(function, (x,), (x,))[1],
    "vmap": lambda function, x: torch.func.vmap(function)(x),
    "trace": lambda function, x: torch.jit._get_trace_graph(function, x)[1],  # as the legacy ONNX exporter does
    "compile": lambda function, x: torch.compile(function, backend="eager", fullgraph=True)(x),
    "subclass": lambda function, x: function(x.as_subclass(Subclass)),
    "empty": lambda function, x: function(x[:0]),
}


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("case", PLAIN)
def test_plain_path(calls, case):
    layer, x = nn.Linear(8, 4).requires_grad_(False), torch.randn(3, 8)
    assert torch.equal(PLAIN[case](lambda x: fast(layer, x), x), PLAIN[case](lambda x: layer(x), x))
    assert not calls


@pytest.mark.parametrize("target", [torch.float64, torch.bfloat16, "meta"])
def test_other_dtypes_and_devices(calls, target):
    fast(nn.Linear(8, 4).to(target), torch.randn(3, 8).to(target))
    assert not calls


@pytest.mark.parametrize("reentrant", [False, True])
def test_checkpoint_inside(reentrant):
    layer = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 4))
    x = torch.randn(2, 3, 8, requires_grad=True)
    with fast_products(x):
        output = checkpoint(layer, x, use_reentrant=reentrant)
    output.sum().backward()
    assert_close(x.grad, torch.autograd.grad(layer(x).sum(), x)[0])


@pytest.mark.parametrize(
    ("cpuinfo", "processor", "capability", "expected"),
    [
        ("vendor_id\t: AuthenticAMD", "x86_64", "AVX512", True),
        ("vendor_id\t: AuthenticAMD", "x86_64", "AVX2", False),
        ("vendor_id\t: GenuineIntel", "x86_64", "AVX512", False),
        (None, "AMD64 Family 26 Model 68 Stepping 0, AuthenticAMD", "AVX512", True),
        (None, "Intel64 Family 6 Model 85 Stepping 7, GenuineIntel", "AVX512", False),
        (None, "arm", "DEFAULT", False),
    ],
)
def test_choice_of_processor(monkeypatch, tmp_path, cpuinfo, processor, capability, expected):
    if cpuinfo:
        (tmp_path / "cpuinfo").write_text(cpuinfo, encoding="utf-8")
    monkeypatch.setattr(products, "CPU_FACTS", tmp_path / "cpuinfo")
    monkeypatch.setattr(products.platform, "processor", lambda: processor)
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: capability)
    monkeypatch.setattr(torch.backends.mkl, "is_available", lambda: True)
    assert prefers_onednn() == expected


def plain(function, *args):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(products, "prefers_onednn", lambda: False)
        return function(*args)


def make_frames(net, count=2):
    return torch.randn(count, 3, 2 * net.patch_size, 3 * net.patch_size)


def test_network_outputs_and_gradients(calls):
    net = make_minimal_net()
    clip = make_frames(net)[None]
    trained = [parameter for parameter in net.parameters() if parameter.requires_grad]

    def step():
        predicted = net(clip).motion.predicted[-1]
        return predicted, torch.autograd.grad(predicted.square().mean(), trained, materialize_grads=True)

    assert_close(step(), plain(step))
    assert calls


@torch.no_grad()
def test_hooks_edits_and_copies(calls):
    net = make_minimal_net()
    frames = make_frames(net)
    before = net.encode(frames).last
    net.teacher.blocks[0].attn.qkv.weight.data.mul_(3)
    copies = [copy.deepcopy(net), pickle.loads(pickle.dumps(net))]
    edited = plain(net.encode, frames).last
    assert not torch.allclose(edited, before, atol=1e-3)
    for each in (net, *copies):
        assert_close(each.encode(frames).last, edited)

    net.teacher.blocks[0].mlp.fc1.register_forward_hook(lambda module, inputs, output: output.neg_())
    assert_close(net.encode(frames).last, plain(net.encode, frames).last)
    assert not torch.allclose(net.encode(frames).last, edited, atol=1e-3)
    assert calls


@torch.no_grad()
def test_lora(calls):
    peft = pytest.importorskip("peft")
    net = make_minimal_net()
    frames = make_frames(net)
    adapted = peft.get_peft_model(net, peft.LoraConfig(r=2, target_modules=["qkv", "fc1"], init_lora_weights=False))
    expected = plain(adapted.encode, frames).last
    assert_close(adapted.encode(frames).last, expected)
    assert_close(adapted.merge_and_unload().encode(frames).last, expected)
    assert calls


def test_threads(calls):
    net = make_minimal_net().requires_grad_(False)
    batches = make_frames(net, 8).split(1)
    with ThreadPoolExecutor(4) as pool:
        outputs = [features.last for features in pool.map(net.encode, batches)]
    assert_close(outputs, [plain(net.encode, batch).last for batch in batches])
    assert calls


@pytest.mark.parametrize("checkpointing", [False, True])
def test_external_encoder(calls, checkpointing):
    model = Dinov2Model(Dinov2Config(hidden_size=32, num_hidden_layers=2, num_attention_heads=2, image_size=28))
    config = FrozenEncoderConfig(source="transformers:tiny")
    encoder = ExternalEncoder(model, model.encoder.layer, model.layernorm, patch_size=14, config=config)
    encoder.set_grad_checkpointing(checkpointing)
    model.train()
    frames = make_frames(encoder).requires_grad_()
    calls.clear()

    def step():
        tokens = encoder.forward_features(frames)
        return tokens, torch.autograd.grad(tokens[..., 0].sum(), frames)

    assert_close(step(), plain(step))
    assert calls or checkpointing
