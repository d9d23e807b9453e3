"""Rollouts that start from a state or from features."""

import json
import pickle
import random

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from tiny_networks import WARPING, make_tiny_net
from torch.testing import assert_close
from torch.utils.flop_counter import FlopCounterMode
from video_clips import write_clip

import midway_hub as mh
from midway_hub import MidwayConfig, MidwayNetwork, RolloutState
from midway_hub.inference import read_metadata
from midway_hub.jobs.features import extract_features

FRAMES = torch.randn(3, 3, 32, 48, generator=torch.Generator().manual_seed(0))
KINDS = ["attention", "projected", "warping"]


def make_net(kind, **changes):
    if kind == "warping":
        torch.manual_seed(0)
        return MidwayNetwork(MidwayConfig(**WARPING | {"levels": (1, 0)} | changes)).eval().requires_grad_(False)
    projection = {"projection_dim": 12, "position_dim": 4} if kind == "projected" else {}
    return make_tiny_net(**projection, **changes).requires_grad_(False)


@pytest.fixture(scope="module", params=KINDS)
def net(request):
    return make_net(request.param)


@pytest.fixture(scope="module")
def warping():
    return make_net("warping")


@pytest.fixture(scope="module")
def video(tmp_path_factory):
    path = tmp_path_factory.mktemp("videos") / "clip.mp4"
    write_clip(path, 3)
    return path


def random_latents(net, count, steps, *, seed=0, levels=None):
    generator = torch.Generator().manual_seed(seed)
    shape = (count, steps, net.config.num_motion_tokens, net.config.motion_dim)
    return tuple(torch.randn(shape, generator=generator) for _ in range(levels or len(net.config.levels)))


def outputs(future):
    return [*future.predicted, *([] if future.last is None else [future.last, future.coverage])]


def start_features(net, frames, **options):
    return net.encode(frames, layers=net.config.levels, network="student", **options)


def pixels_of(net, video):
    with mh.open_video(video) as reader:
        return net.image_processor.with_short_side(32)(reader.get_frames(range(3)))["pixel_values"]


def extract(net, video, out, **options):
    options = {"layers": net.config.levels, "network": "student", **options}
    extract_features(net, [video], out, processor=net.image_processor.with_short_side(32), **options)
    return mh.load_features(out, kind="patches")


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("seed", range(6))
def test_split_rollouts_equal_one(net, seed):
    draw = random.Random(seed)
    count, steps = draw.randint(1, 3), draw.randint(2, 5)
    cuts = sorted(draw.sample(range(1, steps), draw.randint(1, steps - 1)))
    frames = FRAMES[: draw.choice([1, count])].clone().requires_grad_()
    latents = random_latents(net, count, steps, seed=seed, levels=draw.choice([1, None]))
    inputs = [frames, *(each.requires_grad_() for each in latents)]
    whole = outputs(net.rollout(frames, latents))

    start = draw.choice([frames, start_features(net, frames), start_features(net, frames, output_format="tokens")])
    parts = []
    for begin, end in zip([0, *cuts], [*cuts, steps], strict=True):
        future = net.rollout(start, tuple(each[:, begin:end] for each in latents))
        start = future.state
        parts.append(outputs(future))
    joined = [torch.cat(each, 1) for each in zip(*parts, strict=True)]

    assert_close(joined, whole, atol=1e-4, rtol=1e-4)
    weights = [torch.randn(each.shape, generator=torch.Generator().manual_seed(seed)) for each in whole]
    gradients = [torch.autograd.grad(each, inputs, weights, materialize_grads=True) for each in (joined, whole)]
    assert gradients[1][-1].any()
    assert_close(*gradients, atol=1e-3, rtol=1e-3)


@pytest.mark.matrix
@pytest.mark.parametrize("index", [1, -1, slice(1, 3), [2, 0, 2], torch.tensor(2), np.array([True, False, True])])
def test_selected_sequences_continue(net, index):
    latents = random_latents(net, 3, 2)
    rows = np.atleast_1d(np.arange(3)[index])
    state = net.rollout(FRAMES, tuple(each[:, :1] for each in latents)).state[index]
    later = net.rollout(state, tuple(each[rows, 1:] for each in latents))
    assert len(state) == len(rows)
    assert_close(outputs(later), [each[rows, 1:] for each in outputs(net.rollout(FRAMES, latents))])


def test_one_state_serves_all_branches(net):
    trunk, branches = random_latents(net, 1, 2), random_latents(net, 4, 1, seed=1)
    joined = tuple(torch.cat([a.expand(4, -1, -1, -1), b], 1) for a, b in zip(trunk, branches, strict=True))
    later = net.rollout(net.rollout(FRAMES[:1], trunk).state, branches)
    assert_close(outputs(later), [each[:, 2:] for each in outputs(net.rollout(FRAMES[:1], joined))])


@pytest.mark.parametrize("index", [3, slice(0, 0), None])
def test_wrong_index_is_refused(warping, index):
    with pytest.raises(IndexError):
        warping.rollout(FRAMES, random_latents(warping, 3, 1)).state[index]


@pytest.mark.whole
def test_step_cost_is_constant(net):
    def cost_after(steps):
        state = net.rollout(FRAMES[:1], random_latents(net, 2, steps)).state
        with FlopCounterMode(display=False) as counter:
            later = net.rollout(state, random_latents(net, 2, 1))
        return counter.get_total_flops(), stored_bytes(later.state)

    assert cost_after(1) == cost_after(9)


def stored_bytes(*states):
    storages = {}
    for state in states:
        state.map(lambda each: storages.setdefault(each.untyped_storage().data_ptr(), each.untyped_storage().nbytes()))
    return sum(storages.values())


def test_branches_share_the_first_frames():
    net = make_net("warping", num_motion_tokens=256)
    trunk = net.rollout(FRAMES, random_latents(net, 3, 1)).state
    branches = [net.rollout(trunk[index % 3], random_latents(net, 5, 2)).state[index] for index in range(5)]
    assert stored_bytes(trunk, *branches) - stored_bytes(trunk) == 5 * 256 * 2 * 4


@pytest.mark.whole
def test_saved_state_continues(net, tmp_path):
    latents = tuple(each.requires_grad_() for each in random_latents(net, 3, 2))
    state = net.rollout(FRAMES, latents).state[[2, 1, 2]]
    loaded = RolloutState.load(state.save(tmp_path / "state.safetensors"))
    assert (loaded.grid, loaded.model, len(loaded.tokens[0])) == (state.grid, state.model, 2)
    for copy in (loaded, pickle.loads(pickle.dumps(state.detach()))):
        assert_close(outputs(net.rollout(copy, latents)), outputs(net.rollout(state, latents)), atol=0, rtol=0)


def test_file_format(warping, tmp_path):
    file = warping.rollout(FRAMES, random_latents(warping, 3, 1)).state.save(tmp_path / "state.safetensors")
    tensors = load_file(file)
    assert tensors.keys() == {"tokens_2", "tokens_1", "tokens_0", "frames", "displacement", "weights"}

    header = {"format": 1, "model": "a", "grid": [4, 6], "blocks": [2, 1, 0]}
    save_file(tensors, tmp_path / "1.safetensors", {"rollout_state": json.dumps(header)})
    assert RolloutState.load(tmp_path / "1.safetensors").model == "a"
    save_file(tensors, tmp_path / "2.safetensors", {"rollout_state": json.dumps(header | {"format": 2})})
    save_file(tensors, tmp_path / "other.safetensors")
    (tmp_path / "cut.safetensors").write_bytes(file.read_bytes()[:-9])
    for name, message in {"2": "format 2", "other": "other.safetensors", "cut": "cut.safetensors"}.items():
        with pytest.raises(ValueError, match=message):
            RolloutState.load(tmp_path / f"{name}.safetensors")


@pytest.mark.whole
@pytest.mark.parametrize("kind", KINDS)
def test_state_follows_the_precision(kind):
    net, half = make_net(kind), make_net(kind).to(torch.bfloat16)
    latents = random_latents(net, 1, 1)
    state = half.rollout(net.rollout(FRAMES[:1], latents).state, latents).state
    assert state.tokens[0].dtype == torch.bfloat16
    assert state.displacement is None or state.displacement.dtype == torch.float32
    assert net.rollout(state, latents).predicted[0].dtype == torch.float32
    assert state.to("meta").tokens[0].is_meta


@pytest.mark.parametrize("kind", KINDS)
def test_only_a_loaded_state_is_compared(kind, tmp_path):
    net = make_net(kind)
    latents = random_latents(net, 1, 1)
    state = net.rollout(FRAMES[:1], latents).state
    loaded = RolloutState.load(state.save(tmp_path / "state.safetensors"))
    continued = net.rollout(loaded, latents).state
    for parameter in net.dynamics.parameters():
        parameter += 0.01

    assert len(net.rollout(state, latents).state) == len(net.rollout(continued, latents).state) == 1
    for start in (loaded, loaded[0].detach(), RolloutState.cat([state, loaded])):
        with pytest.raises(ValueError, match="built in memory"):
            net.train().rollout(start, latents)


def test_steps_read_no_weights(warping, monkeypatch):
    latents = random_latents(warping, 3, 1)
    state = warping.rollout(FRAMES, latents).state
    monkeypatch.setattr("midway_hub.models.fingerprints.sample_weights", None)
    assert warping.rollout(state, latents).state.weights == state.weights
    assert start_features(warping, FRAMES).grid == state.grid


@pytest.mark.whole
@pytest.mark.filterwarnings("ignore:.*synthetic")
def test_other_networks_are_named(warping, video, tmp_path):
    pico = MidwayNetwork.from_pretrained("midway_pico_flow")
    result = mh.features(video, model=pico, size=32, layers=[0, 1], progress=False)
    other = make_net("warping")
    for parameter in other.student.blocks[0].parameters():
        parameter += 0.01
    starts = [
        pico.rollout(FRAMES, random_latents(pico, 3, 1)).state,
        mh.load_result(result.save(tmp_path / "result.npz")),
        extract(pico, video, tmp_path / "features"),
    ]
    for start in starts:
        with pytest.raises(ValueError, match="midway_pico_flow"):
            other.rollout(start, random_latents(warping, 3, 1))


def test_state_of_other_dynamics_is_refused(warping):
    attention = make_net("attention", depth=3, levels=(1, 0), embed_dim=64)
    for first, second in [(warping, attention), (attention, warping)]:
        state = first.rollout(FRAMES, random_latents(first, 3, 1)).state
        with pytest.raises(ValueError, match="built in memory"):
            second.rollout(state, random_latents(second, 3, 1))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize("kind", ["attention", "warping"])
def test_files_suit_a_saved_copy(kind, dtype, video, tmp_path):
    net = make_net(kind)
    latents = random_latents(net, 3, 1)
    table = extract(net, video, tmp_path / "features", output_format="tokens")
    expected = net.rollout(table, latents)
    state = RolloutState.load(expected.state.save(tmp_path / "state.safetensors"))
    make_net(kind).to(dtype).save_pretrained(tmp_path / "saved")

    copy = MidwayNetwork.from_pretrained((tmp_path / "saved").rename(tmp_path / "renamed"), dtype=torch.float32)
    cosine = torch.cosine_similarity(copy.rollout(table, latents).predicted[-1], expected.predicted[-1], dim=-1)
    assert cosine.min() > 0.99
    assert len(copy.rollout(state, latents).state) == 3


def test_features_in_half_precision_suit_the_full_network(video, tmp_path):
    table = extract(make_net("warping").half(), video, tmp_path)
    for net in (make_net("warping"), make_net("warping").bfloat16()):
        assert len(net.rollout(table, random_latents(net, 3, 1)).state) == 3


def test_files_from_before_a_finetuning_are_refused(video, tmp_path):
    net = make_net("warping")
    latents = random_latents(net, 3, 1)
    result = mh.features(video, model=net, size=32, layers=[0, 1], progress=False)
    loaded = mh.load_result(result.save(tmp_path / "result.npz"))
    files = [loaded, mh.load_result(loaded.save(tmp_path / "again.npz")), extract(net, video, tmp_path / "features")]
    in_memory = [result, start_features(net, FRAMES)]

    net.unfreeze_encoder(blocks=1)
    optimizer = torch.optim.AdamW(net.encoder().parameters(), lr=1e-5)
    net.encoder()(FRAMES).square().sum().backward()
    optimizer.step()
    for start in in_memory:
        assert len(net.rollout(start, latents).state) == 3
    for start in files:
        with pytest.raises(ValueError, match="built in memory"):
            net.rollout(start, latents)


@pytest.mark.filterwarnings("ignore:.*synthetic")
def test_files_without_a_fingerprint_are_compared_by_checksum(warping, video, tmp_path):
    pico = MidwayNetwork.from_pretrained("midway_pico")
    extract(pico, video, tmp_path, output_format="tokens")
    file = tmp_path / "clip.mp4.safetensors"
    metadata = {key: text for key, text in read_metadata(file).items() if "fingerprint" not in key}
    save_file(load_file(file), tmp_path / "earlier.safetensors", metadata)

    table = mh.load_features(tmp_path / "earlier.safetensors", kind="patches")
    assert len(pico.rollout(table, random_latents(pico, 3, 1)).state) == 3
    with pytest.raises(ValueError, match="midway_pico"):
        make_net("attention").rollout(table, random_latents(warping, 3, 1))


def test_joined_states_continue_as_their_parts(net):
    frames = FRAMES.clone().requires_grad_()
    states = [
        net.rollout(frames[:2], random_latents(net, 2, 1)).state[[1, 1, 0]],
        net.rollout(frames, random_latents(net, 3, 2, seed=1)).state[2],
    ]
    latents = random_latents(net, 4, 2, seed=2)
    joined = outputs(net.rollout(RolloutState.cat(states), latents))
    rows = [slice(0, 3), slice(3, 4)]
    parts = [
        outputs(net.rollout(state, tuple(x[each] for x in latents))) for state, each in zip(states, rows, strict=True)
    ]
    expected = [torch.cat(each) for each in zip(*parts, strict=True)]

    assert_close(joined, expected, atol=1e-4, rtol=1e-4)
    weights = torch.randn_like(joined[0])
    gradients = [torch.autograd.grad(each[0], frames, weights, retain_graph=True)[0] for each in (joined, expected)]
    assert gradients[1].any()
    assert_close(*gradients, atol=1e-3, rtol=1e-3)


def test_unlike_states_are_not_joined(tmp_path):
    net = make_net("warping")
    latents = random_latents(net, 3, 1)
    state, narrow = (net.rollout(frames, latents).state for frames in (FRAMES, FRAMES[..., :32]))
    with pytest.raises(ValueError, match=r"\(4, 6\).*\(4, 4\)"):
        RolloutState.cat([state, narrow])
    with pytest.raises(ValueError, match="none"):
        RolloutState.cat([])

    next(net.dynamics.parameters()).add_(0.01)
    later = net.rollout(FRAMES, latents).state
    assert len(RolloutState.cat([state, later])) == 6
    with pytest.raises(ValueError, match="built in memory"):
        RolloutState.cat(RolloutState.load(each.save(tmp_path / "state.safetensors")) for each in (state, later))


@pytest.mark.whole
@pytest.mark.parametrize(("kind", "levels"), [("attention", (3, 1)), ("warping", (2, 0))])
def test_last_block_may_be_a_level(kind, levels, tmp_path):
    net = make_net(kind, levels=levels)
    latents = random_latents(net, 3, 2)
    file = net.rollout(FRAMES, tuple(each[:, :1] for each in latents)).state.save(tmp_path / "state.safetensors")
    later = net.rollout(RolloutState.load(file), tuple(each[:, 1:] for each in latents))
    assert_close(outputs(later), [each[:, 1:] for each in outputs(net.rollout(FRAMES, latents))])


def test_levels_must_stay():
    net = make_net("attention")
    future = net.rollout(FRAMES, random_latents(net, 3, 1, levels=1))
    with pytest.raises(ValueError, match=r"\(0,\).*\(2, 1, 0\)"):
        net.rollout(future.state, random_latents(net, 3, 1))
    with pytest.raises(TypeError, match="state"):
        net.rollout(future, random_latents(net, 3, 1))


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("format", ["safetensors", "npz", "parquet"])
def test_stored_tokens_start_a_rollout(net, video, tmp_path, monkeypatch, format):
    table = extract(net, video, tmp_path, output_format="tokens", format=format)
    latents = random_latents(net, 2, 2)
    expected = outputs(net.rollout(pixels_of(net, video)[1:2], latents))
    monkeypatch.setattr(net.student, "tokens", None)
    assert_close(outputs(net.rollout(table[1], latents)), expected, atol=1e-4, rtol=1e-4)


def test_stored_grids_start_warping(warping, video, tmp_path):
    result = mh.features(video, model=warping, size=32, layers=[0, 1], progress=False)
    table = extract(warping, video, tmp_path / "command.npz")
    latents = random_latents(warping, 2, 2)
    expected = warping.rollout(pixels_of(warping, video)[1:], latents)
    saved = [mh.load_result(file) for file in (result.save(tmp_path / "result.npz"), tmp_path / "command.npz")]
    for stored in (result, table, *saved):
        future = warping.rollout(stored[1:], latents)
        assert_close(future.last, expected.last, atol=1e-4, rtol=0)
        assert_close(future.predicted[0][:, :, 1:], expected.predicted[0][:, :, 1:], atol=1e-4, rtol=0)
        assert_close(warping.rollout(stored[1], latents).last[0], expected.last[0], atol=1e-4, rtol=0)


@pytest.mark.whole
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"layers": [1], "output_format": "tokens"}, r"\[0, 2\].*--layers 0,1,2"),
        ({"network": "teacher", "output_format": "tokens"}, "--network student"),
        ({}, "CLS.*--output-format tokens"),
        ({"keep": ["cls"]}, "--keep last"),
    ],
)
def test_missing_features_name_the_option(video, tmp_path, options, message):
    net = make_net("attention")
    with pytest.raises(ValueError, match=message):
        net.rollout(extract(net, video, tmp_path, **options), random_latents(net, 3, 1))


def test_unsuitable_features_are_refused(warping):
    latents = random_latents(warping, 1, 1)
    with pytest.raises(ValueError, match=r"layers=\[0,1\]"):
        warping.rollout(warping.encode(FRAMES), latents)
    with pytest.raises(ValueError, match=r"\(1, 3, 64, 4, 6\)"):
        warping.rollout(start_features(warping, FRAMES[None]), latents)


def test_features_keep_their_keys(warping):
    features = pickle.loads(pickle.dumps(start_features(warping, FRAMES))).to(dtype=torch.float64)
    assert [*features] == ["last", "cls", "layers", "grid"]
    assert len(warping.rollout(features, random_latents(warping, 1, 1)).state) == 3


def test_patches_are_read_from_one_file(warping, video, tmp_path):
    extract(warping, video, tmp_path)
    (tmp_path / "copy.safetensors").write_bytes((tmp_path / "clip.mp4.safetensors").read_bytes())
    with pytest.raises(ValueError, match=r"clip\.mp4\.safetensors"):
        mh.load_features(tmp_path, kind="patches")
    table = mh.load_features(tmp_path / "copy.safetensors", kind="patches")
    expected = start_features(warping, pixels_of(warping, video))
    assert table.frames.tolist() == [0, 1, 2]
    assert_close(torch.tensor(table.layers[1]), expected.layers[0], atol=1e-4, rtol=0)


@pytest.mark.whole
def test_rollouts_can_be_exported(warping):
    class Forecast(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = warping

        def forward(self, frames, latents):
            return self.net.rollout(frames, latents)

    inputs = FRAMES, random_latents(warping, 3, 2)[-1]
    future, expected = torch.export.export(Forecast(), inputs).module()(*inputs), warping.rollout(*inputs)
    assert_close(outputs(future), outputs(expected))
    assert_close(warping.rollout(future.state, inputs[1]).last, warping.rollout(expected.state, inputs[1]).last)
