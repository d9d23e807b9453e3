"""The embeddings of many videos in one table: its contents, shards, failures and reruns."""

import shutil
import signal
from pathlib import Path

import numpy as np
import pytest
from extraction import make_video
from network_commands import command_on
from PIL import Image
from processes import Python
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub.jobs.embeddings import extract_embeddings
from midway_hub.jobs.records import OutputExistsError

parquet = pytest.importorskip("pyarrow.parquet")

NAMES = ["a.mp4", "b.mp4", "day/c.mp4"]
TABLE = Path("embeddings.parquet")


@pytest.fixture(scope="module")
def net():
    return make_minimal_net()


@pytest.fixture(autouse=True)
def videos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return [make_video(Path("videos", name), frames=4, seed=seed) for seed, name in enumerate(NAMES)]


@pytest.fixture
def run(net, monkeypatch):
    return lambda command, *arguments: command_on(net, monkeypatch, command)(*arguments, "--size", 32)


def column(name, table=TABLE):
    return parquet.read_table(table)[name].to_pylist()


def test_the_table_has_the_embeddings_of_every_frame(net, run, videos):
    code, facts, err = run("embed", "videos", "--every", 2)
    assert (code, facts["out"], facts["complete"]) == (0, str(TABLE), True), err
    assert column("file") == [name for name in NAMES for _ in range(2)]
    assert column("frame") == [0, 2] * 3
    assert column("time") == pytest.approx([0, 0.2] * 3)
    expected = np.concatenate([mh.embed(video, model=net, size=32, every=2, progress=False) for video in videos])
    np.testing.assert_allclose(column("vector"), expected, atol=1e-4)


@pytest.mark.whole
@pytest.mark.parametrize("options", [{}, {"window": 0.2, "part": "motion"}])
def test_the_table_has_the_embeddings_of_every_clip(net, run, options):
    code, _, err = run("embed-clip", "videos", "-o", TABLE, *(f"--{name}={value}" for name, value in options.items()))
    assert code == 0, err
    expected = mh.embed_clip("videos", model=net, size=32, progress=False, **options)
    assert [Path("videos", name).absolute() for name in column("file")] == [each.file for each in expected.origins]
    assert column("time") == pytest.approx([each.time for each in expected.origins])
    np.testing.assert_allclose(column("vector"), expected, atol=1e-3)


@pytest.mark.whole
def test_pandas_and_datasets_read_the_table(net, tmp_path):
    pandas, datasets = (pytest.importorskip(name) for name in ("pandas", "datasets"))
    extract_embeddings(net, "videos", TABLE, size=32)
    np.testing.assert_array_equal(np.stack(pandas.read_parquet(TABLE)["vector"]), column("vector"))
    dataset = datasets.Dataset.from_parquet(str(TABLE), cache_dir=str(tmp_path / "cache"))
    assert dataset[4] == {
        "file": "b.mp4",
        "frame": 0,
        "time": 0,
        "vector": column("vector")[4],
        "path": str(Path("videos/b.mp4")),
    }


def test_a_batch_spans_videos_around_a_broken_one(net, videos, monkeypatch):
    videos[1].write_bytes(b"no video")
    sizes = []
    encode = net.encode
    monkeypatch.setattr(net, "encode", lambda pixels, **options: sizes.append(len(pixels)) or encode(pixels, **options))
    result = extract_embeddings(net, "videos", TABLE, size=32, batch=6)
    assert (sizes, len(result.done), len(result.failed)) == ([6, 2], 2, 1)


def test_the_table_spans_row_groups(net, monkeypatch):
    monkeypatch.setattr("midway_hub.jobs.embeddings.ROW_GROUP_SOURCES", 2)
    extract_embeddings(net, "videos", TABLE, size=32)
    assert parquet.ParquetFile(TABLE).num_row_groups == 2
    assert column("file")[::4] == NAMES


@pytest.mark.whole
@pytest.mark.parametrize("command", ["embed", "embed-clip"])
def test_a_broken_video_is_named_and_added_once_repaired(run, videos, command):
    videos[1].write_bytes(b"no video")
    code, facts, _ = run(command, "videos", "-o", TABLE)
    assert (code, [each["source"] for each in facts["failed"]]) == (1, ["b.mp4"])
    assert set(column("file")) == {"a.mp4", "day/c.mp4"}

    make_video(videos[1], frames=4)
    assert run(command, "videos", "-o", TABLE, "--shard", "1/3")[0] == 0
    assert set(column("file")) == set(NAMES)


@pytest.mark.whole
@pytest.mark.parametrize("order", [(0, 1, 2, 3), (2, 3, 1, 0), (3, 0, 2, 1)])
def test_the_table_appears_when_the_last_video_is_finished(net, videos, order):
    videos[1].write_bytes(b"no video")
    remaining = {0, 1, 2}
    for rank in order:
        result = extract_embeddings(net, "videos", TABLE, size=32, rank=rank, world_size=4)
        remaining.discard(rank)
        assert (result.table, TABLE.exists()) == ((None, False) if remaining else (TABLE, True))
    assert column("file")[::4] == ["a.mp4", "day/c.mp4"]


def test_the_table_is_rewritten_only_if_it_is_out_of_date(net, videos):
    extract_embeddings(net, "videos", TABLE, size=32)
    written = TABLE.stat().st_mtime_ns
    assert len(extract_embeddings(net, "videos", TABLE, size=32).skipped) == 3
    assert TABLE.stat().st_mtime_ns == written

    TABLE.write_bytes(TABLE.read_bytes()[:-9])
    extract_embeddings(net, "videos", TABLE, size=32)
    assert column("file")[::4] == NAMES

    videos[0].unlink()
    extract_embeddings(net, "videos", TABLE, size=32)
    assert column("file")[::4] == NAMES[1:]


def test_overwriting_never_mixes_settings(net):
    extract_embeddings(net, "videos", TABLE, size=32)
    before = column("vector")
    with pytest.raises(OutputExistsError, match="48"):
        extract_embeddings(net, "videos", TABLE, size=48)

    assert extract_embeddings(net, "videos", TABLE, size=48, overwrite=True, rank=0, world_size=2).table is None
    assert column("vector") == before
    assert extract_embeddings(net, "videos", TABLE, size=48, overwrite=True, rank=1, world_size=2).table == TABLE
    assert all(new != old for new, old in zip(column("vector"), before, strict=True))


def test_overwriting_drops_a_video_that_broke(net, videos):
    extract_embeddings(net, "videos", TABLE, size=32)
    videos[0].write_bytes(b"no video")
    extract_embeddings(net, "videos", TABLE, size=32, overwrite=True)
    assert column("file")[::4] == NAMES[1:]


def test_nothing_is_left_if_all_videos_fail(net, videos):
    videos[0].write_bytes(b"no video")
    assert extract_embeddings(net, videos[0], TABLE).table is None
    assert [path.name for path in Path().iterdir()] == ["videos"]


@pytest.mark.parametrize("inputs", [["videos"], ["videos/a.mp4", "videos/b.mp4"], ["list.txt"]])
def test_several_videos_need_parquet(run, videos, inputs):
    Path("list.txt").write_text("\n".join(map(str, videos)))
    code, _, err = run("embed", *inputs, "-o", "all.npy")
    assert (code, "all.npy" in err, ".parquet" in err) == (1, True, True)


def test_clip_embeddings_refuse_images(run):
    for name in ("a.png", "b.png"):
        Image.new("RGB", (32, 32)).save(name)
    code, _, err = run("embed-clip", "a.png", "b.png")
    assert (code, "a.png" in err) == (1, True)


WORKER = """
import os, signal, sys
from tiny_networks import make_minimal_net
from midway_hub.jobs.embeddings import extract_embeddings

def progress(event):
    if event.name == "5.mp4" and event.done:
        os.kill(os.getpid(), signal.SIGKILL)

extract_embeddings(make_minimal_net(), "videos", "embeddings.parquet", size=32, progress=progress)
"""


@pytest.mark.whole
def test_a_rerun_after_a_kill_has_each_video_once(net):
    names = [f"{number}.mp4" for number in range(12)]
    for name in names:
        make_video(Path("videos", name), frames=4)
    processes = [Python("-c", WORKER, env={"WORLD_SIZE": "4", "RANK": rank}) for rank in "0123"]
    assert [process.wait() for process in processes] == [0, -signal.SIGKILL, 0, 0]
    assert not TABLE.exists()

    results = [extract_embeddings(net, "videos", TABLE, size=32, rank=rank, world_size=3) for rank in range(3)]
    assert {each.source.name for result in results for each in result.done} == {"5.mp4", "9.mp4", "b.mp4"}
    assert column("file") == [name for name in (*names, *NAMES) for _ in range(4)]
    assert not list(Path("embeddings.parts").glob(".*"))


def test_only_copy_of_rows_is_not_replaced(run):
    run("embed", "videos")
    shutil.rmtree("embeddings.parts")
    before = TABLE.read_bytes()
    shutil.copytree("videos", "others")
    for arguments in (["others"], ["videos", "--every", 2]):
        code, _, err = run("embed", *arguments)
        assert (code, "a.mp4" in err, TABLE.read_bytes()) == (1, True, before)
    assert run("embed", "videos")[0] == 0


@pytest.mark.whole
@pytest.mark.parametrize("keeps_metadata", [False, True])
def test_added_column_is_not_lost(run, keeps_metadata):
    run("embed", "videos")
    table = parquet.read_table(TABLE).append_column("label", [["cat"] * 12])
    parquet.write_table(table if keeps_metadata else table.replace_schema_metadata(), TABLE)
    assert run("embed", "videos")[0] == (0 if keeps_metadata else 1)
    make_video(Path("videos/d.mp4"), frames=2)
    assert run("embed", "videos")[0] == 1
    assert column("label") == ["cat"] * 12
    assert run("embed", "videos", "--overwrite")[0] == 0
    assert len(column("file")) == 14


@pytest.mark.parametrize("command", [("embed", "videos/a.mp4", "-o"), ("features", "videos/a.mp4", "--table")])
def test_added_csv_column_is_not_lost(run, command):
    file = Path("table.csv")
    assert [run(*command, file)[0] for _ in range(2)] == [0, 0]
    edited = file.read_bytes().replace(b"source,", b"label,source,")
    file.write_bytes(edited)
    assert (run(*command, file)[0], file.read_bytes()) == (1, edited)


def test_rows_are_those_of_the_function(net, run, videos):
    a, b, c = (str(video.absolute()) for video in videos)
    lines = [f"{a},x,0,0.2", f"{a},y,0.2,0.4", "gone.mp4,x,0,1", f"{c},x,0,0.4", f"{b},x,0,0.4", f"{c},x,0,0.4"]
    Path("list.csv").write_text("\n".join(["path,label,time_start,time_end", *lines]), encoding="utf-8")
    code, facts, _ = run("embed-clip", "list.csv", "-o", TABLE)
    assert (code, len(facts["failed"])) == (1, 1)
    assert column("path") == [videos[index].as_posix() for index in (0, 0, 2, 1, 2)]

    expected = mh.embed_clip("list.csv", model=net, size=32, skip_broken=True, progress=False)
    table = mh.load_features(TABLE)
    assert table.sources == ("a.mp4", "a.mp4", "c.mp4", "b.mp4", "c.mp4")
    assert table.frames.tolist() == [origin.frame for origin in expected.origins] == [0, 2, 0, 0, 0]
    assert table.timestamps.tolist() == pytest.approx([origin.time for origin in expected.origins])
    np.testing.assert_allclose(table.features, expected, atol=1e-3)


def test_stray_images_hide_no_clip(run):
    Path("videos/frames").mkdir()
    for number, name in enumerate(
        ["a.jpg", "frames/img_0.png", "frames/img_1.png", "frames/img_2.png", "frames/preview.png"]
    ):
        Image.new("RGB", (32, 32), (40 * number, 0, 0)).save(Path("videos", name))
    assert run("embed", "videos")[0] == run("embed-clip", "videos")[0] == 0
    assert set(NAMES) < set(column("file"))
    assert column("file", "clips.parquet") == [*NAMES, "frames"]


def test_colon_in_the_path(run):
    table = Path("run-12:30/table.parquet")
    table.parent.mkdir()
    assert [run("embed", "videos", "-o", table)[0] for _ in range(2)] == [0, 0]
    assert len(mh.load_features(table)) == 12


@pytest.mark.parametrize("selection", [{}, {"start": 1, "every": 2}, {"end": 2}])
def test_frames_have_the_rows_of_embed(net, run, selection):
    Path("frames").mkdir()
    for number in range(8, 12):
        Image.new("RGB", (32, 32), (20 * number, 0, 0)).save(f"frames/{number}.png")
    options = [f"--{name}={value}" for name, value in selection.items()]
    assert run("embed", "frames", "-o", TABLE, *options)[0] == 0
    expected = mh.embed("frames", model=net, size=32, progress=False, **selection)
    assert [*zip(column("frame"), column("time"), strict=True)] == [
        (each.frame, each.time) for each in expected.origins
    ]
    np.testing.assert_allclose(column("vector"), expected, atol=1e-5)


def test_a_table_is_written_where_nothing_is_lost(run):
    TABLE.touch()
    assert run("embed", "videos")[0] == 0
    table = parquet.read_table(TABLE).drop_columns("path")  # as earlier releases wrote it
    metadata = {key: value for key, value in table.schema.metadata.items() if b"checksum" not in key}
    parquet.write_table(table.replace_schema_metadata(metadata | {b"merged": b'"of other times"'}), TABLE)
    shutil.rmtree("embeddings.parts")
    assert run("embed", "videos")[0] == 0
    assert len(column("path")) == 12


@pytest.mark.whole
@pytest.mark.parametrize("command", ["embed", "embed-clip"])
@pytest.mark.parametrize("spoil", [Path.unlink, lambda path: path.write_bytes(b"broken")], ids=["gone", "damaged"])
def test_rows_outlive_their_video(run, videos, command, spoil):
    Path("list.txt").write_text("\n".join(map(str, videos)))
    assert run(command, "list.txt", "-o", TABLE)[0] == 0
    before = TABLE.read_bytes()
    shutil.rmtree(TABLE.with_suffix(".parts"))
    spoil(videos[1])
    for _ in range(2):
        code, _, err = run(command, "list.txt", "-o", TABLE)
        assert code != 0
        assert "b.mp4" in err
        assert TABLE.read_bytes() == before
    run(command, "list.txt", "-o", TABLE, "--overwrite")
    assert set(column("file")) == {"videos/a.mp4", "videos/day/c.mp4"}


def test_rows_outlive_a_shortened_video(net, videos):
    extract_embeddings(net, "videos", TABLE, size=32)
    shutil.rmtree(TABLE.with_suffix(".parts"))
    make_video(videos[0], frames=2)
    with pytest.raises(OutputExistsError, match=r"a\.mp4"):
        extract_embeddings(net, "videos", TABLE, size=32)
    assert column("file").count("a.mp4") == 4


@pytest.mark.parametrize(("table", "prefix"), [(TABLE, "videos"), (Path("tables/t.parquet"), "../videos")])
def test_paths_are_relative_to_table(net, tmp_path, table, prefix):
    table.parent.mkdir(exist_ok=True)
    extract_embeddings(net, tmp_path / "videos", table, size=32)
    assert column("path", table)[::4] == [f"{prefix}/{name}" for name in NAMES]
    assert tmp_path.name.encode() not in table.read_bytes()


def test_rerun_replaces_absolute_paths(net, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("midway_hub.jobs.embeddings.stored_path", lambda path, folder: str(path))
        extract_embeddings(net, tmp_path / "videos", TABLE, size=32)
    shutil.rmtree(TABLE.with_suffix(".parts"))
    extract_embeddings(net, tmp_path / "videos", TABLE, size=32)
    assert column("path")[0] == "videos/a.mp4"


def test_listed_times_select_frames(net, run):
    Path("parts.csv").write_text("path,time_start,time_end\nvideos/a.mp4,0,0.2\nvideos/b.mp4,0.2,0.4\n")
    assert run("embed", "parts.csv", "-o", TABLE)[0] == 0
    assert [*zip(column("file"), column("frame"), strict=True)] == [
        (f"videos/{name}.mp4", frame) for name, frame in zip("aabb", range(4), strict=True)
    ]
    assert run("motion", "parts.csv", "-o", "latents")[0] == 0
    assert mh.load_motion("latents").pairs.tolist() == [[0, 1], [2, 3]]
    assert run("features", "parts.csv", "-o", "features")[0] == 0
    assert mh.load_features("features").frames.tolist() == [0, 1, 2, 3]

    code, _, err = run("index", "parts.csv")
    assert code != 0
    assert "parts.csv" in err
    Path("part.csv").write_text("path,time_start,time_end\nvideos/b.mp4,0.2,0.4\n")
    assert [each.frame for each in mh.embed("part.csv", model=net, size=32, progress=False).origins] == [2, 3]


def write_deep_frames(brightest):
    Path("frames").mkdir(exist_ok=True)
    for number, high in enumerate(brightest):
        values = np.random.default_rng(number).integers(0, high, (32, 32), np.uint16)
        Image.fromarray(values).save(f"frames/{number}.png")


@pytest.mark.parametrize("stretch", [False, True])
def test_deep_frames_share_their_scale(net, run, stretch):
    write_deep_frames([1000, 4000, 1000])
    expected = mh.embed("frames", model=net, size=32, stretch=stretch, progress=False)
    for command, out in (("embed", TABLE), ("features", "features")):
        code, _, err = run(command, "frames", "-o", out, *["--stretch"] * stretch)
        assert code == 0, err
    np.testing.assert_allclose(column("vector"), expected, atol=1e-4)
    np.testing.assert_allclose(mh.load_features("features").features, expected, atol=1e-4)


@pytest.mark.whole
def test_scales_are_not_mixed(net):
    for count in (1, 3, 4):
        write_deep_frames([1000] * count)
        assert len(extract_embeddings(net, "frames", TABLE, size=32).done) == (2 if count == 3 else 1)

    write_deep_frames([1000] * 4 + [4000])
    with pytest.raises(OutputExistsError, match=r"0\.png"):
        extract_embeddings(net, "frames", TABLE, size=32)
    extract_embeddings(net, "frames", TABLE, size=32, overwrite=True)
    np.testing.assert_allclose(column("vector"), mh.embed("frames", model=net, size=32, progress=False), atol=1e-4)
