"""`classes=` in the function, the command, the pipeline and exports, with the default checkpoint."""

import csv
import json
from itertools import combinations

import numpy as np
import pytest
import transformers
from commands import run_cli
from PIL import Image
from skimage.color import rgb2lab

import midway_hub as mh
from midway_hub.models.heads.base import head_config
from midway_hub.registry import DEFAULT_CHECKPOINT, SEGMENTATION_HEAD, config_of, get_entry
from midway_hub.training.data.segmentation import coco_panoptic

HEAD, EARLIER_HEAD = (
    head_config("segmentation", config_of(get_entry(name))["segmentation_head"])
    for name in (DEFAULT_CHECKPOINT, SEGMENTATION_HEAD)
)
STREET = {"start": 150, "end": 153, "size": 196, "progress": False}


@pytest.fixture
def street(tmp_path):
    with mh.open_video(mh.sample_clip()) as video:
        Image.fromarray(video.get_frames([150])[0]).resize((320, 136)).save(tmp_path / "street.png")
    return tmp_path / "street.png"


def test_groups_are_those_of_the_earlier_head():
    assert (HEAD.classes, HEAD.palette) == (EARLIER_HEAD.classes, EARLIER_HEAD.palette)
    assert (HEAD.fine_classes, HEAD.fine_groups) == (tuple(coco_panoptic.CLASSES), coco_panoptic.GROUPS)


def test_classes_are_those_of_the_table(real_data):
    with real_data("real/coco133/classes.tsv").open() as file:
        rows = list(csv.DictReader(file, delimiter="\t"))
    assert [row["name"] for row in rows] == list(HEAD.fine_classes)
    assert len({*zip((row["group"] for row in rows), HEAD.fine_groups, strict=True)}) == 27


def test_related_classes_differ_in_colour():
    colours = rgb2lab(np.array([HEAD.fine_palette]) / 255)[0]
    for first, second in combinations(range(133), 2):
        least = 30 if HEAD.fine_groups[first] == HEAD.fine_groups[second] else 15
        assert np.linalg.norm(colours[first] - colours[second]) > least
    everything = HEAD.class_set([*dict.fromkeys(["car", "dog", *HEAD.classes])])
    assert len(set(everything.palette)) == len(everything.names)


@pytest.mark.parametrize("classes", ["all", ["car"]])
def test_earlier_head_names_its_successor(classes):
    with pytest.raises(ValueError, match=DEFAULT_CHECKPOINT):
        EARLIER_HEAD.class_set(classes)


@pytest.mark.whole
def test_three_sets_agree_on_a_street():
    groups, every, chosen = (
        mh.segment(mh.sample_clip(), classes=classes, confidence=True, **STREET)
        for classes in (None, "all", ["building", "car"])
    )
    assert (len(groups.names), len(every.names), chosen.names) == (27, 133, {0: "building", 1: "car", 2: "other"})
    assert groups.model == DEFAULT_CHECKPOINT
    for cars in (every.mask("car"), chosen.mask("car")):  # also in the frame between the keyframes
        assert (cars.mean((1, 2)) > 0.03).all()
        assert groups.mask("vehicle")[cars].mean() > 0.9
    assert (np.array(HEAD.fine_groups)[every.labels] == groups.labels).mean() > 0.85
    assert ((chosen.confidence > 1 / 133) & (chosen.confidence < 1.001)).all()


@pytest.mark.whole
def test_command_records_its_classes(street, tmp_path):
    def segment(*options):
        return run_cli("segment", street, "-o", tmp_path / "out", "--labels", tmp_path / "labels", *options)

    assert "'car'" in segment("--classes", "road,cra").output
    assert not (tmp_path / "out").exists()
    assert segment("--classes", "road, traffic light,car").exit_code == 0
    assert 2 in np.array(Image.open(tmp_path / "labels/street.png"))
    assert json.loads(segment("--classes", "road,traffic light,car", "--json").stdout)["finished_before"] == 1
    assert "classes" in segment("--classes", "all").output
    assert segment("--classes", "").exit_code == 1


@pytest.mark.whole
@pytest.mark.parametrize(("options", "label"), [({}, "vehicle"), ({"classes": "all"}, "car")])
def test_pipeline(options, label, street):
    segmenter = transformers.pipeline(
        "image-segmentation", model=DEFAULT_CHECKPOINT, device="cpu", model_kwargs=options
    )
    assert label in [segment["label"] for segment in segmenter(str(street))]


@pytest.mark.slow
def test_export(tmp_path):
    from midway_hub.export.runtime import load

    options = ("--part", "segmentation", "--size", "70x70", "--classes", "road,animal")
    ran = run_cli("export", DEFAULT_CHECKPOINT, "-o", tmp_path / "head.onnx", *options)
    assert ran.exit_code == 0, ran.output
    assert tuple(load(tmp_path / "head.onnx").about.classes) == ("road", "animal", "other")


@pytest.mark.whole
@pytest.mark.parametrize(("name", "whole", "slide"), [("car", "all", None), ("vehicle", None, (140, 100))])
def test_a_list_keeps_the_confidence(name, whole, slide):
    options = STREET | {"size": 98, "keyframes": 2, "slide": slide}
    expected, listed = (
        mh.segment(mh.sample_clip(), classes=each, confidence=True, **options) for each in (whole, name)
    )
    both = expected.mask(name) & listed.mask(name)
    assert both.any((1, 2)).all()
    np.testing.assert_allclose(listed.confidence[both], expected.confidence[both], atol=1e-3)
    np.testing.assert_array_equal(listed.labels, mh.segment(mh.sample_clip(), classes=name, **options).labels)
