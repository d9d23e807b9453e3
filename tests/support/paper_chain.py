"""A few files in the layouts of the paper's datasets, and the overrides that make its recipes small."""

import json

import numpy as np
import pytest
from flow_trees import make_tree
from PIL import Image
from training_runs import command
from video_clips import write_clip

RUN = "steps=2 epochs=null data.workers=0 engine.accelerator=cpu engine.devices=1 engine.precision=fp32"
SMALL = {
    "pack": "-s processes=1",
    "pretrain": f"{RUN} data.visits_per_step=2 data.pairs_per_visit=1 model.embed_dim=48 model.depth=2 "
    "model.levels=[0] model.motion_dim=24 model.midway_depth=1 model.predictor_depth=1 method.head.hidden=32 "
    "method.head.prototypes=64 views.global_size=32 views.local_size=16 views.dense_size=32 "
    "data.world.textures.tiles=4",
    "segmentation": f"{RUN} data.batch_size=2 data.pipeline.scale=[64,32] data.pipeline.crop=[32,32] "
    "task.head.slide=[32,16]",
    "flow": f"{RUN} data.batch_size=2 data.crop=[32,32] task.head.layer_dims=[4,4,4,4] task.head.feature_dim=4",
}
"""Overrides by command."""

STAGES = {"pretrain": "pretrain", "segmentation": "segmentation", "flow": "flow", "both_heads": "segmentation"}
SMALL_CHAIN = [f"{stage}.{override}" for stage, kind in STAGES.items() for override in SMALL[kind].split()]
"""The same for `reproduce midway_vits`."""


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


def assert_scores_equal_evaluate(out, data, printed):
    """Check that a chain has the eight figures of `evaluate` by the paper's protocol, and that it has printed them."""
    scores = json.loads((out / "results.json").read_text())["scores"]
    assert len(scores) == 8
    for score in scores:
        export = out / score["stage"] / "export"
        task = STAGES[score["stage"]]
        protocol = "--overlap 0.9 --baselines zero" if task == "flow" else "--scale 64x32 --slide 32x16"
        dataset = ("--dataset", score["dataset"], "--root", data / score["dataset"].split("/")[0])
        code, text, errors = command("evaluate", task, *dataset, "-m", export, *protocol.split(), "--json")
        assert code == 0, errors

        result = json.loads(text)
        numbers = result["estimators"][str(export)]["numbers"]["pooled"] if task == "flow" else result["numbers"]
        assert score["value"] == pytest.approx(numbers[score["metric"]], rel=1e-5)
        assert f"{score['value']:.2f}" in printed.partition("Results of")[2]
