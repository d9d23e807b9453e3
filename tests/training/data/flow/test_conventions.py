"""Flow labels of a user's folder that are sparse, or follow another convention."""

import numpy as np
import pytest
from PIL import Image
from training_runs import command

from midway_hub.training.configuration.text import dump_yaml
from midway_hub.training.data.flow import build_flow_dataset
from midway_hub.training.data.flow.conventions import check_flow_convention
from midway_hub.training.runs.finetuning import FlowFinetuning
from midway_hub.training.tasks.data import FlowData


def write_pan(root, flow):
    """Write a pair that moves by (4, -3), with the labels `flow`."""
    coarse = np.random.default_rng(0).integers(0, 256, (16, 20, 3), np.uint8)
    scene = np.asarray(Image.fromarray(coarse).resize((80, 64)))
    for folder in ("images", "flow"):
        (root / folder).mkdir()
    Image.fromarray(scene).save(root / "images/0.png")
    Image.fromarray(np.roll(scene, (-3, 4), axis=(0, 1))).save(root / "images/1.png")
    np.save(root / "flow/0.npy", np.broadcast_to(np.float32(flow), (64, 80, 2)))
    return build_flow_dataset("folder", root)


@pytest.mark.parametrize(
    ("flow", "cause"),
    [((-4, -3), "x is negated"), ((-4, 3), "second frame to"), ((-3, 4), "before x"), ((4 / 80, -3 / 64), "fractions")],
)
def test_other_convention_is_named(tmp_path, flow, cause):
    with pytest.raises(ValueError, match=cause):
        check_flow_convention(write_pan(tmp_path, flow))


@pytest.mark.parametrize("flow", [(8, -6), (2, -1.5), (12, -9), (0.2, -0.15), (80, -60), (8, -3)])
def test_other_scale_is_named(tmp_path, flow):
    with pytest.raises(ValueError, match="scale"):
        check_flow_convention(write_pan(tmp_path, flow))


def test_held_out_flow_is_checked(tmp_path):
    write_pan(tmp_path, (-4, 3))
    overrides = ("evaluation.dataset=folder", f"evaluation.root={tmp_path.as_posix()}", "evaluation.every_steps=1")
    with pytest.raises(ValueError, match="second frame to"):
        FlowFinetuning(FlowFinetuning.load("nano/flow", overrides), tmp_path / "run").run()


def test_correct_flow_passes(tmp_path):
    dataset = write_pan(tmp_path, (4, -3))
    check_flow_convention(dataset)
    assert not dataset[0].sparse


def test_command_and_run_refuse(tmp_path):
    write_pan(tmp_path, (-4, -3))
    assert command("check-flow", "folder", "--root", tmp_path)[0]
    overrides = ("data.source=files", "data.parts=[{name: folder}]", f"data.roots.folder={tmp_path.as_posix()}")
    with pytest.raises(ValueError, match="x is negated"):
        FlowFinetuning(FlowFinetuning.load("nano/flow", overrides), tmp_path / "run").run()


def test_sparse_labels_survive_resizing(tmp_path):
    is_known = np.random.default_rng(0).random((64, 80, 1)) < 0.2
    write_pan(tmp_path, np.where(is_known, (4, -3), np.nan))
    examples = FlowData(source="files", parts=[{"name": "folder", "root": tmp_path}], crop=(32, 32)).examples()
    assert min(examples.example(0, np.random.default_rng(seed))["valid"].mean() for seed in range(8)) > 0.04


@pytest.mark.parametrize("stored_format", [1, 2])
def test_run_keeps_its_resizing(tmp_path, stored_format):
    is_known = np.random.default_rng(0).random((64, 80, 1)) < 0.2
    write_pan(tmp_path, np.where(is_known, (4, -3), np.nan))
    overrides = ("data.source=files", "data.parts=[{name: folder}]", f"data.roots.folder={tmp_path.as_posix()}")
    requested = FlowFinetuning.load(
        "nano/flow", [*overrides, "data.augment.spatial_probability=1", "data.crop=[32,32]"]
    )
    stored = requested.to_dict() | {"format": stored_format}
    del stored["data"]["augment"]["detect_sparse"]
    (tmp_path / "config.yaml").write_text(dump_yaml(stored))

    examples = FlowFinetuning(requested, tmp_path).config.data.examples()
    is_interpolated = examples.example(0, np.random.default_rng(0))["valid"].mean() < 0.01
    assert is_interpolated == (stored_format == 1)
