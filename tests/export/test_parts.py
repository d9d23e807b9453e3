"""Exports equal the tasks, with the recommended checkpoints on real frames."""

import subprocess
import sys
from dataclasses import replace
from functools import cache

import numpy as np
import pytest
import torch
from commands import run_cli
from doc_pages import DOCS, blocks_of, commands_of
from PIL import Image

import midway_hub as mh
from midway_hub.export.parts import PartOfNetwork
from midway_hub.export.runtime import ExportedPart, load
from midway_hub.export.writing import describe, export_part
from midway_hub.registry import DEFAULT_CHECKPOINT, FLOW_MODEL

network = cache(mh.MidwayNetwork.from_pretrained)


def pair(size):
    with mh.open_video(mh.sample_clip()) as video:
        frames = video.get_frames([196, 198])[:, :, : 272 * size[1] // size[0]]
    return [np.array(Image.fromarray(frame).resize(size[::-1])) for frame in frames]


def untraced(net, part, size):
    """The runtime around the module that would be exported, which saves a minute."""
    module = PartOfNetwork(net, part, is_static=size is not None, file_format="onnx")
    run = torch.no_grad()(lambda frames: [each.numpy() for each in module(*map(torch.from_numpy, frames))])
    return ExportedPart(describe(module, size), run)


def assert_equals_task(part, net, size):
    a, b = pair(size)
    if part.about.part == "flow":
        error = np.linalg.norm(part(a, b)["flow"][0].transpose(1, 2, 0) - mh.flow(a, b, model=net).flow, axis=2).mean()
    elif part.about.part == "segmentation":
        error = (part.labels(a)[0] != mh.segment(a, model=net).labels).mean()
    elif part.about.part == "encoder":
        error = np.abs(part(a)["cls"][0] - mh.embed(a, model=net, size="original")).max()
    else:
        error = np.abs(part(a, b)["latents_2"][0] - mh.motion(a, b, model=net, size="original")).max()
    assert error < 0.01


@pytest.mark.whole
@pytest.mark.parametrize(
    ("model", "part", "size"),
    [
        (FLOW_MODEL, "flow", (75, 131)),
        ("midway_pico", "flow", (70, 90)),  # it tiles and polishes
        (DEFAULT_CHECKPOINT, "segmentation", (101, 59)),
        (DEFAULT_CHECKPOINT, "segmentation", (70, 112)),
        (DEFAULT_CHECKPOINT, "encoder", (45, 80)),
        (DEFAULT_CHECKPOINT, "motion", (45, 80)),
    ],
)
def test_part_equals_its_task(model, part, size):
    assert_equals_task(untraced(network(model), part, size), network(model), size)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "file", "size"),
    [
        (FLOW_MODEL, "flow.onnx", (427, 241)),
        (DEFAULT_CHECKPOINT, "flow.onnx", (271, 483)),
        (DEFAULT_CHECKPOINT, "segmentation.onnx", (720, 1280)),
        (DEFAULT_CHECKPOINT, "segmentation.xml", (640, 360)),
        (DEFAULT_CHECKPOINT, "segmentation.pt2", (241, 427)),
        (DEFAULT_CHECKPOINT, "segmentation.pt2", (490, 644)),
        (DEFAULT_CHECKPOINT, "encoder.xml", (241, 427)),
        (DEFAULT_CHECKPOINT, "motion.onnx", (241, 427)),
        ("midway_pico", "flow.onnx", (480, 640)),
        ("midway_pico", "segmentation.onnx", (480, 640)),
    ],
)
def test_file_equals_its_task(model, file, size, tmp_path):
    export_part(network(model), tmp_path / file, part=file.partition(".")[0], size=size)
    assert_equals_task(load(tmp_path / file), network(model), size)


def test_size_resizes_as_the_tasks_do():
    a, b = pair((90, 160))
    net = network(DEFAULT_CHECKPOINT)
    embedding = untraced(net, "encoder", None)(a, size=56)["cls"][0]
    np.testing.assert_allclose(embedding, mh.embed(a, model=net, size=56), atol=1e-3)
    flow = untraced(network(FLOW_MODEL), "flow", (45, 80))(np.stack([a, b]), np.stack([b, a]), size=45)["flow"]
    np.testing.assert_allclose(flow.transpose(0, 2, 3, 1), mh.flow([a, b], [b, a], size=45).flow, atol=0.01)


@pytest.mark.parametrize("size", [None, (70, 112)])
def test_head_keeps_the_scale_of_its_training(size):
    net = mh.MidwayNetwork.from_pretrained("midway_pico", id2label=dict(enumerate("abc")))
    net.segmentation_head.config = replace(net.segmentation_head.config, scale=(256, 160))
    assert_equals_task(untraced(net, "segmentation", size), net, (70, 112))


@pytest.mark.whole
@pytest.mark.parametrize(
    ("fit", "size"), [("resize", (96, 48)), ("contain", (128, 96)), ("crop", (96, 48)), ("patches", 90)]
)
def test_export_resizes_as_the_processor(fit, size):
    net = mh.MidwayNetwork.from_pretrained("midway_pico", id2label=dict(enumerate("abc")))
    net.image_processor = mh.MidwayImageProcessor(fit=fit, size=size)
    assert_equals_task(untraced(net, "segmentation", None), net, (70, 112))


def test_padding_is_cropped():
    net = network(DEFAULT_CHECKPOINT)
    frame, _ = pair((105, 112))
    segment = untraced(net, "segmentation", (112, 112))
    outputs = segment(frame) | untraced(net, "encoder", (112, 112))(frame)
    assert (outputs["logits"].shape, outputs["last"].shape) == ((1, 27, 105, 112), (1, 384, 8, 8))
    padded = np.pad(frame, ((0, 7), (0, 0), (0, 0)), "edge")
    assert segment(padded)["logits"].shape == (1, 27, 32, 32)
    np.testing.assert_array_equal(outputs["logits"].argmax(1), segment.labels(padded)[:, :105])

    # A further row of patches would change the result.
    with pytest.raises(ValueError, match="63x112"):
        segment(frame[:63])


@pytest.mark.slow
def test_manual_runs_flow_without_the_package(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command, program = blocks_of(DOCS / "deployment.md")[:2]
    assert run_cli(*commands_of(command.code)[0][1:]).exit_code == 0
    np.save("frames.npy", pair((360, 640)))
    code = f"import sys\nsys.modules.update(torch=None, midway_hub=None)\n{program.code}np.save('flow', flow)"
    subprocess.run([sys.executable, "-c", code], check=True)
    assert np.abs(np.load("flow.npy")[0].transpose(1, 2, 0) - mh.flow(*pair((360, 640))).flow).mean() < 0.01
