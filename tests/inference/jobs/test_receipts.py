"""What receipts notice, beyond the histories of `test_runner_histories.py`."""

import os
import shutil
import time
from pathlib import Path

import numpy as np
import pytest
from extraction import make_video
from network_commands import command_on
from PIL import Image

from midway_hub import MidwayNetwork
from midway_hub._utils.reuse import files_identity
from midway_hub.inference.jobs.receipts import RECEIPTS


@pytest.fixture(scope="module")
def net():
    return MidwayNetwork.from_pretrained("midway_pico_fast")


@pytest.fixture
def run(net, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_video(Path("videos/a.mp4"), frames=3, size=(32, 32))
    return lambda command, *more: command_on(net, monkeypatch, command)("videos", "-o", "out", "--size", 32, *more)


def zero_the_middle(file):
    time.sleep(0.02)  # for a later time, on any file system
    data = file.read_bytes()
    third = len(data) // 3
    file.write_bytes(data[: 2 * third - 50] + bytes(50) + data[2 * third :])
    return data


@pytest.mark.parametrize("format", ["kitti", "npz"])
def test_files_without_a_receipt_are_read(run, format):
    run("flow", "--format", format)
    shutil.rmtree(Path("out", RECEIPTS))
    zero_the_middle(next(Path("out").glob("00001.*")))
    _, facts, _ = run("flow", "--format", format)
    assert (facts["pairs"], facts["finished_before"]) == (1, 1)


def test_files_without_a_receipt_are_not_trusted_after_overwriting(run):
    make_video(Path("videos/b.mp4"), frames=3, size=(32, 32))
    run("flow")
    shutil.rmtree(Path("out", RECEIPTS))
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


def test_edited_output_is_not_replaced(run):
    run("flow", "--format", "png")
    file = Path("out/00001.png")
    Image.new("RGB", (32, 32)).save(file)
    edited = file.read_bytes()
    assert (run("flow", "--format", "png")[0], file.read_bytes()) == (0, edited)

    Path("out/00000.png").unlink()
    code, facts, _ = run("flow", "--format", "png")
    assert (code, file.read_bytes()) == (1, edited)
    assert file.name in str(facts["failed"])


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
