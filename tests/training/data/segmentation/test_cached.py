"""`data.cache`: training a segmentation head on precomputed features."""

import json

import numpy as np
import pytest
import yaml
from PIL import Image
from tiny_networks import make_minimal_net
from training_runs import command

import midway_hub as mh
from midway_hub import MidwayNetwork
from midway_hub.inference.masks.per_frame import segmentation_sizes
from midway_hub.training.data.segmentation import cached
from midway_hub.training.recipes.configuration import ConfigError
from midway_hub.training.runs.chain_config import read_chain
from midway_hub.training.runs.finetuning import SegmentationFinetuning, head_of, read_architecture, write_architecture
from midway_hub.training.tasks.base import starting_network

PERSON, SKY = 0, 156  # values of COCO-Stuff's label maps


def scene(edge):
    right = np.tile(np.arange(128) >= edge, (96, 1))
    return np.where(right[..., None], (30, 30, 200), (200, 30, 30)).astype(np.uint8), right


def write(images, labels, background):
    images.mkdir(parents=True)
    labels.mkdir(parents=True)
    for edge in (40, 88):
        image, right = scene(edge)
        Image.fromarray(image).save(images / f"{edge}.jpg")
        Image.fromarray(np.where(right, background, PERSON).astype(np.uint8)).save(labels / f"{edge}.png")


@pytest.mark.whole
def test_chain_encodes_each_view_once(tmp_path, monkeypatch):
    make_minimal_net().save_pretrained(tmp_path / "start")
    write(tmp_path / "coco/images/train2017", tmp_path / "coco/annotations/train2017", SKY)
    write(tmp_path / "things/images", tmp_path / "things/labels", 255)
    overrides = [
        *("steps=30", f"start.weights={tmp_path / 'start'}", "task.head.layers=[-1]", "data.batch_size=4"),
        *("data.cache.short_sides=[96,112]", "data.cache.partial_short_side=96", "task.optimization.warmup_steps=2"),
    ]
    inputs = {"coco": "data.root", "things": "data.cache.partial"}
    chain = {
        "kind": "chain",
        "inputs": {name: {"description": name} for name in inputs},
        "stages": [{"name": "head", "kind": "segmentation", "recipe": "segmentation_coco", "inputs": inputs}],
    }
    (tmp_path / "chain.yaml").write_text(yaml.safe_dump(chain))

    paths = [f"{name}={tmp_path / name}" for name in inputs]
    code, _, err = command("reproduce", tmp_path / "chain.yaml", *paths, *overrides, "--out", tmp_path / "out")
    assert code == 0, err
    assert len(list((tmp_path / "out/head/features").iterdir())) == 6

    net = MidwayNetwork.from_pretrained(tmp_path / "out/export")
    image, right = scene(70)
    names = np.array(net.segmentation_head.config.classes)[mh.segment(image, model=net).labels]
    assert (names == np.where(right, "sky", "person")).mean() > 0.85

    monkeypatch.delattr(cached, "encode_labelled")
    examples = SegmentationFinetuning.load_stored(tmp_path / "out/head").data.examples()
    examples.encode(MidwayNetwork.from_pretrained(tmp_path / "out/head/export"), tmp_path / "out/head/features")
    assert 27 in examples.example(5, np.random.default_rng(0))["labels"]  # any stuff


def test_guided_head_has_the_caches_scale(tmp_path):
    overrides = ["data.cache.short_sides=[96,160]", "start.weights=midway_pico", "task.head.layers=[-1]"]
    config = SegmentationFinetuning.load("segmentation_coco", overrides)
    which, head = head_of(config)
    net = starting_network(config.start, head, which=which, seed=0)
    assert [segmentation_sizes(net, frame, None)[1] for frame in [(32, 40), (800, 1000)]] == 2 * [(160, 200)]

    # A run that began without it gets it, and names its base as it was given
    net.config.segmentation_head.pop("scale")
    write_architecture(net, tmp_path, config.start.weights)
    assert read_architecture(tmp_path, head).segmentation_head.config.scale == head.scale
    assert json.loads((tmp_path / "architecture.json").read_text())["_name_or_path"] == "midway_pico"


@pytest.mark.parametrize("name", ["midway_dino_s16", "midway_dinov2", "midway_dinov2_v2", "midway_dinov2_v3"])
def test_bundled_heads_keep_no_scale(name):
    (stage,) = (stage for stage in read_chain(name).stages if stage.kind == "segmentation")
    assert head_of(SegmentationFinetuning.load(stage.recipe, stage.overrides))[1].scale is None


def test_cache_requires_frozen_encoder():
    with pytest.raises(ConfigError, match=r"start\.freeze=true"):
        SegmentationFinetuning.load("segmentation_coco", ["start.freeze=false"])


def test_missing_inputs_are_reported_up_front(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code, _, err = command("reproduce", "midway_dinov2", "--scale", "cpu", "things=nowhere", f"labels={tmp_path}")
    assert code == 1
    assert all(name in err for name in ("videos=", "images=", "things=nowhere"))
    assert "labels=" not in err
    assert not any(tmp_path.iterdir())
