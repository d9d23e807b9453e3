"""Nothing learns from the held-out splits of a dataset."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from midway_hub.inference.actions.examples import read_examples
from midway_hub.media.splits import splits_of_folders, without_held_out
from midway_hub.segmentation.examples import read_examples as read_labelled_images
from midway_hub.training.data.flow import FlowMixSettings, build_flow_dataset, build_flow_mix
from midway_hub.training.data.packs import packing
from midway_hub.training.data.sources.videos import find_videos
from midway_hub.training.tasks.data import SegmentationData


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make(names):
    for path in map(Path, names.split()):
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix in (".png", ".jpg"):
            Image.fromarray(np.eye(8, dtype=np.uint8)).save(path)
        else:
            path.touch()


@pytest.mark.parametrize(
    ("folders", "splits"),
    [
        ("train/a Valid/a", ["train", "val"]),
        ("/test/data/a /test/data/b", ["", ""]),
        ("images val/images", ["", "val"]),
        ("train/a validate/a", ["train", "val"]),
        ("train_256 Validate_256", ["train", "val"]),
        ("train2017 val2017", ["train", "val"]),
        ("seg_train seg_test", ["train", "test"]),
        ("train_station test_drive", ["", ""]),
        ("train/test val/test", ["train", "val"]),
    ],
)
def test_folders_name_their_splits(folders, splits):
    assert splits_of_folders([*map(Path, folders.split())]) == splits


@pytest.mark.parametrize(
    ("splits", "kept"),
    [
        (["Train", "holdout", ""], "ac"),
        (["validate", "train", ""], "bc"),
        (["test", "test", "testing"], "abc"),
        ([""] * 3, "abc"),
    ],
)
def test_training_split_is_kept(splits, kept):
    assert without_held_out("abc", splits, "data") == [*kept]


def test_unclear_splits_are_refused():
    with pytest.raises(ValueError, match="test"):
        without_held_out("ab", ["val", "test"], "data")


@pytest.mark.parametrize("layout", ["{split}/{kind}", "{kind}/{split}"])
def test_segmentation_learns_only_train(layout):
    for split, name in (("train", "a"), ("train", "b"), ("val", "c")):
        make(" ".join(f"data/{layout.format(split=split, kind=kind)}/{name}.png" for kind in ("images", "labels")))
    Path("data/classes.txt").write_text("road\ncar\n")
    data = SegmentationData(source="files", dataset="folder", root=Path("data"))
    assert len(data.examples()) == 2
    assert len(read_labelled_images(Path("data")).images) == 2


def test_voc_lists_hold_images_out():
    make("voc/JPEGImages/a.jpg voc/JPEGImages/b.jpg voc/SegmentationClass/a.png voc/SegmentationClass/b.png")
    lists = Path("voc/ImageSets/Segmentation")
    lists.mkdir(parents=True)
    for split, names in (("train", "a"), ("val", "b"), ("trainval", "a\nb")):
        (lists / f"{split}.txt").write_text(names)
    assert len(read_labelled_images(Path("voc")).images) == 1


@pytest.mark.parametrize("pattern", ["annotations/instances_{}2017.json", "{}.json"])
def test_coco_files_name_splits(pattern):
    make("coco/images/a.png coco/images/b.png coco/images/c.png")
    Path("coco/annotations").mkdir()
    for split, names in (("train", "ab"), ("val", "c")):
        document = {
            "images": [{"id": ord(name), "file_name": f"{name}.png", "height": 8, "width": 8} for name in names],
            "categories": [{"id": 1, "name": "car"}],
            "annotations": [
                {"id": ord(name), "image_id": ord(name), "category_id": 1, "segmentation": [[0, 0, 6, 0, 6, 6]]}
                for name in names
            ],
        }
        Path("coco", pattern.format(split)).write_text(json.dumps(document))
    assert len(read_labelled_images(Path("coco")).images) == 2
    assert len(SegmentationData(source="files", dataset="folder", root=Path("coco")).examples()) == 2


def test_flow_learns_only_train():
    for split in ("train", "val"):
        make(f"data/images/{split}/0.png data/images/{split}/1.png data/flow/{split}/0.flo")
    assert len(build_flow_mix(FlowMixSettings(parts=[{"name": "folder", "root": "data"}]))) == 1
    assert len(build_flow_dataset("folder", Path("data"))) == 2


@pytest.mark.parametrize("source", ["data", "clips.csv"])
def test_pretraining_learns_only_train(source):
    make("data/train/a.mp4 data/val/b.mp4")
    Path("clips.csv").write_text("path,split\ndata/train/a.mp4,train\ndata/val/b.mp4,val")
    for videos in (find_videos(Path(source)), packing.find_videos(source, Path("pack"))):
        assert [Path(path).name for _, path in videos] == ["a.mp4"]
    assert [name for name, _ in find_videos(Path("data"), "val/*")] == ["val/b.mp4"]


@pytest.mark.parametrize(
    "table",
    [
        "path,label,split\na.mp4,x,train\nb.mp4,y,train\nc.mp4,z,test",
        "subset;path;label\nTraining;a.mp4;x\nvalidation;c.mp4;x\nTraining;b.mp4;y",
        "path,label,subset\na.mp4,x,indoor\nb.mp4,y,outdoor",
        "path,label,set\na.mp4,x,train\nb.mp4,y,train\nc.mp4,z,test",
        "path,label,split\na.mp4,x,1\nb.mp4,y,2",
        "path,label,subset\na.mp4,x,train station\nb.mp4,y,airport",
        "path,label,split\na.mp4,x,train_set\nb.mp4,y,train_set\nc.mp4,z,test_set",
        "path,label,split\na.mp4,x,\nb.mp4,y,\nc.mp4,z,test_set",
        "path,label,split,partition\na.mp4,x,1,train\nb.mp4,y,2,train\nc.mp4,z,1,holdout",
        "path,label,split\ntrain/a.mp4,x,1\ntrain/b.mp4,y,2\ntest/c.mp4,z,1",
        "train/a.mp4 x\ntrain/b.mp4 y\ntest/c.mp4 z",
    ],
)
def test_classifier_learns_only_train(table):
    make("a.mp4 b.mp4 c.mp4 train/a.mp4 train/b.mp4 test/c.mp4")
    Path("clips.csv").write_text(table)
    assert [path.name for path in read_examples("clips.csv").paths] == ["a.mp4", "b.mp4"]


@pytest.mark.parametrize("splits", [("trainval", "test_public"), ("labelled", "test-dev"), ("trn", "val_set")])
def test_held_out_rows_beside_an_unknown_split_are_refused(splits):
    make("a.mp4 b.mp4")
    Path("clips.csv").write_text("path,label,split\na.mp4,x,{}\nb.mp4,y,{}".format(*splits))
    for read in (read_examples, find_videos):
        with pytest.raises(ValueError, match=splits[0]):
            read(Path("clips.csv"))


def test_pretraining_ignores_a_column_of_other_values():
    make("a.mp4 b.mp4")
    Path("clips.csv").write_text("path,subset\na.mp4,day\nb.mp4,night")
    assert [name for name, _ in find_videos(Path("clips.csv"))] == ["a.mp4", "b.mp4"]


def test_classes_may_contain_splits():
    make("clips/car/train/a.mp4 clips/car/test/c.mp4 clips/bus/train/b.mp4 clips/bus/test/d.mp4")
    assert sorted(path.name for path in read_examples("clips").paths) == ["a.mp4", "b.mp4"]
