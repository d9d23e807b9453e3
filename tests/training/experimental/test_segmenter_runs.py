"""Stored runs of a motion segmenter can be exported, but not resumed."""

import hashlib
import json

import pytest
import torch
from safetensors.torch import save_file
from training_runs import command

from midway_hub.experimental.motion_segmenter import MotionSegmenter, MotionSegmenterConfig

ENCODER = {"image_size": 32, "patch_size": 8, "embed_dim": 16, "depth": 1, "num_heads": 2}


@pytest.fixture
def segmenter(tmp_path):
    """Return a segmenter, which `tmp_path / "run"` has as its checkpoint."""
    net = MotionSegmenter(MotionSegmenterConfig(vit=ENCODER, dim=16, heads=2, blocks=1))
    config = {"kind": "segment_motion", "recipe": "small/segment_motion", "steps": 2}
    checkpoint = tmp_path / "run/checkpoints/step_2"
    checkpoint.mkdir(parents=True)
    (tmp_path / "run/config.yaml").write_text(json.dumps(config))
    (tmp_path / "run/architecture.json").write_text(net.config.to_json_string(use_diff=False))

    weights = checkpoint / "network.safetensors"
    save_file(net.state_dict(prefix="model."), weights)
    entry = {"bytes": weights.stat().st_size, "sha256": hashlib.sha256(weights.read_bytes()).hexdigest()}
    (checkpoint / "manifest.json").write_text(json.dumps({"config": config, "files": {weights.name: entry}}))
    return net


def test_export(segmenter, tmp_path):
    code, _, err = command("export", tmp_path / "run", "-o", tmp_path / "export")
    assert code == 0, err
    exported = MotionSegmenter.from_pretrained(tmp_path / "export")
    torch.testing.assert_close(exported.state_dict(), segmenter.state_dict(), rtol=0, atol=0)


def test_resume_is_refused(segmenter, tmp_path):
    code, _, err = command("resume", tmp_path / "run")
    assert code == 1
    assert "guess_what_moves" in err
