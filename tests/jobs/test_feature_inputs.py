"""Folders of frames, input folders and robot datasets as the inputs of `features` and `motion`."""

import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from commands import run_cli
from extraction import SMALL, forget_cached_receipts, make_video
from lerobot_dataset import CAMERA, make_dataset
from PIL import Image
from safetensors.numpy import load_file, save_file
from video_clips import write_clip

import midway_hub as mh
from midway_hub.inference import read_metadata
from midway_hub.jobs.clip_embeddings import extract_clip_embeddings
from midway_hub.jobs.embeddings import extract_embeddings
from midway_hub.jobs.features import extract_features, extract_motion
from midway_hub.jobs.records import OutputExistsError
from midway_hub.media.clip import Reading


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def extract(minimal_net):
    return partial(extract_features, minimal_net, keep=["cls"], **SMALL)


def write_images(folder, names):
    Path(folder).mkdir(parents=True, exist_ok=True)
    for name in names:
        pixels = np.random.default_rng([*f"{folder}/{name}".encode()]).integers(0, 256, (16, 24, 3), np.uint8)
        Image.fromarray(pixels).save(Path(folder, name))


def write_frames(folder, count=6):
    write_images(folder, [f"img_{number + 1:05d}.png" for number in range(count)])


def stored(folder, key="frame_indices"):
    """Return an array of each file, by its name."""
    files = Path(folder).rglob("*.safetensors")
    return {file.relative_to(folder).with_suffix("").as_posix(): load_file(file)[key].tolist() for file in files}


def warnings_with(caplog, text):
    return [message for message in caplog.messages if text in message]


# -- folders of frames as clips ----------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("options", "frames"),
    [
        ({"every": 3}, [0, 3]),
        ({"start": 4}, [4, 5]),
        ({"end": 2}, [0, 1]),
        ({"frame_rate": 30}, [0, 1, 2, 3, 4, 5]),
        ({"frame_rate": 30, "sample_fps": 15}, [0, 2, 4]),
    ],
)
def test_options_of_time_make_clips(extract, caplog, options, frames):
    write_frames("data/wave/a")
    write_images("data/photos", ["cat.png", "dog.png"])
    extract("data", "out", **options)
    assert stored("out") == {"wave/a": frames, "photos/cat.png": [0], "photos/dog.png": [0]}
    assert len(warnings_with(caplog, "clips: 1")) == 1


def test_images_beside_videos_stay_inputs(extract):
    write_images("data/a", ["1.png", "2.png", "3.png", "cover.png"])
    write_images("data/b", ["1.png", "2.png"])
    make_video(Path("data/b/clip.mp4"), 3)
    extract("data", "out", every=2)
    assert stored("out") == {"a": [0, 2], "b/1.png": [0], "b/2.png": [0], "b/clip.mp4": [0, 2]}


def test_numbered_images_stay_single_by_default(extract, caplog):
    write_images("photos", ["1.png", "2.png"])
    extract("photos", "out")
    assert stored("out") == {"1.png": [0], "2.png": [0]}
    assert not caplog.messages

    extract(["photos/1.png", "photos/2.png"], "other", every=2)
    assert warnings_with(caplog, "no effect")


@pytest.mark.parametrize("motion", [False, True])
@pytest.mark.parametrize(
    ("name", "text"), [("train.txt", "1 3 0\n2 3 1\n"), ("jester-v1-train.csv", "1;Swiping Left\n2;No gesture\n")]
)
def test_lists_of_folders(extract, name, text, motion):
    for folder in ("rawframes/1", "rawframes/2"):
        write_frames(folder, 3)
    write_images("rawframes/2", [f"flow_x_{number}.png" for number in range(3)])
    Path(name).write_text(text)
    assert not extract(name, "out", motion=motion).failed
    assert stored("out") == {"1": [0, 1, 2], "2": [0, 1, 2]}


@pytest.mark.parametrize(
    ("frames", "others"),
    [
        ("img_{}.jpg", ["flow_x_{}.jpg", "flow_y_{}.jpg"]),
        ("img_{}.jpg", ["preview.jpg"]),
        ("flower_{}.jpg", ["label_{}.png"]),
        ("masked_man_{}.jpg", ["masks_{}.png", "FlowX{}.png"]),
    ],
)
def test_other_images_of_a_clip_are_skipped(extract, frames, others):
    write_images("rawframes/a", [frames.format(number) for number in range(4)])
    write_images("rawframes/a", [name.format(number) for name in others for number in range(3)])
    assert not extract("rawframes", "out", frame_rate=30).failed
    assert stored("out") == {"a": [0, 1, 2, 3]}


@pytest.mark.whole
def test_command_resumes_a_list_of_folders():
    write_frames("a", 2)
    Path("list.txt").write_text("a 2 0\n")
    words = ["features", "list.txt", "-m", "midway_pico", "--size", 32, "--frame-rate", 50]
    assert [run_cli(*words).exit_code for _ in range(2)] == [0, 0]
    assert stored("features", "timestamps") == {"a": [0, 0.02]}


@pytest.mark.parametrize("source", ["data", "data/wave", "data/wave/a"])
@pytest.mark.parametrize("options", [({}, {"every": 2}), ({"every": 2}, {})], ids=["images first", "clip first"])
def test_frames_are_not_stored_in_both_ways(extract, source, options):
    write_frames("data/wave/a", 3)
    extract(source, "out", **options[0])
    before = stored("out")
    with pytest.raises(OutputExistsError, match="single images"):
        extract(source, "out", overwrite=True, **options[1])
    assert stored("out") == before


@pytest.mark.posix
def test_linked_folder_has_the_name_of_the_link(extract):
    write_frames("store/frames", 2)
    Path("data").mkdir()
    for name in ("data/wave", "jump"):
        Path(name).symlink_to(Path("store/frames").resolve(), target_is_directory=True)
    for source, expected in (("data", "wave"), ("jump", "jump")):
        extract(source, f"out_{source}", motion=True)
        assert mh.FeatureDataset(f"out_{source}").sources == (expected,)


# -- their times -------------------------------------------------------------------------------------------------------
def test_no_times_without_a_rate(extract, minimal_net, caplog):
    write_frames("data/a", 3)
    first, *others = map(Image.open, sorted(Path("data/a").iterdir()))
    first.save("data/stack.tif", save_all=True, append_images=others)
    write_clip(Path("data/video.mp4"), 3, rate=10)

    extract("data", "out", motion=True)
    assert len(warnings_with(caplog, "--frame-rate")) == 1
    unknown = [np.nan] * 3
    np.testing.assert_equal(
        stored("out", "timestamps"), {"a": unknown, "stack.tif": unknown, "video.mp4": [0, 0.1, 0.2]}
    )
    assert np.isnan(stored("out", "pair_timestamps")["a"]).all()
    assert "frame_rate" not in read_metadata("out/a.safetensors")

    extract_motion(minimal_net, "data/a", "motion.npz", **SMALL)
    assert np.isnan(np.load("motion.npz")["timestamps"]).all()
    assert [origin.time for origin in mh.load_result("motion.npz").origins] == [0, 1 / 24]


def test_parts_follow_the_rate(extract):
    write_frames("a", 9)
    Path("parts.csv").write_text("path,time_start,time_end\na,0.2,0.3\n")
    extract("parts.csv", "out", frame_rate=30)
    assert stored("out") == {"a@0.2-0.3": [6, 7, 8]}
    assert stored("out", "timestamps") == {"a@0.2-0.3": [6 / 30, 7 / 30, 8 / 30]}
    assert read_metadata("out/a@0.2-0.3.safetensors")["frame_rate"] == "30.0"


@pytest.mark.whole
@pytest.mark.parametrize("command", ["flow", "segment"])
def test_folder_that_assumed_24_resumes(command):
    write_frames("a", 3)
    first, *others = map(Image.open, sorted(Path("a").iterdir()))
    first.save("stack.tif", save_all=True, append_images=others)
    words = [command, "stack.tif", "-o", "out", "-m", "midway_pico", "--size", 32]
    assert "--frame-rate 24" in " ".join(run_cli(*words, "--sample-fps", 12).stderr.split())
    assert [run_cli(*words, *rate).exit_code for rate in ([], ["--frame-rate", 24], ["--frame-rate", 30])] == [0, 0, 1]


SECONDS = {
    "features": lambda net: extract_features(net, "data", "out", sample_fps=5),
    "parts of features": lambda net: extract_features(net, "parts.csv", "out"),
    "motion": lambda net: extract_motion(net, "data", "out", sample_fps=5),
    "table of frames": lambda net: extract_embeddings(net, "data/a", "out.parquet", reading=Reading(sample_fps=5)),
    "table of windows": lambda net: extract_clip_embeddings(net, "data", "out.parquet", window=0.1),
    "table of parts": lambda net: extract_clip_embeddings(net, "parts.csv", "out.parquet"),
    "windows": lambda net: mh.embed_clip("data", window=0.1, model=net, size=32, skip_broken=True),
    "windows of an array": lambda net: mh.embed_clip(np.zeros((6, 16, 16, 3), np.uint8), window=0.1, model=net),
    "parts": lambda net: mh.embed_clip("parts.csv", model=net, size=32, skip_broken=True),
    "parts of examples": lambda net: mh.classify("data/a", examples="parts.csv", model=net, size=32),
    "folder of clips": lambda net: mh.features("data", sample_fps=5, model=net, skip_broken=True),
}


@pytest.mark.parametrize("case", SECONDS)
def test_seconds_need_a_rate(minimal_net, case):
    write_frames("data/a")
    write_frames("data/b")
    Path("parts.csv").write_text("path,time_start,time_end,label\ndata/a,0,0.1,wave\ndata/b,0,0.1,jump\n")
    with pytest.raises(ValueError, match="--frame-rate 24"):
        SECONDS[case](minimal_net)
    assert not [*Path().glob("out*")]


def test_tables_count_24_unless_given(minimal_net):
    write_frames("a", 4)
    Path("stack").mkdir()
    first, *others = map(Image.open, sorted(Path("a").iterdir()))
    first.save("stack/a.tif", save_all=True, append_images=others)
    for source in ("a", "stack"):
        for rate in (None, 10):
            table = Path(f"{source}_{rate}.parquet")
            extract_embeddings(minimal_net, source, table, size=32, reading=Reading(frame_rate=rate))
            assert mh.load_features(table).timestamps == pytest.approx(np.arange(4) / (rate or 24))
    windows = mh.embed_clip("a", window=0.2, frame_rate=10, model=minimal_net, size=32)
    assert [origin.time for origin in windows.origins] == [0, 0.2]


def test_rate_does_not_concern_videos(extract):
    write_clip(Path("a.mp4"), 4, rate=10)
    Path("list.csv").write_text("path,label\na.mp4,wave\n")
    extract("list.csv", "out", sample_fps=5)

    write_frames("b")
    Path("list.csv").write_text("path,label\na.mp4,wave\nb,jump\n")
    result = extract("list.csv", "out", sample_fps=5, frame_rate=15)
    assert (len(result.skipped), len(result.done)) == (1, 1)
    assert stored("out", "timestamps") == {"a.mp4": [0, 0.2], "b": [0, 0.2]}


@pytest.mark.parametrize(("before", "now"), [(None, 24), (None, 30), (30, None), (30, 24)])
def test_other_rate_needs_overwrite(extract, before, now):
    write_frames("a", 2)
    extract("a", "out", motion=True, frame_rate=before)
    with pytest.raises(OutputExistsError, match=r"frame.rate"):
        extract("a", "out", motion=True, frame_rate=now)
    extract("a", "out", motion=True, frame_rate=now, overwrite=True)
    np.testing.assert_equal(stored("out", "timestamps")["a"], np.arange(2) / (now or np.nan))


@pytest.mark.parametrize(("options", "rates"), [({}, [None, 24]), ({"sample_fps": 12}, [24])])
def test_outputs_that_assumed_24_are_kept(extract, options, rates):
    write_frames("a")
    (written,) = extract("a", "out", motion=True, frame_rate=24, **options).done
    metadata = read_metadata(written.output)
    del metadata["frame_rate"]
    metadata["request"] = metadata["request"].replace('"frame_rate": 24.0, ', "")
    save_file(load_file(written.output), written.output, metadata)
    content = written.output.read_bytes()

    for rate in rates:
        forget_cached_receipts("out")
        assert len(extract("a", "out", motion=True, frame_rate=rate, **options).skipped) == 1
    assert written.output.read_bytes() == content


# -- input folders -----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    "inputs", [["data/train", "data/Test"], ["data/train/wave", "data/Test/wave"], ["data/*/wave/*.mp4"]]
)
def test_splits_are_not_merged(extract, minimal_net, inputs):
    make_video(Path("data/train/wave/a.mp4"), 2)
    make_video(Path("data/Test/wave/b.mp4"), 2, seed=1)
    paths = [path for pattern in inputs for path in Path().glob(pattern)]
    for run in (extract, partial(extract_motion, minimal_net)):
        with pytest.raises(ValueError, match="test and train"):
            run(paths, "out")
    assert not Path("out").exists()


def test_lost_folder_names_are_mentioned(extract, caplog):
    for seed, name in enumerate(["wave", "jump"]):
        make_video(Path(f"clips/{name}/{seed}.mp4"), 2, seed=seed)
        write_frames(f"frames/{['train', 'test'][seed]}", 2)
    extract("clips", "parent")
    extract(["frames/train", "frames/test"], "own_names", frame_rate=10)
    assert not warnings_with(caplog, "parent folder")

    assert len(extract(["clips/wave", "clips/jump"], "out").done) == 2
    (warning,) = warnings_with(caplog, "parent folder")
    assert "jump" in warning


# -- robot datasets ----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("below", ["", "videos", f"videos/{CAMERA}/chunk-000/file-000.mp4"])
def test_joined_episodes_are_refused(extract, minimal_net, below):
    make_dataset(Path("robot"))
    for run in (extract, partial(extract_motion, minimal_net)):
        with pytest.raises(ValueError, match=r"robot'? --format lerobot"):
            run(Path("robot", below), "out")


def test_single_episodes_are_read(extract):
    make_dataset(Path("robot"))
    Path("episodes.csv").write_text(f"path,time_start,time_end\nrobot/videos/{CAMERA}/chunk-000/file-000.mp4,0,0.2\n")
    assert extract("episodes.csv", "parts").done

    shutil.rmtree("robot")
    make_dataset(Path("robot"), version="v2.1")
    assert extract("robot", "out").done
