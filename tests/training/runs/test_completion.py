"""`complete` adds both heads to a checkpoint, and leaves its own weights as they are."""

import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from authors_checkpoint import build_authors_checkpoint, build_dino_stand_in
from huggingface_hub import ModelCard, constants
from locations import ROOT
from PIL import Image
from tiny_networks import make_minimal_net, make_tiny_net
from training_runs import command
from transformers import AutoConfig, AutoImageProcessor, AutoModel

import midway_hub as mh
from midway_hub.hub.completed import completed_folder
from midway_hub.models.storage.conversion.convert import convert_checkpoint
from midway_hub.registry import get_entry
from midway_hub.training.data import manifests
from midway_hub.training.runs import completion
from midway_hub.training.runs.chain_config import read_chain

pytestmark = pytest.mark.whole

FRAMES = np.random.default_rng(0).integers(0, 256, (3, 50, 70, 3), dtype=np.uint8)
SHORT = ("steps=2", "evaluation.every_steps=2", "data.cache.short_sides=[96]", "data.cache.partial_short_side=96")


@pytest.fixture(autouse=True)
def _coco(tmp_path, monkeypatch):
    """A local copy of COCO with one image for each manifest, and an empty cache."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr(manifests, "FOLDER", tmp_path)
    for folder in ("images", "annotations"):
        Path(f"coco/{folder}/train2017").mkdir(parents=True)
    names = ("coco_stuff", "coco_things", "coco_held_out", "coco133", "coco133_things", "coco133_held_out")
    for name, frame in zip(names, (*FRAMES, *FRAMES), strict=True):
        Path(f"{name}.tsv").write_text(f"name\tsource\tlicence\n{name}\tcoco\tCC-BY-2.0\n")
        Image.fromarray(frame).save(f"coco/images/train2017/{name}.jpg")
        Image.fromarray(156 * np.tri(50, 70, dtype=np.uint8)).save(f"coco/annotations/train2017/{name}.png")


def complete(checkpoint, overrides=SHORT):
    return command("complete", checkpoint, "--coco", "coco", "-o", "out", *overrides)


def test_authors_checkpoint(tmp_path, monkeypatch):
    file = tmp_path / get_entry("midway_vits").filename
    build_authors_checkpoint(file, embed_dim=48, motion_dim=24, dynamics_depth=2)
    code, out, err = complete(file)
    assert code == 0, err
    assert "mIoU" in out
    assert "steps=2" in err
    assert "steps=2" in (completed_folder("midway_vits_seg") / completion.TRIAL).read_text()

    # If these settings are the recipe's, the same result is no trial
    chain = read_chain("complete")
    stages = tuple(stage.model_copy(update={"overrides": SHORT}) for stage in chain.stages)
    monkeypatch.setattr(completion, "read_chain", lambda name: chain.model_copy(update={"stages": stages}))
    assert "kept" in complete(file, ["engine.progress=false"])[1]
    assert not (completed_folder("midway_vits_seg") / completion.TRIAL).exists()

    card = ModelCard.load("out/export/README.md")
    assert card.data.license == "cc-by-4.0"
    assert tmp_path.name not in card.text.replace("\\", "")
    assert all(text in card.text for text in ("Hoang", "Apache-2.0", "CC-BY-SA-2.0", "segmentation/miou |"))

    original = mh.MidwayNetwork.from_pretrained("out/converted").state_dict()
    shutil.rmtree("out")
    name = "midway_vits_seg"
    for net in (torch.hub.load(str(ROOT), name, source="local"), AutoModel.from_pretrained(name)):
        weights = net.state_dict()
        assert all(torch.equal(weights[key], value) for key, value in original.items())
    assert AutoConfig.from_pretrained(name).num_labels == 27
    assert AutoImageProcessor.from_pretrained(name).multiple == 16

    np.testing.assert_allclose(mh.flow(FRAMES, model=name).flow, mh.flow(FRAMES).flow, atol=1e-4)
    assert mh.segment(FRAMES, model=name).labels.shape == (3, 50, 70)
    assert len(mh.segment(FRAMES[0], model=name).names) == 27
    assert len(mh.segment(FRAMES[0], model=name, classes="all").names) == 133
    assert mh.track(FRAMES, [(9, 9)], model=name, size=48).tracks.shape == (3, 1, 2)
    assert mh.propagate(FRAMES, np.tri(50, 70) > 0, model=name, size=48).labels.shape == (3, 50, 70)


@pytest.mark.slow
def test_own_checkpoint():
    make_tiny_net().attach_head("affine_flow_head").save_pretrained("mine")
    code, _, err = complete("mine")
    assert code == 0, err
    net = mh.MidwayNetwork.from_pretrained("out/export")
    assert (net.flow_head.config.kind, net.has_segmentation_head) == ("affine", True)
    assert not completed_folder("midway_vits_seg").exists()

    make_tiny_net(position_resizing="bicubic").attach_head("affine_flow_head").save_pretrained("mine")
    code, _, err = complete("mine")
    assert code == 1
    assert "position_resizing" in err

    make_tiny_net().save_pretrained("mine")
    code, _, err = complete("mine")
    assert code == 1
    assert "sha256" in err


@pytest.mark.slow
def test_folder_of_the_earlier_chain_finishes_as_it_began(monkeypatch):
    make_minimal_net().save_pretrained("mine")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(completion, "read_chain", lambda name: read_chain("complete_groups"))
        assert complete("mine")[0] == 0
    for folder in ("out/export", "out/segmentation/export"):
        shutil.rmtree(folder)

    code, _, err = complete("mine")
    assert code == 0, err
    config = mh.MidwayNetwork.from_pretrained("out/export").segmentation_head.config
    assert (len(config.classes), config.fine_classes) == (27, ())
    assert not Path("data/coco133").exists()


def test_only_current_data_are_prepared():
    assert command("prepare-data", "complete", "--coco", "coco")[0] == 0
    assert {folder.name[:7] for folder in Path("data").iterdir()} == {"coco133"}


def test_data_of_an_earlier_release_serve_without_a_network(monkeypatch, closed):
    make_minimal_net().save_pretrained("mine")
    assert command("prepare-data", "complete_groups", "--coco", "coco")[0] == 0

    monkeypatch.setitem(manifests.SOURCES, "coco", (f"{closed}/{{name}}.jpg",))
    monkeypatch.setattr("midway_hub.training.commands.running.MAX_MISSING_IMAGES", 0)
    code, _, err = command("complete", "mine", "-o", "out", *SHORT)
    assert code == 0, err
    assert "27" in err
    assert mh.MidwayNetwork.from_pretrained("out/export").segmentation_head.config.fine_classes == ()


@pytest.mark.slow
def test_stand_in_has_timms_features():
    dino = build_dino_stand_in(Path("dino.pth"), parts=("teacher",))
    convert_checkpoint(Path("dino.pth"), Path("dino"))
    pixels = torch.randn(1, 3, 224, 224, dtype=torch.float64)  # rounding in float32 differs between CPUs
    with torch.no_grad():
        tokens = mh.MidwayNetwork.from_pretrained("./dino").double().encode(pixels, output_format="tokens").last
        torch.testing.assert_close(tokens, dino.double().forward_features(pixels), atol=1e-8, rtol=0)
