"""How the probe's labelled images are split, limited and checked."""

import numpy as np
import pytest
from labelled_scenes import write_labelled
from PIL import Image

from midway_hub.training.evaluation.probes import labels as probe_labels
from midway_hub.training.evaluation.probes.labels import open_probe_labels


@pytest.mark.parametrize(
    ("counts", "sizes", "rule"),
    [
        ({"train": 3, "train_small": 1, "Valid": 2, "test": 1}, (3, 2), "train and val"),
        ({"train2017": 1, "val2017": 2}, (1, 2), "train and val"),
        ({"train": 1, "test": 2}, (1, 2), "train and test"),
        ({"a": 1, "b": 2, "c": 4}, (3, 4), "by video"),
        ({"beach": 1, "test_track": 2, "train_station": 4}, (3, 4), "by video"),
        ({"beach": 1, "train": 2, "val-d-isere": 4}, (3, 4), "by video"),
        ({"train/a": 1, "train/val_gardena": 2, "test/b": 1}, (3, 1), "train and test"),
        ({"train_big": 2, "val_small": 1}, (2, 1), "train and val"),
        ({"train_set": 2, "val_set": 1, "extra": 4}, (2, 1), "4 of all 7"),
        ({"beach": 4, "test": 1, "train": 2}, (2, 1), "4 of all 7"),
        ({"": 6}, (4, 2), "by order"),
        ({"train": 2}, (1, 1), "by order"),
    ],
)
def test_splits(tmp_path, caplog, counts, sizes, rule):
    labels = open_probe_labels(write_labelled(tmp_path, counts))
    assert (len(labels.train), len(labels.val)) == sizes
    assert rule in labels.description
    assert not caplog.records


def test_large_splits_are_thinned(tmp_path, monkeypatch):
    monkeypatch.setattr(probe_labels, "MAX_IMAGES", 2)
    labels = open_probe_labels(write_labelled(tmp_path, {"train": 5, "val": 4}))
    assert (len(labels.train), len(labels.val)) == (2, 2)


@pytest.mark.parametrize("last", ["", "Void", "_unlabelled_"])
def test_void_is_ignored(tmp_path, last):
    (tmp_path / "classes.txt").write_text(f"red\ngreen\n{last}")
    _, labels = open_probe_labels(write_labelled(tmp_path, {"train": 1, "val": 1})).val[0]()
    assert np.unique(labels).tolist() == [0, 1, 255]


@pytest.mark.parametrize("void", [0, 1, 2])
def test_advice_on_void_keeps_the_names(tmp_path, void):
    plain = open_probe_labels(write_labelled(tmp_path, {"train": 1, "val": 1}))
    assert "_unlabelled_" in plain.description

    names = ["red", "green", "blue"]
    names[void] = "_unlabelled_"
    (tmp_path / "classes.txt").write_text("\n".join(names))
    named = open_probe_labels(tmp_path)
    name_of = dict(enumerate(named.classes)) | {255: "_unlabelled_"}
    assert [name_of[label] for label in named.val[0]()[1][0]] == [names[value] for value in plain.val[0]()[1][0]]


@pytest.mark.parametrize("fault", ["one image", "one class", "other size", "damaged"])
def test_unusable_folder_is_refused(tmp_path, fault):
    write_labelled(tmp_path, {"train": 1, "val": int(fault != "one image")})
    if fault == "damaged":
        (tmp_path / "train/images/0.png").write_text("no image")
    elif fault != "one image":
        Image.new("L", (39, 39 if fault == "one class" else 20)).save(tmp_path / "train/labels/0.png")
    with pytest.raises((OSError, ValueError), match=tmp_path.name):
        open_probe_labels(tmp_path)
