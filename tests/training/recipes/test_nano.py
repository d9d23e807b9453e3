"""The recipe that learns from random weights, with its cache of frames and its check of the motion latents."""

import logging
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from commands import run_cli
from doc_pages import DOCS, blocks_of, commands_of
from PIL import Image
from safetensors.torch import load_file
from task_values import frames
from training_runs import finish
from typer.testing import CliRunner

from midway_hub import MidwayNetwork, sample_clip
from midway_hub.media.video.writer import write_video
from midway_hub.training.__main__ import app
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.evaluation.probes.learning import ERROR, SPREAD, TRANSFER, find_failures, shows_learning
from midway_hub.training.report.record import read_run
from midway_hub.training.runs.pretraining import Pretraining, build_parts
from midway_hub.training.runs.validation import Validation

QUICK = ("data.visits_per_step=2", "method.shift_only_steps=1", "steps=3", "engine.checkpoint_every_steps=2")


@pytest.fixture(scope="module")
def clip(tmp_path_factory):
    path = tmp_path_factory.mktemp("video") / "clip.mp4"
    write_video(path, frames(138, 186), fps=5)
    return path


@pytest.fixture(autouse=True)
def _video(clip, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(clip, tmp_path)


def train(folder, *overrides):
    run = Pretraining(Pretraining.load("nano", ["data.path=clip.mp4", *overrides]), Path(folder))
    run.run()
    return run


@pytest.mark.whole
def test_resumes_exactly_without_its_cache(monkeypatch):
    run = train("whole", *QUICK)
    assert run.judge().outcome != "learned"
    assert read_run("whole").series[f"held_out/{TRANSFER}"][-1] == pytest.approx(1, abs=0.05)
    assert "after training" in Path("whole/report.html").read_text(encoding="utf-8")

    def crash(self, step):
        if step == 2:
            raise ZeroDivisionError
        after_update(self, step)

    after_update = type(run.trainable).after_update
    with monkeypatch.context() as patch:
        patch.setattr(type(run.trainable), "after_update", crash)
        with pytest.raises(ZeroDivisionError):
            train("resumed", *QUICK)
    shutil.rmtree("resumed/frames")
    assert train("resumed", *QUICK).resumes
    states = (MidwayNetwork.from_pretrained(f"./{name}/export").state_dict() for name in ("whole", "resumed"))
    torch.testing.assert_close(*states, rtol=0, atol=0)


@pytest.mark.slow
def test_statistics_survive_accumulation_and_two_processes(tmp_path):
    # Each process draws its own shifts, so there are none
    unshifted = ("views.dense_shift=0", "method.shift_only_steps=0", "validation.held_out=0")
    line = ("pretrain", "nano", f"data.path={tmp_path / 'clip.mp4'}", "steps=1", "data.visits_per_step=8", *unshifted)
    finish(tmp_path / "one", *line)
    finish(tmp_path / "two", *line, "engine.accumulate=2", processes=2)

    one, two = (load_file(f"{name}/checkpoints/step_1/network.safetensors") for name in ("one", "two"))
    assert one["statistics.1.covariance"].trace() > 0
    for key in (key for key in one if key.startswith("statistics.")):
        torch.testing.assert_close(two[key], one[key], rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_nano_from_dino_trains_the_last_four_blocks():
    overrides = ["data.path=clip.mp4", *QUICK, "start.head_warmup_steps=1", "method.warmup_epochs=0"]
    Pretraining(Pretraining.load("nano_from_dino", [*overrides, "validation.held_out=0"]), Path("run")).run()

    before, after = (MidwayNetwork.from_pretrained(name).student for name in ("midway_dino_s16", "./run/export"))
    changes = [
        (new.attn.proj.weight - old.attn.proj.weight).abs().max().item()
        for old, new in zip(before.blocks, after.blocks, strict=True)
    ]
    assert max(changes[:8]) == 0
    assert min(changes[8:]) > 1e-5


@pytest.mark.slow
def test_nano_long_exports_two_levels():
    Pretraining(Pretraining.load("nano_long", ["data.path=clip.mp4", *QUICK]), Path("run")).run()

    motion = MidwayNetwork.from_pretrained("./run/export").infer_motion(*torch.randn(2, 1, 3, 96, 96))
    assert motion.levels == (2, 1)
    assert all(latents.isfinite().all() for latents in motion.latents)
    assert "after training" in Path("run/report.html").read_text(encoding="utf-8")


@pytest.mark.whole
def test_shift_only_steps_count_as_warmup(tmp_path, monkeypatch):
    monkeypatch.setattr(Validation, "_pairs", ("footage", []))
    config = Pretraining.load("nano", ["data.path=clip.mp4"])
    validation = Validation(config, build_parts(config).method, tmp_path, None)
    metrics = {ERROR: 0.986, SPREAD: 0.978, TRANSFER: 0.344}  # of a healthy run on fixed cameras, at step 500
    assert [[*validation.review(step, metrics).warnings] for step in (500, 1000)] == [[], ["copying"]]


def test_only_other_weights_replace_the_architecture():
    Path("mine.yaml").write_text("base: continue_small\nmodel: {image_size: 96}")
    assert Pretraining.load("mine.yaml", ["data.path=.", "start.layer_decay=0.5"]).model == {"image_size": 96}
    assert Pretraining.load("mine.yaml", ["data.path=.", "start.weights=midway_vits"]).model == {}


def test_too_little_footage_is_refused():
    with pytest.raises(ConfigError, match=r"clip\.mp4.*150"):
        train("run")


def test_the_command_warns_of_other_files_once(monkeypatch):
    monkeypatch.setattr(logging.getLogger("midway_hub"), "handlers", [])
    Path("notes.tsv").write_text("")
    result = CliRunner().invoke(app, ["pretrain", "nano", "data.path=.", "--run-dir", "run"])
    assert result.stderr.count(".tsv") == 1


def test_motionless_footage_is_refused():
    write_video("still.mp4", np.full((20, 64, 64, 3), 90, np.uint8), fps=5)
    with pytest.raises(ConfigError, match=r"still\.mp4"):
        train("run", *QUICK, "data.path=still.mp4")


@pytest.mark.parametrize(("transfer", "failures"), [(0.94, ["blurring"]), (0.3, [])])
def test_beating_copying_is_not_enough(transfer, failures):
    assert [*find_failures({ERROR: 0.86, SPREAD: 0.9, TRANSFER: transfer}, {}, warmed_up=True)] == failures


@pytest.mark.parametrize(
    ("before", "after", "transfer", "expected"),
    [(1.05, 0.79, 0.3, True), (1.05, 0.86, 0.94, False), (1.2, 0.99, 0.3, False), (0.7, 0.699, 0.1, False)],
    ids=["learns", "blurs", "copies", "was trained already"],
)
def test_what_counts_as_learned(before, after, transfer, expected):
    assert shows_learning({ERROR: after, SPREAD: 0.9, TRANSFER: transfer}, {ERROR: before}) == expected


@pytest.mark.slow
def test_motion_is_learned_from_random_weights():
    train("run", f"data.path={sample_clip()}", "frame_cache.fps=null", "steps=800")
    assert read_run("run").series[f"held_out/{TRANSFER}"][-1] < 0.5


@pytest.mark.whole
def test_manual_reaches_all_four_outputs():
    build_parts(Pretraining.load("nano/midway", ["data.path=."])).method.export().save_pretrained("runs/a/export")
    write_video("clip.mp4", frames(138, 140), fps=5)
    image = Image.fromarray(frames(138, 139)[0])
    image.save("street.jpg")
    labels = np.resize(np.arange(12, dtype=np.uint8), (image.height, image.width))  # 11 is CamVid's void
    for split in ("train", "val"):
        for folder, picture in (("images", image), ("labels", Image.fromarray(labels))):
            Path("data/camvid", split, folder).mkdir(parents=True)
            picture.save(Path("data/camvid", split, folder, "a.png"))

    (block,) = (block for block in blocks_of(DOCS / "training.md") if block.heading == "All four outputs")
    short = ["steps=2", "data.batch_size=2", "data.world.textures={tiles: 4, tile_size: 64}", "evaluation.limit=1"]
    for _, *words in commands_of(block.code):
        ran = run_cli(*words, *(short if words[0] == "train" else []))
        assert ran.exit_code == 0, ran.output

    pretrained, full = (MidwayNetwork.from_pretrained(f"./runs/{name}/export") for name in ("a", "full"))
    a, b = torch.randn(2, 1, 3, 64, 96)
    torch.testing.assert_close(full.encode(a).last, pretrained.encode(a).last)
    assert full.infer_motion(a, b).latents[-1].shape == (1, 16, 50)
    assert full.flow(a, b).flow.shape == (1, 2, 64, 96)
    assert full.segment(a).classes[-3:] == ("car", "pedestrian", "bicyclist")
    assert sum(parameter.numel() for head in full.heads.values() for parameter in head.parameters()) < 200_000
