"""The label histogram: its counts, and its warnings about deliberately wrong labels."""

import json

import numpy as np
import pytest
from PIL import Image

from midway_hub.training.data.segmentation import (
    CLASS_LISTS,
    WorldSegmentation,
    build_segmentation_dataset,
    label_histogram,
)
from midway_hub.training.data.synthetic import TextureSettings, WorldSettings, held_out_seeds

ADE = CLASS_LISTS["ade20k"].names


def tree(root, *maps):
    """A `folder` data set of one picture per label map."""
    for folder in ("images", "labels"):
        (root / folder).mkdir(exist_ok=True)
    for number, values in enumerate(maps):
        labels = np.array([values], dtype=np.uint8)
        Image.fromarray(np.zeros((*labels.shape, 3), dtype=np.uint8)).save(root / f"images/{number}.png")
        Image.fromarray(labels).save(root / f"labels/{number}.png")
    return root


def report(root, *maps, limit=None, **options):
    return label_histogram(build_segmentation_dataset("folder", tree(root, *maps), **options), limit)


def row(histogram, value):
    return next(item for item in histogram.values if item.value == str(value))


def about(histogram, *words):
    return [warning for warning in histogram.warnings if all(word in warning for word in words)]


def test_counts_pixels_and_images(tmp_path):
    found = report(tmp_path, [0, 0, 1, 255], [0, 18, 18, 18])
    counted = {item.value: (item.name, item.label, item.pixels, item.pictures) for item in found.values if item.pixels}
    assert counted == {
        **{"0": ("road", 0, 3, 2), "1": ("sidewalk", 1, 1, 1), "18": ("bicycle", 18, 3, 1)},
        "255": ("(ignored)", 255, 1, 1),
    }
    assert row(found, 0).share == 3 / 8


def test_correct_labels_give_no_warnings(tmp_path):
    found = report(tmp_path, [*range(19), 255])
    assert found.warnings == ()
    assert "no problems found" in found.table()


@pytest.mark.parametrize(
    ("maps", "options", "words"),
    [
        ([range(1, 20)], {}, ("off by one", "'road' (0) never occurs", "value 19", "zero_is_ignored")),
        ([[7, 8, 11, 26, 33]], {}, ("encoding=cityscapes_label_ids",)),
        (
            [[*range(19), 255]],
            {"encoding": "cityscapes_label_ids"},
            ("no value from 19 to 33", "encoding=train_ids"),
        ),
        ([[0, 1, 4]], {"classes": "ade20k"}, ("0 is read as 'wall'", "zero_is_ignored")),
        (
            [[0, 1, 149, 255]],
            {"classes": "ade20k", "encoding": "zero_is_ignored"},
            ("255 occurs", "encoding=train_ids"),
        ),
        ([[0, 1]], {"classes": ["a", "b", "c", "d"]}, ("2 classes with no pixels in the dataset: c, d",)),
    ],
)
def test_label_mistakes_give_warnings(tmp_path, maps, options, words):
    assert about(report(tmp_path, *map(list, maps), **options), *words)


def test_invalid_values_are_counted(tmp_path):
    found = report(tmp_path, [0, 0, 0, 40])
    assert (row(found, 40).name, row(found, 40).label) == ("(no class)", None)
    assert about(found, "25.00% of the pixels have invalid labels (40), which would stop training")


def test_correct_ade20k_only_warns_of_absent_classes(tmp_path):
    found = report(tmp_path, [0, *range(1, 150)], classes="ade20k", encoding="zero_is_ignored")
    assert found.warnings == ("1 class with no pixels in the dataset: flag",)


@pytest.mark.parametrize(("ignored", "noticed"), [(5, False), (6, True)])
def test_mostly_ignored_pixels_warn(tmp_path, ignored, noticed):
    found = report(tmp_path, [255] * ignored + [0] * (10 - ignored))
    assert bool(about(found, "60.0% of the pixels are ignored")) == noticed


def test_absent_classes_have_a_row(tmp_path):
    assert row(report(tmp_path, [0, 1], classes=["a", "b", "c", "d"]), 3).pixels == 0


def test_fully_ignored_maps_are_reported(tmp_path):
    found = report(tmp_path, [255, 255], [0, 255], [255, 255])
    assert found.all_ignored == ("0", "2")
    assert about(found, "2 images in which every pixel is ignored: 0, 2")


def test_unreadable_maps_are_reported(tmp_path):
    dataset = build_segmentation_dataset("folder", tree(tmp_path, [0], [0]))
    (tmp_path / "labels/1.png").write_bytes(b"nonsense")
    found = label_histogram(dataset)
    assert about(found, "1 label map that cannot be read", "labels/1.png")
    assert row(found, 0).pixels == 1


def test_fully_unreadable_dataset_warns(tmp_path):
    dataset = build_segmentation_dataset("folder", tree(tmp_path, [0]))
    (tmp_path / "labels/0.png").unlink()
    assert about(label_histogram(dataset), "no label could be read")


def test_colours_are_shown_as_hex(tmp_path):
    dataset = build_segmentation_dataset("folder", tree(tmp_path, [0]), encoding="colours")
    Image.fromarray(np.array([[(128, 64, 128), (1, 2, 3)]], dtype=np.uint8)).save(tmp_path / "labels/0.png")
    found = label_histogram(dataset)
    assert row(found, "#804080").name == "road"
    assert about(found, "#010203", "which would stop training")


def test_limit_samples_evenly(tmp_path):
    found = report(tmp_path, *([number] for number in range(9)), limit=3)
    assert [item.value for item in found.values if item.pixels] == ["0", "4", "8"]
    assert (found.looked_at, found.pictures) == (3, 9)
    assert about(found, "16 classes with no pixels in the 3 images checked")


def test_zero_limit_raises(tmp_path):
    with pytest.raises(ValueError, match="at least 1 image, got 0"):
        report(tmp_path, [0], limit=0)


def test_progress_is_reported(tmp_path):
    told = []
    dataset = build_segmentation_dataset("folder", tree(tmp_path, [0], [1]))
    label_histogram(dataset, progress=lambda done, total: told.append((done, total)))
    assert told == [(1, 2), (2, 2)]


def test_report_as_dict_and_table(tmp_path):
    found = report(tmp_path, [0, 19])
    assert json.loads(json.dumps(found.to_dict()))["looked_at"] == 1
    assert "read as train_ids" in found.table()
    assert "traffic light" in found.table()
    assert about(found, "50.00%", "(19)")


def test_synthetic_scenes_are_counted():
    settings = WorldSettings(size=(32, 32), textures=TextureSettings(tiles=4, tile_size=32))
    dataset = WorldSegmentation(settings, held_out_seeds(2))
    found = label_histogram(dataset)
    labels = np.stack([dataset[0].labels, dataset[1].labels])
    assert [item.pixels for item in found.values] == np.bincount(labels.ravel(), minlength=9).tolist()


def test_real_ade20k_needs_its_encoding(real_data):
    root = real_data("segmentation/ade20k")
    right = build_segmentation_dataset("ade20k/val", root, images="images", labels="labels")
    wrong = build_segmentation_dataset("ade20k/val", root, images="images", labels="labels", encoding="train_ids")
    assert [warning for warning in label_histogram(right).warnings if "with no pixel" not in warning] == []
    assert about(label_histogram(wrong), "0 is read as 'wall'")


def test_real_camvid_reports_void(real_data):
    root = real_data("segmentation/camvid")
    found = label_histogram(build_segmentation_dataset("folder", root, classes="camvid"))
    assert about(found, "(11)", "if 11 is void, set ignore=[11]")
    fine = label_histogram(build_segmentation_dataset("folder", root, classes="camvid", ignore=[11]))
    assert fine.warnings == ("1 class with no pixels in the dataset: fence",)
