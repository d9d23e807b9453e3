"""What is made of a video's frames is shown when these are, whatever is made of them."""

import numpy as np
import pytest
from commands import run_cli
from PIL import Image
from tiny_networks import make_tiny_net
from video_clips import HEIGHT, WIDTH, write_clip

from midway_hub.inference.retrieval.curation import Candidate, cut_out
from midway_hub.media.video import open_video

TICKS = [0, 1, 2, 15, 60, 75, 90]
"""When frames are shown, in thirtieths of a second."""
HEADS = {
    "flow_head": {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4},
    "segmentation_head": {"classes": ["a", "b"], "palette": [[0, 0, 0], [255, 255, 255]]},
}


@pytest.fixture(scope="module")
def clip(tmp_path_factory):
    return write_clip(tmp_path_factory.mktemp("uneven") / "screen.mp4", 7, times=TICKS, options={"bf": "0"})


COMMANDS = {
    "flow": "flow -m dis -o out.mp4",
    "compared": "flow -m dis --compare tiny -o out.mp4",
    "tracks": "track -m tiny --grid 2 --size 32 --method similarity -o out.mp4",
    "features": "pca -m tiny --size 32 -o out.mp4",
    "classes": "segment -m tiny --size 32 -o out.mp4",
    "objects": "propagate -m tiny --mask mask.png --protocol dino --size 64 -o out.mp4",
    "moving": "segment-motion -m motion_segmenter_pico --flow dis --size 64 -o .",
}


@pytest.mark.whole
@pytest.mark.matrix(keep=3)
@pytest.mark.parametrize("every", [1, 2])
@pytest.mark.parametrize("name", COMMANDS)
def test_pictures_made_of_frames_are_shown_when_these_are(clip, tmp_path, monkeypatch, name, every):
    monkeypatch.chdir(tmp_path)
    net = make_tiny_net(target_network="shared", **HEADS)
    monkeypatch.setattr("midway_hub.cli.options.load_network", lambda name, **options: net)
    mask = np.zeros((HEIGHT, WIDTH), np.uint8)
    mask[:40, :40] = 1
    Image.fromarray(mask).save("mask.png")

    ran = run_cli(*COMMANDS[name].split(), clip, "--every", every)
    assert ran.exit_code == 0, ran.output
    (written,) = tmp_path.glob("*.mp4")
    times = [tick / 30 for tick in TICKS[::every]]
    with open_video(written) as video:
        assert video.timestamps == pytest.approx(times[: len(video)], abs=0.002)
        assert len(video) >= len(times) - 1


def test_a_moment_that_is_cut_out_lasts_as_long_as_it_does(clip, tmp_path):
    moments = [Candidate(str(clip), 0.0, 1.0), Candidate(str(clip), 1.0, 3.0)]
    found = list(cut_out(moments, tmp_path / "cut"))
    for path, times in zip(found, ([0, 1 / 30, 2 / 30, 0.5, 1], [0, 1, 1.5, 2]), strict=True):
        with open_video(path) as video:
            assert [*video.timestamps, video.duration] == pytest.approx(times, abs=0.002)
