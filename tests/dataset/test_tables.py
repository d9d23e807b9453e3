"""A table decides which videos are in a dataset, and gives their labels."""

import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from collections_of_clips import SMALL, lengths, write, write_clip

import midway_hub as mh
from midway_hub.inference import read_metadata
from midway_hub.jobs.features import extract_features

KINETICS = "label,youtube_id,time_start,time_end,split\n"
CLIPS = {"wave/a.mp4": 2, "wave/b.mp4": 3, "jump/c.mp4": 4, "jump/a.mp4": 5}  # frames, by which tests tell them apart


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def features(net, tmp_path_factory):
    """The features of a folder of videos, which no list named."""
    folder = tmp_path_factory.mktemp("collection")
    for seed, (name, length) in enumerate(CLIPS.items()):
        write_clip(folder / "clips" / name, length, seed)
    extract_features(net, folder / "clips", folder / "features", **SMALL)
    return folder / "features"


def labelled(data):
    return [(len(item["cls"]), data.classes[item["label"]]) for item in data]


LAYOUTS = {
    "ucf101": (
        {"UCF-101/Biking/v_Biking_g01_c01.avi": 2, "UCF-101/Archery/v_Archery_g01_c01.avi": 3},
        {
            "lists/trainlist01.txt": "Biking/v_Biking_g01_c01.avi 2\r\nArchery/v_Archery_g01_c01.avi 1\r\n",
            "lists/classInd.txt": "1 Archery\r\n2 Biking\r\n",
        },
        [(2, "Biking"), (3, "Archery")],
    ),
    "kinetics": (
        {"train/zumba/--abc_000017_000027.mp4": 2, "train/xyz.mkv": 30},
        {"lists/train.csv": f"{KINETICS}zumba,--abc,17,27,train\nair drumming,xyz,1,2,train\nyoga,xyz,2,2.5,train\n"},
        [(2, "zumba"), (10, "air drumming"), (5, "yoga")],
    ),
    "hugging face": (
        {"videos/0001.mp4": 2, "videos/0002.mp4": 3},
        {"metadata.csv": 'file_name,text,label\nvideos/0002.mp4,"waves, twice",wave\nvideos/0001.mp4,sits,sit\n'},
        [(3, "wave"), (2, "sit")],
    ),
    "mmaction2": (
        {"rawframes/wave/clip 1": 2, "rawframes/jump/clip 1": 3},
        {"train_rawframes.txt": "wave/clip 1 2 7\njump/clip 1 3 0\n"},
        [(2, 7), (3, 0)],
    ),
    "jester": (
        {"20bn-jester-v1/34870": 2, "20bn-jester-v1/7": 3},
        {"jester-v1-train.csv": "34870;Drumming Fingers\n7;Swiping Left\n"},
        [(2, "Drumming Fingers"), (3, "Swiping Left")],
    ),
}


@pytest.mark.parametrize(("clips", "lists", "expected"), LAYOUTS.values(), ids=LAYOUTS)
def test_public_layouts_keep_their_labels(net, clips, lists, expected):
    for seed, (name, length) in enumerate(clips.items()):
        write_clip(f"data/{name}", length, seed)
    table, *_ = [write(f"data/{name}", text) for name, text in lists.items()]
    assert not extract_features(net, table, "features", **SMALL).failed
    assert labelled(mh.FeatureDataset("features", table=table)) == expected

    shutil.rmtree("data")
    shutil.move("features", "elsewhere/moved")
    table, *_ = [write(f"tables/{Path(name).name}", text) for name, text in lists.items()]
    assert labelled(mh.FeatureDataset("elsewhere/moved", table=table)) == expected


def test_items_follow_the_rows(features):
    rows = [
        "jump/c.mp4,jump,train,a",
        "",
        ",,,",
        "wave/b,wave,test,b",
        ",sit,train,c",
        'wave/a.mp4,wave,Training,"d\ne"',
    ]
    table = write("labels.csv", "\n".join(["path,label,split,note", *rows, "jump/c.mp4,,train,f"]))
    frame = pd.read_csv(table)
    for source in (table, frame, frame.set_axis(range(10, 16))):
        data = mh.FeatureDataset(features, table=source, split="train")
        assert data.sources == ("jump/c.mp4", "wave/a.mp4", "jump/c.mp4")
        assert [frame.iloc[item["row"]]["note"] for item in data] == ["a", "d\ne", "f"]
        assert data.classes == mh.FeatureDataset(features, table=source, split="test").classes == ["jump", "wave"]
        assert data.labels == tuple(item["label"] for item in data) == (0, 1, -100)


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (
            "Label;File Name\r\nwave;wave\\b.mp4\r\n;\r\njump;C:\\Users\\me\\clips\\jump\\c.mp4\r\nTotal;2\r\n",
            "utf-8-sig",
        ),
        ("path\tlabel\n./wave/b.mp4\twave \n../clips/jump/c.mp4\tjump\n", "utf-16"),
        ('# my clips\n"wave/b.mp4" wave  # good\nc.mp4 jump\n', "cp1252"),
        ("wave/b wave\njump/c jump\n", "utf-8"),
    ],
)
def test_tables_as_people_save_them(features, text, encoding):
    data = mh.FeatureDataset(features, table=write("labels.csv", text, encoding))
    assert labelled(data) == [(3, "wave"), (4, "jump")]


def test_accents_match_in_either_form(net):
    write_clip("clips/cafe\u0301.mp4", 2)
    extract_features(net, "clips", "features", **SMALL)
    assert lengths(mh.FeatureDataset("features", table=write("list.txt", "caf\xe9.mp4\n"))) == [2]


@pytest.mark.parametrize(
    ("labels", "classes", "expected_classes", "expected"),
    [
        (["b10", "B9", "a", "NA"], None, ["a", "B9", "b10"], (2, 1, 0, -100)),
        (["3", "01", "-1", "3.0"], None, range(4), (3, 1, -100, 3)),
        (["2", "NA", "0", "2"], None, range(3), (2, -100, 0, 2)),
        (["wave", "-1", "0.5", "wave"], None, ["0.5", "wave"], (1, -100, 0, 1)),
        (["b", "a", "b", ""], ["b", "c", "a"], ["b", "c", "a"], (0, 2, 0, -100)),
        (["7", "3.0", "7", "3"], [7, 3], [7, 3], (0, 1, 0, 1)),
        (["", "", "", ""], ["a"], ["a"], (-100,) * 4),
        (["1", "n/a", "NULL", "3"], None, range(4), (1, -100, -100, 3)),
        (["1", "None", "<NA>", "3"], None, range(4), (1, -100, -100, 3)),
        (["wave", "None", "n/a", "null"], None, ["None", "null", "wave"], (2, 0, -100, 1)),
        (["1", "-1", "-1.0", "1"], [-1, 1], [-1, 1], (1, 0, 0, 1)),
        (["1", "-1", "None", "1"], [0, 1], [0, 1], (1, -100, -100, 1)),
        (["1", "?", "2", "1"], ["?", "1", "2"], ["?", "1", "2"], (1, 0, 2, 1)),
        (["a|b", "[c]", "a|b", ""], ["[c]", "a|b"], ["[c]", "a|b"], (1, 0, 1, -100)),
        (["x;y", "x", "x", "x"], "folders", ["jump", "wave"], (1, 1, 0, 0)),
    ],
)
def test_labels_become_indices(features, labels, classes, expected_classes, expected):
    table = write("labels.csv", "\n".join(["path,label", *map(",".join, zip(CLIPS, labels, strict=True))]))
    data = mh.FeatureDataset(features, table=table, classes=classes)
    assert (data.classes, data.labels) == (expected_classes, expected)


def test_folders_give_classes(features):
    table = write("testlist01.txt", "wave/b.mp4\njump/c.mp4\n")
    with pytest.raises(ValueError, match=r"train\.classes"):
        mh.FeatureDataset(features, table=table, classes="folders")
    plain = mh.FeatureDataset(features, table=table)
    assert plain.classes is None
    assert "label" not in plain[0]
    assert mh.FeatureDataset(features, table=table, classes=["sit", "wave", "jump"]).labels == (1, 2)
    data = mh.FeatureDataset(features, classes="folders", sources=["wave/b.mp4"])
    assert (data.classes, data.labels) == (["jump", "wave"], (1,))
    assert "row" not in data[0]
    bare = mh.FeatureDataset(features, table=write("ids.txt", "b\nc\ngone\n"), classes="folders", skip_missing=True)
    assert labelled(bare) == [(3, "wave"), (4, "jump")]


@pytest.mark.parametrize("name", ["clips/b.mp4", "clips/train/b.mp4"])
def test_clip_without_a_folder_has_no_class(net, name):
    write_clip(f"data/{name}", 2)
    extract_features(net, "data/clips", "features", **SMALL)
    with pytest.raises(ValueError, match=r"line 1.*b\.mp4"):
        mh.FeatureDataset("features", table=write("train.txt", "b.mp4\n"), classes="folders")


@pytest.mark.parametrize("name", ["test.csv", "val_labels.csv", "testlist01.txt", "Validation/metadata.csv"])
def test_held_out_names_need_classes(features, name):
    table = write(name, "path,label\nwave/b.mp4,wave\n")
    with pytest.raises(ValueError, match="classes="):
        mh.FeatureDataset(features, table=table)
    assert mh.FeatureDataset(features, table=table, classes=["jump", "wave"]).labels == (1,)
    assert mh.FeatureDataset(features, table=write(name, "path,label\nwave/b.mp4,3\n")).labels == (3,)


@pytest.mark.parametrize("name", ["train.csv", "test_drive/labels.csv", "dev/labels.csv", "train_test.csv"])
def test_other_tables_number_their_names(features, name):
    assert mh.FeatureDataset(features, table=write(name, "path,label\nwave/b.mp4,wave\n")).labels == (0,)


@pytest.mark.parametrize("cell", [[0, 2], (1,), {"run"}, np.array([0, 2])], ids=str)
def test_lists_in_a_data_frame_are_refused(features, cell):
    with pytest.raises(ValueError, match="row 1"):
        mh.FeatureDataset(features, table=pd.DataFrame({"path": ["b.mp4", "c.mp4"], "label": ["1", cell]}))


def test_similar_classes_are_named(features, caplog):
    mh.FeatureDataset(features, table=write("labels.csv", "path,label\nb.mp4,Wave\nc.mp4,wave\n"))
    assert "'Wave' and 'wave'" in caplog.text


def test_row_without_a_header(features):
    table = write("labels.csv", "wave/b.mp4,wave\n\njump/c.mp4,jump\n")
    frame = pd.read_csv(table, header=None)
    assert [frame.iloc[item["row"]][1] for item in mh.FeatureDataset(features, table=table)] == ["wave", "jump"]


@pytest.mark.parametrize("line", ["b 1.5 3.0", "b 6 8"])
def test_times_without_a_header_are_refused(features, line):
    with pytest.raises(ValueError, match=r"line 1.*time_start"):
        mh.FeatureDataset(features, table=write("Wave_val.txt", line))


@pytest.mark.parametrize(
    ("text", "options", "error", "value"),
    [
        ("wave/a.mp4,a,train\nwave/x.mp4,a,train\ny.mp4,a,train", {}, FileNotFoundError, r"2 of 3.*x\.mp4.*line 3.*-o"),
        ("ave/a.mp4,a,train", {"skip_missing": True}, FileNotFoundError, r"ave/a\.mp4"),
        ("wave/b.mp4,a,train\na.mp4,a,test", {"split": "train"}, ValueError, r"line 3.*jump.a\.mp4.*wave.a\.mp4"),
        ("x/clips/wave/a,a,\ny/clips/wave/a,a,test", {"split": "test"}, ValueError, "x/clips.*line 2.*y/clips.*line 3"),
        ("wave/a.mp4,a,train\nwave/a.mp4,a,Test", {"split": "train"}, ValueError, "train.*line 2.*Test.*line 3"),
        ("wave/a.mp4,a,train", {"split": "val"}, ValueError, "'train'.*'val'"),
        ("wave/a.mp4,a,", {"split": "val"}, ValueError, "'val'"),
        ("wave/a.mp4,1,\nwave/b.mp4,0.25,", {}, ValueError, r"line 3.*'0\.25'"),
        ("wave/a.mp4,-2,", {}, ValueError, "line 2.*'-2'"),
        ("wave/a.mp4,a,\nwave/b.mp4,b,", {"classes": ["a"]}, ValueError, "line 3.*'b'"),
        ("wave/a.mp4,a,", {"classes": ["a", "b", "a"]}, ValueError, "'a'"),
        ("wave/a.mp4,1,\nwave/b.mp4,?,\njump/c.mp4,0,", {}, ValueError, r"line 3.*'\?'"),
        ("wave/a.mp4,1,\nwave/b.mp4,1,\njump/c.mp4,unknown,", {}, ValueError, "line 4.*'unknown'"),
        ("wave/a.mp4,1,\nwave/b.mp4,-1,", {}, ValueError, r"line 3.*classes=\[-1, 1\]"),
        ("wave/a.mp4,+1,\nwave/b.mp4,-1.0,", {}, ValueError, r"line 3.*classes=\[-1, 1\]"),
        ("wave/a.mp4,a,\nwave/b.mp4,a;b,", {}, ValueError, "line 3.*'a;b'"),
        ("wave/a.mp4,a,val\nwave/b.mp4,b,Testing", {}, ValueError, "classes="),
        ("wave/a.mp4,1,\nwave/b.mp4,2 3,", {}, ValueError, "line 3.*'2 3'"),
        ('wave/a.mp4,a,\nwave/b.mp4,"b,\njump/c.mp4,c,', {}, ValueError, "line 3"),
        ("wave/a.mp4,a,", {"classes": {"a": 1, "b": 0}}, ValueError, "'a': 1"),
        ("", {}, ValueError, r"labels\.csv"),
    ],
)
def test_wrong_rows_are_named(features, text, options, error, value):
    with pytest.raises(error, match=value):
        mh.FeatureDataset(features, table=write("labels.csv", f"path,label,split\n{text}\n"), **options)


def test_table_must_be_a_path_or_a_data_frame(features):
    with pytest.raises(TypeError, match="list"):
        mh.FeatureDataset(features, table=["wave/a.mp4"])


def test_missing_rows_may_be_skipped(features):
    table = write("labels.csv", "path,label,split\ngone.mp4,a,1\nwave/b.mp4,b,1\njump/c.mp4,c,2\n")
    assert labelled(mh.FeatureDataset(features, table=table, split=2)) == [(4, "c")]
    data = mh.FeatureDataset(features, table=table, split="1", skip_missing=True)
    assert [(item["row"], item["label"]) for item in data] == [(1, 1)]


@pytest.mark.parametrize("prefix", ["", "../clips/", "{root}/clips/"])
def test_equal_names_in_other_folders_do_not_match(net, tmp_path, prefix):
    tables = []
    for seed, name in enumerate(["train/wave/001.mp4", "test/jump/001.mp4"]):
        write_clip(f"clips/{name}", 2, seed)
        tables.append(write(f"lists/{seed}.csv", f"path,label\n{prefix.format(root=tmp_path)}{name},a\n"))
    (written,) = extract_features(net, tables[0], "features", **SMALL).done
    assert len(mh.FeatureDataset("features", table=tables[0])) == 1
    with pytest.raises(FileNotFoundError, match="test/jump/001"):
        mh.FeatureDataset("features", table=tables[1])
    assert tmp_path.name not in str(read_metadata(written.output))


@pytest.mark.parametrize("is_absolute", [False, True])
def test_splits_with_equal_names_stay_apart(net, tmp_path, is_absolute):
    tables = {}
    for length, split in enumerate(["train", "test"], start=2):
        write_clip(f"data/{split}/videos/001.mp4", length, length)
        name, prefix = (
            (f"{split}.csv", f"{tmp_path}/data/{split}/") if is_absolute else (f"data/{split}/metadata.csv", "")
        )
        tables[split] = write(name, f"file_name,label\n{prefix}videos/001.mp4,0\n")
    extract_features(net, tables["train"], "features", **SMALL)
    assert lengths(mh.FeatureDataset("features", table=tables["train"])) == [2]
    with pytest.raises(FileNotFoundError, match="001"):
        mh.FeatureDataset("features", table=tables["test"])
    extract_features(net, "data", "both", **SMALL)
    assert [lengths(mh.FeatureDataset("both", table=table)) for table in tables.values()] == [[2], [3]]


@pytest.mark.parametrize("from_table", [True, False])
@pytest.mark.parametrize(("lists", "name"), [("data", "001.mp4"), ("data", "a/001"), ("data/annotations", "001.mp4")])
def test_tables_named_as_their_folders_stay_apart(net, lists, name, from_table):
    folders = [Path("data", split) for split in ("train", "test")]
    tables = [write(f"{lists}/{folder.name}.csv", f"path,label\n{name},0\n") for folder in folders]
    for length, folder in enumerate(folders, start=2):
        write_clip((folder / name).with_suffix(".mp4"), length, length)
    inputs = tables if from_table else folders

    extract_features(net, inputs[0], "features/train", **SMALL)
    with pytest.raises(FileNotFoundError, match="001"):
        mh.FeatureDataset("features", table=tables[1])
    extract_features(net, inputs[1], "features/test", **SMALL)
    assert [lengths(mh.FeatureDataset("features", table=table)) for table in tables] == [[2], [3]]

    shutil.rmtree(folders[0])
    assert lengths(mh.FeatureDataset("features/train", table=tables[0])) == [2]


@pytest.mark.parametrize("name", ["001.mp4", "train/001.mp4"])
def test_validation_table_of_training_clips(net, name):
    write_clip("data/train/001.mp4", 2)
    write_clip("data/val/002.mp4", 3)
    extract_features(net, write("data/train.csv", f"path,label\n{name},a\n"), "features", **SMALL)
    with pytest.raises(FileNotFoundError, match=r"001\.mp4.*split train"):
        mh.FeatureDataset("features", table=write("data/val.csv", "path,label\n001.mp4,0\n"))
    assert lengths(mh.FeatureDataset("features", table=write("data/val.csv", "path,label\ntrain/001.mp4,0\n"))) == [2]


def test_splits_in_a_folder_that_is_named_as_one(net):
    write_clip("dev/train/001.mp4", 2)
    table = write("dev/train.csv", "path,label\n001.mp4,a\n")
    extract_features(net, table, "features", **SMALL)
    assert lengths(mh.FeatureDataset("features", table=table)) == [2]


def test_suggested_command_quotes_paths(features):
    with pytest.raises(FileNotFoundError, match=r"features 'my labels\.csv' -o"):
        mh.FeatureDataset(features, table=write("my labels.csv", "path,label\ngone.mp4,a\n"))


@pytest.mark.posix
def test_linked_table_keeps_its_split(net):
    for length, split in enumerate(["train", "test"], start=2):
        write_clip(f"data/{split}/001.mp4", length, length)
        Path(f"data/{split}/metadata.csv").symlink_to(Path(write(f"blobs/{length}", "file_name\n001.mp4\n")).resolve())
    extract_features(net, "data/train/metadata.csv", "features", **SMALL)
    assert lengths(mh.FeatureDataset("features", table="data/train/metadata.csv")) == [2]
    with pytest.raises(FileNotFoundError, match="001"):
        mh.FeatureDataset("features", table="data/test/metadata.csv")


@pytest.mark.parametrize("header", ["id,label", "Name,Class", "path,labels", "path,target"])
def test_other_headers_are_no_rows(features, header):
    data = mh.FeatureDataset(features, table=write("labels.csv", f"{header}\nwave/b,1\njump/c,0\n"))
    assert [(item["row"], item["label"]) for item in data] == [(0, 1), (1, 0)]


def test_folder_beside_its_video(net):
    write_clip("a", 2)
    write_clip("a.mp4", 3)
    table = write("list.txt", "a.mp4\na\n")
    extract_features(net, table, "features", **SMALL)
    assert lengths(mh.FeatureDataset("features", table=table)) == [3, 2]


def test_absolute_table_may_move(net, tmp_path):
    names = ["wave/a.mp4", "jump/b.mp4"]
    for seed, name in enumerate(names):
        write_clip(f"secret/clips/{name}", 2 + seed, seed)
    table = write("list.txt", "\n".join(f"{tmp_path}/secret/clips/{name}" for name in names))
    done = extract_features(net, table, "features", **SMALL).done
    assert not any(word in str(read_metadata(done[0].output)) for word in ("secret", "wave"))
    for prefix in ("/mnt/other/clips/", ""):
        table = write("list.txt", "\n".join(prefix + name for name in names))
        assert lengths(mh.FeatureDataset("features", table=table)) == [2, 3]


def test_rerun_follows_a_clip_to_another_class(net):
    write_clip("clips/wave/a.mp4", 2)
    extract_features(net, write("lists/all.csv", "path,label\n../clips/wave/a.mp4,wave\n"), "features", **SMALL)
    shutil.move("clips/wave", "clips/jump")
    table = write("lists/all.csv", "path,label\n../clips/jump/a.mp4,jump\n")
    assert len(extract_features(net, table, "features", **SMALL).done) == 1
    assert labelled(mh.FeatureDataset("features", table=table)) == [(2, "jump")]
    assert len(extract_features(net, table, "features", **SMALL).skipped) == 1
    assert len(extract_features(net, "clips/jump", "features", **SMALL).skipped) == 1


@pytest.mark.parametrize("motion", [False, True])
def test_incomplete_download_is_extracted(net, motion):
    write_clip("train/here_000001_000002.mp4", 2)
    table = write("train.csv", f"{KINETICS}yoga,gone,0,10,train\nzumba,here,1,2,train\n")
    result = extract_features(net, table, "features", motion=motion, **SMALL)
    assert (len(result.done), len(result.failed)) == (1, 1)
    assert "gone" in result.failed[0].reason
    assert labelled(mh.FeatureDataset("features", table=table, skip_missing=True)) == [(2, "zumba")]


@pytest.mark.parametrize("overwrite", [False, True])
def test_deleted_videos_keep_their_features(net, overwrite):
    write_clip("a.mp4", 2)
    extract_features(net, write("list.txt", "a.mp4\n"), "features", **SMALL)
    Path("a.mp4").unlink()
    write_clip("b.mp4", 3, seed=1)
    table = write("list.txt", "a.mp4\nb.mp4\n")
    assert len(extract_features(net, table, "features", overwrite=overwrite, **SMALL).done) == 1
    assert lengths(mh.FeatureDataset("features", table=table)) == [2, 3]


def test_old_parts_are_left_out(net):
    write_clip("a.mp4", 20)
    for boundary in (1.5, 0.5):
        table = write("parts.csv", f"path,time_start,time_end,label\na.mp4,{boundary},2,stand\na.mp4,0,{boundary},sit")
        extract_features(net, table, "features", **SMALL)
    assert labelled(mh.FeatureDataset("features", table=table)) == [(15, "stand"), (5, "sit")]
    with pytest.raises(FileNotFoundError, match=r"a\.mp4"):
        mh.FeatureDataset("features", table=write("whole.txt", "a.mp4"))


def test_equal_path_comes_first(net):
    for seed, name in enumerate(["a.mp4", "day/a.mp4"]):
        write_clip(f"clips/{name}", 2 + seed, seed)
    extract_features(net, "clips", "features", **SMALL)
    assert lengths(mh.FeatureDataset("features", table=write("list.txt", "day/a.mp4\na.mp4\n"))) == [3, 2]
