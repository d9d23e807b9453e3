"""The commands of docs/paper.md run in order on a few files in the real layouts, made small by overrides."""

import json
import math
from pathlib import Path

import numpy as np
import pytest
import torch
from doc_pages import DOCS, blocks_of, commands_of
from flow_trees import make_tree
from PIL import Image
from safetensors.torch import load_file
from training_runs import command, without_plots
from video_clips import write_clip

from midway_hub import MidwayNetwork
from midway_hub.training.runs.chain import read_chain, reproduce

RUN = "steps=2 epochs=null data.workers=0 engine.accelerator=cpu engine.devices=1 engine.precision=fp32"
SMALL = {
    "pack": "-s processes=1",
    "pretrain": f"{RUN} data.visits_per_step=2 data.pairs_per_visit=1 model.embed_dim=48 model.depth=2 "
    "model.levels=[0] model.motion_dim=24 model.midway_depth=1 model.predictor_depth=1 method.head.hidden=32 "
    "method.head.prototypes=64 views.global_size=32 views.local_size=16 views.dense_size=32 "
    "data.world.textures.tiles=4",
    "segmentation": f"{RUN} data.batch_size=2 data.pipeline.scale=[64,32] data.pipeline.crop=[32,32]",
    "evaluate segmentation": "--scale 64x32 --slide 32x16",
    "flow": f"{RUN} data.batch_size=2 data.crop=[32,32] task.head.layer_dims=[4,4,4,4] task.head.feature_dim=4",
}


def write_datasets(root):
    videos = root / "bdd100k/videos/train"
    videos.mkdir(parents=True)
    for name in ("0000f77c-6257be58", "0000f77c-62c2a288"):
        write_clip(videos / f"{name}.mov", 40)

    generator = np.random.default_rng(0)
    for split in ("train", "val"):
        images = root / "bdd100k/images/10k" / split
        labels = root / "bdd100k/labels/sem_seg/masks" / split
        for folder in (images, labels):
            folder.mkdir(parents=True)
        for name in ("0004a4c0-d4dff0ad", "00054602-3bf57337"):
            Image.fromarray(generator.integers(0, 256, (36, 64, 3), np.uint8)).save(images / f"{name}.jpg")
            Image.fromarray(generator.integers(0, 19, (36, 64), np.uint8)).save(labels / f"{name}.png")

    for family in ("sintel", "things", "chairs", "tartanair"):
        make_tree(family, root / family)


@pytest.mark.whole
def test_walkthrough(tmp_path, monkeypatch, hub, process):
    monkeypatch.chdir(tmp_path)
    write_datasets(Path("data"))
    blocks = blocks_of(DOCS / "paper.md")
    for words in [words for block in blocks if block.language == "bash" for words in commands_of(block.code)]:
        if words[3] == "reproduce":  # tested below
            continue
        assert words[:3] == ["python", "-m", "midway_hub.training"]
        name = " ".join(words[3:5]) if words[3] == "evaluate" else words[3]
        with without_plots():
            code, _, err = command(*words[3:], *SMALL.get(name, "").split())
        assert code == 0, f"{words}\n{err}"

    # Each step read the output of the one before
    pretrained, segmentation = (load_file(f"runs/{run}/export/model.safetensors") for run in ("midway", "segmentation"))
    assert segmentation["student.pos_embed"].equal(pretrained["teacher.pos_embed"])
    assert json.loads(Path("results/bdd100k/results.json").read_text())["protocol"]["dataset"] == "bdd100k/val"
    estimators = json.loads(Path("results/sintel/results.json").read_text())["estimators"]
    assert len(estimators) == 2
    assert all(math.isfinite(result["numbers"]["pooled"]["epe"]) for result in estimators.values())

    (publishing,) = [block.code for block in blocks if block.language == "python"]
    process.call("run_code", publishing, str(tmp_path))
    files = hub.repos["you/midway_vits_flow"].files()
    assert b'from_pretrained("you/midway_vits_flow")' in files["README.md"]
    assert files["model.safetensors"] == Path("runs/flow/export/model.safetensors").read_bytes()


def test_reproduce_names_the_cost_and_every_missing_dataset(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data/bdd100k/videos/train").mkdir(parents=True)
    code, out, err = command("reproduce", "midway_vits_bdd100k")
    assert code == 1
    assert "66 hours" in " ".join(out.split())
    assert all(f"{name}=data" in err for name in ("bdd100k", "sintel", "things", "chairs", "tartanair"))
    assert "videos=" not in err
    assert not Path("runs").exists()


def test_smoke_scale_refuses_datasets(tmp_path):
    with pytest.raises(ValueError, match="sintel=here"):
        reproduce(read_chain("midway_vits"), tmp_path, scale="smoke", overrides=["sintel=here"])


def assert_has_the_papers_heads(folder):
    net = MidwayNetwork.from_pretrained(folder / "export")
    assert (net.flow_head.config.kind, net.segmentation_head.config.name) == ("dpt", "linear")
    assert net.flow(*torch.randn(2, 1, 3, 32, 32)).flow.shape == (1, 2, 32, 32)

    # Flow is that of its own stage, and the paper's segmentation reads the pretrained encoder
    pretrain, segmentation, flow, final = (
        load_file(folder / stage / "export/model.safetensors") for stage in ("pretrain", "segmentation", "flow", ".")
    )
    assert segmentation["student.pos_embed"].equal(pretrain["teacher.pos_embed"])
    assert all(final[key].equal(value) for key, value in flow.items())
    return net


@pytest.mark.slow
def test_reproduce_at_smoke_scale(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with without_plots():
        code, _, err = command("reproduce", "midway_vits", "--scale", "smoke")
    assert code == 0, err
    assert_has_the_papers_heads(Path("runs/midway_vits"))


@pytest.mark.slow
def test_reproduce_reads_the_datasets(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_datasets(Path("data"))
    chain = read_chain("midway_vits")
    stages = tuple(stage.model_copy(update={"overrides": tuple(SMALL[stage.kind].split())}) for stage in chain.stages)
    with without_plots():
        reproduce(chain.model_copy(update={"stages": stages}), Path("out"))
    assert "road" in assert_has_the_papers_heads(Path("out")).segmentation_head.config.classes
