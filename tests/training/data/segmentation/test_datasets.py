"""Segmentation datasets, on small generated folders in the published layouts and on real samples."""

import logging
import pickle
import re
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.segmentation import (
    SEGMENTATION_DATASETS,
    WorldSegmentation,
    build_segmentation_dataset,
    check_segmentation_dataset,
)
from midway_hub.training.data.segmentation.datasets import read_label_map
from midway_hub.training.data.synthetic import CLASSES, TextureSettings, WorldSettings, held_out_seeds, render_pairs

SMALL = (4, 6)
WORLD = WorldSettings(size=(48, 64), textures=TextureSettings(tiles=4, tile_size=32))


def save(path: Path, array: np.ndarray) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(array).save(path)
    return path


def picture(path: Path, size=SMALL) -> Path:
    return save(path, np.full((*size, 3), 90, dtype=np.uint8))


def label_map(path: Path, values, size=SMALL) -> Path:
    return save(path, np.resize(np.array(values, dtype=np.uint8), size))


def plain_tree(root: Path, *values) -> Path:
    """A `folder` data set of one picture per list of values."""
    for number, found in enumerate(values):
        picture(root / f"images/{number}.png")
        label_map(root / f"labels/{number}.png", found)
    return root


CITY = "leftImg8bit/train/{0}/{0}_000000_000019_leftImg8bit.png", "gtFine/train/{0}/{0}_000000_000019_gtFine_{1}.png"


@pytest.mark.parametrize(
    ("name", "options", "files", "expected"),
    [
        (
            "bdd100k/val",
            {},
            [("images/10k/val/a1.jpg", "labels/sem_seg/masks/val/a1.png", [0, 18, 255])],
            [("a1", [0, 18, 255])],
        ),
        (
            "cityscapes/train",
            {},
            [
                (CITY[0].format(city), CITY[1].format(city, kind), values)
                for city in ("ulm", "bonn")
                for kind, values in (("labelIds", [7, 26, 3]), ("instanceIds", [200]))
            ],
            [(f"{city}/{city}_000000_000019", [0, 13, 255]) for city in ("bonn", "ulm")],
        ),
        (
            "cityscapes/val",
            {"label_suffix": "_gtFine_labelTrainIds.png", "encoding": "train_ids"},
            [("leftImg8bit/val/ulm/u_leftImg8bit.png", "gtFine/val/ulm/u_gtFine_labelTrainIds.png", [0, 13, 255])],
            [("ulm/u", [0, 13, 255])],
        ),
        (
            "ade20k/val",
            {},
            [("images/validation/A_1.jpg", "annotations/validation/A_1.png", [0, 1, 150])],
            [("A_1", [255, 0, 149])],
        ),
        (
            "wt_sem/val",
            {
                **{"images": "frames/val", "labels": "masks/val", "label_suffix": "_sem.png"},
                **{"encoding": "train_ids", "ignore": [200]},
            },
            [("frames/val/Rome/000001.jpg", "masks/val/Rome/000001_sem.png", [0, 149, 200])],
            [("Rome/000001", [0, 149, 255])],
        ),
    ],
)
def test_published_layouts_give_class_indices(tmp_path, name, options, files, expected):
    for image, labels, values in files:
        picture(tmp_path / image)
        label_map(tmp_path / labels, values)
    dataset = build_segmentation_dataset(name, tmp_path, **options)
    samples = [dataset[index] for index in range(len(dataset))]
    assert [(sample.name, sample.labels[0, :3].tolist()) for sample in samples] == expected
    assert name.startswith(("ade20k", "wt_sem")) or dataset.classes[18] == "bicycle"


def test_folder_accepts_custom_classes(tmp_path):
    plain_tree(tmp_path, [0, 1])
    dataset = build_segmentation_dataset(
        "folder", tmp_path, classes=["ground", "thing"], palette=[(1, 2, 3), (4, 5, 6)]
    )
    assert (dataset.classes, dataset.palette) == (("ground", "thing"), ((1, 2, 3), (4, 5, 6)))


def test_colour_labels_use_the_palette(tmp_path):
    picture(tmp_path / "images/a.png")
    colours = np.zeros((*SMALL, 3), dtype=np.uint8)
    colours[:, :2], colours[:, 2:] = (128, 64, 128), (0, 0, 142)
    save(tmp_path / "labels/a.png", colours)
    sample = build_segmentation_dataset("folder", tmp_path, encoding="colours")[0]
    assert sample.labels[0].tolist() == [0, 0, 13, 13, 13, 13]


def test_indexed_png_gives_its_indices(tmp_path):
    written = Image.fromarray(np.resize(np.arange(4, dtype=np.uint8), SMALL), "P")
    written.putpalette([200, 10, 10, 10, 200, 10, 10, 10, 200, 255, 255, 255])
    written.save(tmp_path / "a.png")
    assert read_label_map(tmp_path / "a.png")[0].tolist() == [0, 1, 2, 3, 0, 1]


def test_greyscale_images_become_rgb(tmp_path):
    plain_tree(tmp_path, [0])
    save(tmp_path / "images/0.png", np.full(SMALL, 7, dtype=np.uint8))
    image = build_segmentation_dataset("folder", tmp_path)[0].image
    assert image.shape == (*SMALL, 3)
    assert np.unique(image).tolist() == [7]


def jpeg_labels(path):
    Image.fromarray(np.zeros(SMALL, dtype=np.uint8)).save(path, format="JPEG")


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda path: save(path, np.zeros(SMALL, np.uint16)), r"more than 8 bits per pixel \(mode I;16\).*instance"),
        (lambda path: save(path, np.zeros((*SMALL, 3), np.uint8)), r"colour image \(mode RGB\).*encoding=colours"),
        (jpeg_labels, "is a JPEG"),
        (lambda path: path.write_bytes(b"nonsense"), "cannot be read as an image"),
        (lambda path: path.write_bytes(path.read_bytes()[:45]), "is damaged|cannot be read as an image"),
        (Path.unlink, "file not found"),
        (lambda path: label_map(path, [0], size=(6, 4)), r"4x6 and 6x4 \(.*images/0.png\)"),
        (lambda path: label_map(path, [3, 19]), "1 invalid label: 19 at 12 pixels; .*off by one"),
    ],
)
def test_invalid_label_files_are_named(tmp_path, spoil, message):
    dataset = build_segmentation_dataset("folder", plain_tree(tmp_path, [0]))
    spoil(tmp_path / "labels/0.png")
    with pytest.raises(SampleError, match=message) as caught:
        dataset[0]
    assert caught.value.file == str(tmp_path / "labels/0.png")
    assert caught.value.always


def test_colour_encoding_rejects_numeric_labels(tmp_path):
    dataset = build_segmentation_dataset("folder", plain_tree(tmp_path, [0]), encoding="colours")
    with pytest.raises(SampleError, match=r"class indices \(mode L\).*needs an RGB image"):
        dataset[0]


def test_deleted_image_is_named(tmp_path):
    dataset = build_segmentation_dataset("folder", plain_tree(tmp_path, [0]))
    (tmp_path / "images/0.png").unlink()
    with pytest.raises(SampleError, match=r"images/0\.png: file not found"):
        dataset[0]


def test_missing_lists_images_and_labels(tmp_path):
    plain_tree(tmp_path, [0], [0], [0])
    (tmp_path / "labels/1.png").unlink()
    (tmp_path / "images/2.png").rename(tmp_path / "images/3.png")
    dataset = build_segmentation_dataset("folder", tmp_path, image_suffixes=[".png"])
    expected = ["labels/1.png", "images/2.png", "labels/3.png"]
    assert dataset.missing() == [str(tmp_path / path) for path in expected]


def test_check_reports_missing_files(tmp_path):
    plain_tree(tmp_path, *[[0]] * 8)
    for number in range(7):
        (tmp_path / f"labels/{number}.png").unlink()
    dataset = build_segmentation_dataset("folder", tmp_path)
    wanted = r"folder: 7 files missing for its 8 images: .*labels/0\.png.*labels/4\.png and 2 more; complete"
    with pytest.raises(FileNotFoundError, match=wanted):
        check_segmentation_dataset(dataset)


def test_incomplete_dataset_warns(tmp_path, caplog):
    picture(tmp_path / "images/10k/val/a1.jpg")
    label_map(tmp_path / "labels/sem_seg/masks/val/a1.png", [0])
    with caplog.at_level(logging.WARNING, "midway_hub"):
        check_segmentation_dataset(build_segmentation_dataset("bdd100k/val", tmp_path))
    assert re.search(r"bdd100k/val.* 1 .* 1000", caplog.text)


def test_complete_dataset_does_not_warn(tmp_path, caplog):
    with caplog.at_level(logging.WARNING, "midway_hub"):
        check_segmentation_dataset(build_segmentation_dataset("folder", plain_tree(tmp_path, [0])))
    assert not caplog.records


def test_published_dataset_sizes():
    published = {name: layout.published for name, layout in SEGMENTATION_DATASETS.items()}
    assert published == {
        **{"bdd100k/train": 7000, "bdd100k/val": 1000, "cityscapes/train": 2975, "cityscapes/val": 500},
        **{"ade20k/train": 20210, "ade20k/val": 2000, "wt_sem/train": 25910, "wt_sem/val": 6170, "folder": None},
        **{"coco_stuff/train": 118287, "coco_stuff/val": 5000},
    }


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        (
            "bdd100k/vall",
            {},
            r"unknown segmentation dataset .*; did you mean 'bdd100k/val'.*'folder' reads",
        ),
        ("folder", {"encodng": "colours"}, r"folder.*no option 'encodng'.*'encoding'"),
        ("folder", {"encoding": "train_id"}, "unknown encoding 'train_id'; did you mean 'train_ids'"),
        ("folder", {"classes": "ade"}, "unknown class list 'ade'; did you mean 'ade20k'|there are"),
        ("wt_sem/val", {"reduce_zero_label": True}, "takes encoding='zero_is_ignored' or 'train_ids'"),
        ("ade20k/val", {"encoding": "cityscapes_label_ids"}, "needs 19 classes, got 150"),
    ],
)
def test_unknown_names_and_options_give_hints(tmp_path, name, options, message):
    with pytest.raises(ValueError, match=message):
        build_segmentation_dataset(name, plain_tree(tmp_path, [0]), **options)


def test_empty_folder_error_shows_patterns(tmp_path):
    (tmp_path / "pictures").mkdir()
    wanted = (
        r"looked in .* for images/10k/val/\*\*/\*{\.jpg} and labels/sem_seg/masks/val/.*; the folder contains pictures/"
    )
    with pytest.raises(FileNotFoundError, match=wanted):
        build_segmentation_dataset("bdd100k/val", tmp_path)


def test_error_suggests_nested_root(tmp_path):
    picture(tmp_path / "bdd100k/images/10k/val/a.jpg")
    with pytest.raises(FileNotFoundError, match=r"is the root .*/bdd100k\?"):
        build_segmentation_dataset("bdd100k/val", tmp_path)


def test_missing_root_is_named(tmp_path):
    with pytest.raises(FileNotFoundError, match="nowhere not found"):
        build_segmentation_dataset("bdd100k/val", tmp_path / "nowhere")


def test_fingerprint_depends_on_data_not_location(tmp_path):
    one = build_segmentation_dataset("folder", plain_tree(tmp_path / "a", [0], [1])).fingerprint()
    moved = build_segmentation_dataset("folder", plain_tree(tmp_path / "b", [0], [1])).fingerprint()
    label_map(tmp_path / "b/labels/1.png", range(19), size=(64, 64))
    changed = build_segmentation_dataset("folder", tmp_path / "b").fingerprint()
    ignoring = build_segmentation_dataset("folder", tmp_path / "a", ignore=[3]).fingerprint()
    assert one == moved
    assert len({str(print_) for print_ in (one, changed, ignoring)}) == 3


def test_datasets_are_picklable(tmp_path):
    dataset = build_segmentation_dataset("folder", plain_tree(tmp_path, [5]))
    again = pickle.loads(pickle.dumps(dataset))
    assert np.array_equal(again[0].labels, dataset[0].labels)


def test_scenes_give_first_frame_and_labels():
    seeds = held_out_seeds(2)
    dataset = WorldSegmentation(WORLD, seeds)
    sample, made = dataset[1], render_pairs(WORLD, [seeds[1]])
    assert np.array_equal(sample.image, made.first[0].permute(1, 2, 0))
    assert np.array_equal(sample.labels, made.labels[0])
    assert (len(dataset), dataset.classes, dataset.missing()) == (2, CLASSES, [])


def test_scene_fingerprint_depends_on_seeds():
    one, other = (WorldSegmentation(WORLD, held_out_seeds(3, start)).fingerprint() for start in (0, 3))
    assert one != other
    assert one == WorldSegmentation(WORLD, list(held_out_seeds(3))).fingerprint()


def test_scenes_need_seeds():
    with pytest.raises(ValueError, match="at least one seed"):
        WorldSegmentation(WORLD, [])


def test_real_ade20k_labels(real_data):
    dataset = build_segmentation_dataset(
        "ade20k/val", real_data("segmentation/ade20k"), images="images", labels="labels"
    )
    sample = dataset[0]
    assert (sample.name, sample.image.shape, sample.labels.shape) == ("ADE_val_00000001", (512, 683, 3), (512, 683))
    raw = np.array([1, 2, 3, 5, 7, 10, 18])
    assert np.unique(sample.labels).tolist() == [*(raw - 1), 255]
    shown = {dataset.classes[label] for label in np.unique(sample.labels)[:-1]}
    assert shown == {"wall", "building", "sky", "tree", "road", "grass", "plant"}


def test_real_bdd100k_labels(real_data):
    raw = read_label_map(real_data("segmentation/bdd100k/labels/sem_seg_0.png"))
    assert raw.shape == (720, 1280)
    assert np.unique(raw).tolist() == [0, 1, 2, 5, 6, 7, 8, 9, 10, 13, 14]


def test_real_camvid_labels(real_data):
    dataset = build_segmentation_dataset("folder", real_data("segmentation/camvid"), classes="camvid", ignore=[11])
    sky, road = (dataset.classes.index(name) for name in ("sky", "road"))
    for index in range(5):
        labels = dataset[index].labels
        assert labels.shape == (360, 480)
        assert np.nonzero(labels == sky)[0].mean() < 120 < 240 < np.nonzero(labels == road)[0].mean()


def test_real_camvid_requires_ignoring_void(real_data):
    dataset = build_segmentation_dataset("folder", real_data("segmentation/camvid"), classes="camvid")
    with pytest.raises(SampleError, match=r"1 invalid label: 11 at 7,980 pixels; .*if 11 is void, set ignore=\[11\]"):
        dataset[0]
