"""Parts of networks in files for other runtimes: they compute what the network computes, and run without torch."""

import json
import subprocess
import sys

import numpy as np
import onnx
import pytest
import torch
from commands import run_cli
from small_heads import CORRELATION
from tiny_networks import make_tiny_net

from midway_hub import MidwayNetwork
from midway_hub.export import writing as export
from midway_hub.export.runtime import load
from midway_hub.export.writing import export_part

pytestmark = pytest.mark.whole  # every test runs whole commands or processes

SMALL = {"depth": 2, "levels": (0,), "midway_depth": 1, "predictor_depth": 2}
CLASSES = {"classes": ("road", "sky"), "palette": ((1, 2, 3), (4, 5, 6)), "layers": [1]}
ENDINGS = ("onnx", "xml", "pt2")


@pytest.fixture(scope="module")
def net():
    return make_tiny_net(**SMALL, flow_head={**CORRELATION, "encoder_side": 64}, segmentation_head=CLASSES)


def frame(height, width, seed=0):
    return np.random.default_rng(seed).integers(0, 256, (height, width, 3), dtype=np.uint8)


@pytest.fixture(scope="module")
def one_block():
    """An encoder that is quick to export; the other tests export two blocks."""
    return make_tiny_net(depth=1, dynamics=False)


@pytest.fixture(scope="module")
def encoders(one_block, tmp_path_factory):
    folder = tmp_path_factory.mktemp("encoders")
    for ending in ENDINGS:
        export_part(one_block, folder / f"encoder.{ending}", source="tiny")
    return folder


@pytest.mark.parametrize("ending", ENDINGS)
def test_frames_of_any_size_give_the_features_of_the_network(one_block, encoders, ending):
    part = load(encoders / f"encoder.{ending}")
    assert (part.about.part, part.about.source) == ("encoder", "tiny")
    for size in ((80, 97), (131, 208)):
        found = part(frame(*size))
        with torch.no_grad():
            wanted = one_block.encode(one_block.image_processor.with_short_side(None)(frame(*size))["pixel_values"])
        torch.testing.assert_close(torch.from_numpy(found["last"]), wanted.last, rtol=1e-3, atol=1e-3)
        torch.testing.assert_close(torch.from_numpy(found["cls"]), wanted.cls, rtol=1e-3, atol=1e-3)
    assert part(np.stack([frame(80, 96)] * 3))["last"].shape == (3, 48, 5, 6)


def test_a_file_says_what_it_cannot_take(encoders, tmp_path):
    part = load(encoders / "encoder.onnx")
    with pytest.raises(ValueError, match=r"1 frame.*got 2"):
        part(frame(80, 96), frame(80, 96))
    with pytest.raises(ValueError, match=r"uint8 arrays of shape \(H, W, 3\)"):
        part(frame(80, 96) / 255)
    with pytest.raises(FileNotFoundError, match="no file"):
        load(tmp_path / "none.onnx")
    with pytest.raises(ValueError, match=r"use one of \.onnx \(onnx\), \.xml \(openvino\)"):
        load(tmp_path / "encoder.trt")


@pytest.mark.slow
def test_weights_of_8_bits_make_a_smaller_file_and_nearly_the_same_features(net, tmp_path):
    export_part(net, tmp_path / "whole.onnx")
    facts = export_part(net, tmp_path / "small.onnx", int8=True)
    assert (tmp_path / "small.onnx").stat().st_size < 0.75 * (tmp_path / "whole.onnx").stat().st_size
    assert 1e-6 < facts["differs_from_torch_by"] < 0.05
    small, whole = (load(tmp_path / name)(frame(131, 208))["last"] for name in ("small.onnx", "whole.onnx"))
    assert np.abs(small - whole).max() < 0.05 * np.abs(whole).max()
    with pytest.raises(ValueError, match=r"int8 .* ONNX, got .*openvino"):
        export_part(net, tmp_path / "small.xml", int8=True)
    with pytest.raises(ValueError, match=r"int8 is too inaccurate for the \w+ head"):
        export_part(net, tmp_path / "flow.onnx", part="flow", size=(96, 128), int8=True)


def test_it_runs_without_torch(encoders, tmp_path):
    code = """
import sys
sys.modules["torch"] = None
import numpy as np
from midway_hub.export.runtime import load
for ending in ("onnx", "xml"):
    print(load(f"{sys.argv[1]}/encoder.{ending}")(np.zeros((80, 96, 3), np.uint8))["last"].shape)
"""
    ran = subprocess.run([sys.executable, "-c", code, str(encoders)], capture_output=True, text=True, check=False)
    assert ran.stdout.splitlines() == ["(1, 48, 5, 6)"] * 2, ran.stderr


def test_a_file_that_would_compute_something_else_leaves_nothing_behind(one_block, tmp_path, monkeypatch):
    monkeypatch.setattr(export, "_difference", lambda *_: 0.5)
    with pytest.raises(ValueError, match=r"openvino export.*not match.*0\.5"):
        export_part(one_block, tmp_path / "encoder.xml", size=(80, 96))
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_motion_of_a_pair(net, tmp_path):
    facts = export_part(net, tmp_path / "motion.onnx", part="motion")
    assert facts["gives"] == "latents_0, predicted_0"
    source, target = frame(96, 80), frame(96, 80, seed=1)
    found = load(tmp_path / "motion.onnx")(source, target)
    with torch.no_grad():
        pair = (net.image_processor(each)["pixel_values"] for each in (source, target))
        wanted = net.infer_motion(*pair)
    torch.testing.assert_close(torch.from_numpy(found["latents_0"]), wanted.latents[0], rtol=1e-3, atol=1e-3)


@pytest.mark.slow
def test_flow_of_a_correlation_head_is_of_one_size(net, tmp_path):
    with pytest.raises(ValueError, match=r"motion.*openvino.*fixed size"):
        export_part(net, tmp_path / "motion.xml", part="motion")
    with pytest.raises(ValueError, match=r"flow.*torch-export.*fixed size"):
        export_part(net, tmp_path / "flow.pt2", part="flow")
    assert not list(tmp_path.iterdir())
    export_part(net, tmp_path / "flow.onnx", part="flow", size=(96, 128))
    export_part(net, tmp_path / "flow.xml", part="flow", size=(96, 128))
    part, other = load(tmp_path / "flow.onnx"), load(tmp_path / "flow.xml")
    pair = frame(90, 128), frame(90, 128, seed=1)
    assert part(*pair)["flow"].shape == (1, 2, 90, 128)
    np.testing.assert_allclose(other(*pair)["flow"], part(*pair)["flow"], atol=1e-3)
    with pytest.raises(ValueError, match=r"frames are 100x128, .* 96x128"):
        part(frame(100, 128), frame(100, 128))


def test_the_command_names_its_file_and_refuses_what_contradicts(net, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    net.save_pretrained("tiny")
    ran = run_cli("export", "./tiny", "--part", "segmentation", "--format", "torch-export", "--json")
    assert ran.exit_code == 0, ran.output
    assert json.loads(ran.stdout)["out"] == "tiny-segmentation.pt2"
    assert load("tiny-segmentation.pt2").about.classes == ("road", "sky")
    assert "--format is onnx" in run_cli("export", "./tiny", "-o", "a.pt2", "--format", "onnx").output
    assert "part must be one of" in run_cli("export", "./tiny", "--part", "depth").output


@pytest.mark.slow
def test_external_encoder_is_stored_once(tmp_path):
    dynamics = {"levels": (0,), "motion_dim": 12, "midway_depth": 1, "predictor_depth": 1, "backward": False}
    net = MidwayNetwork.from_pretrained("timm:test_vit@untrained", dynamics=True, **dynamics)
    export_part(net, tmp_path / "motion.onnx", part="motion", size=(80, 80))
    weights = [tensor.raw_data for tensor in onnx.load(tmp_path / "motion.onnx").graph.initializer]
    assert sum(map(len, weights)) < 1.1 * sum(map(len, set(weights)))
