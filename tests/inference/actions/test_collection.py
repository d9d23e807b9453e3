"""Collections of clips keep their order, and name what they leave out."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from midway_hub.inference.actions.collection import read_collection
from midway_hub.inference.actions.examples import read_examples
from midway_hub.media.sources import CLIPS, find_clips
from midway_hub.media.video.images import numbered_pictures

VIDEOS = ["data/wave/2.mp4", "data/jump/1.mp4", "data/wave/2.mp4"]
LABELS = ["wave", "jump", "wave"]
FRAMES = np.zeros((2, 20, 20, 3), np.uint8)


def touch(*names):
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()


def paths(clips):
    return [path.as_posix() for path in clips.paths]


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    touch(*VIDEOS)


@pytest.mark.parametrize("container", [list, iter, np.array, pd.Series, lambda names: map(Path, names)])
def test_any_iterable_of_paths(container):
    assert paths(read_collection(container(VIDEOS))) == VIDEOS
    assert [entry.label for entry in read_examples(container(VIDEOS)).entries] == LABELS


def test_frames_are_one_clip():
    touch("frames/1.png", "frames/2.png")
    Path("frames.txt").write_text("frames/1.png\nframes/2.png\n")
    for source in (FRAMES, [*FRAMES], "frames", "frames/*", "frames.txt", Path("frames").iterdir()):
        assert read_collection(source).is_single
    assert len([*read_collection(iter(FRAMES)).entries[0].source]) == 2
    assert len(read_collection(iter([FRAMES, FRAMES])).entries) == 2


def test_empty_cell_and_empty_iterator():
    with pytest.raises(TypeError, match="item 1"):
        read_collection(pd.Series([VIDEOS[0], None]))
    with pytest.raises(ValueError, match="empty"):
        read_collection(Path("data").glob("*.avi"))


@pytest.mark.parametrize(
    "examples",
    [
        {"b": [VIDEOS[0]], "a": "data/jump"},
        {"b": "data/wave/*.mp4", "a": Path(VIDEOS[1])},
        {VIDEOS[0]: "b", Path(VIDEOS[1]): "a"},
        [(VIDEOS[0], "b"), (VIDEOS[1], "a")],
        pd.DataFrame({"Label": ["b", "a"], "Path": VIDEOS[:2]}),
    ],
)
def test_labelled_containers(examples):
    clips = read_examples(examples)
    assert paths(clips) == VIDEOS[:2]
    assert ([entry.label for entry in clips.entries], clips.classes) == (["b", "a"], ["a", "b"])


def test_what_is_left_out_is_named(caplog):
    touch("data/wave/poster.png", "data/notes.xyz", "data/still/1.png")
    touch(*(f"data/stereo/{side}_{number}.png" for side in ("left", "right") for number in range(3)))
    touch("data/extra/preview.png", *(f"data/extra/{number}.png" for number in range(3)))
    assert paths(read_collection("data")) == [VIDEOS[1], VIDEOS[0], "data/extra"]
    assert all(name in caplog.text for name in ("wave", "notes.xyz", "still", "left_*.png"))
    assert paths(read_collection("data/ex*")) == ["data/extra"]

    # The commands find the same clips, and name the other images when they open one
    assert [source.paths[0].as_posix() for source in find_clips("data", CLIPS).items] == paths(read_collection("data"))
    assert len(numbered_pictures(Path("data/extra"))) == 3
    assert "preview.png" in caplog.text


def test_missing_and_unlabelled_lines(caplog):
    Path("list.csv").write_text(f"path,label\n{VIDEOS[0]},a\ngone.mp4,lost\n{VIDEOS[1]},b\n{VIDEOS[1]},\n")
    with pytest.raises(FileNotFoundError, match=r"line 3.*gone\.mp4"):
        read_collection("list.csv")
    assert read_examples("list.csv").classes == ["a", "b"]
    assert all(name in caplog.text for name in ("gone.mp4", "lost", "1.mp4"))


@pytest.mark.parametrize(
    ("names", "split"),
    [
        (["train/a/1.mp4", "train/b/1.mp4", "test/a/1.mp4", "test/b/1.mp4"], "train"),
        (["Train_256/a/1.mp4", "Train_256/b/1.mp4", "holdout/1.mp4", "annotations/a.json"], "Train_256"),
        (["train/1.mp4", "val/1.mp4"], "train"),
    ],
)
def test_splits_are_not_classes(names, split):
    touch(*(f"root/{name}" for name in names))
    with pytest.raises(ValueError, match=f"root.{split}"):
        read_examples("root")


@pytest.mark.parametrize("classes", [["bus", "train"], ["invalid", "valid"], ["test_tube", "train_arrives"]])
def test_classes_that_sound_like_splits(classes):
    touch(*(f"root/{name}/{camera}/1.mp4" for name in classes for camera in ("front", "side")))
    assert read_examples("root").classes == classes


@pytest.mark.parametrize("other", ["Sit down", "sit_down"])
def test_spellings_of_one_class_are_named(other, caplog):
    assert len(read_examples([*zip(VIDEOS, ["sit down", other, "wave"], strict=True)]).classes) == 3
    assert all(label in caplog.text for label in ("sit down", other))


def test_pattern_names_the_subfolders_that_it_includes(caplog):
    touch("videos/0.mp4", "videos/rejected/1.mp4")
    assert paths(read_collection("videos/*")) == ["videos/0.mp4", "videos/rejected/1.mp4"]
    assert "rejected" in caplog.text


def test_class_called_train():
    touch("data/train/1.mp4", "data/train/2.mp4")
    assert read_examples("data").classes == ["jump", "train", "wave"]
