"""Tests of segmentation evaluation: the protocol, class checks, output, the probe and the command."""

import json

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from commands import run_training
from evaluation_sets import InMemory, labelled_pictures
from tiny_networks import make_minimal_net

from midway_hub import MidwayNetwork
from midway_hub._utils.files.redaction import with_relative_paths
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.outputs import SegmentationOutput
from midway_hub.training.data.segmentation.classes import class_list
from midway_hub.training.data.segmentation.datasets import LabelledImage
from midway_hub.training.data.segmentation.pipeline import SegmentationPipeline, resize_for_test
from midway_hub.training.data.synthetic import CLASSES as WORLD_CLASSES
from midway_hub.training.data.synthetic import PALETTE as WORLD_PALETTE
from midway_hub.training.evaluation.loop import RecordMismatchError, inputs_of
from midway_hub.training.evaluation.segmentation import (
    ClassMismatchError,
    check_classes,
    evaluate_segmentation,
    predict_labels,
    segmentation_probe,
    segmentation_strip,
    segmentation_tables,
)
from midway_hub.training.report.predictions import draw_segmentation

CLASSES = ("sky", "tree", "house")
PALETTE = ((10, 20, 200), (20, 200, 30), (200, 30, 30))


def make_net(classes=CLASSES, palette=PALETTE, **head):
    return make_minimal_net(segmentation_head={"classes": classes, "palette": palette, **head})


@pytest.fixture(scope="module")
def net():
    return make_net()


def pictures(count=3, *, classes=CLASSES, **options):
    return InMemory(labelled_pictures(count, classes=len(classes)), classes=classes, **options)


class ByBrightness(MidwayNetwork):
    """A network that calls dark pixels class 0, middle ones 1 and bright ones 2, and remembers what it was asked."""

    def segment(self, images, *, slide="default"):
        self.asked = {"size": tuple(images.shape[-2:]), "slide": slide}
        brightness = images.mean(dim=1, keepdim=True)
        logits = torch.cat([-brightness, 0.5 - brightness.abs(), brightness], dim=1)
        return SegmentationOutput(logits=logits, labels=logits.argmax(dim=1), classes=CLASSES, palette=PALETTE)


@pytest.fixture
def by_brightness():
    network = make_net()
    network.__class__ = ByBrightness
    return network


def test_perfect_prediction_scores_100(by_brightness):
    labels = np.random.default_rng(0).integers(0, 3, (40, 56)).astype(np.uint8)
    image = np.array([0, 115, 255], np.uint8)[labels][..., None].repeat(3, axis=-1)
    numbers = evaluate_segmentation(
        by_brightness, InMemory([LabelledImage(image, labels, "x")], classes=CLASSES)
    ).numbers
    assert (numbers.miou, numbers.accuracy, numbers.class_accuracy) == (100, 100, 100)


def test_logits_are_resized_before_argmax(by_brightness):
    sample = labelled_pictures(1)[0]
    pipeline = SegmentationPipeline(scale=(84, 60))
    found = predict_labels(by_brightness, sample, pipeline, slide=None)
    resized = resize_for_test(sample.image, pipeline)
    assert by_brightness.asked["size"] == resized.shape[:2] == (60, 84)
    logits = by_brightness.segment(*inputs_of(by_brightness, resized)).logits
    expected = F.interpolate(logits, (40, 56), mode="bilinear", align_corners=False).argmax(dim=1)[0]
    np.testing.assert_array_equal(found, expected.numpy())
    nearest = F.interpolate(logits.argmax(dim=1)[None].float(), (40, 56))[0, 0]
    assert (found != nearest.numpy()).any()


def test_images_keep_their_size_without_pipeline(by_brightness):
    evaluate_segmentation(by_brightness, pictures(1))
    assert by_brightness.asked["size"] == (40, 56)


@pytest.mark.parametrize(("asked", "used"), [("default", (64, 32)), (None, None), ((48, 16), (48, 16))])
def test_sliding_window_defaults_to_the_heads(asked, used):
    network = make_net(slide=(64, 32))
    network.__class__ = ByBrightness
    result = evaluate_segmentation(network, pictures(1), slide=asked)
    assert network.asked["slide"] == used
    assert result.settings["slide"] == (None if used is None else list(used))


def test_results_contain_metrics_and_settings(net, tmp_path):
    result = evaluate_segmentation(net, pictures(), SegmentationPipeline(scale=(84, 60)), out=tmp_path)
    written = json.loads((tmp_path / "results.json").read_text())
    assert written["settings"]["scale"] == [84, 60]
    assert (written["settings"]["head"], written["settings"]["layers"]) == ("linear", [-1])
    assert (written["settings"]["dtype"], written["settings"]["device"]) == ("float32", "cpu")
    assert len(written["settings"]["sha256"]) == 64
    assert written["numbers"]["miou"] == result.numbers.miou
    assert written["protocol"]["classes"] == list(CLASSES)
    assert "torch" in written["versions"]


def test_accuracy_matches_predicted_labels(net):
    data = pictures()
    result = evaluate_segmentation(net, data)
    right = total = 0
    for sample in data.samples:
        labels = net.segment(*inputs_of(net, sample.image)).labels[0].numpy()
        scored = sample.labels != 255
        right, total = right + (labels == sample.labels)[scored].sum(), total + scored.sum()
    assert result.numbers.accuracy == pytest.approx(100 * right / total)


def test_resume_after_interruption(net, tmp_path):
    evaluate_segmentation(net, pictures(), out=tmp_path, limit=1, pictures=0)
    data = pictures()
    result = evaluate_segmentation(net, data, out=tmp_path, pictures=0)
    assert data.reads == [0, 1, 1]
    assert str(result.numbers) == str(evaluate_segmentation(net, pictures()).numbers)


def test_resume_with_other_settings_raises(net, tmp_path):
    evaluate_segmentation(net, pictures(), out=tmp_path)
    with pytest.raises(RecordMismatchError, match=r"network\.slide was None, now \[48, 16\]"):
        evaluate_segmentation(net, pictures(), slide=(48, 16), out=tmp_path)


def test_different_class_count_raises(net):
    data = pictures(classes=(*CLASSES, "unicorn"))
    wanted = "has 3 classes, but in/memory has 4. Missing from the head: unicorn. Only in the head: none"
    with pytest.raises(ClassMismatchError, match=wanted):
        evaluate_segmentation(net, data)
    assert data.reads == [0, 0, 0]


def test_different_class_order_raises():
    with pytest.raises(ClassMismatchError, match=r"0 .*'sky'.*'tree'.* 1 .*'tree'"):
        check_classes(("sky", "tree"), ("tree", "sky"), name="x")


def test_different_class_names_raise(net):
    with pytest.raises(ClassMismatchError, match=r"'tree'.*'plant'"):
        evaluate_segmentation(net, pictures(1, classes=("sky", "plant", "house")))


def test_missing_segmentation_head_raises(tiny_net):
    with pytest.raises(MissingHeadError, match="training segmentation RECIPE"):
        evaluate_segmentation(tiny_net, pictures())


def test_missing_files_are_reported_first(net):
    with pytest.raises(FileNotFoundError, match=r"in/memory is missing 1 file:\n  a\.png"):
        evaluate_segmentation(net, pictures(missing=["a.png"]))


def test_tables_have_one_row_per_class(net):
    result = evaluate_segmentation(net, pictures())
    table, classes = segmentation_tables(result)
    assert table.rows[0] == [
        "linear",
        "original size, whole",
        *(f"{value:.2f}" for value in (result.numbers.miou, result.numbers.accuracy, result.numbers.class_accuracy)),
    ]
    assert [row[0] for row in classes.rows] == list(CLASSES)
    assert sum(float(row[-1]) for row in classes.rows) == pytest.approx(100, abs=0.02)


def test_previews_are_saved(net, tmp_path):
    evaluate_segmentation(net, pictures(4), out=tmp_path, pictures=2)
    assert sorted(path.name for path in (tmp_path / "pictures").iterdir()) == ["000000.png", "000002.png"]


def test_strip_overlays_classes_on_grey_image():
    labels = np.array([0, 2, 255], np.uint8).repeat(8)[None].repeat(8, axis=0)
    sample = LabelledImage(np.full((8, 24, 3), 100, np.uint8), labels, "x")
    truth = np.asarray(segmentation_strip(sample, labels, CLASSES, PALETTE, width=24))[26:34, 32:56]
    np.testing.assert_array_equal(truth[4, 20], (100, 100, 100))
    for place, label in ((4, 0), (12, 2)):
        np.testing.assert_allclose(truth[4, place], 0.4 * 100 + 0.6 * np.array(PALETTE[label]), atol=1)


def test_legend_lists_only_occurring_classes():
    sample = LabelledImage(np.zeros((20, 30, 3), np.uint8), np.zeros((20, 30), np.uint8), "x")
    drawn = np.asarray(segmentation_strip(sample, np.full((20, 30), 1), CLASSES, PALETTE, width=60))
    legend = {tuple(colour) for colour in drawn[:, 3 * 60 + 2 * 8 :].reshape(-1, 3).tolist()}
    assert PALETTE[0] in legend
    assert PALETTE[1] in legend
    assert PALETTE[2] not in legend


def test_probe_matches_evaluation(net):
    found = segmentation_probe(pictures(), limit=2)(net)
    numbers = evaluate_segmentation(net, InMemory(pictures().samples[:2], classes=CLASSES)).numbers
    assert found == {
        "segmentation/miou": numbers.miou,
        "segmentation/accuracy": numbers.accuracy,
        "segmentation/class_accuracy": numbers.class_accuracy,
    }


def test_report_predicts_at_the_heads_scale():
    network = make_net(scale=(84, 60))
    network.__class__ = ByBrightness
    draw_segmentation(network, pictures(), limit=1)
    assert network.asked["size"] == (60, 84)


def test_probe_rejects_other_classes(net):
    with pytest.raises(ClassMismatchError):
        segmentation_probe(pictures(classes=CLASSES[:2]))(net)


# -- the command -------------------------------------------------------------------------------------------------------

WORLDS = (
    *("--dataset", "world", "--scenes", "2", "--scene-size", "48x64"),
    *("--set", "textures.tiles=4", "--set", "textures.tile_size=64"),
)


def command(*arguments):
    ran = run_training("evaluate", "segmentation", *arguments)
    if ran.exception is not None and not isinstance(ran.exception, SystemExit):
        raise ran.exception
    return ran.exit_code, ran.stdout, ran.stderr


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    folder = tmp_path_factory.mktemp("checkpoints") / "segmentation"
    make_net(WORLD_CLASSES, WORLD_PALETTE).save_pretrained(folder)
    return folder


@pytest.mark.whole
def test_command_on_synthetic_scenes(checkpoint, tmp_path):
    code, out, err = command(*WORLDS, "-m", checkpoint, "--slide", "48x32", "-o", tmp_path)
    assert code == 0, err
    assert "world, 2 images" in out
    assert all(name in out for name in WORLD_CLASSES)
    assert json.loads((tmp_path / "results.json").read_text())["settings"]["slide"] == [48, 32]


def test_command_prints_json(checkpoint):
    code, out, err = command(*WORLDS, "-m", checkpoint, "--scale", "96x64", "--slide", "whole", "--json")
    assert code == 0, err
    assert json.loads(out)["settings"]["scale"] == [96, 64]


def test_command_on_labelled_folder(checkpoint, tmp_path):
    from PIL import Image

    for part in ("images", "labels"):
        (tmp_path / part).mkdir()
    for sample in labelled_pictures(2, classes=len(WORLD_CLASSES)):
        Image.fromarray(sample.image).save(tmp_path / "images" / f"{sample.name}.png")
        Image.fromarray(sample.labels).save(tmp_path / "labels" / f"{sample.name}.png")
    code, out, err = command(
        "--dataset", "folder", "--root", tmp_path, "-s", "classes=world", "-m", checkpoint, "--json"
    )
    assert code == 0, err
    assert json.loads(out)["pictures"] == 2


@pytest.mark.whole
@pytest.mark.parametrize("options", [(), ("-s", "ignore=[200]")])
def test_command_reads_class_file(checkpoint, tmp_path, options):
    from PIL import Image

    for part in ("images", "labels"):
        (tmp_path / part).mkdir()
    for sample in labelled_pictures(1, classes=len(WORLD_CLASSES)):
        Image.fromarray(sample.image).save(tmp_path / "images" / f"{sample.name}.png")
        Image.fromarray(sample.labels).save(tmp_path / "labels" / f"{sample.name}.png")
    (tmp_path / "classes.txt").write_text("\n".join(WORLD_CLASSES))
    for _ in range(2):  # the second call resumes
        arguments = ("--dataset", "folder", "--root", tmp_path, "-m", checkpoint, "-o", tmp_path.with_suffix(".out"))
        code, out, err = command(*arguments, *options, "--json")
        assert code == 0, err
        assert tuple(json.loads(out)["numbers"]["iou"]) == tuple(WORLD_CLASSES)


def test_command_on_real_camvid(real_data, tmp_path):
    camvid = class_list("camvid")
    make_net(camvid.names, camvid.palette).save_pretrained(tmp_path / "net")
    code, out, err = command(
        *("--dataset", "folder", "--root", real_data("segmentation/camvid"), "-s", "classes=camvid"),
        *("-s", "ignore=[11]", "-m", tmp_path / "net", "--scale", "160x120", "--limit", 2, "--previews", 1),
        *("-o", tmp_path / "out"),
    )
    assert code == 0, err
    assert "2 of 5 images" in out
    numbers = json.loads((tmp_path / "out" / "results.json").read_text())["numbers"]
    assert sum(numbers["pixels"].values()) > 2 * 0.8 * 360 * 480
    assert len(list((tmp_path / "out" / "pictures").iterdir())) == 1


def test_command_reports_class_mismatch(tmp_path):
    make_net().save_pretrained(tmp_path / "three")
    code, _, err = command(*WORLDS, "-m", tmp_path / "three")
    assert code == 1
    assert f"the head has 3 classes, but world has {len(WORLD_CLASSES)}" in " ".join(err.split())


def test_class_ids_are_not_stored_as_paths(tmp_path):
    classes = ("/m/01g317", "/m/0k4j car", "house")
    net = make_net(classes)
    evaluate_segmentation(net, pictures(classes=classes), out=tmp_path, pictures=0)
    results = json.loads((tmp_path / "results.json").read_text(encoding="utf-8"))
    assert results["protocol"]["classes"] == [*results["numbers"]["iou"]] == [*classes]

    # A folder of 0.9 has them as relative paths, and resumes
    file = tmp_path / "configuration.json"
    file.write_text(json.dumps(with_relative_paths(json.loads(file.read_text(encoding="utf-8")), tmp_path)))
    assert "../m/01g317" in file.read_text(encoding="utf-8")
    data = pictures(classes=classes)
    evaluate_segmentation(net, data, out=tmp_path, pictures=0)
    assert data.reads == [0, 0, 0]
