"""`segment` with the user's own classes, and on keyframes."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from commands import run_cli
from PIL import Image
from user_files import write_user_files


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(write_user_files(tmp_path))


def segment(line):
    ran = run_cli("segment", *line.split(), "-m", "midway_pico", "--json")
    assert ran.exit_code == 0, ran.stderr
    return json.loads(ran.stdout)


@pytest.mark.whole
def test_a_head_fitted_to_examples_is_saved_and_gives_the_same_labels_again():
    mask = np.asarray(Image.open("mask.png"))
    Image.fromarray(np.uint8([(120, 120, 120), (230, 30, 30)])[mask]).save("a.png")
    for folder, file in (("images", "a.png"), ("labels", "mask.png")):
        Path("examples", folder).mkdir(parents=True)
        shutil.copy(file, Path("examples", folder, "a.png"))
    Path("examples/classes.txt").write_text("wall\npatch\n")

    fitted = segment("a.png --examples examples --save-head mine --labels fitted.png")
    loaded = segment("a.png --head mine --labels loaded.png")
    assert fitted["head"] == loaded["head"] == "mine"
    assert set(loaded["classes"]) == {"wall", "patch"}
    first, second = (np.asarray(Image.open(name)) for name in ("fitted.png", "loaded.png"))
    assert np.array_equal(first, second)
    assert (first & mask).sum() / (first | mask).sum() > 0.5


def test_keyframes_are_passed_on():
    facts = segment("frames -o out.mp4 --keyframes 3 --size original")
    assert (facts["frames"], facts["keyframes"]) == (4, 3)
