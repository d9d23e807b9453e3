"""Lists of clips, as people, spreadsheets and datasets write them."""

from pathlib import Path

import pytest

from midway_hub.media.lists.labels import read_labels
from midway_hub.media.lists.reading import read_clip_list
from midway_hub.media.sources import CLIPS, find_clips

KINETICS = "label,youtube_id,time_start,time_end,split\n"


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    (tmp_path / "root").mkdir()
    monkeypatch.chdir(tmp_path / "root")


def write(name, text="", encoding="utf-8"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(text.encode(encoding))
    return Path(name)


def read(listing):
    listed = read_clip_list(listing)
    paths = [(listing.parent / clip.path).absolute().relative_to(Path.cwd()).as_posix() for clip in listed.clips]
    return [*zip(paths, read_labels(listed) if listed.label_columns else [None] * len(paths), strict=True)]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize(
    "text",
    [
        "path,label\nmy clips/a 1.mp4,café au lait\nmy clips/b 2,7\n",
        'Video list\r\n\r\nLabel;Notes;File Name;\r\n"café au lait";;my clips\\a 1.mp4;\r\n;;;\r\n7;x;my clips/b 2;',
        "my clips/a 1.mp4,café au lait\nmy clips/b 2,7\n",
        '# clips\n"my clips/a 1.mp4"\t"café au lait"\nmy clips/b 2\t7\n',
        "my clips/a 1.mp4 café au lait  # good\nmy clips/b 2 120 7\n",
    ],
)
def test_forms_of_a_labelled_list(text, encoding):
    write("my clips/a 1.mp4")
    write("my clips/b 2/1.png")
    assert read(write("list.csv", text, encoding)) == [("my clips/a 1.mp4", "café au lait"), ("my clips/b 2", "7")]


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("a.mp4 1 5", "1 5"),
        ("a.mp4,wave,train", "wave,train"),
        ("a.mp4\twave\ttrain", "wave.ttrain"),
        ("a.mp4 1.5 3.0 wave", "1.5 3.0 wave"),
        ("a.mp4;-1 +2.5", r"-1 \+2.5"),
        ("a.mp4 0:01 0:05 wave", "0:01 0:05"),
        ("a.mp4 wave 1.5 3.0", "wave 1.5 3.0"),
        ("a.mp4;wave, 1.5, 3", "wave, 1.5, 3"),
        ("a.mp4 1.5-3.0 wave", "1.5-3.0 wave"),
        ("a.mp4 wave,test", "wave,test"),
        (f"{KINETICS}wave,x,9,3,val", "9 and 3"),
    ],
)
def test_malformed_lines(text, value):
    with pytest.raises(ValueError, match=f"line .*{value}"):
        read_clip_list(write("list.txt", text))


def test_spaces_in_labels_are_alike():
    clips = read_clip_list(write("list.csv", 'path,label\na.mp4,high\xa0five\nb.mp4,"high\nfive"\n')).clips
    assert [clip.labels for clip in clips] == [("high five",)] * 2
    with pytest.raises(ValueError, match="line 2"):
        read_clip_list(write("list.csv", "path,label\na.mp4,wave\0\n"))


def test_ucf101(caplog):
    caplog.set_level("WARNING", logger="midway_hub")
    clips = [("UCF-101/Archery/v_1.avi", "Archery"), ("UCF-101/Biking/v_2.avi", "Biking")]
    for name, _ in clips:
        write(name)
    index = write("lists/classInd.txt", "1 Archery\r\n2 Biking\r\n")
    train = write("lists/trainlist01.txt", "Archery/v_1.avi 1\r\nBiking/v_2.avi 2\r\n")
    test = write("lists/testlist01.txt", "Archery/v_1.avi\r\nBiking/v_2.avi\r\n")
    assert read(train) == clips
    assert read(test) == [(name, None) for name, _ in clips]
    assert read(index) == [(f"UCF-101/{label}", label) for _, label in clips]
    assert [source.name for source in find_clips(train, CLIPS).items] == ["v_1.avi", "v_2.avi"]
    assert not caplog.text

    from_zero = write("lists/other.txt", "Biking/v_2.avi 1\n")
    assert read(from_zero) == [("UCF-101/Biking/v_2.avi", "1")]
    assert "classInd.txt" in caplog.text


def test_kinetics():
    write("train/air drumming/--abc_000017_000027.mp4")
    write("train/xyz.mkv")
    rows = "air drumming,--abc,17,27,train\nzumba,xyz,5,15,train\nzumba,gone,0,10,train\n"
    listing = write("annotations/train.csv", KINETICS + rows)
    assert read(listing) == [
        ("train/air drumming/--abc_000017_000027.mp4", "air drumming"),
        ("train/xyz.mkv", "zumba"),
        ("annotations/gone_000000_000010.mp4", "zumba"),
    ]
    assert [clip.seconds for clip in read_clip_list(listing).clips][:2] == [None, (5, 15)]


@pytest.mark.parametrize(
    ("line", "label"),
    [
        ("12;Tilting a cup, but it is empty", "Tilting a cup, but it is empty"),
        ("12\tSit, then stand", "Sit, then stand"),
        ("12/a.mp4 Sit, then stand", "Sit, then stand"),
        ("12/a.mp4,2 people", "2 people"),
    ],
)
def test_only_the_own_delimiter_separates(line, label):
    write("clips/12/a.mp4")
    assert [each for _, each in read(write("train.csv", line))] == [label]


@pytest.mark.parametrize("text", ["77\n78\n", "video_id\n77\n78\n"])
@pytest.mark.parametrize("suffix", ["/1.jpg", ".webm"])
def test_ids_without_labels_are_found(text, suffix):
    paths = [write(f"clips/{number}{suffix}").as_posix().removesuffix("/1.jpg") for number in (77, 78)]
    assert read(write("jester-v1-test.csv", text)) == [(path, None) for path in paths]


@pytest.mark.parametrize("listing", ["train_rawframes.txt", "lists/train_rawframes.txt"])
def test_exact_name_comes_before_an_extension(listing):
    write("videos/Jump/v_1.avi")
    write("rawframes/Jump/v_1/img_1.jpg")
    assert read(write(listing, "Jump/v_1 6 0\n")) == [("rawframes/Jump/v_1", "0")]


def test_two_integers_after_a_video_are_refused():
    write("videos/long_1.mp4")
    with pytest.raises(ValueError, match=r"line 1.*long_1\.mp4"):
        read_clip_list(write("parts.txt", "long_1 6 8\n"))


@pytest.mark.parametrize("name", ["clap_test_split1.txt", "brush_hair_test_split3.txt"])
def test_hmdb51_is_refused(name):
    with pytest.raises(ValueError, match=rf"{name}.*public_datasets"):
        read_clip_list(write(name, "a.avi 1 \n"))


def test_clips_of_another_split_are_named(caplog):
    write("train/1.mp4")
    assert read(write("val.csv", "1.mp4,0\n")) == [("train/1.mp4", "0")]
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_clips_in_a_subfolder():
    write("train/1.mp4")
    write("test/1.mp4")
    assert read(write("train.csv", "video_id,tag\n1,wave\n")) == [("train/1.mp4", "wave")]
    with pytest.raises(ValueError, match=r"test, .*train"):
        read_clip_list(write("labels.csv", "1.mp4,wave\n"))


@pytest.mark.parametrize(
    ("titles", "cells"),
    [
        ("time_start", "1.5"),
        ("start_sec,end_sec", "1,2"),
        ("Start time (ms)", "1500"),
        ("t_begin,t_stop", "0:01,0:02"),
        ("segment_start,segment_end", "1,2"),
        ("clip_start_sec,clip_end_sec", "1,2"),
        ("video_start_sec,video_end_sec", "1,2"),
        ("gesture_start_time_s", "1"),
        ("onset,offset", "1,2"),
        ("start_sec,end_sec", "1,2\nb.mp4,NA,NA"),
        ("start_sec,end_sec", "-1,-1"),
        ("start_sec,end_sec", "1s,2s"),
    ],
)
def test_other_columns_of_times_are_refused(titles, cells):
    with pytest.raises(ValueError, match="time_end"):
        read_clip_list(write("list.csv", f"path,{titles}\na.mp4,{cells}\n"))


def test_dates_select_no_part():
    clips = read_clip_list(write("list.csv", "path,start_time,end_user\na.mp4,2026-01-02 10:00,7\n")).clips
    assert [clip.seconds for clip in clips] == [None]


@pytest.mark.parametrize("title", ["stops", "ends", "starts", "bus_stop", "weekend", "utc_offset"])
def test_other_numbers_select_no_part(title):
    clips = read_clip_list(write("list.csv", f"path,{title}\na.mp4,3\n")).clips
    assert [clip.seconds for clip in clips] == [None]


def test_times_without_a_unit_are_refused():
    with pytest.raises(ValueError, match="start_frame"):
        read_clip_list(write("list.csv", "path,label,start_frame,end_frame\na.mp4,wave,0,30\na.mp4,jump,30,60\n"))


@pytest.mark.parametrize(
    "text",
    [
        "path,label,frames\na.mp4,walk,10\nb.mp4,run,20\nTotal,,30\n",
        "label;path\nwalk;a.mp4\nrun;b.mp4\nGrand Total;2\n",
        "label,path\nwalk,a.mp4\nsum,b.mp4\n",
        "a.mp4\nb.mp4\nTotal: 2\n",
        "```text\na.mp4\nb.mp4\n```\n",
        "```csv\npath,label\na.mp4,walk\nb.mp4,run\nTotal\n```",
    ],
)
def test_totals_and_fences_are_skipped(tmp_path, text):
    for name in ("a.mp4", "b.mp4"):
        (tmp_path / name).touch()
    (tmp_path / "clips.csv").write_text(text)
    assert [clip.path for clip in read_clip_list(tmp_path / "clips.csv").clips] == ["a.mp4", "b.mp4"]


def test_clip_may_be_named_total(tmp_path):
    (tmp_path / "total").mkdir()
    (tmp_path / "clips.txt").write_text("total\n")
    assert [clip.path for clip in read_clip_list(tmp_path / "clips.txt").clips] == ["total"]
