"""Every export format gives the same classes and labels, to the library and to training."""

import importlib
import pickle

import numpy as np
import pytest
from PIL import Image, ImageDraw

from midway_hub.segmentation.examples import read_examples
from midway_hub.training.data.segmentation import build_segmentation_dataset
from midway_hub.training.tasks.data import SegmentationData

pytest.importorskip("cv2")
exports = importlib.import_module("label_exports")  # which needs OpenCV
FORMATS = exports.MASK_FORMATS | exports.POLYGON_FORMATS
CLASSES = ("sky", "road", "traffic sign")


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder = tmp_path_factory.mktemp("images")
    labels = []
    for number in range(2):
        Image.new("RGB", (64, 48), (90 * number,) * 3).save(folder / f"frame {number}.jpg")
        mask = Image.new("L", (64, 48), 255)
        ImageDraw.Draw(mask).rectangle((0, 0, 63, 20), 0)
        ImageDraw.Draw(mask).polygon((0, 47, 30, 24, 63, 47), 1)
        ImageDraw.Draw(mask).ellipse((5 + 20 * number, 3, 20 + 20 * number, 16), 2)
        labels.append(np.array(mask))
    palette = [(70, 130, 180), (128, 64, 128), (220, 220, 0)]
    return exports.LabelledSet(sorted(folder.iterdir()), labels, CLASSES, palette)


@pytest.mark.parametrize("name", FORMATS)
def test_same_labels(tmp_path, data, name, caplog):
    FORMATS[name](tmp_path, data)
    examples = read_examples(tmp_path)
    assert sorted(examples.classes) == sorted(CLASSES)

    options = {"encoding": "auto"} if name == "plain layout" else {}
    dataset = pickle.loads(pickle.dumps(build_segmentation_dataset("folder", tmp_path, classes=CLASSES, **options)))
    ids = np.arange(256)
    ids[:3] = [CLASSES.index(each) for each in examples.classes]
    for index, expected in enumerate(data.labels):
        assert (ids[examples.labels[index]] == expected).mean() >= (0.99 if name in exports.POLYGON_FORMATS else 1)
        np.testing.assert_array_equal(dataset[index].labels, ids[examples.labels[index]])
    assert not [record for record in caplog.records if record.levelname != "INFO"]


def test_run_takes_classes_from_export(tmp_path, data):
    exports.yolo(tmp_path / "first", data)
    exports.labelme(tmp_path / "second", data)
    settings = SegmentationData(source="files", dataset="folder", root=tmp_path / "first")
    assert settings.classes()[0] == CLASSES
    held_out = settings.held_out("folder", tmp_path / "second", 2)
    assert held_out.classes == CLASSES
    assert (held_out[0].labels == data.labels[0]).mean() > 0.99


@pytest.mark.parametrize(
    ("options", "value"), [({"classes": ("cat", "dog")}, "cat"), ({"encoding": "auto", "ignore": [3]}, "ignore")]
)
def test_options_that_do_not_fit(tmp_path, data, options, value):
    exports.yolo(tmp_path, data)
    with pytest.raises(ValueError, match=value):
        build_segmentation_dataset("folder", tmp_path, **options)
