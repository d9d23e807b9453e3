"""Features, motion, flow and labels behave alike: clips of every kind, resuming, failures, several processes."""

import csv
import json
import sys
import threading
from codecs import BOM_UTF8
from pathlib import Path

import av
import numpy as np
import pytest
import torch
from commands import run_cli
from network_commands import command_on
from PIL import Image
from processes import Python
from tiny_networks import make_minimal_net
from video_clips import numbered_frame, write_clip

from midway_hub import open_video
from midway_hub._utils.files.hashes import fingerprint_files
from midway_hub.inference import read_metadata
from midway_hub.inference.features.tables import load_features, load_motion
from midway_hub.inference.flow.function import FlowOptions
from midway_hub.inference.flow.writer import Tally
from midway_hub.jobs.features import extract_features, extract_motion
from midway_hub.jobs.flow import run_flow_job
from midway_hub.jobs.records import OutputExistsError
from midway_hub.media.clip import Reading
from midway_hub.media.flow import read_flow
from midway_hub.media.sources import CLIPS, PAIRS, find_clips

COMMANDS = ["features", "motion", "flow", "segment"]
FLOW_HEAD = {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4}
CLASSES = {"classes": ["road", "sky"], "palette": [[128, 64, 128], [70, 130, 180]]}


@pytest.fixture(scope="module")
def net():
    return make_minimal_net(target_network="shared", flow_head=FLOW_HEAD, segmentation_head=CLASSES)


@pytest.fixture
def run(net, monkeypatch):
    return lambda command, *arguments: command_on(net, monkeypatch, command)(*arguments)


@pytest.fixture
def videos(tmp_path):
    (tmp_path / "videos").mkdir()
    for name in "abc":
        write_clip(tmp_path / "videos" / f"{name}.mp4", frames=3)
    return tmp_path / "videos"


def write_frames(folder, frames):
    folder.mkdir(parents=True)
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(folder / f"{number:03d}.png")
    return folder


def outputs(folder):
    """Modification times of the results in a folder, by name."""
    files = (path for path in folder.rglob("*") if path.is_file() and path.suffix not in (".json", ".lock"))
    return {path.relative_to(folder).as_posix(): path.stat().st_mtime_ns for path in files}


# -- one runner ----------------------------------------------------------------------------------------------------


@pytest.mark.whole
@pytest.mark.parametrize("command", COMMANDS)
def test_every_process_does_its_share_and_a_later_run_finds_all_done(run, videos, tmp_path, monkeypatch, command):
    out = tmp_path / "out"
    monkeypatch.setenv("WORLD_SIZE", "2")
    for rank, finished in ((1, {"b"}), (0, {"a", "b", "c"})):
        monkeypatch.setenv("RANK", str(rank))
        code, facts, err = run(command, videos, "-o", out)
        assert (code, facts["share"]) == (0, f"share {rank + 1} of 2"), err
        assert {name[0] for name in outputs(out)} == finished

    before = outputs(out)
    monkeypatch.delenv("WORLD_SIZE")
    assert run(command, videos, "-o", out)[0] == 0
    assert outputs(out) == before


@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("under_torchrun", [False, True])
def test_a_failure_is_reported_and_stops_no_other_source(run, videos, tmp_path, monkeypatch, command, under_torchrun):
    if under_torchrun:  # as its only process
        monkeypatch.setenv("TORCHELASTIC_RUN_ID", "test")
    (videos / "b.mp4").write_bytes(b"no video" * 50)
    code, facts, _ = run(command, videos, "-o", tmp_path / "out")
    assert (code, len(facts["failed"])) == (1, 1)
    assert "b.mp4" in json.dumps(facts["failed"])
    assert {name[0] for name in outputs(tmp_path / "out")} == {"a", "c"}


@pytest.mark.whole
@pytest.mark.matrix(keep=4)
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(("order", "shard"), [((0, 1), ()), ((1, 0), ()), ((0, 1), ("--shard", "0/2"))])
def test_the_last_process_reports_failures(run, videos, tmp_path, monkeypatch, command, order, shard):
    def launch():
        for rank in order:
            monkeypatch.setenv("RANK", str(rank))
            yield run(command, videos, "-o", tmp_path / "out", *shard)[0]

    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "test")
    monkeypatch.setenv("WORLD_SIZE", "2")
    (videos / "a.mp4").write_bytes(b"no video" * 50)
    assert [*launch()] == [0, 1]
    write_clip(videos / "a.mp4", frames=3)
    assert [*launch()] == [0, 0]
    assert not (tmp_path / "out" / ".receipts").exists()


@pytest.mark.parametrize("command", COMMANDS)
def test_a_shard_opens_only_its_inputs(run, videos, tmp_path, monkeypatch, command):
    touched = set()

    def spy(method):
        return lambda path, *arguments, **options: touched.add(path) or method(path, *arguments, **options)

    with monkeypatch.context() as patch:
        for name in ("open", "stat"):
            patch.setattr(Path, name, spy(getattr(Path, name)))
        assert run(command, videos, "-o", tmp_path / "out", "--shard", "1/3")[0] == 0
    assert {path.name for path in touched if path.parent == videos} == {"b.mp4"}
    assert {name[0] for name in outputs(tmp_path / "out")} == {"b"}


@pytest.mark.whole
@pytest.mark.parametrize("command", ["flow", "segment"])
@pytest.mark.parametrize("options", [(), ("--overwrite",)])
def test_the_record_has_the_inputs_of_all_shards(run, videos, tmp_path, command, options):
    for shard in ("0/2", "1/2"):
        assert run(command, videos, "-o", tmp_path / "out", "--shard", shard, *options)[0] == 0
    for name in "ab":
        write_clip(videos / f"{name}.mp4", frames=4)
    code, _, err = run(command, videos, "-o", tmp_path / "out")
    assert (code, [f"{name}.mp4" in err for name in "abc"]) == (1, [True, True, False])


def test_the_tasks_of_srun_split_a_shard(run, videos, tmp_path, monkeypatch):
    for name, value in {"STEP_ID": 0, "STEP_NUM_TASKS": 2, "PROCID": 1}.items():
        monkeypatch.setenv(f"SLURM_{name}", str(value))
    (videos / "c.mp4").write_bytes(b"no video")
    code, facts, _ = run("features", videos, "-o", tmp_path / "out", "--shard", "0/2")
    assert (code, facts["done"], [each["source"] for each in facts["failed"]]) == (0, [], ["c.mp4"])


@pytest.mark.parametrize("shard", ["2/2", "1", "-1/2", "/4", "0/0"])
def test_an_invalid_shard_is_refused(run, videos, tmp_path, shard):
    code, _, err = run("features", videos, "-o", tmp_path / "out", "--shard", shard)
    assert (code, repr(shard) in err) == (2, True)


@pytest.mark.parametrize("command", ["flow", "segment"])
def test_a_shard_needs_a_folder(run, videos, tmp_path, command):
    code, _, err = run(command, videos / "a.mp4", "-o", tmp_path / "out.mp4", "--shard", "0/2")
    assert (code, "--shard 0/2" in err) == (1, True)


@pytest.mark.parametrize("earlier_release", [False, True])
def test_a_changed_image_of_a_list_is_noticed(net, tmp_path, earlier_release):
    frames = write_frames(tmp_path / "frames", map(numbered_frame, range(3)))
    (tmp_path / "pairs.txt").write_text("frames/000.png frames/001.png\nframes/001.png frames/002.png\n")
    sources = find_clips(tmp_path / "pairs.txt", PAIRS).items
    run_flow_job(net, sources, tmp_path / "out", FlowOptions(), Reading())
    if earlier_release:
        record = tmp_path / "out" / "flow.json"
        request = json.loads(record.read_text())["request"]
        record.write_text(
            json.dumps(
                {
                    "request": request,
                    "sources": {"": fingerprint_files(path for each in sources for path in each.paths)},
                }
            )
        )
        assert (
            run_flow_job(net, sources, tmp_path / "out", FlowOptions(), Reading(), rank=0, world_size=2).facts[
                "finished_before"
            ]
            == 1
        )

    Image.fromarray(numbered_frame(7)).save(frames / "002.png")
    with pytest.raises(OutputExistsError, match="have changed"):
        run_flow_job(net, sources, tmp_path / "out", FlowOptions(), Reading(), rank=1, world_size=2)


def test_the_pairs_of_one_list_are_shared(net, tmp_path):
    write_frames(tmp_path / "frames", map(numbered_frame, range(4)))
    (tmp_path / "pairs.txt").write_text("".join(f"frames/00{n}.png frames/00{n + 1}.png\n" for n in range(3)))
    sources = find_clips(tmp_path / "pairs.txt", PAIRS).items
    assert (
        run_flow_job(net, sources, tmp_path / "out", FlowOptions(), Reading(), rank=1, world_size=2).facts["pairs"] == 1
    )
    assert list(outputs(tmp_path / "out")) == ["00001.flo"]
    rest = run_flow_job(net, sources, tmp_path / "out", FlowOptions(), Reading())
    assert (rest.facts["pairs"], rest.facts["finished_before"]) == (2, 1)


def test_the_table_is_complete_whichever_process_ends_last(run, videos, tmp_path, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "4")
    for rank in (3, 0, 2, 1):
        monkeypatch.setenv("RANK", str(rank))
        assert run("features", videos, "-o", tmp_path / "out", "--table", tmp_path / "table.npz")[0] == 0
    assert np.load(tmp_path / "table.npz")["sources"].tolist() == [f"{name}.mp4" for name in "aaabbbccc"]


def test_running_out_of_memory_fails_one_source(net, run, videos, tmp_path, monkeypatch):
    monkeypatch.setattr(net, "encode", lambda *arguments, **options: torch.empty(2**60, dtype=torch.uint8))
    code, facts, _ = run("features", videos, "-o", tmp_path / "out")
    assert (code, [failure["reason"][:13] for failure in facts["failed"]]) == (1, ["out of memory"] * 3)


WORKER = """
import sys
from midway_hub.cli import app
for command in sys.argv[2:]:
    assert not app([command, "videos", "-o", command, "-m", sys.argv[1], "--device", "cpu"], standalone_mode=False)
"""


@pytest.mark.whole
def test_two_processes_at_once_write_what_one_writes(net, run, videos, tmp_path):
    net.save_pretrained(tmp_path / "net")
    command = ["-c", WORKER, tmp_path / "net", *COMMANDS]
    processes = [Python(*command, cwd=tmp_path, env={"WORLD_SIZE": "2", "RANK": rank}) for rank in "01"]
    assert [process.wait() for process in processes] == [0, 0]

    for name in COMMANDS:
        assert run(name, videos, "-o", tmp_path / "alone" / name)[0] == 0
        assert outputs(tmp_path / name).keys() == outputs(tmp_path / "alone" / name).keys()
    shared, alone = (read_flow(root / "flow/b.mp4/00001.flo").flow for root in (tmp_path, tmp_path / "alone"))
    np.testing.assert_allclose(shared, alone, atol=1e-3)


# -- the host program ----------------------------------------------------------------------------------------------


@pytest.mark.whole
@pytest.mark.parametrize("model", ["midway_pico_fast", "dis"])
@pytest.mark.parametrize("interrupted", [False, True])
def test_flow_leaves_no_thread_and_changes_no_setting(threads, tmp_path, monkeypatch, model, interrupted):
    def add(tally, result, add=Tally.add):
        add(tally, result)
        if interrupted and tally.pairs == 2:
            raise KeyboardInterrupt

    clip = write_clip(tmp_path / "clip.mp4", frames=8)
    monkeypatch.setattr(Tally, "add", add)
    monkeypatch.setattr(torch, "set_num_threads", lambda count: pytest.fail(f"set to {count} threads"))
    before = set(threading.enumerate())
    for out in ("out.mp4", "out"):
        ran = run_cli("flow", clip, "-o", tmp_path / out, "-m", model, "--device", "cpu")
        assert ran.exit_code == (130 if interrupted else 0)
        assert [
            thread
            for thread in set(threading.enumerate()) - before
            if thread.name.startswith(("worker", "writer", "encoder"))
        ] == []


# -- clips ---------------------------------------------------------------------------------------------------------


@pytest.mark.whole
def test_a_folder_of_frames_and_a_tiff_stack_are_the_same_clip(run, tmp_path):
    frames = [numbered_frame(number) for number in range(3)]
    folder = write_frames(tmp_path / "frames", frames)
    first, *rest = map(Image.fromarray, frames)
    first.save(tmp_path / "stack.tif", save_all=True, append_images=rest)

    for name, clip in {"folder": folder, "stack": tmp_path / "stack.tif"}.items():
        assert run("motion", clip, "-o", tmp_path / f"motion_{name}")[0] == 0
        assert run("motion", clip, "-o", tmp_path / f"motion_{name}")[1]["done"] == []
        assert run("flow", clip, "-o", tmp_path / f"flow_{name}")[1]["pairs"] == 2
        assert run("segment", clip, "-o", tmp_path / f"{name}.mp4")[1]["frames"] == 3
        assert run("features", clip, "-o", tmp_path / f"features_{name}")[0] == 0

    of_folder, of_stack = (load_motion(tmp_path / f"motion_{name}") for name in ("folder", "stack"))
    assert (of_folder.sources, of_stack.sources) == (("frames",) * 2, ("stack.tif",) * 2)
    for level, latents in of_folder.latents.items():
        np.testing.assert_allclose(latents, of_stack.latents[level], atol=1e-5)
    of_folder, of_stack = (load_features(tmp_path / f"features_{name}") for name in ("folder", "stack"))
    np.testing.assert_allclose(of_folder.features, of_stack.features, atol=1e-4)


def test_images_beside_videos_are_no_clip_but_numbered_frames_below_are(videos):
    for name in ("a", "b"):
        Image.fromarray(numbered_frame(0)).save(videos / f"{name}.jpg")
    write_frames(videos / "day" / "left", map(numbered_frame, range(2)))
    found = find_clips(videos, CLIPS)
    assert [source.name for source in found.items] == ["a.mp4", "b.mp4", "c.mp4", "day/left"]
    assert found.left_out.files == {".jpg": 2}


@pytest.fixture
def thermal(tmp_path):
    """16-bit frames that vary by less than one step of 8 bits."""
    return write_frames(
        tmp_path / "thermal", [29_900 + numbered_frame(number)[..., 1].astype(np.uint16) // 4 for number in range(3)]
    )


def test_16_bit_frames_give_the_same_flow_from_a_folder_as_from_a_pair(run, thermal, tmp_path):
    assert run("flow", thermal, "-o", tmp_path / "out", "--format", "npy")[0] == 0
    assert run("flow", thermal / "000.png", thermal / "001.png", "-o", tmp_path / "pair.npy")[0] == 0
    np.testing.assert_allclose(np.load(tmp_path / "out" / "000.npy"), np.load(tmp_path / "pair.npy"), atol=1e-6)


@pytest.mark.parametrize("command", COMMANDS)
def test_stretching_is_recorded(run, thermal, tmp_path, command):
    assert run(command, thermal, "-o", tmp_path / "out", "--stretch")[0] == 0
    code, _, err = run(command, thermal, "-o", tmp_path / "out")
    assert (code, "stretch" in err) == (1, True)


def test_narrow_frames_are_stretched_by_default(net, thermal, tmp_path):
    spread = {}
    for stretch in (False, True):
        extract_features(net, thermal, tmp_path / str(stretch), stretch=stretch)
        spread[stretch] = load_features(tmp_path / str(stretch), kind="mean").features.std(0).mean()
    assert spread[False] == pytest.approx(spread[True])
    assert spread[False] > 0


def test_the_header_says_when_the_first_frame_is_shown(net, tmp_path):
    with av.open(tmp_path / "late.mkv", "w") as container:
        video = container.add_stream("libx264", rate=10, width=128, height=96)
        sound = container.add_stream("pcm_s16le", rate=8000, layout="mono")
        silence = av.AudioFrame.from_ndarray(np.zeros((1, 16000), np.int16), "s16", "mono")
        silence.sample_rate, silence.pts = 8000, 0
        container.mux(sound.encode(silence))
        for number in range(3):
            frame = av.VideoFrame.from_ndarray(numbered_frame(number), "rgb24")
            frame.pts = 15 + number
            container.mux(video.encode(frame))
        container.mux(video.encode())
    (written,) = extract_features(net, tmp_path / "late.mkv", tmp_path / "out").done
    assert float(read_metadata(written.output)["start_time"]) == pytest.approx(1.5)
    assert load_features(written.output).timestamps == pytest.approx([0, 0.1, 0.2])


# -- files and tables ----------------------------------------------------------------------------------------------


def test_an_output_that_is_named_like_a_file_is_one(run, videos, tmp_path):
    clip = videos / "a.mp4"
    for _ in range(2):
        assert run("features", clip, "-o", tmp_path / "all.npz")[0] == 0
        assert run("features", clip, "-o", tmp_path / "last.npy")[0] == 0
    assert run("features", clip, "-o", tmp_path / "cls.npy", "--keep", "cls")[0] == 0
    for name in ("last", "cls"):
        np.testing.assert_allclose(np.load(tmp_path / f"{name}.npy"), np.load(tmp_path / "all.npz")[name], atol=1e-5)

    assert run("motion", clip, "-o", tmp_path / "m.npy")[0] == run("motion", clip, "-o", tmp_path / "m.npz")[0] == 0
    *_, finest = load_motion(tmp_path / "m.npz").latents.values()
    np.testing.assert_allclose(np.load(tmp_path / "m.npy"), finest, atol=1e-5)


@pytest.mark.parametrize(("source", "out", "message"), [("", "f.npy", "3 inputs"), ("a.mp4", "f.pt", ".pt")])
def test_a_file_that_cannot_be_written_is_refused_and_becomes_no_folder(run, videos, tmp_path, source, out, message):
    code, _, err = run("features", videos / source, "-o", tmp_path / out)
    assert (code, message in err) == (1, True)
    assert not (tmp_path / out).exists()


def test_a_folder_that_is_named_like_a_file_still_resumes(net, videos, tmp_path):
    extract_features(net, videos, tmp_path / "out")
    assert len(extract_features(net, videos, (tmp_path / "out").rename(tmp_path / "f.npy")).skipped) == 3


@pytest.mark.whole
@pytest.mark.parametrize("format", ["safetensors", "npz", "parquet"])
def test_motion_files_are_read_as_one_table(tiny_net, videos, tmp_path, format):
    if format == "parquet":
        pytest.importorskip("pyarrow")
    extract_motion(tiny_net, videos, tmp_path / "out", format=format)
    table = load_motion(tmp_path / "out")
    assert table.sources == tuple(f"{name}.mp4" for name in "aabbcc")
    assert table.pairs.tolist() == [[0, 1], [1, 2]] * 3

    with open_video(videos / "c.mp4") as video, torch.no_grad():
        pixels = tiny_net.image_processor.with_short_side(224)(video.get_frames([1, 2]))["pixel_values"]
        motion = tiny_net.infer_motion(*pixels.split(1))
    assert tuple(table.latents) == tuple(motion.levels)
    for latents, wanted in zip(table.latents.values(), motion.latents, strict=True):
        np.testing.assert_allclose(latents[-1], wanted[0], atol=1e-4)
    with pytest.raises(ValueError, match="contains motion, not features"):
        load_features(tmp_path / "out")


@pytest.mark.parametrize(
    ("name", "cell"),
    [
        *((f"{sign}1.png", f"'{sign}1.png") for sign in "=+-@"),
        ("a=1.png", "a=1.png"),
        ("走.png", "走.png"),
        pytest.param(
            "caf\udce9.png",  # a name in Latin-1
            r"caf\xe9.png",
            marks=pytest.mark.skipif(sys.platform != "linux", reason="names must be Unicode"),
        ),
    ],
)
def test_names_in_a_csv_stay_text(net, tmp_path, name, cell):
    Image.fromarray(numbered_frame(0)).save(tmp_path / name)
    extract_features(net, tmp_path / name, tmp_path / "out")
    table = load_features(tmp_path / "out")
    table.save(tmp_path / "table.csv")
    with (tmp_path / "table.csv").open(newline="", encoding="utf-8-sig") as file:
        _, row = csv.reader(file)
    assert row[0] == cell
    np.testing.assert_allclose([float(value) for value in row[3:]], table.features[0], rtol=1e-6)
    assert (tmp_path / "table.csv").read_bytes().startswith(BOM_UTF8) == (not cell.isascii())


@pytest.mark.parametrize(("begun", "wanted"), [(None, "float16"), ("bfloat16", "bfloat16")])
def test_the_best_precision_for_flow_on_a_gpu_is_float16_unless_the_folder_has_another(
    videos, tmp_path, monkeypatch, begun, wanted
):
    def load(name, *, dtype, **options):
        raise ValueError(f"loading in {dtype}")

    monkeypatch.setattr("midway_hub.models.running.devices.choose_device", lambda device: torch.device("cuda"))
    monkeypatch.setattr("midway_hub.cli.options.load_network", load)
    if begun:
        (tmp_path / "out").mkdir()
        (tmp_path / "out" / "flow.json").write_text(json.dumps({"request": {"dtype": begun}, "sources": {}}))
    ran = run_cli("flow", videos, "-o", tmp_path / "out", "--dtype", "best")
    assert f"loading in {wanted}" in ran.stderr


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(("option", "value"), [("--size", 100_000), ("--every", 10**30)])
def test_absurd_numbers_are_refused_by_name(run, videos, tmp_path, command, option, value):
    code, _, err = run(command, videos, "-o", tmp_path / "out", option, value)
    assert (code != 0, option[2:] in err) == (True, True)
    assert not (tmp_path / "out").exists()
