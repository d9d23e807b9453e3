"""The commands check all of their outputs before the first frame."""

import errno
from pathlib import Path

import numpy as np
import pytest
from commands import run_cli
from disc_clips import disc_frames
from PIL import Image
from tiny_networks import make_minimal_net

from midway_hub.media.video.writer import write_video

COMMANDS = {
    "segment": ["segment", "clip.mp4", "-m", "mine", "--classes", "sky"],
    "propagate": ["propagate", "clip.mp4", "-m", "mine", "--mask", "mask.png", "--size", "32"],
    "flow": ["flow", "clip.mp4", "-m", "dis"],
    "features": ["features", "clip.mp4", "-m", "mine", "--size", "32"],
    "motion": ["motion", "clip.mp4", "-m", "mine", "--size", "32"],
    "track": ["track", "clip.mp4", "-m", "mine", "--grid", "2", "--size", "32", "-o", "out.mp4"],
}


@pytest.fixture(autouse=True)
def _inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    frames, labels = disc_frames([{1: (30, 30)}, {1: (34, 30)}])
    write_video("clip.mp4", frames, fps=10)
    Image.fromarray(np.uint8(labels[0])).save("mask.png")
    net = make_minimal_net(segmentation_head={"classes": ["road", "sky"], "palette": [[1, 2, 3], [4, 5, 6]]})
    monkeypatch.setattr("midway_hub.cli.options.load_network", lambda name, **options: net)


@pytest.mark.parametrize(
    ("command", "option", "written"),
    [
        ("segment", "--cutout", "00001.png"),
        ("segment", "-o", "clip.mp4*"),
        ("propagate", "-o", "overlay.mp4"),
        ("flow", "-o", "*.flo"),
        ("features", "-o", "clip.mp4.safetensors"),
        ("motion", "-o", "clip.mp4.safetensors"),
    ],
)
def test_slash_marks_a_folder(command, option, written):
    ran = run_cli(*COMMANDS[command], option, "run.npz/")
    assert ran.exit_code == 0, ran.output
    assert [*Path("run.npz").glob(written)]


@pytest.mark.parametrize(
    ("command", "option", "path"),
    [
        ("segment", "--tracks", "locked/a.json"),
        ("segment", "--labels", "locked"),
        ("propagate", "--cutout", "locked/a.png"),
        ("propagate", "--tracks", "folder.csv"),
        ("track", "--tracks", "locked/a.csv"),
        ("track", "--tracks", "folder.csv"),
    ],
)
def test_unwritable_output_stops_at_once(monkeypatch, command, option, path):
    for folder in ("locked", "folder.csv"):
        Path(folder).mkdir()
    mkdir = Path.mkdir

    def refusing(path, *arguments, **options):  # permissions do not stop root
        if path.parent.name == "locked":
            raise PermissionError(errno.EACCES, "Permission denied")
        mkdir(path, *arguments, **options)

    monkeypatch.setattr(Path, "mkdir", refusing)
    monkeypatch.setattr("midway_hub.media.clip.VideoClip.iterate", lambda *_: pytest.fail("frames were read"))
    before = {*Path().rglob("*")}
    ran = run_cli(*COMMANDS[command], option, path)
    assert ran.exit_code == 1
    assert str(Path(path)) in ran.stderr
    assert {*Path().rglob("*")} == before
