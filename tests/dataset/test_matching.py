"""Which file a row gets, through the real job and dataset. Clips are told apart by their numbers of frames."""

import random
import shutil
from contextlib import suppress
from pathlib import Path

import pandas as pd
import pytest
from collections_of_clips import SMALL, as_earlier_release, lengths, write, write_clip

import midway_hub as mh
from midway_hub.jobs.features import extract_features
from midway_hub.jobs.records import OutputExistsError


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    """A working directory whose name and parent mention no split, unlike pytest's own."""
    (tmp_path / "home/me").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "home/me")


def write_table(name, rows):
    """Write rows such as `001.mp4` or `001.mp4 train`, or return them as a data frame if the name is empty."""
    cells = [f"{row} ".split(" ")[:2] for row in rows]
    if not name:
        return pd.DataFrame(cells, columns=["path", "split"])
    return write(name, "\n".join(["path,split", *map(",".join, cells)]))


def lengths_of_rows(folder, table, count):
    """Return the number of frames that each row gets; None for a row without a file."""
    found = [None] * count
    with suppress(FileNotFoundError):
        for item in mh.FeatureDataset(folder, table=table, skip_missing=True):
            found[item["row"]] = len(item["cls"])
    return found


# A video is the folder that its path was relative to, that path, and the list that named it, if any.
TRAIN, TEST = ("data/train", "001.mp4"), ("data/test", "001.mp4")
SITUATIONS = [  # videos, rows, table, and the video of each row or the words of the error
    # Paths that name a folder
    ([TRAIN], ["train/001.mp4"], "data/labels.csv", [0]),
    ([TRAIN], ["/moved/train/001.mp4"], "", [0]),
    ([TRAIN], ["test/001.mp4"], "data/labels.csv", [None]),
    ([TRAIN], ["/data/test/001.mp4"], "", [None]),
    ([TRAIN], ["train/day2/001.mp4"], "", [None]),
    ([("data", "001.mp4", "data/all.csv")], ["day2/001.mp4"], "", [None]),
    ([("data/train/wave", "001.mp4")], ["test/wave/001.mp4"], "", [None]),
    ([("data/train/wave", "001.mp4")], ["train/wave/001.mp4"], "", [0]),
    ([("d/clips/wave", "a.mp4")], ["clips/wave/a.mp4"], "d/labels.csv", [0]),
    ([("d/lists", "../videos/a.mp4", "d/lists/all.csv")], ["videos/a.mp4"], "", [0]),
    ([("d/train/lists", "../videos/a.mp4", "d/train/lists/all.csv")], ["test/videos/a.mp4"], "", [None]),
    # Bare names
    ([TRAIN], ["001.mp4"], "data/train.csv", [0]),
    ([TRAIN], ["001"], "moved/train_labels.csv", [0]),
    ([TRAIN], ["001.mp4"], "data/train/metadata.csv", [0]),
    ([TRAIN], ["001.mp4 val"], "data/train/metadata.csv", [0]),
    ([TRAIN], ["001.mp4"], "data/test.csv", [None]),
    ([TRAIN], ["001.mp4"], "data/test_labels.csv", [None]),
    ([TRAIN], ["001.mp4"], "", [None]),
    ([TRAIN], ["001.mp4 test"], "training/train_test_split.csv", [None]),
    ([TRAIN, TEST], ["001.mp4 train", "001.mp4 test"], "", [0, 1]),
    ([TRAIN, ("data/train", "002.mp4")], ["001.mp4 train", "002.mp4 test"], "", [0, None]),
    ([("data", "train/wave/001.mp4")], ["001.mp4"], "data/Test/metadata.csv", [None]),
    ([("data/train", "001.mp4", "data/train/metadata.csv")], ["001.mp4"], "data/test/metadata.csv", [None]),
    ([("k/train_videos", "001.mp4")], ["001.mp4"], "k/test.csv", [None]),
    ([("k/videos_train", "a.mp4")], ["a.mp4"], "k/kinetics400_train_list_videos.txt", [0]),
    ([("k/TrainVideos", "001.mp4")], ["001.mp4 test"], "", [None]),
    ([TRAIN], ["001.mp4 holdout"], "training/labels.csv", [None]),
    ([TRAIN], ["001.mp4 2"], "data/train.csv", [0]),
    ([("k/test", "training_dog/a.mp4")], ["training_dog/a.mp4"], "k/train.csv", [None]),
    ([("d", "wave/a.mp4"), ("d", "jump/a.mp4")], ["a.mp4"], "", "several files"),
    ([("d", "a.mp4"), ("d", "day/a.mp4")], ["a.mp4", "day/a.mp4"], "", [0, 1]),
    ([("d", "a.mp4"), ("d", "day/a.mp4")], ["a.mp4"], "d/day/list.csv", [1]),
    ([("d", "day/a.mp4")], ["a.mp4", "day/a.mp4"], "", "row 0.*row 1"),
    ([("d/videos", "001.mp4")], ["001.mp4 train", "001.mp4 test"], "", "train.*row 0.*test.*row 1"),
    # The table that was extracted always fits
    ([("data/train", "001.mp4", "data/val.csv")], ["001.mp4"], "moved/val.csv", [0]),
    ([("me/training_data", "a.mp4 val", "me/labels.csv")], ["a.mp4 val"], "me/labels.csv", [0]),
    ([("scratch/job1", "clips/a.mp4", "scratch/job1/all.csv")], ["clips/a.mp4"], "home/all.csv", [0]),
    ([("d/1", "a.mp4", "d/1/all.csv"), ("d/2", "a.mp4", "d/2/all.csv")], ["a.mp4"], "d/2/all.csv", [1]),
    ([("data/train", "001.mp4 train", "data/table.csv")], ["001.mp4 test"], "data/table.csv", [None]),  # rewritten
    # Folders that only look like splits
    ([("me/test_drive", "a.mp4")], ["a.mp4"], "me/test_drive/labels.csv", [0]),
    ([("me/test_drive/clips", "a.mp4")], ["clips/a.mp4 train"], "me/test_drive/labels.csv", [0]),
    ([("me/training", "clips/test/a.mp4")], ["clips/test/a.mp4"], "", [0]),
    ([("me/dev/clips", "wave/a.mp4")], ["wave/a.mp4"], "", [0]),
    ([("me/dev/clips", "wave/a.mp4")], ["/me/dev/clips/wave/a.mp4"], "", [0]),
    ([("me/test/project/clips", "wave/a.mp4")], ["clips/wave/a.mp4"], "", [0]),
    ([("d/UCF-101", "Archery/a.avi", "d/l/testlist01.txt")], ["Archery/a.avi"], "d/l/trainlist02.txt", [0]),
    # The subfolders of the features, as in `sources`
    ([("day1/videos", "a.mp4"), ("day2/videos", "a.mp4")], ["out1/a.mp4", "out0/a.mp4"], "", [1, 0]),
    # Refused, although they are right. The error gives the remedy.
    ([("scratch/job1", "wave/a.mp4")], ["clips/wave/a.mp4"], "d/labels.csv", [None]),
    ([TRAIN], ["001.mp4"], "data/val.csv", [None]),
    # Wrong, as the dataset's docstring says
    ([("d/day1", "001.mp4")], ["001.mp4"], "d/day2/metadata.csv", [0]),
    ([("d/train/videos/wave", "001.mp4")], ["test/videos/wave/001.mp4"], "", [0]),
    ([("d/test", "train/001.mp4")], ["train/001.mp4"], "d/train.csv", [0]),
]


@pytest.mark.whole
@pytest.mark.parametrize(("videos", "rows", "table", "expected"), SITUATIONS)
def test_situations(net, videos, rows, table, expected):
    inputs = {}
    for number, (folder, row, *listing) in enumerate(videos):
        Path("disk", folder).mkdir(parents=True, exist_ok=True)
        write_clip(Path("disk", folder, row.split()[0]), 2 + number, number)
        inputs[write_table(f"disk/{listing[0]}", [row]) if listing else f"disk/{folder}"] = None
    for number, each in enumerate(inputs):
        assert not extract_features(
            net, each, f"features/out{number}" if len(inputs) > 1 else "features", **SMALL
        ).failed

    def check(features):
        source = write_table(table and f"disk/{table}", rows)
        if isinstance(expected, str):
            with pytest.raises(ValueError, match=expected):
                mh.FeatureDataset(features, table=source)
        else:
            assert lengths_of_rows(features, source, len(rows)) == [
                each if each is None else each + 2 for each in expected
            ]

    check("features")
    shutil.rmtree("disk")
    check(shutil.move("features", "elsewhere/test"))


SPLIT_FOLDERS = ["{}", "{}_videos", "videos_{}", "{}/videos", "videos/{}", "{}2017"]
TABLE_NAMES = ["{split}.csv", "{split}_labels.csv", "lists/{split}list01.txt", "{folder}/metadata.csv", "all.csv", ""]


def draw_table(draw, split, folder, names):
    """Write a table or a data frame of a split's clips. Something in it must tell that split, or no reader could."""
    name = draw.choice(TABLE_NAMES).format(split=split, folder=folder)
    prefix = draw.choice(["", "", f"{folder}/", f"{Path.cwd().as_posix()}/data/{folder}/"])
    has_cell = draw.random() < 0.5
    rows = [prefix + draw.choice([each, each.removesuffix(".mp4")]) + f" {split}" * has_cell for each in names]
    return write_table(name and f"data/{name}", rows)


@pytest.mark.whole
@pytest.mark.parametrize("seed", range(40))
def test_no_row_gets_another_split(net, seed):
    """Exempt are the three situations at the end of `SITUATIONS`, and a list whose own split is not on the disk."""
    draw = random.Random(seed)
    names = draw.choice([["001.mp4", "002.mp4"], ["wave/001.mp4", "jump/001.mp4"], ["wave/1.mp4", "1.mp4"]])
    form = draw.choice(SPLIT_FOLDERS)
    folders = {split: form.format(split) for split in ("train", draw.choice(["val", "validation", "Valid"]), "test")}
    truth = {}
    for number, (split, folder) in enumerate(folders.items()):
        truth[split] = [2 + 2 * number, 3 + 2 * number]
        for name, length in zip(names, truth[split], strict=True):
            write_clip(f"data/{folder}/{name}", length, length)

    extracted = {}
    for number, split in enumerate(draw.sample([*folders], draw.randint(1, 2))):
        table = draw_table(draw, split, folders[split], names)
        if isinstance(table, str) and draw.random() < 0.7:
            with suppress(FileNotFoundError, ValueError):  # the command may be unable to tell where the clips are
                assert not extract_features(net, table, f"features/{number}", **SMALL).failed
                extracted[split] = table, Path(table).read_text()
                continue
        extract_features(net, f"data/{folders[split]}", f"features/{number}", **SMALL)
    if draw.random() < 0.5:
        shutil.rmtree("data")

    for split, (table, text) in extracted.items():
        assert lengths(mh.FeatureDataset("features", table=write(table, text))) == truth[split]
    for split in [*folders] * 8:
        table = draw_table(draw, split, folders[split], names)
        if any(isinstance(table, str) and (table, Path(table).read_text()) == each for each in extracted.values()):
            continue
        with suppress(ValueError):  # a refusal is no leak
            found = lengths_of_rows("features", table, len(names))
            assert all(each in (None, right) for each, right in zip(found, truth[split], strict=True)), table


@pytest.mark.parametrize("second", ["test.csv", "test", "test/1.mp4"])
@pytest.mark.parametrize("options", [{}, {"every": 2}])
def test_clash_of_names_is_named(net, second, options):
    for length, split in enumerate(["train", "test"], start=2):
        write_clip(f"{split}/1.mp4", length, length)
        write(f"{split}.csv", "video_name,tag\n1.mp4,wave\n")
    extract_features(net, "train.csv", "features", **SMALL)
    with pytest.raises(OutputExistsError, match=r"1\.mp4\.safetensors.*test.1\.mp4") as error:
        extract_features(net, second, "features", **SMALL, **options)
    assert "overwrite" not in str(error.value)
    assert lengths(mh.FeatureDataset("features", table="train.csv")) == [2]


def test_changed_video_may_be_overwritten(net):
    write_clip("train/1.mp4", 2)
    extract_features(net, "train", "features", **SMALL)
    write_clip("train/1.mp4", 3)
    with pytest.raises(OutputExistsError, match="--overwrite"):
        extract_features(net, "train", "features", **SMALL)


def test_renamed_input_keeps_its_files(net):
    write_clip("clips/wave/a.mp4", 2)
    extract_features(net, "clips", "features", **SMALL)
    assert len(extract_features(net, shutil.move("clips", "videos"), "features", **SMALL).skipped) == 1
    assert len(extract_features(net, write("videos/all.txt", "wave/a.mp4"), "features", **SMALL).skipped) == 1
    assert lengths(mh.FeatureDataset("features", table="videos/all.txt")) == [2]


@pytest.mark.parametrize("together", [False, True])
def test_every_extracted_table_opens(net, together):
    write_clip("train/001.mp4", 2)
    tables = [write(name, "001.mp4,0\n") for name in ("val.csv", "labels.csv", "train.csv")]
    extract_features(net, "train", "features", **SMALL)
    for inputs in [tables] if together else tables:
        extract_features(net, inputs, "features", **SMALL)
    assert [lengths(mh.FeatureDataset("features", table=table)) for table in tables] == [[2]] * 3
    assert len(extract_features(net, tables[0], "features", **SMALL).skipped) == 1


def parts_table(name, *parts, split=""):
    rows = [f"v/a.mp4,{start},{end},{split}" for start, end in parts]
    return write(name, "\n".join(["path,time_start,time_end,split", *rows]))


@pytest.mark.filterwarnings("ignore:files such as")
@pytest.mark.parametrize("change", ["split", "name", "folder", "release"])
def test_parts_of_several_runs_are_found(net, change):
    write_clip("old/v/a.mp4", 9)
    extract_features(net, parts_table("old/p.csv", (0, 0.3)), "features", **SMALL)
    if change == "release":
        as_earlier_release("features", {"a.mp4@0.0-0.3": "v/a.mp4"})
    folder = shutil.move("old", "new") if change == "folder" else "old"
    name = "q.csv" if change == "name" else "p.csv"
    table = parts_table(f"{folder}/{name}", (0, 0.3), (0.3, 0.7), split="train" * (change == "split"))
    assert not extract_features(net, table, "features", **SMALL).failed
    assert lengths(mh.FeatureDataset("features", table=table)) == [3, 4]


def test_parts_do_not_hide_their_whole_video(net):
    write_clip("v/a.mp4", 9)
    extract_features(net, "v", "features", every=2, **SMALL)
    extract_features(net, parts_table("p.csv", (0, 0.3)), "features", **SMALL)
    table = parts_table("p.csv", (0, 0.3), (0, 0.35), ("", ""))
    assert lengths(mh.FeatureDataset("features", table=table)) == [3, 2, 5]


def test_parts_of_another_video_do_not_count(net):
    write_clip("d/a.mp4", 9)
    write_clip("d/day/a.mp4", 9, seed=1)
    extract_features(net, write("d/p.csv", "path,time_start,time_end\na.mp4,,\nday/a.mp4,0,0.3"), "features", **SMALL)
    table = pd.DataFrame({"path": ["a.mp4"], "time_start": [0], "time_end": [0.3]})
    assert mh.FeatureDataset("features", table=table).sources == ("a.mp4",)


def test_outputs_stay_in_their_folder(net):
    write_clip("d/a.mp4", 2)
    write_clip("d/lists/a.mp4", 3, seed=1)
    table = write("d/lists/all.txt", "../a.mp4\na.mp4\n")
    extract_features(net, table, "features", **SMALL)
    assert lengths(mh.FeatureDataset("features", table=table)) == [2, 3]


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize(
    ("listed", "row", "table", "outcome"),
    [
        (None, "001.mp4", "", "sure"),
        (None, "clips/001.mp4", "labels.csv", "sure"),
        (None, "test/001.mp4", "", "unsure"),
        (None, "001.mp4", "test.csv", "unsure"),
        ("train/001.mp4", "001.mp4", "train.csv", "sure"),
        ("train/001.mp4", "/moved/train/001.mp4 val", "", "sure"),
        ("train/001.mp4", "001.mp4", "", "unsure"),
        ("train/001.mp4", "001.mp4 val", "labels.csv", "unsure"),
        ("train/001.mp4", "001.mp4", "test.csv", "none"),
        ("train/001.mp4", "001.mp4", "test/metadata.csv", "none"),
        ("116f54c4/001.mp4", "/moved/train/001.mp4", "", "sure"),  # the digest of `train`
        ("116f54c4/001.mp4", "/moved/test/001.mp4", "", "none"),
        ("20240101/001.mp4", "20240101/001.mp4", "", "sure"),
    ],
)
def test_files_of_earlier_releases(net, listed, row, table, outcome):
    write_clip("clips/001.mp4", 2)
    extract_features(net, "clips", "features", **SMALL)
    as_earlier_release("features", listed and {"001.mp4": listed})
    table = write_table(table, [row])
    if outcome == "unsure":
        with pytest.warns(UserWarning, match=r"001\.mp4\.safetensors") as caught:
            assert lengths_of_rows("features", table, 1) == [2]
        assert len(caught) == 1
    else:
        assert lengths_of_rows("features", table, 1) == [2 if outcome == "sure" else None]
