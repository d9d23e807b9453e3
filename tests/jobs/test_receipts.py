"""What receipts notice, beyond the histories of `test_runner_histories.py`."""

import json
import os
import shutil
import time
from pathlib import Path

import numpy as np
import pytest
from commands import run_cli
from extraction import forget_cached_receipts, forget_receipts, make_video
from network_commands import command_on
from PIL import Image
from safetensors.numpy import load_file, save_file

from midway_hub import MidwayNetwork
from midway_hub.inference import read_metadata
from midway_hub.jobs import receipts
from midway_hub.media.identity import files_identity


@pytest.fixture(scope="module")
def net():
    return MidwayNetwork.from_pretrained("midway_pico")


@pytest.fixture
def run(net, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_video(Path("videos/a.mp4"), frames=3, size=(32, 32))
    return lambda command, *more: command_on(net, monkeypatch, command)("videos", "-o", "out", "--size", 32, *more)


def backups(folder=Path("out.replaced")):
    return {file.relative_to(folder).as_posix(): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def zero_the_middle(file):
    time.sleep(0.02)  # for a later time, on any file system
    data = file.read_bytes()
    third = len(data) // 3
    file.write_bytes(data[: 2 * third - 50] + bytes(50) + data[2 * third :])
    return data


@pytest.mark.whole
@pytest.mark.parametrize("format", ["kitti", "npz"])
def test_files_without_a_receipt_are_read(run, format):
    run("flow", "--format", format)
    forget_receipts("out")
    zero_the_middle(next(Path("out").glob("00001.*")))
    _, facts, _ = run("flow", "--format", format)
    assert (facts["pairs"], facts["finished_before"]) == (1, 1)


@pytest.mark.whole
def test_files_without_a_receipt_are_not_trusted_after_overwriting(run):
    make_video(Path("videos/b.mp4"), frames=3, size=(32, 32))
    run("flow")
    forget_receipts("out")
    run("flow", "--iterations", 2, "--overwrite", "--shard", "0/2")
    _, facts, _ = run("flow", "--iterations", 2)
    assert (facts["pairs"], facts["finished_before"]) == (2, 2)


def test_damaged_features_are_made_again(run):
    run("features")
    file = Path("out/a.mp4.safetensors")
    whole = zero_the_middle(file)
    assert (run("features")[0], file.read_bytes()) == (0, whole)


def test_flow_in_a_png_is_not_taken_for_its_colours(run):
    run("flow", "--format", "kitti")
    assert run("flow", "--format", "png")[1]["pairs"] == 2


@pytest.mark.whole
def test_edited_output_is_not_replaced(run):
    run("flow", "--format", "png")
    file = Path("out/00001.png")
    Image.new("RGB", (32, 32)).save(file)
    edited = file.read_bytes()
    assert (run("flow", "--format", "png")[0], file.read_bytes()) == (0, edited)

    Path("out/00000.png").unlink()
    code, facts, _ = run("flow", "--format", "png")
    assert (code, facts["pairs"], file.read_bytes()) == (0, 1, edited)

    code, facts, _ = run("flow", "--format", "kitti")
    assert (code, file.read_bytes()) == (1, edited)
    assert file.name in str(facts["failed"])


@pytest.mark.whole
def test_edit_between_the_samples_of_an_input_is_noticed(run):
    file = Path("videos/large.bmp")
    Image.fromarray(np.zeros((700, 700, 3), np.uint8)).save(file)
    run("features")
    os.utime(file, (1, 1))
    assert len(run("features")[1]["skipped"]) == 2

    sample = files_identity([file])
    with file.open("r+b") as opened:
        opened.seek(6000)
        opened.write(b"\xff")
    assert files_identity([file]) == sample
    code, _, err = run("features")
    assert (code, file.name in err) == (1, True)


def correct(file):
    with Image.open(file) as image:
        image.paste(3, (0, 0, 20, 20))
        image.save(file)
    return file.read_bytes()


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("forget", [forget_receipts, forget_cached_receipts])
@pytest.mark.parametrize("lost", ["maps/a/000002.png", "out/a.mp4"])
def test_only_the_missing_file_is_written(run, forget, lost):
    run("segment", "--labels", "maps")
    forget("out")
    file = Path("maps/a/000000.png")
    corrected = correct(file)
    for _ in range(2):  # the second time, the corrected map has a receipt
        Path(lost).unlink()
        assert run("segment", "--labels", "maps")[0] == 0
        assert (file.read_bytes(), Path(lost).is_file()) == (corrected, True)


def test_moved_label_maps_are_not_replaced(run):
    run("segment", "--labels", "maps")
    Path("maps").rename("moved")
    assert run("segment", "--labels", "moved")[1]["finished_before"] == 1

    file = Path("moved").rename("corrected") / "a/000000.png"
    corrected = correct(file)
    code, facts, _ = run("segment", "--labels", "corrected")
    assert (code, file.read_bytes()) == (1, corrected)
    assert file.name in str(facts["failed"])


def test_a_new_folder_replaces_label_maps(run):
    run("segment", "--labels", "maps")
    file = Path("maps/a/000000.png")
    written = file.read_bytes()
    corrected = correct(file)
    assert corrected != written
    shutil.rmtree("out")
    assert (run("segment", "--labels", "maps")[0], file.read_bytes()) == (0, written)
    assert backups() == {"1/maps/a/000000.png": corrected}


@pytest.mark.whole
def test_corrected_label_map_of_one_image_is_moved_aside(run):
    def segment(colour):
        Image.new("RGB", (32, 32), colour).save("photo.png")
        ran = run_cli("segment", "photo.png", "--labels", "labels.png", "-m", "midway_pico", "--size", 32)
        assert ran.exit_code == 0, ran.output

    segment("white")
    segment("green")
    assert not Path("labels.png.replaced").exists()
    corrected = correct(Path("labels.png"))
    segment("green")
    assert backups(Path("labels.png.replaced")) == {"1/labels.png": corrected}


@pytest.mark.whole
@pytest.mark.parametrize(("command", "copy"), [("flow", shutil.copytree), ("segment", shutil.copy)])
def test_files_at_the_place_of_a_new_input_are_refused(run, command, copy):
    make_video(Path("videos/b.mp4"), frames=3, size=(32, 32), seed=1)
    run(command)
    make_video(Path("videos/c.mp4"), frames=3, size=(32, 32), seed=2)
    copy("out/a.mp4", "out/c.mp4")
    before = backups(Path("out"))
    for _ in range(2):
        code, _, err = run(command)
        assert (code, str(Path("out/c.mp4")) in err, backups(Path("out"))) == (1, True, before)


def test_a_copied_folder_keeps_its_checksums(run):
    run("flow")
    forget_cached_receipts("out")
    whole = zero_the_middle(Path("out/00000.flo"))
    assert run("flow")[1]["pairs"] == 1
    np.testing.assert_allclose(np.fromfile("out/00000.flo", "f"), np.frombuffer(whole, "f"), atol=1e-3)


@pytest.mark.whole
@pytest.mark.parametrize("command", ["features", "flow", "segment"])
def test_a_rerun_reads_no_unchanged_file(run, command, monkeypatch):
    run(command)
    monkeypatch.setattr(receipts, "file_crc", lambda path: pytest.fail(f"read {path}"))
    assert run(command)[0] == 0


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("forget", [forget_receipts, forget_cached_receipts])
@pytest.mark.parametrize("command", ["features", "flow", "segment"])
def test_a_finished_folder_needs_no_write_access(run, command, forget, monkeypatch):
    def times():
        return {path: path.stat().st_mtime_ns for path in (Path("out"), *Path("out").rglob("*"))}

    run(command)
    forget("out")
    before = times()
    monkeypatch.setattr(os, "access", lambda path, mode, **_: not mode & os.W_OK)  # permissions do not bind root
    assert (run(command)[0], times()) == (0, before)


def test_a_broken_input_leaves_no_receipts(run):
    Path("videos/b.mp4").write_bytes(b"no video")
    assert run("features")[0] == 1
    assert [*Path("out").iterdir()] == [Path("out/a.mp4.safetensors")]


@pytest.mark.whole
@pytest.mark.parametrize("format", ["safetensors", "npz", "parquet"])
def test_outputs_carry_their_checksums(run, format, caplog):
    run("features", "--format", format)
    forget_cached_receipts("out")
    assert len(run("features", "--format", format)[1]["skipped"]) == 1
    assert not caplog.records

    forget_cached_receipts("out")
    file = Path(f"out/a.mp4.{format}")
    whole = file.read_bytes()
    edited = whole[:-5000] + bytes([whole[-5000] ^ 1]) + whole[-4999:]
    if format == "parquet":  # whose metadata are at the end
        edited = whole[:200] + bytes([whole[200] ^ 1]) + whole[201:]
    file.write_bytes(edited)
    assert (run("features", "--format", format)[0], file.read_bytes()) == (0, whole)
    assert backups() == {f"1/{file.name}": edited}
    assert "out.replaced" in caplog.text


def test_file_stays_if_it_cannot_be_moved(run):
    run("flow")
    file = Path("out/00000.flo")
    zero_the_middle(file)
    edited = file.read_bytes()
    Path("out.replaced").touch()
    code, facts, _ = run("flow")
    assert (code, file.read_bytes()) == (1, edited)
    assert file.name in str(facts["failed"])


@pytest.mark.whole
def test_only_unproven_files_are_moved_aside(run):
    run("flow", "--format", "kitti")
    run("flow", "--format", "png")
    assert not backups()
    forget_receipts("out")
    run("flow", "--format", "png")
    run("flow", "--format", "kitti")
    assert backups().keys() == {"1/00000.png", "1/00001.png"}


def test_features_of_earlier_releases_stay(run):
    run("features")
    file = Path("out/a.mp4.safetensors")
    metadata = read_metadata(file)
    del metadata["input_checksum"]
    status = Path("videos/a.mp4").stat()
    source = [{"bytes": status.st_size, "modified_ns": status.st_mtime_ns}]
    metadata["request"] = json.dumps(json.loads(metadata["request"]) | {"source": source})
    save_file(load_file(file), file, metadata)
    earlier = file.read_bytes()
    assert (run("features")[0], file.read_bytes()) == (0, earlier)

    make_video(Path("videos/a.mp4"), frames=3, size=(32, 32), seed=1)
    assert (run("features")[0], file.read_bytes()) == (1, earlier)


@pytest.mark.whole
@pytest.mark.parametrize("command", ["flow", "segment"])
def test_earlier_folder_is_upgraded_once(run, command):
    run(command)
    forget_receipts("out")
    os.utime("videos/a.mp4", (1, 1))  # as a copy has other times
    assert run(command)[1]["finished_before"] > 0

    # From now on the receipt decides.
    (record,) = Path("out").glob("*.json")
    record.write_text(json.dumps(json.loads(record.read_text()) | {"sources": {"": "other", "a.mp4": "other"}}))
    assert run(command)[1]["finished_before"] > 0


@pytest.mark.whole
@pytest.mark.parametrize("command", ["flow", "segment"])
def test_earlier_folder_refuses_a_changed_input(run, command):
    run(command)
    forget_receipts("out")
    make_video(Path("videos/a.mp4"), frames=3, size=(32, 32), seed=1)
    code, _, err = run(command)
    assert (code, "a.mp4" in err) == (1, True)


@pytest.mark.whole
@pytest.mark.parametrize("command", ["flow", "segment"])
def test_interrupted_overwriting_of_a_changed_input_resumes(run, command, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    run(command)
    before = backups(Path("out"))
    make_video(Path("videos/a.mp4"), frames=3, size=(32, 32), seed=1)
    with monkeypatch.context() as patch:
        patch.setattr("midway_hub.jobs.runner._run_tasks", interrupt)
        assert run(command, "--overwrite")[0] != 0
    code, facts, _ = run(command)
    assert (code, facts["finished_before"]) == (0, 0)
    assert not before.items() & backups(Path("out")).items()
    assert not backups()


def test_overlays_are_not_taken_for_label_maps(run):
    Image.new("RGB", (32, 32), "green").save("videos/photo.png")
    run("segment")
    shutil.copytree("out", "maps")
    code, facts, _ = run("segment", "--labels", "maps")
    assert (code, [*facts["failed"]]) == (1, ["photo.png"])


def test_earlier_overwriting_of_some_inputs_resumes(run):
    make_video(Path("videos/b.mp4"), frames=3, size=(32, 32), seed=1)
    run("segment")
    forget_receipts("out")
    file = Path("out/classes.json")
    record = json.loads(file.read_text())
    del record["sources"]["b.mp4"]
    file.write_text(json.dumps(record | {"overwritten": True}))
    code, facts, _ = run("segment")
    assert (code, facts["files"]) == (0, 2)


def test_named_file_counts_as_finished_in_its_folder(run):
    Path("out").mkdir()
    assert run("features", "-o", "out/a.mp4.safetensors")[0] == 0
    assert len(run("features")[1]["skipped"]) == 1


def test_record_of_a_later_format_is_refused(run):
    run("flow")
    record = Path("out/flow.json")
    record.write_text(json.dumps(json.loads(record.read_text()) | {"format": 99}))
    code, _, err = run("flow")
    assert (code, "99" in err) == (1, True)


@pytest.mark.whole
@pytest.mark.parametrize("archive", [[], {"requests": 1, "sources": {}}, {"requests": {}, "sources": {"": None}}])
def test_damaged_receipts_count_as_missing(run, archive):
    run("flow")
    record = Path("out/flow.json")
    record.write_text(json.dumps(json.loads(record.read_text()) | {"receipts": archive}))
    before = backups(Path("out"))
    assert run("flow")[1]["pairs"] == 2  # nothing shows any more that the input is the same
    assert (Path("out/00000.flo").read_bytes(), backups()) == (before["00000.flo"], {})


@pytest.mark.whole
def test_propagation_keeps_corrected_masks(run):
    def propagate(right):
        mask = Image.new("L", (32, 32))
        mask.paste(1, (0, 0, right, 16))
        mask.save("mask.png")
        ran = run_cli("propagate", "videos/a.mp4", "--mask", "mask.png", "-o", "out", "-m", "midway_pico", "--size", 32)
        assert ran.exit_code == 0, ran.output

    propagate(16)
    file = max(Path("out/labels").iterdir())
    corrected = correct(file)
    propagate(24)
    assert backups() == {f"1/labels/{file.name}": corrected}
