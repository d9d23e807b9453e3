"""Dynamics that warp a frozen encoder's features, and the bundled ones on DINOv2."""

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file

from midway_hub import MidwayConfig, MidwayNetwork, open_video, sample_clip
from midway_hub.analysis.coarse_flow import coarse_flow
from midway_hub.analysis.perturbation import jacobian_heatmaps, perturbation_heatmaps
from midway_hub.models.layers.positions import resize_position_embedding
from midway_hub.registry import MOTION_MODEL, bundled_folder, get_entry
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.methods import make_method

SMALL = {"encoder": "midway:midway_pico", "predictor": "warp", "num_motion_tokens": 16, "motion_dim": 4}
SMALL |= {"midway_heads": 1, "gating": False, "levels": [1]}


def bundled():
    """The bundled dynamics; their encoder is fetched only when it is called."""
    net = MidwayNetwork(MidwayConfig.from_pretrained(MOTION_MODEL))
    net.load_state_dict(load_file(bundled_folder(get_entry(MOTION_MODEL)) / "model.safetensors"))
    return net.requires_grad_(False)


def shifted(net, grid, x, y):
    """Tokens of two frames: random contents that move by whole patches, on positions that stay."""
    frames = {}, {}
    for block, table in net.dynamics.positions.items():
        content = torch.randn(1, *grid, 384).to(table.dtype)
        for tokens, seen in zip(frames, (content, content.roll((y, x), (1, 2))), strict=True):
            tokens[int(block)] = F.pad(seen.flatten(1, 2), (0, 0, 1, 0)) + resize_position_embedding(table, 16, grid)
    return frames


def small_method(**settings):
    length = RunLength(steps=30, steps_per_epoch=30, batch_size=4, visits_per_step=4)
    views = make_method("latent_dynamics", None, SMALL, length).views(size=48)
    return make_method("latent_dynamics", {"base_lr": 0.64, "warmup_epochs": 0, **settings}, SMALL, length, views=views)


@pytest.mark.whole
@pytest.mark.parametrize(
    ("grid", "dtype"), [((16, 16), torch.float32), ((12, 21), torch.bfloat16), ((19, 14), torch.float16)]
)
def test_heatmaps_peak_where_contents_went(grid, dtype):
    net = bundled().to(dtype)
    motion = net.dynamics(*shifted(net, grid, 3, -2), grid)
    flow = coarse_flow(perturbation_heatmaps(net, motion), patch_size=1)[:, 3:, :-4]
    assert (flow == torch.tensor([3, -2]).view(2, 1, 1)).all()


def test_a_heatmap_is_the_predictors_response_but_for_the_frames_mean():
    net, grid = bundled().double(), (9, 12)
    source, target = shifted(net, grid, 2, 1)
    motion, perturbed = net.dynamics(source, target, grid), source[2].clone()
    perturbed[0, [1 + 14, 1 + 77], 0] += torch.tensor([1, -1])  # which leaves the mean
    response = net.dynamics.predict({**source, 2: perturbed}, motion.latents, grid)[-1] - motion.predicted[-1]
    for heatmaps in (perturbation_heatmaps, jacobian_heatmaps):
        up, down = heatmaps(net, motion, [14, 77])
        torch.testing.assert_close(response[0, 1:], F.pad((up - down).view(-1, 1), (0, 383)))


def test_a_patch_that_leaves_the_frame_peaks_at_the_edge_it_crossed():
    latents = torch.tensor([7.0, 0, 0, -9]).expand(1, 256, 4)
    assert bundled().dynamics.transport(latents, (4, 5))[0, 9].argmax() == 9


@pytest.mark.whole
def test_training_finds_the_positions_and_predicts_better_and_the_export_loads(tmp_path):
    method, positions, outputs = small_method(), 2 * torch.randn(37, 64), []
    optimizer = method.make_optimizer()
    for step in range(30):
        content = torch.randn(4, 6, 8, 64)
        pair = F.pad(torch.stack([content[:, :, 1:7], content[:, :, 2:]], 1).flatten(2, 3), (0, 0, 1, 0)) + positions
        method.schedule(optimizer, step)
        outputs.append(method.network({"frames/1": pair, "frames/2": pair}))
        optimizer.zero_grad()
        sum(outputs[-1].losses.values()).backward()
        optimizer.step()
    assert all((each.grad is not None) == each.requires_grad for each in method.network.parameters())  # as DDP needs
    first, last = (each.losses["dynamics_1"] / each.diagnostics["copy_error_1"] for each in (outputs[0], outputs[-1]))
    assert last < 0.3 < first
    assert (method.network.model.dynamics.positions["1"][0] - positions)[1:].std(0).mean() < 0.5
    method.export().save_pretrained(tmp_path)
    net, clip = MidwayNetwork.from_pretrained(tmp_path), torch.randn(2, 2, 3, 8, 40)
    motion = method.export()(clip).motion.pair(0)
    torch.testing.assert_close(net.infer_motion(*clip.unbind(1)).latents, motion.latents)
    torch.testing.assert_close(net.predict(clip[:, 0], motion), motion.predicted)


@pytest.mark.parametrize("change", [{"motion_dim": 8}, {"num_motion_tokens": 10}, {"gating": True}, {"flow_head": {}}])
def test_what_warping_cannot_do_is_refused(change):
    with pytest.raises(ValueError, match="'warp'"):
        MidwayConfig(**SMALL | change)


@pytest.mark.parametrize(
    "heads",
    [
        {"flow_head": {"kind": "pyramid"}},
        {"flow_head": {"kind": "correlation", "dynamics": False}},
        {"flow_head": {"reads": "decoder"}, "pair_decoder": {"depth": 3}},
    ],
)
def test_warping_goes_with_every_head_that_does_not_read_the_dynamics(heads):
    assert "dynamics" not in MidwayConfig(**SMALL | heads).head_configs["flow"].requires


def test_windows_are_refused():
    with pytest.raises(ValueError, match=r"set method\.window=1"):
        small_method(window=0.5)


@pytest.mark.slow
def test_with_their_encoder_they_follow_a_pan_over_a_photograph():
    try:
        net = MidwayNetwork.from_pretrained(MOTION_MODEL)
    except OSError as missing:
        pytest.skip(f"no released weights here: {missing}")
    with open_video(sample_clip()) as video:
        frame = video.get_frames([220])[0, 24:248]
    motion = net.infer_motion(*net.image_processor([frame[:, 40:432], frame[:, :392]])["pixel_values"].split(1))
    x, y = coarse_flow(perturbation_heatmaps(net, motion), patch_size=14)[..., :-3]
    assert torch.hypot(x - 40, y).mean() < 7
