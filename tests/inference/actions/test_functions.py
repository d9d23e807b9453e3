import csv
import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from commands import run_cli, run_training
from PIL import Image

import midway_hub as mh
from midway_hub.inference.actions.classifier import ClipClassifier
from midway_hub.inference.actions.embedding import sample_frames, split_windows
from midway_hub.inference.actions.ridge import RidgeFit
from midway_hub.media.inputs import cut_segment, open_clip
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


@pytest.fixture(scope="module")
def videos(falling, tmp_path_factory):
    folder = tmp_path_factory.mktemp("videos")
    for name, step in (("down", 1), ("=up", -1)):
        (folder / "train" / name).mkdir(parents=True)
        for number in range(2):
            write_video(folder / f"train/{name}/{number}.mp4", falling[number, ::step], fps=4)
    write_video(folder / "both.mp4", [*falling[2], *falling[2, ::-1]], fps=4)
    return folder


@pytest.fixture(autouse=True)
def files(videos, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(videos, tmp_path, dirs_exist_ok=True))
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", tmp_path / "cache")


@pytest.mark.matrix(keep=1)
@pytest.mark.whole
@pytest.mark.parametrize("model", ["midway_dinov2_v2", "midway_dinov2_v3", "midway_dino_s16"])
def test_timeline_in_another_scene(model, capsys):
    result = mh.classify("both.mp4", examples="train", window=1, model=model, size=84)
    assert (result.label, result.times.tolist()) == (["down", "=up"], [[0, 1], [1, 2]])
    np.testing.assert_allclose(result.probabilities.sum(1), 1, rtol=1e-5)
    assert result.classifier.summary() in capsys.readouterr().err


@pytest.mark.whole
def test_default_classifier_reads_default_embeddings():
    result = mh.classify("both.mp4", examples="train", size=56, progress=False)
    vector = mh.embed_clip("both.mp4", size=56, progress=False)
    np.testing.assert_allclose(result.classifier.probabilities(vector), result.probabilities, atol=1e-5)

    ran = run_cli("classify", "both.mp4", "--examples", "train", "--size", 56, "--json")
    assert json.loads(ran.stdout)["model"] == result.model == "midway_dinov2_v3"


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
    monkeypatch.setattr(
        "midway_hub.inference.actions.embedding.sample_frames",
        lambda clip, count: encoded.append(clip.path.name) or sample_frames(clip, count),
    )
    write_video("train/down/1.mp4", falling[2], fps=4)
    mh.classify("both.mp4", examples="train", **TOY)
    assert encoded == ["1.mp4", "both.mp4"]


@pytest.mark.whole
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


def test_row_i_belongs_to_input_i(falling, caplog):
    Path("frames/flow").mkdir(parents=True)
    for number, frame in enumerate(falling[2]):
        for name in (f"img_{number}.png", f"flow_x_{number}.png", f"flow/{number}.png", "preview.png"):
            Image.fromarray(frame).save(f"frames/{name}")
    Path("list.txt").write_text("train/down/1.mp4\nframes\ntrain/down/1.mp4\n")
    rows = mh.embed_clip("list.txt", **TOY)
    expected = mh.embed_clip(["train/down/1.mp4", falling[2]], **TOY)
    np.testing.assert_allclose(rows, expected[[0, 1, 0]], atol=1e-6)
    assert all(name in caplog.text for name in ("flow_x_0.png", "preview.png", str(Path("frames/flow"))))
    result = mh.classify("list.txt", examples="train", **TOY)
    assert [Path(row["file"]).name for row in result.rows()] == ["1.mp4", "frames", "1.mp4"]


@pytest.mark.whole
def test_examples_from_a_table_with_times(falling):
    Path("table.csv").write_text("path,label,time_start,time_end\nboth.mp4,down,0,1\nboth.mp4,up,1,2\n")
    in_memory = {"down": [falling[2]], "up": [falling[2, ::-1]]}
    for examples in ("table.csv", in_memory):
        assert mh.classify("both.mp4", examples=examples, window=1, **TOY).label == ["down", "up"]
    assert mh.classify("table.csv", examples=in_memory, **TOY).times.tolist() == [[0, 1], [1, 2]]


@pytest.mark.parametrize("seconds", [(1.5, 60), (1.5, 3), (1.5, 2)])
def test_a_part_past_the_end_keeps_its_start(seconds):
    with open_clip("both.mp4") as clip:
        assert cut_segment(clip, seconds).numbers == range(6, 8)


def test_only_a_name_makes_a_short_video_trimmed():
    Path("id_000017_000027.mp4").write_bytes(Path("both.mp4").read_bytes())
    with open_clip("id_000017_000027.mp4") as clip:
        assert cut_segment(clip, (17, 27)).numbers == range(8)
    with open_clip("both.mp4") as clip, pytest.raises(ValueError, match="17"):
        cut_segment(clip, (17, 27))


@pytest.mark.parametrize(("seconds", "numbers"), [((0.5, 1.5), range(2, 6)), ((30, 32), range(8)), ((0, 9), range(8))])
def test_trimmed_videos_are_not_cut_again(seconds, numbers):
    with open_clip("both.mp4") as clip:
        assert cut_segment(clip, seconds).numbers == numbers
        with pytest.raises(ValueError, match="30"):
            cut_segment(clip, (30, 31))


def test_copies_leave_the_accuracy_doubtful(caplog):
    for name in ("down", "=up"):
        shutil.copy(f"train/{name}/0.mp4", f"train/{name}/copy.mp4")
    classifier = mh.classify("both.mp4", examples="train", **TOY).classifier
    assert (classifier.accuracy, classifier.fit.confusion.sum()) == (classifier.fit.confusion.trace() / 4, 4)
    assert caplog.messages[-1] == classifier.summary()
    assert "%" not in classifier.summary()
    assert caplog.text.count("copy.mp4") == 2


def test_accuracy_is_a_mean_over_classes_with_three_examples():
    confusion = np.array([[9, 0, 0], [3, 0, 0], [0, 0, 2]])
    fit = RidgeFit(np.zeros((3, 1)), np.zeros(3), confusion, confusion)
    classifier = ClipClassifier(["many", "three", "two"], fit, "", 48, {})
    assert classifier.accuracy == 0.5
    assert "two" in classifier.summary().splitlines()[-1]


@pytest.mark.whole
def test_classifier_survives_training_a_head():
    net = mh.MidwayNetwork.from_pretrained("midway_pico")
    for weight in net.segmentation_head.parameters():
        weight.data += 0.01
    fitted = mh.classify("both.mp4", examples="train", **TOY | {"model": net})
    assert mh.classify("both.mp4", classifier=fitted.classifier).probabilities == pytest.approx(fitted.probabilities)


def test_too_many_examples(monkeypatch):
    monkeypatch.setattr("midway_hub.inference.actions.classifier.total_memory", lambda: 100)
    with pytest.raises(MemoryError, match="4 examples"):
        mh.classify("both.mp4", examples="train", **TOY)


@pytest.mark.whole
def test_names_without_a_font_are_numbered(caplog):
    unknown = "\U000e0fff"  # unassigned, so that no font has it
    charts = [
        mh.classify("both.mp4", examples={"auf ü": "train/=up", name: "train/down"}, **TOY).plot()
        for name in (unknown, "class 1")
    ]
    assert charts[0] == charts[1]
    assert f"class 1 = {unknown}" in caplog.text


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


@pytest.mark.whole
def test_command_writes_a_timeline():
    line = "classify both.mp4 --examples train --window 1 -m midway_pico --size 48 --json -o t.csv -o t.mp4 -o t.png"
    done = run_cli(*line.split())
    assert [row["label"] for row in json.loads(done.stdout)["rows"]] == ["down", "=up"]
    rows = csv.DictReader(Path("t.csv").read_text().splitlines())
    assert [(float(row["end"]), row["label"]) for row in rows] == [(1, "down"), (2, "'=up")]
    with mh.open_video("t.mp4") as video:
        assert (len(video), video.fps) == (8, 4)
    assert run_cli(*line.split(), "-o", "train/down/0.mp4").exit_code == 1


def test_command_keeps_its_list_of_examples():
    text = "path,label\ntrain/down/0.mp4,down\ntrain/=up/0.mp4,up\n"
    Path("classes.csv").write_text(text)
    line = "classify train/down/0.mp4 --examples classes.csv -m midway_pico --size 48 --json"
    assert run_cli(*line.split()).exit_code == 1
    assert Path("classes.csv").read_text() == text
    assert json.loads(run_cli(*line.split(), "-o", "out.csv").stdout)["rows"][0]["label"] == "down"


@pytest.mark.whole
def test_evaluation_resumes():
    shutil.copytree("train", "test")
    line = "evaluate actions --root . -m dis --baselines timm:test_vit@untrained -o results --json"
    first, again = (json.loads(run_training(*line.split()).stdout) for _ in range(2))
    assert first["results"][0]["accuracy"]["all"] == 100
    assert again == first


@pytest.mark.whole
def test_classifier_of_a_finetuned_network_needs_that_network():
    net = mh.MidwayNetwork.from_pretrained("midway_pico")
    net.encoder().norm.bias.data += 0.1
    classifier = mh.classify("both.mp4", examples="train", **TOY | {"model": net}).classifier
    for model in (None, "midway_pico"):
        with pytest.raises(ValueError, match=r"midway_pico \(finetuned\)"):
            mh.classify("both.mp4", classifier=classifier, **TOY | {"model": model})

    net.save_pretrained("tuned")
    assert mh.classify("both.mp4", classifier=classifier, **TOY | {"model": "tuned"}).label in classifier.names


@pytest.mark.whole
def test_classifier_finds_a_network_saved_again_after_training():
    mh.MidwayNetwork.from_pretrained("midway_pico").save_pretrained("net")
    net = mh.MidwayNetwork.from_pretrained("net")
    net.encoder().norm.bias.data += 0.1
    classifier = mh.classify("both.mp4", examples="train", **TOY | {"model": net}).classifier
    assert classifier.model == str(Path("net").resolve())
    with pytest.raises(ValueError, match=re.escape(classifier.model)):
        mh.classify("both.mp4", classifier=classifier, progress=False)

    net.save_pretrained("net")
    assert mh.classify("both.mp4", classifier=classifier, progress=False).label in classifier.names
