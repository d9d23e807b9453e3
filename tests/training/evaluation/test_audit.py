"""Tests of the latent audit, on constructed dynamics that encode motion, appearance or nothing."""

import json
import re

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from audit_networks import copier, untrained
from commands import run_cli
from PIL import Image
from tiny_networks import make_tiny_net
from torch import nn

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.media.video.reader import VideoError
from midway_hub.media.video.writer import write_video
from midway_hub.models.outputs import Motion
from midway_hub.training.data.synthetic import TextureSettings
from midway_hub.training.evaluation.audit.measure import audit_network, fit_probe
from midway_hub.training.evaluation.audit.scenes import (
    CAMERA,
    camera_motion,
    object_motion,
    render_scenes,
    video_scenes,
)
from midway_hub.training.evaluation.probes.solvers import r_squared
from midway_hub.training.report.audit_page import judge, write_audit

PATCH, SIDE, REACH = 4, 32, 8
FEW = {"worlds": 48, "textures": TextureSettings(tiles=16, tile_size=64)}


def picture_of(tokens):
    """Pixels (B, 3, H, W) of the tokens of a constructed network, which are those of its patches."""
    return F.fold(tokens[:, 1:].transpose(1, 2), SIDE, PATCH, stride=PATCH)


def tokens_of(frames):
    patches = F.unfold(frames, PATCH, stride=PATCH).transpose(1, 2)
    return torch.cat([patches.mean(dim=1, keepdim=True), patches], dim=1)


class Constructed(nn.Module):
    """Dynamics made by hand; what they do is `infer`, from two tokens to latents (B, M, Dm), and `apply`."""

    def forward(self, source, target, grid):
        latents = self.infer(source[1], target[1])
        found = (self.apply_to(source[1], latents),)
        return Motion((1,), grid, (latents,), (source[1],), (target[1],), found, target[1])

    def predict(self, source, latents, grid):
        return (self.apply_to(source[1], latents[0]),)


class Mover(Constructed):
    """Latents are the shift, in whole pixels, after which the frames are most alike; it is done to the source."""

    def infer(self, source, target):
        first, second = picture_of(source), picture_of(target)
        shifts = torch.cartesian_prod(*[torch.arange(-REACH, REACH + 1)] * 2)
        inside = (..., slice(REACH, -REACH), slice(REACH, -REACH))
        apart = [(first.roll(tuple(s.tolist()), (2, 3)) - second)[inside].square().mean((1, 2, 3)) for s in shifts]
        return shifts[torch.stack(apart).argmin(dim=0)][:, None].float()

    def apply_to(self, source, latents):
        moved = [p.roll(tuple(m[0].int().tolist()), (1, 2)) for p, m in zip(picture_of(source), latents, strict=True)]
        return tokens_of(torch.stack(moved))


class Copier(Constructed):
    """Latents are the target itself, which is handed out whatever the source."""

    def infer(self, source, target):
        return target

    def apply_to(self, source, latents):
        return latents


class Mute(Constructed):
    """Latents are always the same, and nothing moves."""

    def infer(self, source, target):
        return source.new_ones(len(source), 2, 8)

    def apply_to(self, source, latents):
        return source


class ConstructedNetwork(MidwayNetwork):
    """A network whose features are pixels, and whose dynamics are made by hand."""

    def __init__(self, dynamics):
        super().__init__(MidwayConfig(image_size=SIDE, patch_size=PATCH, embed_dim=3 * PATCH**2, depth=2, num_heads=4,
                                      levels=(1,), gating=False, motion_dim=16, midway_heads=2, backward_heads=4,
                                      predictor_heads=4))  # fmt: skip
        self.dynamics = dynamics
        self.eval()

    def dynamics_tokens(self, frames, network):
        return {1: tokens_of(frames.pixels)}


@pytest.fixture(scope="module")
def constructed():
    """What an audit finds in latents that are a shift, a picture, and nothing."""
    found = {kind: audit_network(ConstructedNetwork(kind()), **FEW)[0].levels[0] for kind in (Mover, Copier, Mute)}
    return {kind.__name__: level for kind, level in found.items()}


@pytest.mark.whole
def test_verdicts_of_constructed_dynamics(constructed):
    said = {name: str(judge(level)) for name, level in constructed.items()}
    assert said == {"Mover": "carries motion", "Copier": "carries a picture", "Mute": "says nothing"}


@pytest.mark.whole
def test_shift_latents_encode_only_the_shift(constructed):
    found = constructed["Mover"]
    told = {name: each.latents for name, each in found.motion.items()}
    assert min(told["shift right"], told["shift down"]) > 0.8
    assert max(told["zoom"], told["turn"], found.picture, abs(found.worlds.pull)) < 0.2
    assert found.motion["shift right"].shuffled < 0.2
    assert found.motion["shift right"].source_alone < 0.2
    assert found.worlds.still_spread == 0
    assert found.worlds.reversed_latents > 0.9
    assert found.worlds.composed_motion > 0.7
    assert {"zoom", "turn"} <= set(judge(found).weak)


@pytest.mark.whole
def test_copied_target_leaks_appearance(constructed):
    found = constructed["Copier"]
    assert found.worlds.pull == pytest.approx(1, abs=1e-5)
    assert found.picture > 0.5
    assert found.worlds.errors["own"] == pytest.approx(0, abs=1e-5)
    assert found.worlds.still_spread == pytest.approx(1, abs=0.1)
    assert found.worlds.reversed_latents < -0.7
    assert found.worlds.composed_motion < 0.3
    assert found.told < 0.2


def test_camera_motion_from_flow():
    along = torch.arange(33.0) - 16
    y, x = torch.meshgrid(along, along, indexing="ij")
    flow = torch.stack([3 + 0.1 * x - 0.05 * y, -2 + 0.1 * y + 0.05 * x])[None]
    assert camera_motion(flow)[0].tolist() == pytest.approx([3, -2, 1.65, 0.825], abs=1e-5)


def test_object_motion_from_flow():
    flow = torch.zeros(1, 2, 8, 8)
    flow[0, :, 2:5, 3:6] = torch.tensor([2.0, -1.0])[:, None, None]
    assert object_motion(flow)[0].tolist() == [2, -1]


def test_probe_fits_signal_but_not_noise():
    latents = torch.randn(400, 20)
    wanted = latents[:, :2] * torch.tensor([2.0, -3.0]) + 1
    assert r_squared(fit_probe(latents[:300], wanted[:300])(latents[300:]), wanted[300:].double(), 1.0) > 0.999
    noise = torch.randn(400, 2)
    assert abs(r_squared(fit_probe(latents[:300], noise[:300])(latents[300:]), noise[300:].double())) < 0.15


def test_five_frames_give_three_scenes(tmp_path):
    for number in range(5):
        Image.new("RGB", (40, 30), (50 * number, 0, 0)).save(tmp_path / f"{number}.png")
    red = video_scenes([tmp_path], 12, 24).frames[:, :, 0, 0, 0]
    assert red.tolist() == [[0, 50, 100], [50, 100, 150], [100, 150, 200]]


@pytest.fixture
def still_clip(tmp_path):
    path = tmp_path / "one.mp4"
    write_video(path, [np.zeros((64, 64, 3), np.uint8)], fps=10)
    return path


def test_bad_input_leaves_no_folder(tmp_path, still_clip):
    net, out = make_tiny_net(), tmp_path / "out"
    broken, taken = tmp_path / "broken.mp4", tmp_path / "taken"
    broken.write_bytes(b"no video")
    taken.mkdir()
    (taken / "mine.txt").write_text("mine")
    with pytest.raises(ValueError, match=r"one.mp4.*1 frame.*audit.*at least 5"):
        write_audit(net, out, videos=[still_clip])
    with pytest.raises(VideoError, match=r"broken.mp4"):
        write_audit(net, out, videos=[broken])
    with pytest.raises(ValueError, match="has no dynamics"):
        write_audit(make_tiny_net(dynamics=False), out)
    with pytest.raises(ValueError, match="at least 40 scenes"):
        write_audit(net, out, worlds=8)
    with pytest.raises(ValueError, match="fewer than 3×3 patches"):
        write_audit(net, out, size=32)
    with pytest.raises(FileExistsError, match="taken is not empty"):
        write_audit(net, taken)
    assert not out.exists()
    assert [path.name for path in taken.iterdir()] == ["mine.txt"]


@pytest.fixture
def noise(tmp_path):
    folder = tmp_path / "frames"
    folder.mkdir()
    for number in range(6):
        Image.effect_noise((80, 60), 60).convert("RGB").save(folder / f"{number}.png")
    return folder


@pytest.mark.slow
def test_page_and_results_are_written(tmp_path, noise):
    out, net = tmp_path / "out", make_tiny_net(depth=2, levels=(1, 0))
    write_audit(net, out, videos=[noise], worlds=40, textures=FEW["textures"])
    page = (out / "index.html").read_text()
    assert not re.findall(r"(?:src|href)='(?!data:|#)", page)
    assert page.count("<img") == 6
    found = json.loads((out / "results.json").read_text())
    assert found["verdicts"] == {"1": "says nothing", "0": "says nothing"}
    measured = [(level["level"], level["gates"]) for level in found["levels"]]
    assert sorted(measured) == [(0, False), (0, True), (1, False), (1, True)]


@pytest.mark.slow
def test_command_prints_verdicts(tmp_path, noise):
    make_tiny_net(depth=2, levels=(1, 0)).save_pretrained(tmp_path / "net")
    ran = run_cli("audit", tmp_path / "net", "--videos", noise, "--scenes", 40, "-o", tmp_path / "out")
    assert ran.exit_code == 0, ran.stderr
    assert "Level 1 says nothing." in ran.stdout
    assert "Level 0 says nothing." in ran.stdout
    assert (tmp_path / "out" / "index.html").is_file()


@pytest.mark.slow
def test_verdicts_of_trained_untrained_and_copying_networks():
    trained = MidwayNetwork.from_pretrained("midway_pico", dtype="float32")
    textures = TextureSettings(tiles=32, tile_size=64)
    frames = render_scenes(CAMERA, CAMERA.settings(64, textures), range(384)).frames[:, 0]
    networks = {"trained": trained, "untrained": untrained(trained), "copier": copier(trained, frames, steps=250)}
    found = {name: audit_network(net, worlds=80, textures=textures)[0].levels[0] for name, net in networks.items()}
    verdicts = {name: judge(level) for name, level in found.items()}
    assert verdicts["trained"].motion
    assert str(verdicts["untrained"]) == "says nothing"
    assert str(verdicts["copier"]) == "carries a picture"
    assert found["trained"].told > 0.25 > 0.15 > max(found["untrained"].told, found["copier"].told)
    assert found["copier"].worlds.pull > 0.5 > found["trained"].worlds.pull > found["untrained"].worlds.pull
