"""Flow of videos, folders of frames and lists of pairs as numbered files, made once and gone on with."""

import json
import os
import shutil

import numpy as np
import pytest
import torch
from commands import run_cli
from network_commands import command_on
from PIL import Image
from tiny_networks import make_minimal_net
from video_clips import numbered_frame, write_clip

import midway_hub as mh
from midway_hub.inference.actions.collection import read_collection
from midway_hub.inference.flow.drawing import FlowStyle
from midway_hub.inference.flow.function import FlowOptions
from midway_hub.jobs.flow import REVISION, run_flow_job
from midway_hub.media.clip import Reading
from midway_hub.media.flow import read_flow
from midway_hub.media.sources import CLIPS, PAIRS, find_clips
from midway_hub.media.video import open_video
from midway_hub.models.heads.base import MissingHeadError


@pytest.fixture(scope="module")
def net():
    network = make_minimal_net(
        target_network="shared", flow_head={"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4}
    )
    with torch.no_grad():
        for parameter in network.flow_head.parameters():
            parameter.mul_(2)
    return network


@pytest.fixture
def run(net, monkeypatch):
    return command_on(net, monkeypatch, "flow")


@pytest.fixture
def clip(tmp_path):
    return write_clip(tmp_path / "clip.mp4", frames=6, rate=12)


def write_frames(folder, numbers, size=(67, 101)):
    folder.mkdir(parents=True)
    for number in numbers:
        Image.fromarray(numbered_frame(number)[: size[0], : size[1]]).save(folder / f"frame_{number}.png")
    return folder


def names(folder):
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())


def frames_of(clip):
    with open_video(clip) as video:
        return video.get_frames(range(len(video)))


def counting(monkeypatch):
    """Note every pair that flow is estimated of."""
    counted = []

    def count(source, target, flow):
        counted.extend([1] * len(flow))
        return flow.new_zeros(len(flow)).bool()

    monkeypatch.setattr("midway_hub.inference.flow.function.unreliable_pairs", count)
    return counted


# -- what is written -----------------------------------------------------------------------------------------------


@pytest.mark.whole
@pytest.mark.parametrize("suffix", ["flo", "npz", "npy", "pfm"])
def test_a_video_becomes_a_file_of_numbers_per_pair(tmp_path, net, run, clip, suffix):
    code, facts, _ = run(clip, "-o", tmp_path / "out", "--format", suffix)
    assert (code, facts["pairs"], facts["finished_before"], facts["failed"]) == (0, 5, 0, {})
    assert names(tmp_path / "out") == [*(f"{number:05d}.{suffix}" for number in range(5)), "flow.json"]
    frames = frames_of(clip)
    for number in range(5):
        found = read_flow(tmp_path / "out" / f"{number:05d}.{suffix}").flow
        np.testing.assert_allclose(found, mh.flow(*frames[number : number + 2], model=net).flow, atol=2e-3)


def test_every_other_frame_keeps_its_number_in_the_video(tmp_path, run, clip):
    run(clip, "-o", tmp_path / "out", "--every", 2)
    assert names(tmp_path / "out") == ["00000.flo", "00002.flo", "flow.json"]


def test_pictures_and_numbers_can_be_had_at_once_and_kittis_too(tmp_path, net, run, clip):
    run(clip, "-o", tmp_path / "both", "--format", "flo,png")
    assert len(names(tmp_path / "both")) == 5 + 5 + 2
    assert Image.open(tmp_path / "both" / "00003.png").size == (128, 96)
    run(clip, "-o", tmp_path / "kitti", "--format", "kitti")
    expected = read_flow(tmp_path / "both" / "00003.flo").flow
    np.testing.assert_allclose(read_flow(tmp_path / "kitti" / "00003.png").flow, expected, atol=1 / 100)


def test_a_folder_of_frames_is_a_clip_in_the_order_of_its_numbers(tmp_path, net, run):
    frames = write_frames(tmp_path / "frames", [1, 2, 3])
    code, _, err = run(frames, "-o", tmp_path / "out")
    assert code == 0, err
    assert names(tmp_path / "out") == ["flow.json", "frame_1.flo", "frame_2.flo"]
    pair = [frames / "frame_2.png", frames / "frame_3.png"]
    expected = mh.flow(*[np.asarray(Image.open(path)) for path in pair], model=net).flow
    np.testing.assert_allclose(read_flow(tmp_path / "out" / "frame_2.flo").flow, expected, atol=2e-3)


def test_a_folder_of_frames_becomes_a_video_too(tmp_path, run):
    code, facts, _ = run(write_frames(tmp_path / "frames", [1, 2, 3]), "-o", tmp_path / "out.mp4")
    assert (code, facts["pairs"], facts["fps"]) == (0, 2, 24.0)
    with open_video(tmp_path / "out.mp4") as video:
        assert (len(video), video.height, video.width) == (2, 68, 202)


def test_a_tree_of_videos_and_frames_is_mirrored(tmp_path, run, clip):
    tree = tmp_path / "tree"
    write_frames(tree / "day" / "left", [0, 1])
    write_frames(tree / "alone", [0])
    (tree / "notes.csv").write_text("no frames")
    shutil.copy(clip, tree / "day" / "clip.mp4")
    code, facts, _ = run(tree, "-o", tmp_path / "out")
    assert (code, facts["pairs"]) == (0, 6)
    written = [f"day/clip.mp4/{number:05d}.flo" for number in range(5)]
    assert names(tmp_path / "out") == [*written, "day/left/frame_0.flo", "flow.json"]


def test_a_list_of_pairs_is_numbered_by_its_lines(tmp_path, net, run):
    frames = write_frames(tmp_path / "my frames", [0, 1, 2])
    listing = tmp_path / "pairs.txt"
    listing.write_text(
        "# source and target\n\nmy frames/frame_0.png\tmy frames/frame_2.png\n"
        f"{os.path.relpath(frames, tmp_path)}/frame_2.png\t{frames}/frame_1.png\n"
    )
    code, facts, err = run(listing, "-o", tmp_path / "out")
    assert (code, facts["pairs"]) == (0, 2), err
    assert names(tmp_path / "out") == ["00000.flo", "00001.flo", "flow.json"]
    pair = [np.asarray(Image.open(frames / f"frame_{number}.png")) for number in (2, 1)]
    np.testing.assert_allclose(
        read_flow(tmp_path / "out" / "00001.flo").flow, mh.flow(*pair, model=net).flow, atol=2e-3
    )


def test_a_list_may_part_plain_names_by_spaces_and_name_videos(tmp_path, run, clip):
    write_frames(tmp_path / "frames", [0, 1])
    (tmp_path / "both.txt").write_text("frames/frame_0.png  frames/frame_1.png\nclip.mp4\nframes\n")
    code, facts, _ = run(tmp_path / "both.txt", "-o", tmp_path / "out")
    assert (code, facts["pairs"]) == (0, 1 + 5 + 1)
    assert {name.split("/")[0] for name in names(tmp_path / "out")} == {"both", "clip.mp4", "frames", "flow.json"}


def test_a_pair_that_fails_is_named_and_the_others_are_written(tmp_path, run):
    write_frames(tmp_path / "frames", [0, 1])
    write_frames(tmp_path / "small", [2], size=(40, 40))
    (tmp_path / "frames" / "no.png").write_text("no picture")
    lines = ["frame_0 small/frame_2", "frame_0 frames/frame_1", "frame_0 frames/no"]
    (tmp_path / "pairs.txt").write_text("".join(f"frames/{line.replace(' ', '.png ')}.png\n" for line in lines))
    code, facts, _ = run(tmp_path / "pairs.txt", "-o", tmp_path / "out")
    assert (code, facts["pairs"], len(facts["failed"])) == (1, 1, 2)
    assert any("one size" in reason for reason in facts["failed"].values())
    assert names(tmp_path / "out") == ["00001.flo", "flow.json"]


def test_a_clip_that_fails_is_named_and_the_others_are_written(tmp_path, run, clip):
    tree = write_frames(tmp_path / "tree" / "frames", [0, 1]).parent
    (tree / "bad.mp4").write_bytes(b"no video" * 50)
    write_clip(tree / "one.mp4", frames=1)
    write_frames(tree / "odd", [0, 1])
    Image.fromarray(numbered_frame(2)).save(tree / "odd" / "frame_2.png")
    code, facts, _ = run(tree, "-o", tmp_path / "out")
    assert code == 1
    assert facts["pairs"] == 2  # of the frames, and of those before the one of another size
    assert "flow needs two" in facts["failed"]["one.mp4"]
    assert "cannot be opened as a video" in facts["failed"]["bad.mp4"]
    assert "96×128" in facts["failed"]["odd"]


# -- continuing ------------------------------------------------------------------------------------------------------


def test_a_second_run_finds_everything_done_and_says_so(tmp_path, run, clip, monkeypatch):
    run(clip, "-o", tmp_path / "out", "--format", "flo,png")
    before = {path: path.stat().st_mtime_ns for path in (tmp_path / "out").iterdir() if path.name != "flow.json"}
    counted = counting(monkeypatch)
    code, facts, _ = run(clip, "-o", tmp_path / "out", "--format", "flo,png")
    assert (code, facts["pairs"], facts["finished_before"], counted) == (0, 0, 5, [])
    assert all(path.stat().st_mtime_ns == time for path, time in before.items())


def test_only_what_is_missing_or_damaged_is_made_and_equals_what_was(tmp_path, run, clip, monkeypatch):
    run(clip, "-o", tmp_path / "out")
    whole = {path.name: path.read_bytes() for path in (tmp_path / "out").glob("*.flo")}
    (tmp_path / "out" / "00001.flo").unlink()
    (tmp_path / "out" / "00004.flo").write_bytes(whole["00004.flo"][:1000])
    counted = counting(monkeypatch)
    _, facts, _ = run(clip, "-o", tmp_path / "out")
    assert (facts["pairs"], facts["finished_before"], len(counted)) == (2, 3, 2)
    for name in whole:
        (tmp_path / "other").mkdir(exist_ok=True)
        (tmp_path / "other" / name).write_bytes(whole[name])
        found, expected = (read_flow(tmp_path / folder / name).flow for folder in ("out", "other"))
        np.testing.assert_allclose(found, expected, atol=2e-3)


def test_an_interrupted_run_goes_on_where_it_was(tmp_path, net, run, clip):
    def stop(event):
        if event.done == 3:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_flow_job(net, find_clips([clip], PAIRS).items, tmp_path / "out", FlowOptions(), Reading(), progress=stop)
    journal, *files = names(tmp_path / "out")
    assert journal.startswith(".receipts/")  # while the job is unfinished
    assert files == ["00000.flo", "00001.flo", "00002.flo", "flow.json"]
    _, facts, _ = run(clip, "-o", tmp_path / "out")
    assert (facts["pairs"], facts["finished_before"]) == (2, 3)


def test_another_format_may_be_added_later(tmp_path, run, clip):
    run(clip, "-o", tmp_path / "out")
    code, facts, err = run(clip, "-o", tmp_path / "out", "--format", "flo,png")
    assert (code, facts["pairs"]) == (0, 5), err


@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--every", 2), "every was 1, now 2"),
        (("--bidirectional",), "created without --bidirectional"),
        (("--stretch",), "created without --stretch"),
        (("--size", 48), "size was 'default', now 48"),
        (("--tile", "32x32"), "tile was 'default', now [32, 32]"),
        (("--format", "png", "--arrows"), "look was"),
    ],
)
def test_a_folder_of_other_settings_is_refused_and_kept(tmp_path, run, clip, options, message):
    run(clip, "-o", tmp_path / "out", "--format", "flo,png")
    before = names(tmp_path / "out")
    code, _, err = run(clip, "-o", tmp_path / "out", *options)
    assert code == 1
    assert message in err
    assert "--overwrite" in err
    assert names(tmp_path / "out") == before


def test_a_folder_made_of_another_file_is_refused(tmp_path, run, clip):
    run(clip, "-o", tmp_path / "out")
    write_clip(clip, frames=7)
    code, _, err = run(clip, "-o", tmp_path / "out")
    assert (code, "have changed" in err) == (1, True)


def test_a_folder_that_something_else_made_is_refused_and_overwrite_leaves_no_stale_numbers(tmp_path, run, clip):
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "thesis.tex").write_text("years of work")
    code, _, err = run(clip, "-o", tmp_path / "out")
    assert (code, "contains thesis.tex but no flow.json" in err) == (1, True)
    run(clip, "-o", tmp_path / "out", "--overwrite")
    code, facts, _ = run(clip, "-o", tmp_path / "out", "--overwrite", "--every", 2)
    assert code == 1
    assert "could be mistaken for results" in facts["failed"]["clip.mp4"]
    assert (tmp_path / "out" / "thesis.tex").read_text() == "years of work"


@pytest.mark.parametrize("options", [(), ("--overwrite",)])
def test_frames_are_never_written_over(tmp_path, run, options):
    frames = write_frames(tmp_path / "frames", [0, 1])
    before = {path.name: path.read_bytes() for path in frames.iterdir()}
    code, _, err = run(frames, "-o", frames, "--format", "png", *options)
    assert (code, "would overwrite the input" in err) == (1, True)
    assert {path.name: path.read_bytes() for path in frames.iterdir()} == before


def test_flow_written_below_its_input_is_not_taken_for_frames(tmp_path, run):
    tree = write_frames(tmp_path / "tree" / "frames", [0, 1, 2]).parent
    run(tree, "-o", tree / "flow", "--format", "png")
    assert [source.name for source in find_clips([tree, tmp_path / "tree" / "frames"][:1], PAIRS).items] == [""]


def test_a_damaged_record_is_said(tmp_path, run, clip):
    run(clip, "-o", tmp_path / "out")
    (tmp_path / "out" / "flow.json").write_text("{")
    code, _, err = run(clip, "-o", tmp_path / "out")
    assert code == 1
    assert "flow.json is damaged" in err


def test_the_scale_of_pictures_goes_on_after_an_interruption(tmp_path, net, clip, monkeypatch):
    lengths = iter([0.5, 3.0, 3.0, 3.0, 0.2, *[0.2] * 9])
    monkeypatch.setattr("midway_hub.inference.flow.drawing.moving_length", lambda flow: next(lengths))
    counting(monkeypatch)  # which makes every pair reliable
    sources = find_clips([clip], PAIRS).items
    run_flow_job(net, sources, tmp_path / "out", FlowOptions(), Reading(), formats=["png"])
    assert json.loads((tmp_path / "out" / "colours.json").read_text()) == {"00000": 1.0, "00001": 2.0, "00002": 3.0}
    drawn = []
    draw = FlowStyle.picture

    def noting(self, flow, largest, frame):
        drawn.append(largest)
        return draw(self, flow, largest, frame)

    monkeypatch.setattr(FlowStyle, "picture", noting)
    (tmp_path / "out" / "00004.png").unlink()
    run_flow_job(net, sources, tmp_path / "out", FlowOptions(), Reading(), formats=["png"])
    assert drawn == [3.0]


# -- what is wrong is said -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ("a.png\n", "neither two images"),
        ("a.png b.png c.png\n", "there is no file"),
        ("a.png gone.png\n", r"line 1: there is no file .*gone.png"),
        ("a.png a.png a.png\n", "neither two images"),
        ("# nothing\n\n", "is empty"),
    ],
)
def test_a_list_that_makes_no_sense_is_refused_with_its_line(tmp_path, lines, message):
    Image.new("RGB", (32, 32)).save(tmp_path / "a.png")
    (tmp_path / "list.txt").write_text(lines)
    with pytest.raises((ValueError, FileNotFoundError), match=message):
        find_clips([tmp_path / "list.txt"], PAIRS)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("CLIP", "CLIP2", "-o", "out.mp4"), "folder: -o out"),
        (("CLIP", "-o", "out", "--format", "exr"), "must be one of flo, pfm"),
        (("CLIP", "-o", "out", "--format", "png,kitti"), "would write two files NAME.png"),
        (("CLIP", "-o", "out", "--kitti"), "--format kitti"),
        (("CLIP", "-o", "out", "--size", "big"), "'big'"),
        (("CLIP", "-o", "out", "--size", "100000"), "8192"),
        (("CLIP", "-o", "out", "--tile", "100000x64"), "at most 8192"),
        (("CLIP", "-o", "out.npy"), "-o DIR --format npy"),
        (("EMPTY", "-o", "out"), "contains no videos"),
        (("NOTES", "-o", "out"), "has the extension '.csv'"),
        (("gone.mp4", "-o", "out"), "there is no file gone.mp4"),
    ],
)
def test_what_cannot_be_done_is_said_and_nothing_is_written(tmp_path, monkeypatch, run, clip, arguments, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "empty").mkdir()
    (tmp_path / "notes.csv").write_text("")
    shutil.copy(clip, tmp_path / "clip2.mp4")
    known = {
        "CLIP": clip,
        "CLIP2": tmp_path / "clip2.mp4",
        "EMPTY": tmp_path / "empty",
        "NOTES": tmp_path / "notes.csv",
    }
    before = names(tmp_path)
    code, _, err = run(*(known.get(argument, argument) for argument in arguments))
    assert code == 1
    assert message in err
    assert names(tmp_path) == before


def test_a_network_without_the_head_says_so_before_a_folder_is_made(tmp_path, clip):
    with pytest.raises(MissingHeadError, match="this checkpoint has no flow head"):
        run_flow_job(make_minimal_net(), find_clips([clip], PAIRS).items, tmp_path / "out", FlowOptions(), Reading())
    assert not (tmp_path / "out").exists()


@pytest.mark.whole
@pytest.mark.parametrize(("model", "warns"), [("midway_pico_flow_v3", False), ("midway_pico_flow", True)])
def test_compile_warns_if_it_has_no_effect(tmp_path, clip, model, warns):
    with torch.compiler.set_stance("force_eager"):
        ran = run_cli("flow", clip, "-o", tmp_path / "out", "-m", model, "--end", 2, "--compile")
    assert (ran.exit_code, "--compile" in ran.stderr) == (0, warns)


# -- revisions of the method ---------------------------------------------------------------------------------------


@pytest.mark.whole
@pytest.mark.parametrize("earlier", [None, 0])
def test_revisions_are_not_mixed(run, tmp_path, monkeypatch, earlier):
    clips = tmp_path / "clips"
    clips.mkdir()
    write_clip(clips / "a.mp4", frames=3)
    out = tmp_path / "out"
    with monkeypatch.context() as patch:
        patch.setattr("midway_hub.jobs.flow.REVISION", earlier)
        assert run(clips, "-o", out)[0] == 0
    record = (out / "flow.json").read_bytes()
    estimated = counting(monkeypatch)

    # A finished folder stays as it is.
    assert run(clips, "-o", out)[0] == 0
    assert (out / "flow.json").read_bytes() == record

    # Neither a new clip nor a missing pair is added.
    write_clip(clips / "b.mp4", frames=3)
    with_new_clip = run(clips, "-o", out)
    assert (out / "flow.json").read_bytes() == record
    (clips / "b.mp4").unlink()
    min(out.rglob("*.flo")).unlink()
    for status, _, errors in (with_new_clip, run(clips, "-o", out)):
        assert status == 1
        assert "--overwrite" in errors
    assert not estimated

    assert run(clips, "-o", out, "--overwrite")[0] == 0
    assert len(estimated) == 2
    assert json.loads((out / "flow.json").read_text())["request"]["revision"] == REVISION


@pytest.mark.parametrize("text", ['{"road": [128, 64, 128]}', '{"road": 0.5}', '["red"]', "red"])
@pytest.mark.parametrize("first_format", ["flo", "png"])
def test_foreign_colours_stay(run, tmp_path, text, first_format):
    frames = write_frames(tmp_path / "frames", range(2), size=(32, 32))
    out = tmp_path / "out"
    assert run(frames, "-o", out, "--format", first_format)[0] == 0
    (out / "colours.json").write_text(text)
    code, _, _ = run(frames, "-o", out, "--format", "jpg")
    assert [file.read_text() for file in tmp_path.rglob("colours.json")].count(text) == 1
    if first_format == "flo":
        assert code == 1
        assert (out / "colours.json").read_text() == text


@pytest.mark.parametrize("record", ["flow.json", "classes.json"])
def test_own_outputs_are_no_inputs(run, tmp_path, record):
    videos = tmp_path / "videos"
    clips = [write_frames(videos / name, range(3), size=(32, 32)) for name in "ab"]
    (clips[0] / "classes.json").write_text('{"road": 0}')
    assert run(videos, "-o", videos / "out", "--format", "png")[0] == 0
    (videos / "out/flow.json").rename(videos / "out" / record)
    assert [source.name for source in find_clips(videos, CLIPS).items] == ["a", "b"]
    assert len(find_clips(videos).items) == 6
    assert read_collection(videos).paths == clips
