"""A segmentation recipe on a folder that names its own classes."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from tiny_networks import make_minimal_net

from midway_hub import MidwayNetwork
from midway_hub.inference.masks.per_frame import segmentation_sizes
from midway_hub.training.configuration.text import dump_yaml
from midway_hub.training.data.manifests.nano import CAMVID_CLASSES
from midway_hub.training.data.segmentation.histogram import check_class_pixels
from midway_hub.training.runs.finetuning import SegmentationFinetuning, build_task

ROOTS = ("data.root=mine/train", "evaluation.root=mine/val")
MANY = tuple(f"class{number}" for number in range(13))


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_folder(values, names, class_folders=("train", "val")):
    """Write one image for each split, whose label map has a stripe for each value."""
    labels = np.tile(np.repeat(np.uint8(values), 16), (32, 1))
    for split in ("train", "val"):
        for folder, image in (("images", np.dstack([labels] * 3)), ("labels", labels)):
            Path("mine", split, folder).mkdir(parents=True)
            Image.fromarray(image).save(Path("mine", split, folder, "a.png"))
    for folder in class_folders:
        Path("mine", folder, "classes.txt").write_text("\n".join(names))


def open_run(*overrides, recipe="nano/segmentation"):
    return SegmentationFinetuning(SegmentationFinetuning.load(recipe, overrides), Path("run"))


@pytest.mark.parametrize("recipe", ["nano/segmentation", "segmentation_finetune"])
@pytest.mark.parametrize("class_folders", [("train", "val"), ("train",), (".",)])
@pytest.mark.parametrize(
    ("names", "expected"),
    [(("table", "brick"), [0, 1]), (("_unlabelled_", "table", "brick"), [255, 0, 1]), (MANY, list(range(13)))],
)
def test_folder_names_the_classes(recipe, class_folders, names, expected):
    write_folder(range(len(names)), names, class_folders)
    data = open_run(*ROOTS, recipe=recipe).config.data
    assert data.classes()[0] == tuple(name for name in names if name != "_unlabelled_")
    for split in ("train", "val"):
        assert data.held_out("folder", Path("mine", split), 1)[0].labels[0, ::16].tolist() == expected


@pytest.mark.parametrize(
    ("names", "expected"), [(("table", "brick", "Unlabelled"), [0, 1, 255]), (("void", "table", "brick"), [255, 0, 1])]
)
def test_void_is_no_class(names, expected):
    write_folder(range(3), names)
    data = open_run(*ROOTS).config.data
    assert data.classes()[0] == ("table", "brick")
    assert data.held_out("folder", Path("mine/val"), 1)[0].labels[0, ::16].tolist() == expected


def test_camvid_keeps_the_recipe(caplog):
    write_folder(range(12), CAMVID_CLASSES, ["."])
    assert open_run(*ROOTS).config == SegmentationFinetuning.load("nano/segmentation", ROOTS)
    assert not caplog.text


def test_typed_classes_win_and_none_is_void():
    write_folder(range(13), ["table", "brick"])
    data = open_run(*ROOTS, f"data.options.classes=[{','.join(MANY)}]").config.data
    assert data.classes()[0] == MANY
    assert data.held_out("folder", None, 1)[0].labels[0, ::16].tolist() == list(range(13))


def test_camvid_does_not_score_other_classes(caplog):
    write_folder([0, 1], ["table", "brick"])
    assert not open_run(ROOTS[0]).config.evaluation.every_steps
    assert "evaluation.root" in caplog.text


@pytest.mark.parametrize("overrides", [(), ("data.options.classes=[table,brick]",)])
def test_white_is_a_class(overrides):
    write_folder([0, 255], ["table", "brick"], [] if overrides else ["."])
    data = open_run(*ROOTS, *overrides).config.data
    assert data.classes()[0] == ("table", "brick")
    assert data.held_out("folder", Path("mine/val"), 1)[0].labels[0, ::16].tolist() == [0, 1]


def test_unnamed_classes_get_neutral_names():
    write_folder([0, 1], [], [])
    assert open_run(*ROOTS).config.data.classes()[0] == ("class 0", "class 1")


def test_malformed_class_file_is_refused():
    write_folder([0, 1], ["table", "table"])
    with pytest.raises(ValueError, match="'table'"):
        open_run(*ROOTS)


def test_recipe_with_fixed_classes_refuses_others():
    write_folder([0, 1], ["table", "brick"])
    with pytest.raises(ValueError, match="brick"):
        open_run(*ROOTS, recipe="segmentation_frozen")


@pytest.mark.parametrize("options", [None, {"classes": ["table", "brick"], "encoding": "train_ids", "ignore": []}])
def test_stored_run_keeps_its_reading(options):
    write_folder([0, 1], ["table", "brick"])
    stored = SegmentationFinetuning.load("nano/segmentation", ROOTS).to_dict()
    stored["data"]["options"] = options or stored["data"]["options"]
    Path("run").mkdir()
    Path("run/config.yaml").write_text(dump_yaml(stored))
    assert open_run(*ROOTS).config.to_dict() == stored


def test_resumed_run_keeps_its_classes_and_warns(caplog):
    write_folder([0, 1], ["table", "brick"])
    stored = open_run(*ROOTS, "data.options={classes: [table, brick], encoding: train_ids}").config.to_dict()
    Path("run").mkdir()
    Path("run/config.yaml").write_text(dump_yaml(stored))
    open_run(*ROOTS)
    assert "table" not in caplog.text

    Path("mine/train/classes.txt").write_text("table\nwindow")
    assert open_run(*ROOTS).config.data.classes()[0] == ("table", "brick")
    (warning,) = [record for record in caplog.records if "window" in record.getMessage()]
    assert warning.levelname == "WARNING"
    assert "brick" in warning.getMessage()


def test_removed_option_is_a_change():
    write_folder([0, 1, 2], [], [])
    classes = "data.options.classes=[table,brick]"
    stored = open_run(*ROOTS, classes, "data.options.encoding=zero_is_ignored").config.to_dict()
    Path("run").mkdir()
    Path("run/config.yaml").write_text(dump_yaml(stored))
    assert "encoding" not in open_run(*ROOTS, classes).config.data.options


@pytest.mark.parametrize(("values", "classes"), [([0, 255], "table,wall"), ([0, 1], "brick,desk")])
def test_classes_that_contradict_the_class_file_are_refused(values, classes):
    write_folder(values, ["table", "brick"])
    with pytest.raises(ValueError, match=classes.split(",")[1]):
        open_run(*ROOTS, f"data.options.classes=[{classes}]")


def test_run_needs_two_classes():
    write_folder([0], ["table", "brick"])
    with pytest.raises(ValueError, match="brick"):
        open_run(*ROOTS).run()


def test_absent_classes_are_named(caplog):
    write_folder([0, 1], ["table", "brick", "cup"])
    check_class_pixels(open_run(*ROOTS).config.data.examples().dataset)
    assert "cup" in caplog.text


def test_stored_classes_outlast_the_class_file(caplog):
    write_folder([0, 1], ["table", "brick"])
    config = SegmentationFinetuning.load("nano/segmentation", ROOTS)
    Path("run").mkdir()
    Path("run/config.yaml").write_text(dump_yaml(config.to_dict()))
    assert open_run(*ROOTS).config == config
    assert "brick" in caplog.text


@pytest.mark.whole
def test_run_does_not_resume_with_reordered_classes():
    write_folder([0, 1], ["table", "brick"])
    make_minimal_net().save_pretrained("net")
    overrides = (*ROOTS, "start.weights=./net", "steps=2", "data.batch_size=2", "task.head.layers=[0]")
    open_run(*overrides, "engine.checkpoint_every_steps=1").run()
    shutil.rmtree("run/checkpoints/step_2")

    Path("mine/train/classes.txt").write_text("brick\ntable")
    with pytest.raises(ValueError, match="classes"):
        open_run(*overrides).run()


def test_head_runs_at_the_scale_of_its_training():
    write_folder([0, 1], ["table", "brick"])
    make_minimal_net().save_pretrained("net")
    overrides = (*ROOTS, "start.weights=./net", "start.unfreeze_encoder=1", "data.pipeline.scale=[96,64]")
    run = open_run(*overrides, recipe="segmentation_finetune")
    build_task(run.config, run.forecast(run.config).run_length).network.model.save_pretrained("export")

    net = MidwayNetwork.from_pretrained("./export")
    assert segmentation_sizes(net, (32, 40), None)[1] == (64, 80)
    assert segmentation_sizes(net, (100, 300), None)[1] == (32, 96)
    assert segmentation_sizes(net, (32, 40), "original")[1] == (32, 40)


@pytest.mark.whole
def test_throughput_is_logged_in_images(caplog):
    write_folder([0, 1], ["table", "brick"])
    make_minimal_net().save_pretrained("net")
    with caplog.at_level("INFO", logger="midway_hub"):
        open_run(*ROOTS, "start.weights=./net", "steps=1", "data.batch_size=2", "task.head.layers=[0]").run()
    assert "images/s" in caplog.text
    assert "pairs/s" not in caplog.text


@pytest.mark.whole
def test_other_initial_weights_are_refused():
    write_folder([0, 1], ["table", "brick"])
    net = make_minimal_net().requires_grad_(False)
    net.save_pretrained("net")
    overrides = (*ROOTS, "start.weights=./net", "steps=1", "data.batch_size=2", "task.head.layers=[0]")
    for _ in range(2):
        open_run(*overrides).run()

    next(net.parameters()).add_(1)
    net.save_pretrained("net")
    with pytest.raises(ValueError, match=r"start\.weights=.*net"):
        open_run(*overrides).run()
    SegmentationFinetuning(SegmentationFinetuning.load_stored(Path("run")), Path("run")).run()


@pytest.mark.whole
@pytest.mark.parametrize(("every", "image"), [(2, "held_out_after.png"), (0, "training_predictions.png")])
def test_export_and_report(every, image):
    write_folder([0, 1], ["table", "brick"])
    make_minimal_net().save_pretrained("net")
    small = ("start.weights=net", "steps=2", "data.batch_size=2", "task.head.layers=[0]")
    open_run(*ROOTS, *small, f"evaluation.every_steps={every}").run()
    assert list(MidwayNetwork.from_pretrained("./run/export").config.id2label.values()) == ["table", "brick"]
    assert Path("run", image).is_file()
    assert 'id="predictions"' in Path("run/report.html").read_text(encoding="utf-8")
