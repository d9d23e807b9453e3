"""Flow at the tracked points of videos: the protocol, its data and the command."""

import json
import pickle
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from commands import run_training
from PIL import Image
from tiny_networks import make_tiny_net

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub._utils.files.json import DamagedFileError
from midway_hub.training.evaluation.flow import LatentFlow, ZeroMotion
from midway_hub.training.evaluation.point_flow import evaluate_point_flow, point_pairs
from midway_hub.training.evaluation.tapvid_data import open_tracks

HEIGHT, WIDTH = 32, 57  # an eighth of the protocol's size
WARP = {"encoder": "dinov2_small", "predictor": "warp", "num_motion_tokens": 4, "motion_dim": 4, "midway_heads": 1}


def video(frames, speed):
    """Two points that move to the right; the second is hidden in frame 1."""
    points = np.array([[10.0, 8.0], [20.0, 16.0]])[:, None] + np.arange(frames)[:, None] * [speed, 0]
    occluded = np.zeros((2, frames), bool)
    occluded[1, 1] = True
    return {"width": WIDTH, "height": HEIGHT, "points": points.tolist(), "occluded": occluded.tolist()}


@pytest.fixture
def root(tmp_path):
    tracks = {"fast": video(9, 2.0), "slow": video(5, 0.125)}
    (tmp_path / "tracks.json").write_text(json.dumps(tracks))
    for name, labels in tracks.items():
        folder = tmp_path / "JPEGImages" / "480p" / name
        folder.mkdir(parents=True)
        for number in range(len(labels["occluded"][0])):
            Image.new("RGB", (WIDTH, HEIGHT), (20 * number, 0, 0)).save(folder / f"{number:05d}.jpg")
    return tmp_path


def test_pairs_follow_the_protocol(root):
    pairs = list(point_pairs(open_tracks(root)[0]))
    assert [pair.name for pair in pairs] == ["fast 0-1", "fast 7-8", "fast 0-4", "fast 0-8"]
    assert pairs[0].first.shape == (256, 456, 3)
    assert pairs[0].points == pytest.approx(np.array([[79.5, 63.5]]))
    assert pairs[2].displacements == pytest.approx(np.array([[64, 0], [64, 0]]))


def test_flow_is_interpolated_at_the_points(root):
    pair = next(point_pairs(open_tracks(root)[0]))
    coordinates = np.mgrid[:256, :456][::-1].astype(np.float32)
    assert pair.sample(coordinates) == pytest.approx(pair.points)
    with pytest.raises(ValueError, match="fast 0-1"):
        pair.error(coordinates * np.nan)


def test_summary_is_the_geometric_mean_over_videos_with_a_pair(root):
    result = evaluate_point_flow(open_tracks(root), [ZeroMotion()]).estimators["zero"]
    assert result.videos["slow"] == pytest.approx([1, 4, np.nan], nan_ok=True)
    assert result.errors == pytest.approx([4, 16, 128])


def test_pickle_gives_the_same_errors(root, tmp_path_factory):
    videos = {
        each.name: {"video": np.stack(each.frames), "points": each.points, "occluded": each.occluded}
        for each in open_tracks(root)
    }
    file = tmp_path_factory.mktemp("pickle") / "tapvid_davis.pkl"
    file.write_bytes(pickle.dumps(videos))
    assert evaluate_point_flow(open_tracks(file), [ZeroMotion()]).estimators["zero"].errors == pytest.approx(
        [4, 16, 128]
    )


def test_command_writes_previews_and_resumes(root):
    arguments = ["evaluate", "flow", "--dataset", "tracks", "--root", root, "-o", root / "results"]
    first = run_training(*arguments)
    assert "4.00 / 16.00 / 128.00" in first.output
    assert "1.00 / 1.00 / 1.00" in first.output
    assert len(list((root / "results" / "pictures").iterdir())) == 2
    assert run_training(*arguments).stdout == first.stdout
    assert len((root / "results" / "per_video.jsonl").read_text().splitlines()) == 2


def test_folder_without_tracks_is_refused(tmp_path):
    with pytest.raises(FileNotFoundError, match=tmp_path.name):
        open_tracks(tmp_path)


@pytest.mark.parametrize("change", [{"points": [[1], [[2]]]}, {"width": "wide"}])
def test_damaged_tracks_are_named(root, change):
    (root / "tracks.json").write_text(json.dumps({"fast": video(9, 1.0) | change}))
    with pytest.raises(DamagedFileError, match="fast"):
        open_tracks(root)[0]


def test_video_without_frames_is_named(root):
    (root / "tracks.json").write_text(json.dumps({"absent": video(9, 1.0)}))
    with pytest.raises(FileNotFoundError, match="absent"):
        evaluate_point_flow(open_tracks(root), [ZeroMotion()])


@pytest.mark.whole
def test_latents_are_converted_to_pixels(monkeypatch):
    net = MidwayNetwork(MidwayConfig(**WARP | {"encoder": None}, gating=False)).eval()
    latents = torch.tensor([1.0, -0.5, 0, 0]).expand(1, 4, 4)
    monkeypatch.setattr(net, "infer_motion", lambda source, target: SimpleNamespace(latents=(latents,)))
    frame = np.zeros((112, 224, 3), np.uint8)  # is doubled, so a patch of 16 pixels is 8 of the frame's
    flow = LatentFlow(net)(frame, frame)
    assert flow.shape == (2, 112, 224)
    assert flow[:, 50, 100].tolist() == pytest.approx([8, -4])


def test_other_latents_are_refused():
    with pytest.raises(ValueError, match="attention"):
        LatentFlow(make_tiny_net())


def test_zero_flow_on_a_real_video(real_data):
    result = evaluate_point_flow(open_tracks(real_data("real/davis32")), [ZeroMotion()], limit=1)
    assert result.estimators["zero"].videos == {"bike-packing": pytest.approx([4.91, 16.22, 27.70], abs=0.01)}
