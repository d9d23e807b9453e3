"""`save` spares the lists, masks and examples that a result was computed from, and files beside its output."""

from pathlib import Path

import pytest
from labelled_scenes import write_labelled
from tiny_networks import make_net_with_heads
from user_files import write_user_files

import midway_hub as mh

CALLS = {
    "clips.csv": lambda **common: mh.embed("clips.csv", **common),
    "examples.csv": lambda **common: mh.embed_clip("examples.csv", **common),
    "./examples.csv": lambda **common: mh.classify("clip.mp4", examples="examples.csv", **common),
    "./clips.csv": lambda **common: mh.classify("clips.csv", examples="examples.csv", **common),
    "frames/0.png": lambda **common: mh.classify("clip.mp4", examples="examples.csv", **common),
    "images.txt": lambda **common: mh.segment("images.txt", keyframes=1, **common)[0],
    "scenes/labels/0.png": lambda **common: mh.segment("a.png", examples="scenes", **common),
    "mask.png": lambda **common: mh.propagate("frames", "mask.png", protocol="dino", keyframes=1, **common),
    "./images.txt": lambda **common: mh.segment_motion("images.txt", progress=False),
    "./mask.png": lambda **common: mh.propagate("frames", prompts=[mh.Prompt(mask="mask.png")], **common),
    "././clips.csv": lambda **common: mh.embed("clips.csv", **common)[:2].copy().astype("float16"),
    "points.csv": lambda **common: mh.track("frames", "points.csv", method="similarity", **common),
}


@pytest.fixture
def common(tmp_path, monkeypatch):
    monkeypatch.chdir(write_user_files(tmp_path))
    monkeypatch.setattr("midway_hub.segmentation.fitting.STEPS", 2)
    write_labelled(tmp_path, {"scenes": 1})
    Path("clips.csv").write_text("path,label\nclip.mp4,walk\n")
    Path("examples.csv").write_text("path,label\nclip.mp4,walk\nframes,pan\n")
    Path("images.txt").write_text("a.png\nb.png\n")
    Path("points.csv").write_text("x,y\n8,8\n")
    return {"model": make_net_with_heads(), "size": 32, "progress": False}


@pytest.mark.whole
@pytest.mark.parametrize("name", CALLS)
def test_save_refuses_an_input(name, common):
    before = Path(name).read_bytes()
    result = CALLS[name](**common)
    with pytest.raises(ValueError, match=f"input .*{Path(name).name}"):
        result.save(name)
    assert Path(name).read_bytes() == before
    for _ in range(2):
        result.save(Path("other").with_suffix(Path(name).suffix))


def test_side_file_of_flow_is_moved_aside(common):
    Path("out_occluded.png").write_text("the user's")
    mh.flow("a.png", "b.png", bidirectional=True, **common).save("out.flo")
    assert Path("out_occluded.png.replaced/1/out_occluded.png").read_text() == "the user's"
