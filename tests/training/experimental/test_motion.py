"""Motion segmentation: complete runs from an encoder to an exported segmenter, the paper's recipe, and the loss."""

import json

import numpy as np
import pytest
import torch
from PIL import Image
from tiny_networks import make_tiny_net
from training_runs import command

from midway_hub.experimental.motion_segmenter import MotionSegmenter
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.experimental.motion import MotionNetwork, MotionSettings
from midway_hub.training.experimental.segmenting_motion import SegmentingMotion

SMALL = (
    "data.size=[32,48]",
    "data.world.size=[32,48]",
    "data.world.textures.tiles=4",
    "data.world.textures.tile_size=64",
    "data.pairs_per_visit=1",
    "data.visits_per_step=2",
    "data.workers=0",
    "task.decoder={layers: [-1], dim: 16, heads: 2, blocks: 1}",
    "engine.checkpoint_every_steps=2",
    "engine.log_every=1",
    "evaluation.limit=1",
)


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pretrained") / "net"
    make_tiny_net().save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def run(pretrained, tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs") / "masks"
    options = (f"start.weights={pretrained}", "steps=4", "evaluation.every_steps=2", *SMALL)
    code, out, err = command("segment_motion", "small/segment_motion", *options, "--run-dir", folder)
    assert code == 0, err
    assert "finished at step 4" in out
    return folder


@pytest.mark.whole
def test_run_exports_segmenter_and_card(run):
    net = MotionSegmenter.from_pretrained(run / "export").eval()
    masks = net.masks(torch.randn(1, 3, 32, 48))
    torch.testing.assert_close(masks.sum(dim=1), torch.ones(1, 32, 48))
    rows = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    assert any(0 <= row.get("evaluation/motion/j", -1) <= 1 for row in rows)
    card = (run / "export" / "README.md").read_text()
    assert "moving-object segmenter" in card
    assert "training segment_motion small/segment_motion" in card
    assert len(list((run / "samples").iterdir())) == 3


@pytest.mark.slow
def test_run_from_segmenter_keeps_its_decoder(run, tmp_path):
    options = (f"start.weights={run / 'export'}", "steps=2", "task.decoder.queries=7", "start.freeze=true", *SMALL[:-4])
    code, _, err = command("segment_motion", "small/segment_motion", *options, "--run-dir", tmp_path / "run")
    assert code == 0, err
    before, after = (MotionSegmenter.from_pretrained(folder / "export") for folder in (run, tmp_path / "run"))
    assert after.config.queries == before.config.queries
    assert all(torch.equal(a, b) for a, b in zip(before.student.parameters(), after.student.parameters(), strict=True))
    assert not torch.equal(before.decoder.queries, after.decoder.queries)


@pytest.mark.whole
def test_real_frames_need_a_flow_provider(pretrained, tmp_path):
    pytest.importorskip("cv2")
    generator = np.random.default_rng(0)
    picture = generator.integers(0, 255, (48, 80, 3), dtype=np.uint8)
    (tmp_path / "clips" / "one").mkdir(parents=True)
    for number in range(5):
        shifted = np.roll(picture, 2 * number, axis=1)
        Image.fromarray(shifted).save(tmp_path / "clips" / "one" / f"{number:05}.png")
    options = ("data.source=frames", f"data.path={tmp_path / 'clips'}", "data.flow.provider=dis", "steps=1")
    where = (f"start.weights={pretrained}", "--run-dir", tmp_path / "run")
    code, _, err = command("segment_motion", "small/segment_motion", *options, *SMALL, *where)
    assert code == 0, err
    options = (*options[:2], "steps=1", f"start.weights={pretrained}", *SMALL[:1], "--run-dir", tmp_path / "other")
    code, _, err = command("segment_motion", "small/segment_motion", *options)
    assert code == 1
    assert "needs optical flow" in err


def test_paper_recipe_hyperparameters():
    config = SegmentingMotion.load("paper/segment_motion_davis", ["data.path=/data"])
    assert (config.data.size, config.data.flow_size) == ((128, 224), (480, 854))
    assert (config.task.weight, config.task.largest_flow, config.task.decoder.queries) == (0.03, 20, 4)
    assert (config.start.weights, config.steps) == ("timm:vit_base_patch8_224.dino", 20_000)
    assert config.data.frames * config.data.pairs_per_visit * config.data.visits_per_step == 8
    assert config.data.needs().flow == ((0, 1), (1, 0))
    run_length = RunLength(20_000, 100, 4, 4)
    assert config.task.optimization.learning_rate(20_000, run_length) == pytest.approx(1.5e-4 * 140_000 / 158_500)


def test_loss_covers_both_flow_directions(pretrained, monkeypatch):
    network = MotionNetwork(MotionSegmenter.standing_on(str(pretrained), layers=(-1,)), MotionSettings(relative=False))
    halves = torch.tensor([[1.0, 1, 0, 0], [0, 0, 1, 1]])[None, :, None].expand(2, 2, 4, 4)
    monkeypatch.setattr(network.model, "masks", lambda frames, size: halves)
    there, back = torch.zeros(1, 2, 4, 4), torch.zeros(1, 2, 4, 4)
    there[:, 0, :, :2] = 3.0  # the left half moves as one
    back[:, 1, :2] = 4.0  # the upper half does: a parabola by 4, 4, 0, 0 leaves (-4 + 3 * 4)² / 20 = 3.2 of 4 rows
    valid = torch.ones(1, 4, 4, dtype=torch.bool)
    batch = {"frames": torch.zeros(1, 2, 3, 4, 4), "flow/0/1": there, "flow/1/0": back}
    loss = network({**batch, "valid/0/1": valid, "valid/1/0": valid}).losses["motion"]
    assert loss.item() == pytest.approx((0 + 3.2 / 4 / 2) / 2, rel=1e-3)
