"""What is made of a video's frames is shown when these are, whatever is made of them."""

import numpy as np
import pytest
from PIL import Image
from task_calls import (
    compare_video,
    write_moving,
    write_propagated,
    write_video_flow,
    write_video_labels,
    write_video_tracks,
)
from tiny_networks import make_tiny_net
from video_clips import HEIGHT, WIDTH, write_clip

from midway_hub.inference.feature_pictures import write_video_features
from midway_hub.inference.retrieval.curation import Judged, cut_out
from midway_hub.media.video import open_video
from midway_hub.models.flow_peers import make_peer
from midway_hub.tracking.propagation import network_features
from midway_hub.tracking.propagation_protocols import DINO, adjusted
from midway_hub.tracking.segmenter_masks import load_segmenter

TICKS = [0, 1, 2, 15, 60, 75, 90]
"""When frames are shown, in thirtieths of a second."""
HEADS = {"segmentation_head": {"classes": ["a", "b"], "palette": [[0, 0, 0], [255, 255, 255]]}}


@pytest.fixture(scope="module")
def clip(tmp_path_factory):
    return write_clip(tmp_path_factory.mktemp("uneven") / "screen.mp4", 7, times=TICKS, options={"bf": "0"})


def flow(clip, out, **options):
    write_video_flow(make_peer("dis"), clip, out, **options)


def compared(clip, out, **options):
    compare_video({"one": (make_peer("dis"), {}), "other": (make_peer("dis"), {})}, clip, out, **options)


def tracks(clip, out, **options):
    write_video_tracks(make_tiny_net(), clip, out, grid=2, size=32, method="similarity", **options)


def features(clip, out, **options):
    write_video_features(make_tiny_net(), clip, out, size=32, **options)


def classes(clip, out, **options):
    write_video_labels(make_tiny_net(target_network="shared", **HEADS), clip, out, size=32, **options)


def objects(clip, out, **options):
    mask = np.zeros((HEIGHT, WIDTH), np.uint8)
    mask[:40, :40] = 1
    Image.fromarray(mask).save(out.with_suffix(".png"))
    encode = network_features(make_tiny_net(), "teacher")
    write_propagated(
        encode, clip, out.with_suffix(".png"), out, protocol=adjusted(DINO, {"size": "short:64"}), **options
    )


def moving(clip, out, **options):
    net = load_segmenter("motion_segmenter_pico")
    write_moving(net, clip, out.with_suffix(""), estimator=make_peer("dis"), short_side=64, **options)
    (out.with_suffix("") / "overlay.mp4").rename(out)


@pytest.mark.matrix(keep=3)
@pytest.mark.parametrize("every", [1, 2])
@pytest.mark.parametrize("write", [flow, compared, tracks, features, classes, objects, moving])
def test_pictures_made_of_frames_are_shown_when_these_are(clip, tmp_path, write, every):
    write(clip, tmp_path / "out.mp4", every=every)
    times = [tick / 30 for tick in TICKS[::every]]
    with open_video(tmp_path / "out.mp4") as video:
        assert video.timestamps == pytest.approx(times[: len(video)], abs=0.002)
        assert len(video) >= len(times) - 1


def test_a_moment_that_is_cut_out_lasts_as_long_as_it_does(clip, tmp_path):
    moments = [Judged(str(clip), 0.0, 1.0), Judged(str(clip), 1.0, 3.0)]
    found = list(cut_out(moments, tmp_path / "cut"))
    for path, times in zip(found, ([0, 1 / 30, 2 / 30, 0.5, 1], [0, 1, 1.5, 2]), strict=True):
        with open_video(path) as video:
            assert [*video.timestamps, video.duration] == pytest.approx(times, abs=0.002)
