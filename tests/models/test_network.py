import copy
import pickle
import warnings
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from tiny_networks import DEEP, TINY, make_deep_net, make_tiny_net
from torch._dynamo.testing import CompileCounterWithBackend
from torch.utils.checkpoint import checkpoint
from transformers.utils import ModelOutput

from midway_hub import ClipOutput, MidwayConfig, MidwayImageProcessor, MidwayNetwork
from midway_hub.models.encoders.conv import ConvConfig, ConvNetwork
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.layers.blocks import GatingUnit
from midway_hub.models.trainable import target_side
from midway_hub.tracking.moving.segmenter_masks import load_segmenter


def frames(*shape: int, seed: int = 1) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def close(a, b, **tolerance):
    torch.testing.assert_close(a, b, **{"rtol": 1e-4, "atol": 1e-5, **tolerance})


# -- sizes ---------------------------------------------------------------------------------------------------------


def test_dynamics_have_the_published_number_of_parameters():
    with torch.device("meta"):
        net = MidwayNetwork(MidwayConfig())
    trainable = sum(p.numel() for p in net.dynamics.parameters() if p.requires_grad)
    assert round(trainable / 1e6, 2) == 36.60


def test_the_ema_side_is_not_trainable_and_starts_equal():
    net = MidwayNetwork(MidwayConfig(**TINY | DEEP))
    assert not any(p.requires_grad for p in net.teacher.parameters())
    assert torch.equal(net.teacher.pos_embed, net.student.pos_embed)
    level = net.dynamics.levels["8"]
    assert torch.equal(level.backward_ema[0].mlp.fc1.weight, level.backward[0].mlp.fc1.weight)
    assert not any(p.requires_grad for p in level.backward_ema.parameters())


# -- encode --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [(64, 64), (48, 112), (160, 16)])
def test_encode_gives_a_grid_of_the_frames_shape(tiny_net, size):
    features = tiny_net.encode(frames(2, 3, *size), layers=[2, -1])
    grid = (size[0] // 16, size[1] // 16)
    assert features.grid == grid
    assert features.last.shape == (2, 48, *grid)
    assert features.cls.shape == (2, 48)
    assert [layer.shape for layer in features.layers] == [(2, 48, *grid)] * 2
    torch.testing.assert_close(features.layers[1], features.last)


def test_tokens_and_grid_hold_the_same_numbers(tiny_net):
    images = frames(2, 3, 48, 64)
    grid, tokens = tiny_net.encode(images), tiny_net.encode(images, output_format="tokens")
    assert tokens.last.shape == (2, 1 + 12, 48)
    torch.testing.assert_close(tokens.last[:, 0], grid.cls)
    torch.testing.assert_close(tokens.last[:, 1 + 4 * 1 + 2], grid.last[:, :, 1, 2])


def test_a_clip_is_encoded_like_its_frames(deep_net):
    clip = frames(2, 3, 3, 32, 48)
    features = deep_net.encode(clip, layers=[5])
    assert features.last.shape == (2, 3, 48, 2, 3)
    close(features.last[1, 2], deep_net.encode(clip[1, 2:3]).last[0])
    close(features.layers[0][0, 1], deep_net.encode(clip[0, 1:2], layers=[5]).layers[0][0])


def test_student_and_teacher_are_different_networks(tiny_net):
    images = frames(1, 3, 64, 64)
    assert not torch.allclose(tiny_net.encode(images).last, tiny_net.encode(images, network="student").last)


def test_gradients_reach_the_frames_and_the_student(tiny_net):
    images = frames(1, 3, 32, 32).requires_grad_()
    tiny_net.encode(images, network="student").last.square().sum().backward()
    assert images.grad.abs().sum() > 0
    assert tiny_net.student.pos_embed.grad.abs().sum() > 0


# -- motion --------------------------------------------------------------------------------------------------------


def test_motion_comes_level_by_level(deep_net):
    motion = deep_net.infer_motion(frames(2, 3, 32, 48), frames(2, 3, 32, 48, seed=2))
    assert motion.levels == (8, 5, 2)
    assert motion.grid == (2, 3)
    assert [x.shape for x in motion.latents] == [(2, 10, 24)] * 3
    for tokens in (*motion.source, *motion.target, *motion.predicted):
        assert tokens.shape == (2, 7, 48)
    assert motion.target_context.shape == (2, 7, 24)


def test_predict_repeats_what_infer_motion_predicted(tiny_net):
    source, target = frames(2, 3, 48, 32), frames(2, 3, 48, 32, seed=2)
    motion = tiny_net.infer_motion(source, target)
    for again, first in zip(tiny_net.predict(source, motion), motion.predicted, strict=True):
        close(again, first)


def test_one_motion_serves_many_sources(tiny_net):
    motion = tiny_net.infer_motion(frames(1, 3, 32, 32), frames(1, 3, 32, 32, seed=2))
    sources = frames(3, 3, 32, 32, seed=3)
    together = tiny_net.predict(sources, motion)
    close(together[2][1:2], tiny_net.predict(sources[1:2], motion)[2])


def test_the_motion_depends_on_the_order_of_the_frames(tiny_net):
    a, b = frames(1, 3, 32, 32), frames(1, 3, 32, 32, seed=2)
    assert not torch.allclose(tiny_net.infer_motion(a, b).latents[0], tiny_net.infer_motion(b, a).latents[0])


# -- calls that other packages have ----------------------------------------------------------------------------------


def test_a_network_called_on_images_gives_what_encode_gives(tiny_net):
    images = frames(2, 3, 32, 48)
    output, wanted = tiny_net(images), tiny_net.encode(images, output_format="tokens")
    close(output.last_hidden_state, wanted.last)
    close(output.pooler_output, wanted.cls)
    close(output.feature_map, tiny_net.encode(images).last)
    assert output.features.grid == (2, 3)
    assert output.motion is None


def test_an_encoder_alone_can_be_called_on_images_and_refuses_clips():
    net = make_tiny_net(dynamics=False)
    assert net(frames(1, 3, 32, 32)).last_hidden_state.shape == (1, 5, 48)
    with pytest.raises(ValueError, match="without dynamics"):
        net(frames(1, 2, 3, 32, 32))


@pytest.mark.parametrize("output_format", ["grid", "tokens"])
def test_an_output_is_also_made_from_features_and_motion(tiny_net, output_format):
    clip = torch.randn(1, 2, 3, 32, 48)
    with torch.no_grad():
        output, features = tiny_net(clip), tiny_net.encode(clip, output_format=output_format)
    made = ClipOutput(features=features, motion=output.motion)
    for name in ("last_hidden_state", "pooler_output", "feature_map"):
        torch.testing.assert_close(made[name], output[name])
    assert made.motion is output.motion
    with pytest.raises(TypeError, match="ClipOutput takes features, or last_hidden_state"):
        ClipOutput(motion=output.motion)


def test_outputs_are_read_by_name_by_key_and_by_position(tiny_net):
    output = tiny_net(frames(1, 3, 32, 32))
    assert isinstance(output, ModelOutput)
    assert output["last_hidden_state"] is output[0] is output.last_hidden_state
    assert list(output.keys()) == ["last_hidden_state", "pooler_output", "feature_map"]
    motion = tiny_net(frames(1, 2, 3, 32, 32))["motion"]
    assert motion["latents"][2] is motion.latents[2]


def test_outputs_survive_pickling_copying_and_moving(tiny_net):
    with torch.no_grad():
        output = tiny_net(frames(1, 2, 3, 32, 32))
    for copied in (pickle.loads(pickle.dumps(output)), copy.deepcopy(output), output.detach().cpu()):
        assert type(copied) is type(output)
        assert list(copied.keys()) == list(output.keys())
        close(copied.motion.latents[2], output.motion.latents[2])
    assert output.to(dtype=torch.float64)["motion"]["latents"][0].dtype == torch.float64


@pytest.mark.parametrize("reshape", [False, True])
def test_intermediate_layers_are_those_of_encode(deep_net, reshape):
    images = frames(2, 3, 32, 48)
    wanted = deep_net.encode(images, layers=[10, 11], output_format="grid" if reshape else "tokens")
    found = deep_net.get_intermediate_layers(images, 2, reshape=reshape)
    assert len(found) == 2
    for layer, want in zip(found, wanted.layers, strict=True):
        close(layer, want if reshape else want[:, 1:])
    (patches, cls), _ = deep_net.get_intermediate_layers(images, [-1, 0], return_class_token=True)
    close(patches, deep_net.encode(images, output_format="tokens").last[:, 1:])
    close(cls, wanted.cls)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"n": 0}, "between 1 and 12"),
        ({"n": 13}, "between 1 and 12"),
        ({"n": [12]}, "do not exist"),
        ({"norm": False}, "final norm"),
    ],
)
def test_intermediate_layers_that_do_not_exist_are_refused(deep_net, arguments, message):
    with pytest.raises(ValueError, match=message):
        deep_net.get_intermediate_layers(frames(1, 3, 32, 32), **arguments)


def test_features_come_by_the_names_that_timm_has(tiny_net):
    images = frames(2, 3, 32, 48)
    wanted = tiny_net.encode(images, layers=[3, -1])
    tokens = tiny_net.encode(images, output_format="tokens").last
    assert (tiny_net.embed_dim, tiny_net.patch_size) == (tiny_net.config.embed_dim, tiny_net.config.patch_size)
    close(tiny_net.forward_features(images), tokens)
    last, found = tiny_net.forward_intermediates(images, [3, -1])
    close(last, tokens)
    for layer, want in zip(found, wanted.layers, strict=True):
        close(layer, want)
    ((patches, cls),) = tiny_net.forward_intermediates(
        images, 1, output_fmt="NLC", return_prefix_tokens=True, intermediates_only=True
    )
    close(torch.cat([cls, patches], dim=1), tokens)
    assert len(tiny_net.forward_intermediates(images, intermediates_only=True)) == tiny_net.config.depth
    with pytest.raises(ValueError, match=r"output_fmt.*NCHW.*NLC.*'NHWC'"):
        tiny_net.forward_intermediates(images, output_fmt="NHWC")


def test_the_width_has_the_name_that_timm_gives_it(tiny_net):
    assert tiny_net.num_features == tiny_net.encode(frames(1, 3, 32, 32)).cls.shape[-1] == 48


@pytest.mark.parametrize("target_network", ["ema", "shared"])
def test_a_clip_gives_what_its_pairs_give(target_network):
    net = make_tiny_net(target_network=target_network)
    clip = frames(2, 4, 3, 32, 48)
    output = net(clip)
    close(output.features.last, net.encode(clip).last)
    for pair in range(3):
        motion = net.infer_motion(clip[:, pair], clip[:, pair + 1])
        close(output.motion.pair(pair).latents[2], motion.latents[2])
        close(output.motion.pair(pair).predicted[0], motion.predicted[0])
        close(output.motion.pair(pair).target_context, motion.target_context)


@pytest.mark.parametrize(
    ("target_network", "passes"), [("ema", {"student": 3, "teacher": 4}), ("shared", {"student": 4})]
)
def test_every_frame_of_a_clip_is_encoded_once_per_network(target_network, passes):
    net = make_tiny_net(target_network=target_network)
    counted = dict.fromkeys(passes, 0)
    for name in passes:

        def count(module, inputs, name=name):
            counted[name] += inputs[0].shape[0]

        getattr(net, name).patch_embed.register_forward_pre_hook(count)
    net(frames(1, 4, 3, 32, 32))
    assert counted == passes


def test_no_gradient_reaches_the_ema_side_of_the_dynamics(tiny_net):
    tiny_net.requires_grad_(True)
    source, target = frames(1, 3, 32, 32), frames(1, 3, 32, 32, seed=2).requires_grad_()
    motion = tiny_net.infer_motion(source, target)
    sum(x.sum() for x in motion.predicted).backward()
    assert target.grad is None
    assert tiny_net.teacher.pos_embed.grad is None
    assert tiny_net.dynamics.target_embed.weight.grad is None
    assert tiny_net.dynamics.motion_tokens.grad.abs().sum() > 0
    assert tiny_net.student.pos_embed.grad.abs().sum() > 0


def test_a_shared_network_trains_both_sides():
    net = make_tiny_net().with_shared_encoder("teacher")
    target = frames(1, 3, 32, 32, seed=2).requires_grad_()
    sum(x.sum() for x in net.infer_motion(frames(1, 3, 32, 32), target).predicted).backward()
    assert target.grad.abs().sum() > 0
    assert all(p.requires_grad for p in net.parameters())


def test_sharing_keeps_the_chosen_encoder_and_the_dynamics(deep_net):
    shared = deep_net.with_shared_encoder("teacher")
    images = frames(1, 3, 48, 48)
    assert shared.config.target_network == "shared"
    assert deep_net.config.target_network == "ema"
    torch.testing.assert_close(shared.encode(images).last, deep_net.encode(images).last)
    assert torch.equal(
        shared.dynamics.levels["5"].gates[0].mlp.fc2.weight, deep_net.dynamics.levels["5"].gates[0].mlp.fc2.weight
    )
    assert not any(key.startswith("teacher") for key in shared.state_dict())


# -- how it runs ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_follows_float32(tiny_net, dtype):
    source, target = frames(1, 3, 32, 48), frames(1, 3, 32, 48, seed=2)
    exact = tiny_net.infer_motion(source, target)
    half = copy.deepcopy(tiny_net).to(dtype).infer_motion(source, target)
    assert half.latents[0].dtype == dtype
    close(half.predicted[2].float(), exact.predicted[2], rtol=0.1, atol=0.1)


def test_float64_agrees_with_float32(tiny_net):
    source, target = frames(1, 3, 32, 48), frames(1, 3, 32, 48, seed=2)
    exact = copy.deepcopy(tiny_net).double().infer_motion(source.double(), target.double())
    close(tiny_net.infer_motion(source, target).predicted[2], exact.predicted[2].float())


def test_eager_attention_gives_the_same_numbers(tiny_net):
    config = copy.deepcopy(tiny_net.config)
    config._attn_implementation = "eager"
    eager = MidwayNetwork(config).eval()
    eager.load_state_dict(tiny_net.state_dict())
    assert not any(m.fused_attn for m in eager.modules() if hasattr(m, "fused_attn"))
    a, b = frames(1, 3, 32, 48), frames(1, 3, 32, 48, seed=2)
    close(eager.infer_motion(a, b).predicted[2], tiny_net.infer_motion(a, b).predicted[2])


@pytest.mark.parametrize("positions", ["learned", "rope"])
def test_attention_switches_in_both_directions(positions):
    net = make_tiny_net(positions=positions)
    images = frames(1, 3, 32, 48).requires_grad_()

    def run():
        return net.encoder("student")(images).square().sum() + net.infer_motion(images, -images).predicted[2].sum()

    def differentiate_twice():
        (gradient,) = torch.autograd.grad(run(), images, create_graph=True)
        gradient.square().sum().backward()

    fused = run()
    net.set_attn_implementation("eager")
    close(run(), fused, rtol=1e-4, atol=1e-4)
    differentiate_twice()

    net.set_attn_implementation("sdpa")
    with pytest.raises(RuntimeError, match="scaled_dot_product"):
        differentiate_twice()


def test_gradient_checkpointing_gives_the_same_gradients(tiny_net):
    def gradients(net):
        motion = net.infer_motion(frames(1, 3, 32, 32), frames(1, 3, 32, 32, seed=2))
        sum(x.square().mean() for x in motion.predicted).backward()
        return {name: p.grad for name, p in net.named_parameters() if p.grad is not None}

    saved = copy.deepcopy(tiny_net).train()
    saved._set_gradient_checkpointing(enable=True, gradient_checkpointing_func=partial(checkpoint, use_reentrant=False))
    recomputed, plain = gradients(saved), gradients(copy.deepcopy(tiny_net).train())
    assert recomputed.keys() == plain.keys()
    for name in plain:
        close(recomputed[name], plain[name])


@pytest.mark.slow  # compiles for minutes; `test_encode_compiles_whole_at_changing_sizes` is the quick one
def test_compiled_whole_without_a_graph_break(tiny_net):
    clip = frames(1, 3, 3, 32, 48)
    counter = CompileCounterWithBackend("aot_eager")
    torch._dynamo.reset()
    compiled = torch.compile(tiny_net, backend=counter, fullgraph=True)
    close(compiled(clip).motion.predicted[2], tiny_net(clip).motion.predicted[2])
    assert counter.frame_count == 1


@pytest.mark.slow
def test_encode_compiles_whole_at_changing_sizes(tiny_net):
    torch._dynamo.reset()
    encode = torch.compile(tiny_net.encode, backend="aot_eager", fullgraph=True, dynamic=True)
    for size in [(32, 48), (64, 80), (96, 32)]:
        images = frames(1, 3, *size)
        close(encode(images, layers=[2]).layers[0], tiny_net.encode(images, layers=[2]).layers[0])


def test_drop_path_acts_on_the_student_in_training_only():
    net = make_tiny_net(drop_path_rate=0.5)
    images = frames(4, 3, 32, 32)
    torch.testing.assert_close(net.encode(images, network="student").last, net.encode(images, network="student").last)
    net.train()
    torch.testing.assert_close(net.encode(images).last, net.encode(images).last)
    assert not torch.equal(net.encode(images, network="student").last, net.encode(images, network="student").last)


def test_an_encoder_alone_encodes_and_says_it_has_no_motion():
    net = MidwayNetwork(MidwayConfig(**TINY, dynamics=False, target_network="shared")).eval()
    assert not any(key.startswith("dynamics") for key in net.state_dict())
    assert net.encode(frames(1, 3, 32, 32)).last.shape == (1, 48, 2, 2)
    with pytest.raises(ValueError, match=r"without dynamics; .*: midway_"):
        net.infer_motion(frames(1, 3, 32, 32), frames(1, 3, 32, 32))


def test_outputs_move_and_detach_as_a_whole(deep_net):
    output = deep_net(frames(1, 2, 3, 32, 32))
    moved = output.detach().cpu().to(dtype=torch.float64)
    assert moved.motion.latents[1].dtype == torch.float64
    assert moved.features.last.dtype == torch.float64
    assert moved.motion.levels == (8, 5, 2)
    assert output.motion.latents[0].requires_grad
    assert not moved.motion.latents[0].requires_grad


# -- what it refuses -----------------------------------------------------------------------------------------------

GOOD = torch.zeros(1, 3, 32, 32)


@pytest.mark.parametrize(
    ("images", "message"),
    [
        (torch.zeros(3, 32, 32), "images must have shape (B, 3, H, W) or (B, T, 3, H, W), got (3, 32, 32)"),
        (torch.zeros(1, 1, 32, 32), "got (1, 1, 32, 32)"),
        (torch.zeros(0, 3, 32, 32), "images is empty: shape (0, 3, 32, 32)"),
        (torch.zeros(1, 3, 32, 32, dtype=torch.uint8), "normalised floats of 16 to 64 bits, got torch.uint8"),
        (torch.zeros(1, 3, 30, 50), "multiples of 16; the nearest legal sizes are 16×48 or 32×64"),
        (torch.full((1, 3, 32, 32), float("nan")), "3072 values that are NaN or infinite, out of 3072"),
        (torch.zeros(1, 3, 32, 32, device="meta"), "images must be a dense tensor, got a meta tensor"),
    ],
)
def test_encode_refuses_unfit_frames(tiny_net, images, message):
    with pytest.raises(ValueError) as error:
        tiny_net.encode(images)
    assert message in str(error.value)


def not_dense():
    """Tensors that look like frames and are none, with what is said of each."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch's, that some of these kinds are young or old
        return {
            "meta": (GOOD.to("meta"), "got a meta tensor, which has a shape but no values"),
            "sparse": (GOOD.to_sparse(), "got a tensor with layout torch.sparse_coo; pass its to_dense()"),
            "rows": (GOOD[0, 0].to_sparse_csr(), "got a tensor with layout torch.sparse_csr; pass its to_dense()"),
            "nested": (torch.nested.nested_tensor([GOOD[0], GOOD[0]]), "got a nested tensor; stack frames of one size"),
            "jagged": (
                torch.nested.nested_tensor([GOOD[0], GOOD[0]], layout=torch.jagged),
                "got a nested tensor; stack frames of one size",
            ),
            "quantised": (
                torch.quantize_per_tensor(GOOD, 0.1, 0, torch.quint8),
                "got a quantised tensor of torch.quint8; pass its dequantize()",
            ),
        }


NOT_DENSE = not_dense()


@pytest.mark.parametrize("kind", NOT_DENSE)
@pytest.mark.parametrize("method", ["encode", "infer_motion", "dynamics_tokens", "__call__"])
def test_tensors_that_are_not_dense_are_refused_by_name(tiny_net, kind, method):
    frames, message = NOT_DENSE[kind]
    arguments = {"infer_motion": (frames, frames), "dynamics_tokens": (frames, "student")}.get(method, (frames,))
    with pytest.raises(ValueError, match="must be a dense tensor") as error:
        getattr(tiny_net, method)(*arguments)
    assert message in str(error.value)


@pytest.mark.parametrize(
    "dtype",
    [torch.float8_e4m3fn, torch.float8_e5m2, torch.complex64, torch.bool, torch.int64, torch.uint16],
)
def test_numbers_that_networks_do_not_compute_with_are_refused(tiny_net, dtype):
    with pytest.raises(
        ValueError, match=f"images must be normalised floats of 16 to 64 bits, got {dtype}; MidwayImageProcessor"
    ):
        tiny_net.encode(GOOD.to(dtype))


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_floats_of_every_usual_width_are_taken_by_a_network_of_any(tiny_net, dtype):
    frames = torch.randn(1, 3, 32, 32)
    close(tiny_net.encode(frames.to(dtype)).last, tiny_net.encode(frames).last, rtol=0.1, atol=0.1)
    close(tiny_net.double().encode(frames.to(dtype)).last, tiny_net.encode(frames).last, rtol=0.1, atol=0.1)


@pytest.mark.parametrize(
    ("value", "dtype"),
    [
        (1e30, torch.float32),
        (-1e30, torch.float32),
        (3e38, torch.float32),
        (1e300, torch.float64),
        (6e4, torch.float16),
    ],
)
@pytest.mark.parametrize("network", [torch.float32, torch.float64])
def test_values_that_would_overflow_are_refused(tiny_net, value, dtype, network):
    frames = torch.zeros(1, 3, 32, 32, dtype=dtype)
    frames[0, 1, 2, 3] = value
    with pytest.raises(ValueError, match=r"images.*normalised"):
        tiny_net.to(network).encode(frames)


@pytest.mark.parametrize(("value", "count"), [(float("nan"), 1), (float("inf"), 1), (-float("inf"), 1)])
@pytest.mark.parametrize("dtype", [torch.float16, torch.float32, torch.float64])
def test_a_single_value_that_is_not_finite_is_found(tiny_net, value, count, dtype):
    frames = torch.zeros(1, 3, 32, 32, dtype=dtype)
    frames[0, 1, 2, 3] = value
    with pytest.raises(ValueError, match=f"images.* {count} .*NaN.* 3072"):
        tiny_net.encode(frames)


@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize(
    "call",
    [
        lambda net, x: net(x),
        lambda net, x: net(torch.stack([x, x], dim=1)),
        lambda net, x: net.encode(x),
        lambda net, x: net.get_intermediate_layers(x),
        lambda net, x: net.infer_motion(x, x),
        lambda net, x: net.predict(x, net.infer_motion(x / 255, x / 255)),
        lambda net, x: net.dynamics_tokens(x, "student"),
        lambda net, x: net.flow(x / 255, x),
        lambda net, x: list(net.flow_of_clip([x, x])),
        lambda net, x: net.segment(x),
    ],
    ids=["images", "clips", "encode", "layers", "motion", "predict", "tokens", "flow", "flow_of_clip", "segment"],
)
def test_pixels_that_nobody_normalised_are_refused_unless_the_networks_own_frames_have_such_values(call):
    net, pixels = MidwayNetwork.from_pretrained("midway_pico"), 255 * torch.rand(1, 3, 64, 64)
    with torch.no_grad():
        with pytest.raises(ValueError, match=r"has values from 0.* within 2.64 of 0. MidwayImageProcessor"):
            call(net, pixels)
        net.image_processor = MidwayImageProcessor(multiple=8, image_mean=(0, 0, 0), image_std=(1 / 255,) * 3)
        call(net, pixels)


@pytest.mark.parametrize("std", [0.05, 0.2, 1.0])
def test_sharp_edges_that_interpolation_overshoots_at_are_taken(tiny_net, std):
    tiny_net.image_processor = MidwayImageProcessor(image_mean=(0.5,) * 3, image_std=(std,) * 3)
    edges = (torch.rand(1, 3, 16, 16) > 0.5).float()
    tiny_net.encode(F.interpolate((edges - 0.5) / std, size=(64, 64), mode="bicubic"))


def test_other_encoders_refuse_pixels_that_nobody_normalised():
    pixels = 255 * torch.rand(1, 3, 64, 64)
    for net in (ConvNetwork(ConvConfig(timm="resnet18")), load_segmenter("motion_segmenter_pico")):
        with pytest.raises(ValueError, match=r"images.*normalised"):
            net.encode(pixels)


def test_a_network_without_values_or_of_a_type_that_nothing_computes_with_says_so(tiny_net):
    with pytest.raises(ValueError, match="meta device"):
        copy.deepcopy(tiny_net).to("meta").encode(GOOD)
    with pytest.raises(ValueError, match=r"network.*torch.float8_e4m3fn.*net.float\(\)"):
        tiny_net.to(torch.float8_e4m3fn).encode(GOOD)


def test_encode_refuses_what_is_no_tensor(tiny_net):
    with pytest.raises(TypeError, match=r"images.*normalised tensor.*got str.*midway_hub"):
        tiny_net.encode("frame.jpg")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"layers": [12]}, "layers [12] do not exist: the encoder has blocks 0 to 11"),
        ({"layers": 3}, "layers must be a sequence of block indices"),
        ({"output_format": "list"}, "output_format must be 'grid' or 'tokens', got 'list'"),
        ({"network": "target"}, "network must be 'student' or 'teacher', got 'target'"),
    ],
)
def test_encode_refuses_unknown_options(deep_net, arguments, message):
    with pytest.raises(ValueError) as error:
        deep_net.encode(GOOD, **arguments)
    assert message in str(error.value)


def test_infer_motion_refuses_frames_that_differ(tiny_net):
    with pytest.raises(ValueError, match=r"\(1, 3, 32, 32\).*\(1, 3, 48, 32\)"):
        tiny_net.infer_motion(GOOD, torch.zeros(1, 3, 48, 32))
    with pytest.raises(ValueError, match=r"target.*shape \(B, 3, H, W\)"):
        tiny_net.infer_motion(GOOD, GOOD[None])


def test_predict_refuses_motion_that_does_not_go_with_the_source(tiny_net):
    motion = tiny_net.infer_motion(GOOD.repeat(2, 1, 1, 1), GOOD.repeat(2, 1, 1, 1))
    with pytest.raises(ValueError, match=r"patch grid of \(3, 2\), but motion has \(2, 2\)"):
        tiny_net.predict(torch.zeros(2, 3, 48, 32), motion)
    with pytest.raises(ValueError, match=r"3 frames.* 2 pairs"):
        tiny_net.predict(torch.zeros(3, 3, 32, 32), motion)
    with pytest.raises(TypeError, match="str"):
        tiny_net.predict(GOOD, "left")
    with pytest.raises(ValueError, match=r"motion\.pair\(index\)"):
        tiny_net.predict(GOOD, tiny_net(GOOD.repeat(1, 2, 1, 1, 1).reshape(1, 2, 3, 32, 32)).motion)


def test_pair_refuses_motion_that_is_not_of_a_clip(tiny_net):
    with pytest.raises(ValueError, match="not of a clip"):
        tiny_net.infer_motion(GOOD, GOOD).pair(0)


def test_forward_wants_images_or_clips_of_two_frames(tiny_net):
    with pytest.raises(ValueError, match="clips of 1 frame"):
        tiny_net(torch.zeros(1, 1, 3, 32, 32))
    with pytest.raises(ValueError, match=r"\(B, 3, H, W\) or \(B, T, 3, H, W\), got \(3, 32, 32\)"):
        tiny_net(GOOD[0])


def test_missing_heads_are_named(tiny_net):
    assert not tiny_net.has_flow_head
    assert not tiny_net.has_segmentation_head
    with pytest.raises(MissingHeadError, match=r"no flow head.*midway_pico_flow"):
        tiny_net.flow(GOOD, GOOD)
    with pytest.raises(MissingHeadError, match=r"no segmentation head.*--examples DIR"):
        tiny_net.segment(GOOD)


# -- ablations -----------------------------------------------------------------------------------------------------

ABLATIONS = [{"backward": False}, {"refinement": False}, {"gating": False}, {"levels": [2]}]
TWO_FRAMES = (frames(2, 3, 32, 48), frames(2, 3, 32, 48, seed=2))


@pytest.mark.whole
@pytest.mark.parametrize("ablation", ABLATIONS, ids=str)
def test_an_ablated_network_is_saved_loaded_and_predicts_what_it_inferred(tmp_path, ablation):
    net = make_tiny_net(**ablation)
    net.save_pretrained(tmp_path)
    loaded = MidwayNetwork.from_pretrained(tmp_path)
    motion = loaded.infer_motion(*TWO_FRAMES)
    assert motion.levels == tuple(net.config.levels)
    for again, first in zip(loaded.predict(TWO_FRAMES[0], motion), motion.predicted, strict=True):
        close(again, first)


def test_without_backward_layers_the_encoders_tokens_are_used():
    net = make_deep_net(backward=False)
    motion = net.infer_motion(*TWO_FRAMES)
    assert not any(".backward" in key for key in net.state_dict())
    for network, image, refined in (("student", 0, motion.source), ("teacher", 1, motion.target)):
        tokens = net.encode(TWO_FRAMES[image], network=network, layers=[8, 5, 2], output_format="tokens").layers
        for found, expected in zip(refined, tokens, strict=True):
            close(found, expected)


@pytest.mark.parametrize("refinement", [True, False])
def test_without_refinement_no_level_hears_of_the_motion_above(refinement):
    net = make_deep_net(refinement=refinement)
    before = net.infer_motion(*TWO_FRAMES).latents
    with torch.no_grad():
        for parameter in net.dynamics.levels["8"].parameters():
            parameter.add_(0.1)
    after = net.infer_motion(*TWO_FRAMES).latents
    assert not torch.allclose(after[0], before[0])
    assert all(torch.allclose(a, b, atol=1e-5) is not refinement for a, b in zip(after[1:], before[1:], strict=True))


def test_without_refinement_every_level_starts_from_the_initial_motion_tokens_and_the_last_block():
    net = make_tiny_net(refinement=False)
    motion = net.infer_motion(*TWO_FRAMES)
    tops = [
        net.encode(frame, network=network, output_format="tokens").last
        for frame, network in zip(TWO_FRAMES, ("student", "teacher"), strict=True)
    ]
    positions = net.dynamics._positions((2, 3))
    embedded = (net.dynamics.source_embed(tops[0]) + positions[0], net.dynamics.target_embed(tops[1]) + positions[1])
    entering = torch.cat([net.dynamics.motion_tokens.expand(2, -1, -1), *embedded], dim=1)
    for level, latents in zip(motion.levels, motion.latents, strict=True):
        close(net.dynamics.levels[str(level)].exchange(entering)[:, :10], latents)


def test_without_gating_a_gate_is_open():
    net, gated = make_tiny_net(gating=False), make_tiny_net()
    assert not any(".gates." in key for key in net.state_dict())
    gated.load_state_dict(net.state_dict(), strict=False)
    for module in gated.modules():
        if isinstance(module, GatingUnit):
            module.OPEN = 100.0
    close(net.infer_motion(*TWO_FRAMES).predicted[2], gated.infer_motion(*TWO_FRAMES).predicted[2])


@pytest.mark.parametrize("ablation", ABLATIONS, ids=str)
def test_every_ema_copy_of_an_ablated_network_follows_a_module(ablation):
    net = MidwayNetwork(MidwayConfig(**TINY | ablation))
    frozen = {id(p) for p in net.parameters() if not p.requires_grad}
    assert frozen == {id(p) for copied in target_side(net) for p in copied.parameters()}
    for copied, followed in target_side(net).items():
        assert copied.state_dict().keys() == followed.state_dict().keys()


# -- on a GPU ------------------------------------------------------------------------------------------------------


@pytest.mark.gpu
def test_a_gpu_gives_what_the_cpu_gives(tiny_net):
    clip = frames(1, 3, 3, 64, 48)
    expected = tiny_net(clip)
    output = copy.deepcopy(tiny_net).cuda()(clip.cuda())
    close(output.motion.predicted[2].cpu(), expected.motion.predicted[2], rtol=1e-3, atol=1e-4)


@pytest.mark.gpu
def test_autocast_and_compile_run_on_a_gpu(tiny_net):
    net = copy.deepcopy(tiny_net).cuda()
    clip = frames(1, 3, 3, 64, 48)
    with torch.autocast("cuda", dtype=torch.bfloat16):
        output = torch.compile(net, fullgraph=True)(clip.cuda())
    close(output.motion.predicted[2].float().cpu(), tiny_net(clip).motion.predicted[2], rtol=0.1, atol=0.1)
