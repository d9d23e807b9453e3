"""The manual's lines for public datasets, on tiny collections with their layouts and invented values."""

import json

import pytest
from collections_of_clips import write, write_clip
from commands import run_cli
from doc_pages import DOCS, blocks_of, commands_of

pytestmark = pytest.mark.whole

EPIC = (
    "narration_id,participant_id,video_id,narration_timestamp,start_timestamp,stop_timestamp,start_frame,stop_frame,"
    "narration,verb,verb_class,noun,noun_class,all_nouns,all_noun_classes\n"
)
CHARADES = "id,subject,scene,quality,relevance,verified,script,objects,descriptions,actions,length\n"


@pytest.fixture
def run_section(net, tmp_path, monkeypatch):
    """Write videos of some numbers of frames and other files, run a section of the page, and return its variables."""
    (tmp_path / "home/me").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "home/me")

    def run(heading, videos, files):
        net.save_pretrained("net")
        for seed, (name, length) in enumerate(videos.items()):
            write_clip("clip.mp4", length, seed)
            write(name, "")
            (tmp_path / "home/me/clip.mp4").replace(name)  # FFmpeg recognises the contents under any extension
        for name, contents in files.items():
            write(name, contents if isinstance(contents, str) else json.dumps(contents))

        names = {}
        command, *scripts = (block for block in blocks_of(DOCS / "public_datasets.md") if block.heading == heading)
        result = run_cli(*commands_of(command.code)[0][1:], "--model", "net", "--size", "16")
        assert result.exit_code == 0, result.output
        for script in scripts:
            exec(script.code, names)
        return names

    return run


def contents(data):
    return [(item["source"], item["frame_indices"].tolist(), data.classes[item["label"]]) for item in data]


def test_something_something(run_section):
    up, tilt = "Moving [something] up", "Tilting [something], but [it] stays"
    files = {
        "train.json": [
            {"id": id, "label": "moving a cup", "template": each} for id, each in (("7", up), ("4711", tilt))
        ],
        "validation.json": [{"id": "12", "label": "moving a pen up", "template": up, "placeholders": ["a pen"]}],
        "labels.json": {"Moving something up": "10", "Tilting something, but it stays": "2", "Unused": "0"},
    }
    videos = {f"20bn-something-something-v2/{id}.webm": length for id, length in ((7, 2), (4711, 3), (12, 2))}
    data = run_section("Something-Something v2", videos, files)["data"]
    assert (data.sources, data.labels) == (("7.webm", "4711.webm"), (2, 1))


def test_epic_kitchens(run_section):
    def row(video, start, stop, verb):
        return (
            f"x,P01,{video},00:00:00.5,{start},{stop},1,2,take cup,take,{verb},cup,13,\"['cup', 'lid']\",\"[13, 6]\"\n"
        )

    train = [("00:00:00.14", "00:00:00.55", 3), ("00:00:00.40", "00:00:00.71", 0), ("00:00:00.81", "00:00:00.88", 1)]
    files = {
        "EPIC_100_train.csv": EPIC + "".join(row("P01_01", *each) for each in train),
        "EPIC_100_validation.csv": EPIC + row("P01_11", "00:00:00.00", "00:00:00.30", 5),
    }
    videos = {"EPIC-KITCHENS/P01/videos/P01_01.MP4": 12, "EPIC-KITCHENS/P01/videos/P01_11.MP4": 4}
    data = run_section("EPIC-Kitchens-100", videos, files)["data"]
    assert contents(data) == [("P01/videos/P01_01.MP4", [2, 3, 4, 5], 3), ("P01/videos/P01_01.MP4", [4, 5, 6, 7], 0)]
    assert (data.parts, data.classes) == (((0.14, 0.55), (0.4, 0.71)), range(6))


def test_hmdb51(run_section):
    lists = {"clap": {"#20_R&B;_(live)_0.avi": 1, "b.avi": 2}, "wave": {"c.avi": 0, "[HD]_d.avi": 1}}
    files = {
        f"testTrainMulti_7030_splits/{label}_test_split1.txt": "".join(
            f"{name} {split} \n" for name, split in rows.items()
        )
        for label, rows in lists.items()
    }
    videos = {f"hmdb51_org/{label}/{name}": 2 for label, rows in lists.items() for name in rows}
    data = run_section("HMDB51", videos, files)["data"]
    assert contents(data) == [("clap/#20_R&B;_(live)_0.avi", [0, 1], "clap"), ("wave/[HD]_d.avi", [0, 1], "wave")]


def test_activitynet(run_section):
    def video(subset, *annotations):
        annotations = [{"segment": segment, "label": label} for label, *segment in annotations]
        return {"duration": 2.0, "subset": subset, "annotations": annotations}

    database = {
        "-a_1": video("training", ("Rafting", 0.3, 1.0), ("Rafting", 1.5, 1.5)),
        "b": video("training", ("Archery", 1.4, 2.03)),
        "gone": video("training", ("Ballet", 0, 1)),
        "c": video("validation", ("Zumba", 0, 1)),
        "d": video("testing"),
    }
    videos = {"videos/v_-a_1.mp4": 20, "videos/v_b.mkv": 20, "videos/v_c.mp4": 20}
    data = run_section("ActivityNet 1.3", videos, {"activity_net.v1-3.min.json": {"database": database}})["data"]
    assert contents(data) == [("v_-a_1.mp4", [4, 6, 8], "Rafting"), ("v_b.mkv", [14, 16, 18], "Archery")]
    assert data.classes == ["Archery", "Ballet", "Rafting", "Zumba"]


def test_charades(run_section):
    def rows(*videos):
        return CHARADES + "".join(
            f'{id},S1,Hall,5,6,Yes,"Sits, eats.",cup;bed,Sits.,{actions},2.0\n' for id, actions in videos
        )

    files = {
        "Charades_v1_train.csv": rows(("00E11", "c012 0.50 2.60;c101 0.00 0.50;c003 1.90 1.00"), ("AB2", "")),
        "Charades_v1_test.csv": rows(("XY3", "c156 0.00 1.00")),
    }
    names = run_section("Charades", {f"Charades_v1_480/{id}.mp4": 20 for id in ("00E11", "AB2", "XY3")}, files)
    assert names["batch"]["source"] == ["00E11.mp4", "AB2.mp4"]
    assert names["target"].nonzero().tolist() == [[0, 3], [0, 12], [0, 101]]
    assert contents(names["intervals"]) == [
        ("00E11.mp4", [6, 8, 10, 12, 14, 16, 18], 12),
        ("00E11.mp4", [0, 2, 4], 101),
    ]
