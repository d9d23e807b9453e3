"""Every command has the options of its function, and writes the same files."""

import inspect

import numpy as np
import pytest
from commands import run_cli
from PIL import Image
from tiny_networks import make_minimal_net
from typer.main import get_group

import midway_hub as mh
from midway_hub.cli import app
from midway_hub.media.video.writer import write_video
from midway_hub.registry import FLOW_MODEL

HEIGHT, WIDTH = 48, 64
CELLS = np.random.default_rng(0).integers(0, 256, (8, 14, 3), dtype=np.uint8)
SCENE = np.asarray(Image.fromarray(CELLS).resize((84, HEIGHT), Image.Resampling.BICUBIC))
FRAMES = np.stack([SCENE[:, 2 * number :][:, :WIDTH] for number in range(7)])
HEAD = {"classes": ("road", "sky", "tree"), "palette": ((90, 90, 90), (0, 0, 255), (0, 255, 0))}
PART = {"start": 1, "end": 6, "every": 2}  # frames 1, 3 and 5

# What only a command needs: where files go and how they look, which in Python are arguments of `save`, and the process
WRITING = {"out", "json", "format", "overwrite", "labels", "tracks", "preview", "kitti", "fps"}
WRITING |= {"cutout", "sound", "images"}
DRAWING = {"arrows", "legend", "max_flow", "opacity", "side_by_side", "trail"}
RUNNING = {"compile", "compare", "fast", "from", "shard"}


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    write_video(folder / "clip.mp4", FRAMES, fps=10)
    (folder / "photos").mkdir()
    for name, frame in zip(("cat", "dog"), FRAMES, strict=False):
        Image.fromarray(frame).save(folder / "photos" / f"{name}.png")
    mask = np.zeros((HEIGHT, WIDTH), np.uint8)
    mask[8:32, 16:40] = 2
    Image.fromarray(mask).save(folder / "mask.png")
    make_minimal_net(target_network="shared", segmentation_head=HEAD).save_pretrained(folder / "net")
    return folder


@pytest.fixture
def call(inputs, tmp_path, monkeypatch):
    """Run a task as a command and as a function, with the same options; `flags` go to the command alone."""
    monkeypatch.chdir(tmp_path)

    def run(task, *names, flags, **options):
        sources = [inputs / name for name in names]
        words = [
            f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}") for name, value in options.items()
        ]
        ran = run_cli(task.replace("_", "-"), *sources, *words, *flags.split())
        assert ran.exit_code == 0, ran.stderr
        return getattr(mh, task)(*sources, progress=False, **options)

    return run


def same(first, second):
    if first.is_dir():
        names = {path.name for folder in (first, second) for path in folder.iterdir() if path.suffix != ".json"}
        return bool(names) and all(same(first / name, second / name) for name in names)
    return first.read_bytes() == second.read_bytes()


@pytest.mark.parametrize("task", ["flow", "segment", "track", "propagate", "segment_motion", "embed", "motion"])
def test_options_have_one_name(task):
    command = get_group(app).commands[task.replace("_", "-")]
    flags = {each.opts[0][2:].replace("-", "_") for each in command.params if each.opts[0].startswith("--")}
    assert flags - WRITING - DRAWING - RUNNING <= inspect.signature(getattr(mh, task)).parameters.keys()


@pytest.mark.whole
def test_flow_of_a_video(call, tmp_path):
    result = call("flow", "clip.mp4", flags="-o a.mp4 --arrows", iterations=2, **PART)
    assert [origin.frame for origin in result.origins] == [1, 3]
    assert same(result.save("b.mp4", arrows=True), tmp_path / "a.mp4")

    result = call("flow", "clip.mp4", flags="-o a", bidirectional=True, **PART)
    assert same(result.save("b"), tmp_path / "a")
    assert (tmp_path / "b" / "00003_occluded.png").exists()


def test_flow_of_a_pair(call, tmp_path):
    result = call("flow", "photos/cat.png", "photos/dog.png", flags="-o a.flo --preview a.png", bidirectional=True)
    result.save("b.png")
    result.save("b.flo")
    for ending in (".png", ".flo", "_backward.flo", "_occluded.png"):
        assert same(tmp_path / f"a{ending}", tmp_path / f"b{ending}")


def test_segment(call, inputs, tmp_path):
    model = inputs / "net"
    result = call("segment", "clip.mp4", flags="-o a.mp4 --labels a --opacity 0.3", model=model, keyframes=2, **PART)
    assert same(result.save("b.mp4", opacity=0.3), tmp_path / "a.mp4")
    assert same(result.save("b"), tmp_path / "a")

    result = call("segment", "photos", flags="-o overlays --labels c", model=model)
    assert same(result.save("d"), tmp_path / "c")
    assert same(result[1].save("dog.png"), tmp_path / "overlays" / "dog.png")


def test_track(call, tmp_path):
    options = {"model": FLOW_MODEL, "size": 48, "grid": 3, "query_frame": 3, "backward": True}
    result = call("track", "clip.mp4", flags="-o a.mp4 --tracks a.json --trail 1", **options, **PART)
    np.testing.assert_allclose(result.tracks[0] - result.tracks[1], [[4, 0]] * 6, atol=0.5)
    assert same(result.save("b.mp4", trail=1), tmp_path / "a.mp4")
    assert same(result.save("b.json"), tmp_path / "a.json")


def test_propagate(call, inputs, tmp_path):
    options = {"mask": inputs / "mask.png", "model": inputs / "net", "size": 48, "keyframes": 2}
    result = call("propagate", "clip.mp4", flags="-o a", **options, **PART)
    assert result.mask("object 2")[0].sum() == 24 * 24
    assert same(result.save("b.mp4"), tmp_path / "a" / "overlay.mp4")
    assert same(result.save("b"), tmp_path / "a" / "labels")


@pytest.mark.parametrize("method", [{"model": "midway_pico_untrained"}, {"model": "motion_segmenter_pico"}])
@pytest.mark.whole
def test_segment_motion(call, tmp_path, method):
    result = call("segment_motion", "clip.mp4", flags="-o a", flow="dis", size=32, **method, **PART)
    assert result.mask("moving").shape == (3, HEIGHT, WIDTH)
    assert same(result.save("b.mp4"), tmp_path / "a" / "overlay.mp4")
    assert same(result.save("b"), tmp_path / "a" / "masks")


def test_embed(call, inputs, tmp_path):
    result = call("embed", "photos", flags="-o a.csv", model=inputs / "net", size=32, dtype="bfloat16")
    assert same(result.save("b.csv"), tmp_path / "a.csv")
    assert (tmp_path / "a.csv").read_text().splitlines()[2].startswith("dog.png,1,")


def test_motion(call, inputs, tmp_path):
    result = call("motion", "clip.mp4", flags="-o a.npy", model=inputs / "net", size=32, **PART)
    assert result.shape == (2, 10, 24)
    assert same(result.save("b.npy"), tmp_path / "a.npy")
