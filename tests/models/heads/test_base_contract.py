"""What holds for every registered head, and for the one that docs/extending.md adds."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import numpy as np
import pytest
import torch
from commands import invoke, run_cli
from locations import ROOT
from PIL import Image
from small_demo import shrink_demo
from small_heads import ALL_PAIRS, CORRELATION
from tiny_networks import TINY

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.cli import app
from midway_hub.export.runtime import load
from midway_hub.media.flow import read_flow
from midway_hub.models.heads import base
from midway_hub.models.heads.base import KIND_KEYS, build_head, head_classes, register_head
from midway_hub.models.running.segmentation import predict_classes
from midway_hub.registry import HEAD_TASKS
from midway_hub.training.__main__ import app as training_app
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.evaluation.flow import NetworkFlow
from midway_hub.training.tasks.flow import FlowSettings, FlowTask
from midway_hub.training.tasks.segmentation import SegmentationSettings, SegmentationTask

DOCUMENTED = "window"
SMALL = {
    "all_pairs": ALL_PAIRS,
    "correlation": CORRELATION,
    "dpt": {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4},
    "raft_small": {"updates": 2},
    "upernet": {"layers": [0, 1, 2, 3], "channels": 8},
}
"""Smaller sizes for heads whose defaults are slow; a new head needs no entry."""
CLASSES = {"classes": ["sky", "road", "car"], "palette": [[0, 0, 255], [90, 90, 90], [255, 0, 0]]}
HEADS = [*((task, kind) for task in HEAD_TASKS for kind in head_classes(task)), ("flow", DOCUMENTED)]
SIZE = (80, 96)
FRAMES = 7


@pytest.fixture(scope="module", autouse=True)
def documented_head():
    code = re.search(r"## A head\n.*?```python\n(.*?)```", (ROOT / "docs/extending.md").read_text(), re.DOTALL)[1]
    with patch.dict(base._registry["flow"]):
        exec(code, {"__name__": __name__})
        yield


def keywords(task, kind):
    return {KIND_KEYS[task]: kind, **SMALL.get(kind, {})}


def network(task, kind):
    torch.manual_seed(0)
    head = keywords(task, kind) | (CLASSES if task == "segmentation" else {})
    return MidwayNetwork(MidwayConfig(**TINY, target_network="shared", **{f"{task}_head": head})).eval()


@torch.no_grad()
def result(net, task, source, target):
    return net.flow(source, target).flow if task == "flow" else net.segment(source).logits


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Return the folder of a head's network."""
    root = tmp_path_factory.mktemp("networks")

    def folder(task, kind):
        if not (root / kind).exists():
            network(task, kind).save_pretrained(root / kind)
        return root / kind

    return folder


@pytest.fixture(scope="module")
def clip(tmp_path_factory):
    """A folder of frames in which a smooth texture moves two pixels to the left."""
    folder = tmp_path_factory.mktemp("clip")
    noise = np.random.default_rng(0).integers(0, 256, (20, 32, 3), dtype=np.uint8)
    texture = np.asarray(Image.fromarray(noise).resize((128, SIZE[0]), Image.Resampling.BICUBIC))
    for number in range(FRAMES):
        Image.fromarray(texture[:, 2 * number : 2 * number + SIZE[1]]).save(folder / f"{number}.png")
    return folder


def run(program, line, **places):
    done = invoke(program, *[word.format(**places) for word in line.split()])
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


@pytest.mark.whole
@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize(("task", "kind"), HEADS)
def test_a_saved_network_and_a_saved_head_give_the_same_results(task, kind, saved, tmp_path):
    frames = torch.randn(2, 1, 3, 37, 53)
    net = network(task, kind)
    expected = result(net, task, *frames)
    assert expected.shape[-2:] == (37, 53)
    torch.testing.assert_close(result(MidwayNetwork.from_pretrained(saved(task, kind)), task, *frames), expected)

    net.save_head(task, tmp_path)
    net.remove_head(task)
    net.attach_head(tmp_path)
    torch.testing.assert_close(result(net, task, *frames), expected)


@pytest.mark.whole
@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize(("task", "kind"), HEADS)
def test_threads_do_not_mix_their_frames(task, kind):
    net = network(task, kind)
    pairs = torch.randn(4, 2, 1, 3, 32, 48)
    alone = [result(net, task, *pair) for pair in pairs]
    with ThreadPoolExecutor(4) as pool:
        together = list(pool.map(lambda pair: result(net, task, *pair), pairs))
    torch.testing.assert_close(together, alone, atol=1e-3, rtol=1e-3)


@pytest.mark.whole
@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize(("task", "kind"), HEADS)
def test_training_accepts_the_head_and_reaches_its_weights(task, kind):
    net = network(task, kind).train()
    length = RunLength(2, 2, 2, 2)
    if task == "flow":
        trained = FlowTask(net, FlowSettings(head=keywords(task, kind)), length)
    else:
        trained = SegmentationTask(net, SegmentationSettings(head=keywords(task, kind)), length)
    source, target = torch.randn(2, 2, 3, 64, 64)
    batch = {"source": source, "target": target, "flow": torch.ones(2, 2, 64, 64), "valid": torch.ones(2, 64, 64) > 0}
    batch |= {"image": source, "labels": torch.randint(3, (2, 64, 64))}

    sum(trained.network(batch).losses.values()).backward()
    gradients = [parameter.grad for parameter in net.heads[task].parameters() if parameter.requires_grad]
    assert all(gradient.isfinite().all() for gradient in gradients)
    assert any(gradient.any() for gradient in gradients)


COMMANDS = {
    "flow": {
        "flow of a clip": "flow {clip} -o {out} --format flo --bidirectional --model {net}",
        "compare": "flow {clip}/0.png {clip}/1.png -o {out}.png --compare dis --model {net}",
        "track": "track {clip} -o {out}.mp4 --grid 3 --model {net}",
        "live": "live {clip} --headless --flow -o {out}.mp4 --model {net}",
    },
    "segmentation": {
        "segment an image": "segment {clip}/0.png -o {out}.png --model {net}",
        "segment a clip": "segment {clip} -o {out}.mp4 --model {net}",
    },
}
FOR_ALL = {"demo": "demo {clip} -o {out}.html --frames 3 --model {net}"}


@pytest.mark.matrix(keep=10)
@pytest.mark.whole
@pytest.mark.parametrize(
    ("task", "kind", "name"),
    [
        *((task, kind, name) for task, kind in HEADS for name in COMMANDS[task]),
        *(pytest.param(task, kind, name, marks=pytest.mark.slow) for task, kind in HEADS for name in FOR_ALL),
    ],
)
def test_a_command_writes_its_output(task, kind, name, saved, clip, tmp_path, monkeypatch):
    shrink_demo(monkeypatch)
    if name == "compare":
        pytest.importorskip("cv2")
    line = (COMMANDS[task] | FOR_ALL)[name]
    run(app, f"{line} --device cpu --json", net=saved(task, kind), clip=clip, out=tmp_path / "out")
    assert any(path.is_file() and path.stat().st_size for path in tmp_path.rglob("*"))


@pytest.mark.whole
@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize("kind", [kind for task, kind in HEADS if task == "flow"])
def test_the_flow_command_writes_the_networks_flow(kind, saved, clip, tmp_path):
    line = "flow {clip}/0.png {clip}/1.png -o {out} --model {net} --device cpu --json"
    run(app, line, net=saved("flow", kind), clip=clip, out=tmp_path / "flow.flo")
    net = network("flow", kind)
    frames = net.image_processor.with_short_side(None)([clip / "0.png", clip / "1.png"])["pixel_values"]
    expected = net.flow(frames[:1], frames[1:], prefer_nearest=True).flow[0].detach().permute(1, 2, 0)
    np.testing.assert_allclose(read_flow(tmp_path / "flow.flo").flow, expected, atol=1e-3)

    evaluated = NetworkFlow(net)(*(np.array(Image.open(clip / name)) for name in ("0.png", "1.png")))
    np.testing.assert_allclose(evaluated.transpose(1, 2, 0), expected, atol=1e-3)
    if not net.flow_head.matches_globally:
        np.testing.assert_allclose(result(net, "flow", frames[:1], frames[1:])[0].permute(1, 2, 0), expected, atol=1e-3)


@pytest.mark.whole
@pytest.mark.parametrize(
    ("line", "refusal"),
    [
        ("fit-video {clip} -o {out} --steps 1 --frames 3 --size 32 --flow {net}", "reliable|consistent"),
        ("segment-motion {clip} -o {out} -m motion_segmenter_pico --size 32 --flow {net}", "moves"),
    ],
    ids=["fit-video", "segment-motion"],
)
@pytest.mark.parametrize("kind", [kind for task, kind in HEADS if task == "flow"])
@pytest.mark.matrix(keep=3)
def test_a_command_that_learns_from_flow_runs_or_says_that_untrained_flow_is_no_use(
    kind, line, refusal, saved, clip, tmp_path
):
    words = [word.format(net=saved("flow", kind), clip=clip, out=tmp_path / "out") for word in line.split()]
    done = run_cli(*words, "--device", "cpu", "--json")
    if done.exit_code:
        assert re.search(refusal, " ".join(done.output.split())), done.output
    else:
        assert any((tmp_path / "out").iterdir())


@pytest.mark.whole
@pytest.mark.parametrize(("task", "kind"), HEADS)
def test_info_names_the_head_and_verify_runs_it(task, kind, saved):
    assert kind in json.dumps(run(app, "info {net} --json", net=saved(task, kind))).replace(str(saved(task, kind)), "")
    assert run(app, "verify {net} --json", net=saved(task, kind))


@pytest.mark.matrix(keep=1)
@pytest.mark.whole
@pytest.mark.parametrize("kind", [kind for task, kind in HEADS if task == "flow"])
def test_flow_is_evaluated(kind, saved):
    line = "evaluate flow --dataset world --model {net} --scenes 1 --scene-size 64x64 --device cpu --json"
    assert "epe" in json.dumps(run(training_app, f"{line} -s textures.tiles=2", net=saved("flow", kind)))


@pytest.mark.slow
@pytest.mark.parametrize(("task", "kind"), HEADS)
def test_an_export_computes_what_the_network_does(task, kind, saved, tmp_path):
    line = "export {net} --part {task} --size 80x96 -o {out} --json"
    run(app, line, net=saved(task, kind), task=task, out=tmp_path / "head.pt2")
    net = network(task, kind)
    images = np.random.default_rng(0).integers(0, 256, (2 if task == "flow" else 1, *SIZE, 3), dtype=np.uint8)
    frames = net.image_processor.with_short_side(None)(list(images))["pixel_values"].split(1)
    with torch.no_grad():
        expected = net.flow(*frames, prefer_nearest=True).flow if task == "flow" else predict_classes(net, *frames)
    (exported,) = load(tmp_path / "head.pt2")(*images).values()
    np.testing.assert_allclose(exported, expected, atol=1e-3, rtol=1e-3)


def test_no_file_outside_the_heads_compares_with_a_kind():
    kinds = "|".join(kind for task, kind in HEADS if kind not in ("linear", "raft_small", DOCUMENTED))  # other meanings
    classes = "|".join(
        ["RecurrentHead", *(head.__name__ for task in HEAD_TASKS for head in head_classes(task).values())]
    )
    branch = re.compile(rf"""[=!]= *"({kinds})"|"({kinds})":|isinstance\([^()]*\b({classes})""")
    files = [path for folder in ("midway_hub", "training") for path in (ROOT / folder).rglob("*.py")]
    assert [path.name for path in files if path.parent.name != "heads" and branch.search(path.read_text())] == []


def test_a_kind_cannot_be_taken_twice_nor_for_another_task():
    other = type("Other", (head_classes("flow")["pyramid"],), {})
    with pytest.raises(ValueError, match="'pyramid' is already registered"):
        register_head("flow", "pyramid")(other)
    with pytest.raises(ValueError, match=r"Other.*not a 'segmentation' head"):
        register_head("segmentation", "other")(other)
    with pytest.raises(ValueError, match="got 'other'"):
        build_head("flow", {"kind": "other"}, MidwayConfig().feature_info)
