"""The analysis commands take every kind of clip, keep 16-bit precision, and refuse absurd numbers."""

import json

import numpy as np
import pytest
import torch
from commands import run_cli
from PIL import Image
from tiny_networks import make_tiny_net

from midway_hub.inference.core.pairs import read_one_pair
from midway_hub.media.clip import Reading
from midway_hub.media.video import open_video
from midway_hub.models.processing import load_frame

FRAMES = 4


def run(line):
    return run_cli(*line.split())


def facts_of(line):
    result = run(f"{line} --json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """A network, and the same narrow 16-bit frames as a folder and as a TIFF stack."""
    folder = tmp_path_factory.mktemp("clips")
    make_tiny_net(depth=2, levels=(1,)).save_pretrained(folder / "net")
    texture = np.random.default_rng(0).integers(7000, 7100, (32, 64), dtype=np.uint16)
    frames = [Image.fromarray(texture[:, 3 * number : 3 * number + 48]) for number in range(FRAMES)]
    frames[0].save(folder / "stack.tif", save_all=True, append_images=frames[1:])
    (folder / "frames").mkdir()
    for number, frame in enumerate(frames):
        frame.save(folder / "frames" / f"{number}.png")
    return folder


@pytest.fixture(autouse=True)
def _in_folder(files, monkeypatch):
    monkeypatch.chdir(files)


@pytest.mark.parametrize("clip", ["frames", "stack.tif"])
def test_pca_writes_a_video_of_a_clip(clip):
    assert facts_of(f"pca {clip} -o pca.mp4 -m net --stretch")["frames"] == FRAMES
    with open_video("pca.mp4") as video:
        assert len(video) == FRAMES


def test_pca_of_a_clip_finds_what_it_finds_in_the_same_images():
    images, clip = (facts_of(f"pca frames -o {out} -m net") for out in ("pca.png", "pca.mp4"))
    assert images["images"] == FRAMES
    assert clip["explained"] == pytest.approx(images["explained"], abs=1e-3)


@pytest.mark.parametrize("paths", [["frames", None], ["stack.tif", None], ["frames/0.png", "frames/1.png"]])
def test_a_pair_keeps_16_bits(paths):
    assert torch.equal(load_frame(read_one_pair(*paths, None, Reading())[1].pixels), load_frame("frames/1.png"))
    assert np.ptp(load_frame(read_one_pair(*paths, None, Reading(stretch=True))[1].pixels).numpy()) == 1


@pytest.mark.parametrize("clip", ["frames", "stack.tif"])
@pytest.mark.whole
def test_perturb_and_trajectories_take_a_clip(clip):
    assert facts_of(f"perturb {clip} --pair 0,3 --at 5,5 --draws 1 -o p.png -m net --stretch")["width"] == 48
    assert len(facts_of(f"trajectories {clip} -o t.png -m net --stretch")["moments"]) == FRAMES - 1


@pytest.mark.whole
@pytest.mark.parametrize("clip", ["frames", "stack.tif"])
def test_a_clip_is_indexed_and_searched(clip, tmp_path):
    windows = "--length 0.04 --step 0.04 --frame-interval 0.04"
    assert facts_of(f"index {clip} -o {tmp_path} -m net --size 32 {windows} --stretch")["moments"] == FRAMES - 1
    assert facts_of(f"search {tmp_path} --like {clip}@0 --by appearance --count 2")["moments"][0]["video"].endswith(
        clip
    )


@pytest.mark.parametrize(
    "line",
    [
        "perturb frames --at 5,5 -o p.png --draws 1000000000",
        "perturb frames --at 5,5 -o p.png --size 100000",
        "audit net --scenes 1000000000",
        "audit net --size 100000",
        "search index --like frames --count 1000000000",
        "live frames --size 100000",
        "fit-video frames -o fit --size 100000",
        "segment-motion frames --size 100000",
    ],
)
def test_an_absurd_number_is_refused_by_name(line):
    option = line.split()[-2]
    result = run(line)
    assert result.exit_code == 2
    assert f"Invalid value for '{option}'" in result.output
