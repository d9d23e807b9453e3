"""On a full disk, every command ends with one error that names the cause, and leaves no unfinished file."""

import shlex
import signal
from contextlib import contextmanager
from unittest.mock import patch

import numpy as np
import pytest
from commands import run_cli
from PIL import Image
from safetensors.numpy import save_file
from tiny_networks import make_minimal_net
from video_clips import write_clip

from midway_hub._utils.files.atomic import DiskFullError, whole_file

resource = pytest.importorskip("resource", reason="a limit on the size of files stands for a full disk")

FLOW_HEAD = {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4}
CLASSES = {"classes": ["road", "sky"], "palette": [[128, 64, 128], [70, 130, 180]]}
COMMANDS = [
    "index clip.mp4 --size 32 --frame-interval 0.1",
    "flow clip.mp4 -o out.mp4",
    "flow clip.mp4 -o out --format npy",
    "segment clip.mp4 -o out.webm",
    "segment mask.png -o out.jpg",
    "features clip.mp4 --size 32 -o out --format npz",
    "motion clip.mp4 --size 32 -o out.npy",
    "embed clip.mp4 --size 32 -o out.npy",
    "embed clip.mp4 --size 32 -o out.csv",
    "embed-clip clip.mp4 --size 32 -o out.parquet",
    "track clip.mp4 --size 32 --tracks out.npz",
    "propagate clip.mp4 --mask mask.png --size 32 --keyframes 1 -o out",
    "pca clip.mp4 --size 32 -o out.gif",
    "trajectories clip.mp4 --size 32",
    "perturb clip.mp4 --size 32 --at 8,8 --draws 1",
]


@contextmanager
def room_for(size):
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        with patch("sys.dont_write_bytecode", True):  # Python would leave truncated caches of what is imported
            yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)


@pytest.fixture(scope="module")
def net():
    return make_minimal_net(target_network="shared", flow_head=FLOW_HEAD, segmentation_head=CLASSES)


@pytest.mark.parametrize("command", COMMANDS)
def test_command_names_the_cause(net, command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("midway_hub.cli.options.load_network", lambda name, **options: net)
    write_clip(tmp_path / "clip.mp4", frames=6)
    Image.fromarray(np.tri(96, 128, dtype=np.uint8) * 255).save("mask.png")
    with room_for(200):
        ran = run_cli(*shlex.split(command), "-m", "in memory", "--device", "cpu")
    assert ran.exit_code == 1
    assert ran.stderr.count("error: ") == 1
    assert "File too large" in ran.stderr or "No space left" in ran.stderr
    assert not [*tmp_path.rglob("*.partial")]


def test_error_of_safetensors_is_recognised(tmp_path):
    with room_for(200), pytest.raises(DiskFullError, match="MiB free"), whole_file(tmp_path / "out") as partial:
        save_file({"array": np.zeros(100)}, partial)
    assert not [*tmp_path.iterdir()]
