"""Ordinary mistakes of new users: every message names what was wrong and says what to do next."""

import shlex

import numpy as np
import pytest
from commands import run_cli
from user_files import write_user_files

import midway_hub as mh

SMALL = "midway_pico"
FLOATS = np.full((48, 64, 3), 200.0)

# A command line or a call, what the message must name, and the next step that it must give.
MISTAKES = [
    ("segmnet a.png", "segmnet", "'segment'"),
    ("flow a.png", "one image", "two images or a video"),
    ("flow a.png small.png", "32×32", "resize"),
    ("flow clip.mp5", "clip.mp5", "check the path"),
    ("flow clip.mp4 --every 10", "--every 10", "smaller"),
    ("segment empty", "empty", ".png"),
    ("flow broken.mp4", "broken.mp4", "check that it plays"),
    ("flow clip.mp4 out.mp4", "out.mp4", "-o out.mp4"),
    ("flow clip.mp4 -o flow.npy", ".npy", "--format npy"),
    ("flow clip.mp4 -o flow.png", ".png", ".mp4"),
    ("flow a.png b.png -o a.png", "a.png", "another name"),
    ("flow a.png b.png -o results/flow.png", "results", "Create it"),
    ("flow a.png b.png -m midway-dinov2", "midway-dinov2", "'midway_dinov2'"),
    ("flow a.png b.png --device gpu", "gpu", "'cpu'"),
    ("flow a.png b.png --size 640x480", "640x480", "short side"),
    ("flow a.png b.png --iterations 0", "--iterations", "at least 1"),
    ("flow a.png b.png --output x.png", "--output", "--out)"),
    ("segment a.png b.png -o x.png", "x.png", "-o x"),
    ("segment a.png -m midway_pico_flow", "no segmentation head", "--examples"),
    ("segment a.png --save-head mine", "mine", "--examples"),
    ("segment a.png --head mine --examples frames", "--head", "remove"),
    (f"segment a.png -m {SMALL} --examples frames", "frames", "labels/NAME.png"),
    (f"segment a.png -m {SMALL} --opacity 60", "60", "0 to 1"),
    ("track clip.mp4 --points '10 20'", "10 20", "X,Y"),
    ("track clip.mp4 -o tracks.csv", "-o", "--tracks tracks.csv"),
    (f"propagate frames -m {SMALL} --mask a.png", "a.png", "indexed"),
    ("features a.png --dtype fp16", "fp16", "float16"),
    ("search index --like clip.mp4", "no index", "midway-hub index"),
    (lambda: mh.flow("a.png"), "one image", "flow(first, second)"),
    (lambda: mh.flow("a.png", "b.png", model="raft"), "'raft'", "'raft_small'"),
    (lambda: mh.flow("a.png", "b.png", size=(48, 64)), "(48, 64)", "short side"),
    (lambda: mh.flow("a.png", "b.png").save("flow.txt"), "flow.txt", ".flo"),
    (lambda: mh.flow(FLOATS, FLOATS), "200", "divide by 255"),
    (lambda: mh.segment(None, model=SMALL), "NoneType", "a path"),
    (lambda: mh.track("a.png", model=SMALL), "one image", "a video"),
    (lambda: mh.track("clip.mp4", [(500, 20)], model=SMALL), "(500, 20)", "0 to 127"),
    (lambda: mh.track("clip.mp4", "10;20;30", model=SMALL), "10;20;30", "[(10, 20)]"),
    (lambda: mh.embed("empty", model=SMALL), "empty", "pass a folder of frames"),
    (lambda: mh.motion("a.png", model=SMALL), "one image", "motion(first, second)"),
    (lambda: mh.MidwayNetwork.from_pretrained(SMALL).flow("a.png", "b.png"), "got str", "midway_hub.flow"),
]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return write_user_files(tmp_path_factory.mktemp("mistakes"))


def message_of(mistake):
    if callable(mistake):
        with pytest.raises((ValueError, TypeError, OSError)) as raised:
            mistake()
        return str(raised.value)
    ran = run_cli(*shlex.split(mistake), env={"COLUMNS": "200"})
    assert isinstance(ran.exception, SystemExit), ran.exception  # a failure, and no traceback
    return " ".join(ran.stderr.replace("│", " ").split())


@pytest.mark.parametrize(("mistake", "given", "next_step"), MISTAKES)
def test_a_mistake_is_named_with_a_next_step_and_writes_nothing(files, monkeypatch, mistake, given, next_step):
    monkeypatch.chdir(files)
    before = sorted(files.rglob("*"))
    message = message_of(mistake)
    assert given in message
    assert next_step in message
    assert sorted(files.rglob("*")) == before
