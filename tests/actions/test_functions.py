import csv
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from commands import run_cli, run_training
from PIL import Image

import midway_hub as mh
from midway_hub.actions.embedding import ClipEncoder, split_windows
from midway_hub.inference.inputs import open_clip
from midway_hub.media.video import VideoError
from midway_hub.media.video.writer import write_video

TOY = {"model": "midway_pico", "size": 48, "progress": False}


@pytest.fixture(scope="module")
def falling():
    """Three clips in which a square falls through a street scene."""
    with mh.open_video(mh.sample_clip()) as video:
        scenes = video.get_frames([40, 150, 200])[:, 40:232:2, 200:392:2]
    clips = scenes[:, None].repeat(4, 1)
    for time in range(4):
        clips[:, time, 8 + 16 * time : 40 + 16 * time, 32:64] = scenes[2, 30:62, 30:62] // np.uint8([1, 3, 3])
    return clips


@pytest.fixture(autouse=True)
def files(falling, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", tmp_path / "cache")
    for name, step in (("down", 1), ("=up", -1)):
        Path("train", name).mkdir(parents=True)
        for number in range(2):
            write_video(f"train/{name}/{number}.mp4", falling[number, ::step], fps=4)
    write_video("both.mp4", [*falling[2], *falling[2, ::-1]], fps=4)


@pytest.mark.whole
@pytest.mark.parametrize("model", ["midway_dinov2_v2", "midway_dino_s16"])
def test_timeline_in_another_scene(model, capsys):
    result = mh.classify("both.mp4", examples="train", window=1, model=model, size=84)
    assert (result.label, result.times.tolist()) == (["down", "=up"], [[0, 1], [1, 2]])
    np.testing.assert_allclose(result.probabilities.sum(1), 1, rtol=1e-5)
    assert "100%" in capsys.readouterr().err


@pytest.mark.whole
def test_motion_ignores_rate_and_resolution_but_not_direction():
    with mh.open_video(mh.sample_clip()) as video:
        frames = video.get_frames(range(187, 224))
    small = np.stack([Image.fromarray(frame).reduce(2) for frame in frames[::2]])
    motion = mh.embed_clip([frames, small, frames[::-1]], part="motion", size=84)
    assert motion[0] @ motion[1] > 0.98
    assert motion[0] @ motion[2] < 0.85


def test_rows_and_parts(falling):
    rows = mh.embed_clip("train/down", **TOY)
    assert [origin.file.name for origin in rows.origins] == ["0.mp4", "1.mp4"]
    np.testing.assert_allclose(mh.embed_clip("train/down/*.mp4", **TOY), rows)
    parts = [mh.embed_clip("train/down/1.mp4", part=part, **TOY) for part in ("appearance", "motion")]
    np.testing.assert_allclose(np.concatenate(parts) / 2**0.5, rows[1], atol=1e-6)
    assert mh.embed_clip(list(falling[0]), **TOY).shape == rows.shape[1:]
    assert [origin.time for origin in mh.embed_clip("both.mp4", window=1, **TOY).origins] == [0, 1]


def test_two_encoders_and_blank_frames(tiny_net):
    embedding = mh.embed_clip(np.zeros((2, 9, 30, 3), np.uint8), model=tiny_net, size=32)
    assert 0.7 < np.linalg.norm(embedding) < 1.001


@pytest.mark.parametrize(("count", "lengths"), [(2, [2]), (48, [24, 24]), (49, [24, 25]), (61, [24, 24, 13])])
def test_windows_cover_the_clip(count, lengths):
    assert [each.count for each in split_windows(open_clip(np.zeros((count, 8, 8, 3), np.uint8)), 1)] == lengths


def test_examples_are_encoded_once(monkeypatch, falling):
    mh.classify("both.mp4", examples="train", **TOY)
    encoded = []
    encode = ClipEncoder.__call__
    monkeypatch.setattr(
        ClipEncoder, "__call__", lambda self, clip: encoded.append(clip.path.name) or encode(self, clip)
    )
    write_video("train/down/1.mp4", falling[2], fps=4)
    mh.classify("both.mp4", examples="train", **TOY)
    assert encoded == ["1.mp4", "both.mp4"]


def test_saved_classifier(tiny_net):
    fitted = mh.classify("both.mp4", examples="train", save_classifier="saved.safetensors", **TOY)
    loaded = mh.classify("both.mp4", classifier="saved.safetensors")
    np.testing.assert_allclose(loaded.probabilities, fitted.probabilities, atol=1e-6)
    assert (loaded.label, loaded.classifier.summary()) == (fitted.label, fitted.classifier.summary())
    with pytest.raises(ValueError, match="midway_pico"):
        mh.classify("both.mp4", classifier="saved.safetensors", model=tiny_net)

    tiny_net.save_pretrained("net")
    with pytest.raises(FileExistsError, match=r"model\.safetensors"):
        fitted.classifier.save("net/model.safetensors")
    with pytest.raises(ValueError, match=r"model\.safetensors"):
        mh.classify("both.mp4", classifier="net/model.safetensors")


def test_broken_clips_are_named(caplog, falling):
    Path("train/down/empty.mp4").touch()
    Path("train/down/frames").mkdir()
    for number, frame in enumerate(falling[2]):
        Image.fromarray(frame).save(f"train/down/frames/{number}.png")
    assert mh.classify("both.mp4", examples="train", **TOY).classifier.fit.confusion.sum() == 5
    assert "empty.mp4" in caplog.text
    with pytest.raises(VideoError, match=r"empty\.mp4"):
        mh.embed_clip("train/down", **TOY)


@pytest.mark.parametrize("content", [None, "broken.mp4", "photo.png"])
def test_class_without_clips(content):
    Path("train/jump").mkdir()
    if content:
        Path("train/jump", content).touch()
    with pytest.raises(ValueError, match="jump"):
        mh.classify("both.mp4", examples="train", **TOY)


def test_invalid_inputs():
    Image.new("RGB", (32, 32)).save("still.png")
    with pytest.raises(ValueError, match=r"still\.png"):
        mh.classify("still.png", examples="train", **TOY)
    for window in (0, float("nan"), 0.1):
        with pytest.raises(ValueError, match=str(window)):
            mh.embed_clip("both.mp4", window=window, **TOY)
    shutil.rmtree("train/=up")
    with pytest.raises(ValueError, match="down"):
        mh.classify("both.mp4", examples="train", **TOY)


def test_command_writes_a_timeline():
    line = "classify both.mp4 --examples train --window 1 -m midway_pico --size 48 --json -o t.csv -o t.mp4 -o t.png"
    done = run_cli(*line.split())
    assert [row["label"] for row in json.loads(done.stdout)["rows"]] == ["down", "=up"]
    rows = csv.DictReader(Path("t.csv").read_text().splitlines())
    assert [(float(row["end"]), row["label"]) for row in rows] == [(1, "down"), (2, "'=up")]
    with mh.open_video("t.mp4") as video:
        assert (len(video), video.fps) == (8, 4)
    assert run_cli(*line.split(), "-o", "train/down/0.mp4").exit_code == 1


@pytest.mark.whole
def test_evaluation_resumes():
    shutil.copytree("train", "test")
    line = "evaluate actions --root . -m dis --baselines timm:test_vit@untrained -o results --json"
    first, again = (json.loads(run_training(*line.split()).stdout) for _ in range(2))
    assert first["results"][0]["accuracy"]["all"] == 100
    assert again == first
