"""Tests of the BADJA dataset, its PCK protocol and the baseline trackers."""

import json

import numpy as np
import pytest
from commands import run_training
from PIL import Image
from tiny_networks import make_minimal_net

from midway_hub.training.data.clip import SampleError
from midway_hub.training.evaluation.badja import BadjaVideos
from midway_hub.training.evaluation.tapvid import Queries
from midway_hub.training.evaluation.trackers import FeatureMatching

HEIGHT, WIDTH, SPEED = 54, 96, 2  # a twentieth of the annotated size; pixels per frame to the right


@pytest.fixture
def root(tmp_path):
    """A pan of 7 frames, annotated in frames 1, 2 and 6; the masks' 900 pixels make the threshold 6 pixels."""
    noise = Image.fromarray(np.random.default_rng(0).integers(0, 256, (12, 24, 3), np.uint8))
    scene = np.asarray(noise.resize((WIDTH + 24, HEIGHT), Image.Resampling.BICUBIC))
    mask = np.zeros((HEIGHT, WIDTH), np.uint8)
    mask[:30, :30] = 255
    frames, masks = (tmp_path / "DAVIS" / kind / "480p" / "cow" for kind in ("JPEGImages", "Annotations"))
    for folder in (frames, masks, tmp_path / "badja" / "joint_annotations"):
        folder.mkdir(parents=True)
    for number in range(7):
        left = 20 - SPEED * number
        Image.fromarray(scene[:, left : left + WIDTH]).save(frames / f"{number:05d}.jpg", quality=95)
        Image.fromarray(mask).save(masks / f"{number:05d}.png")

    visibility = {6: [True, False, True], 1: [True, True, False], 2: [True, True, True]}
    labels = [
        {
            "image_path": f"DAVIS/JPEGImages/Full-Resolution/cow/{number:05d}.jpg",
            "joints": [[20 * y, 20 * (x + SPEED * number)] for x, y in ((30, 20), (50, 30), (9, 9))],
            "visibility": visible,
        }
        for number, visible in visibility.items()
    ]
    for name in ("cow", "impala0"):  # the frames of the second are not in DAVIS
        (tmp_path / "badja" / "joint_annotations" / f"{name}.json").write_text(json.dumps(labels))
    return tmp_path


def run(*arguments):
    return run_training("evaluate", "tapvid", "--dataset", "badja", *arguments)


@pytest.mark.parametrize("folder", [".", "badja"])
def test_queries_are_first_frame_joints(root, folder):
    (video,) = BadjaVideos(root / folder)
    assert (len(video.frames), video.annotated.tolist(), video.areas.tolist()) == (6, [0, 1, 5], [900] * 3)
    assert video.joints[0].tolist() == [[32, 20], [52, 30]]


def test_pck_counts_visible_later_joints(root):
    pytest.importorskip("cv2")
    options = ("-m", "midway_pico_fast", "--size", 64, "--out", root / "out", "--trackers", "track,dis,lk,still")
    ran = run("--root", root, *options, "--json")
    assert ran.exit_code == 0, ran.stderr
    scores = {row["tracker"]: row["pck"] for row in json.loads(ran.stdout)["results"]}
    assert scores == pytest.approx({"track": 100, "dis": 100, "lk": 100, "still": 200 / 3})
    assert "66.67" in run("--root", root, *options).stdout


def test_feature_matching_on_identical_frames():
    frame = np.random.default_rng(0).integers(0, 256, (64, 96, 3), np.uint8)
    points = np.array([[23.5, 39.5], [71.5, 23.5]])
    tracker = FeatureMatching(make_minimal_net(), name="matching")
    tracks, hidden = tracker([frame, frame], Queries(np.array([0, 1]), points, both_ways=True))
    np.testing.assert_allclose(tracks, points[:, None].repeat(2, 1), atol=8)
    assert not hidden.any()


def test_invalid_inputs_are_rejected(root):
    with pytest.raises(FileNotFoundError, match="joint_annotations"):
        BadjaVideos(root / "DAVIS")
    assert "--gap" in run("--root", root, "--gap", 1).stderr
    (root / "badja" / "joint_annotations" / "cow.json").write_text("[{}]")
    with pytest.raises(SampleError, match=r"cow\.json"):
        BadjaVideos(root)[0]
