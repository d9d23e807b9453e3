"""Collages of photographs and cut-out objects."""

import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
from collage_files import write_materials
from PIL import Image

from midway_hub.models.layers.flow import warp
from midway_hub.training.data.collages import CollageExamples, CollageFlow, CollageSettings, rendering
from midway_hub.training.data.collages.fields import motion_blur
from midway_hub.training.data.collages.layout import DRIVING, SUBJECTS, draw_layout
from midway_hub.training.data.collages.materials import Materials
from midway_hub.training.data.collages.rendering import Collage, render

SMALL = {"size": (48, 80), "displacement": (2, 20), "radius": (6, 30)}


@pytest.fixture
def folders(tmp_path):
    return write_materials(tmp_path / "data")


def layouts(count, **settings):
    settings = CollageSettings(**SMALL | settings)
    return [draw_layout(settings, np.random.default_rng(seed)) for seed in range(count)]


def test_flow_leads_to_the_same_colour(folders, monkeypatch):
    monkeypatch.setattr(rendering, "COMPRESSION", 0)
    errors = {"background": [], "objects": [], "objects without flow": []}
    for seed, layout in enumerate(layouts(24)):
        collage = render(replace(layout, shutter=0, change=0), Materials(**folders), np.random.default_rng(seed))
        target, flow = (torch.from_numpy(each)[None].float() for each in (collage.target, collage.flow))
        error = np.abs(warp(target, flow, outside="border")[0].numpy() - collage.source).mean(0)
        objects = (collage.layers > 0) & ~collage.occluded
        errors["background"].append(error[(collage.layers == 0) & ~collage.occluded])
        errors["objects"].append(error[objects])
        errors["objects without flow"].append(np.abs(target[0].numpy() - collage.source).mean(0)[objects])

    medians = {name: np.median(np.concatenate(values)) for name, values in errors.items()}
    assert medians["background"] < 1
    assert medians["objects"] < 2.5
    assert medians["objects without flow"] > 10


def test_pixels_that_leave_are_occluded(folders):
    layout = layouts(1, objects=(0, 0))[0]
    pan = np.broadcast_to(np.float32([5, -2])[:, None, None], layout.background.shape)
    occluded = render(replace(layout, background=pan), Materials(**folders), np.random.default_rng(0)).occluded
    assert occluded[:2].all()
    assert occluded[:, -5:].all()
    assert not occluded[2:, :-5].any()


def test_some_subjects_are_followed():
    followed = 0
    for layout in layouts(100):
        subjects = [thing.parts[-1] for thing in layout.things if thing.is_subject]
        if layout.family is SUBJECTS and subjects:
            followed += 3 * np.hypot(*subjects[-1].displacement) < np.hypot(*layout.background.mean((1, 2)))
    assert followed >= 10


def test_driving_moves_the_near_road_most():
    speeds = [np.hypot(*layout.background) for layout in layouts(40) if layout.family is DRIVING]
    assert len(speeds) > 3
    assert np.median([speed[-1].mean() / speed[24].mean() for speed in speeds]) > 1.5


def test_small_layers_weigh_more():
    layers = np.zeros((100, 100), np.int16)
    layers[:10, :10] = 2
    weights = Collage(None, None, None, None, layers).weights()
    assert weights.mean() == pytest.approx(1)
    assert weights[0, 0] / weights[-1, -1] == pytest.approx((10_100 / 300) ** 0.6, rel=1e-4)


def test_motion_blur_is_centred():
    image = np.zeros((1, 9, 9), np.float32)
    image[0, 4, 4] = 1
    assert motion_blur(image, np.array([4.0, 0]))[0, 4].tolist() == pytest.approx([0, 0, *[0.2] * 5, 0, 0])


@pytest.mark.whole
@pytest.mark.parametrize("settings", [SMALL, {"size": (33, 130), "displacement": (300, 900), "radius": (2, 200)}])
def test_examples_depend_on_the_generator_alone(folders, settings):
    examples = CollageExamples(CollageSettings(**folders, **settings), 10)
    for seed in range(8):
        first, again = (examples.example(index, np.random.default_rng(seed)) for index in (0, 1))
        np.testing.assert_equal(first, again)
        assert {name: array.dtype.name for name, array in first.items()} == {
            **dict.fromkeys(("source", "target"), "uint8"),
            **dict.fromkeys(("flow", "weight"), "float32"),
            **dict.fromkeys(("valid", "occluded"), "bool"),
        }
        assert np.isfinite(first["flow"]).all()


def test_held_out_pairs_are_fixed(folders):
    pairs = CollageFlow(CollageSettings(**folders, **SMALL), 2)
    assert [pair.first.shape for pair in pairs] == [(48, 80, 3)] * 2
    assert np.array_equal(pairs[1].flow, pairs[1].flow)
    assert not np.array_equal(pairs[0].flow, pairs[1].flow)


def test_fingerprint_follows_the_files_not_their_place(folders, tmp_path):
    before = CollageExamples(CollageSettings(**folders), 1).fingerprint()
    moved = folders | {"photographs": shutil.copytree(folders["photographs"], tmp_path / "moved")}
    assert CollageExamples(CollageSettings(**moved), 1).fingerprint() == before
    (moved["photographs"] / "0.png").unlink()
    assert CollageExamples(CollageSettings(**moved), 1).fingerprint() != before


def test_cutout_is_the_labelled_region(folders):
    cutout = Materials(**folders).cutout(np.random.default_rng(0))
    assert cutout.shape == (61, 81, 4)
    assert (cutout[0, 0, 3], cutout[30, 40, 3]) == (0, 255)


def test_missing_folders_are_named(folders, tmp_path):
    with pytest.raises(FileNotFoundError, match=r"data\.collages\.things"):
        CollageExamples(CollageSettings(photographs=folders["photographs"]), 1)
    with pytest.raises(FileNotFoundError, match="absent"):
        Materials(tmp_path / "absent", folders["things"])
    (folders["things"] / "labels" / "1.png").unlink()
    with pytest.raises(FileNotFoundError, match=r"labels.1\.png"):
        Materials(**folders)


@pytest.mark.parametrize(("mode", "value", "named"), [("L", 255, "255"), ("RGB", (1, 2, 3), "3 channels")])
def test_unusable_labels_are_refused(folders, mode, value, named):
    for file in (folders["things"] / "labels").iterdir():
        Image.new(mode, (128, 96), value).save(file)
    with pytest.raises(ValueError, match=named):
        Materials(**folders).cutout(np.random.default_rng(0))


def test_strands_are_thin_and_have_exact_flow(folders):
    layout = next(each for each in layouts(40, strands=1, objects=(1, 1), radius=(25, 30)) if each.things[0].is_subject)
    strand = replace(layout.things[0].parts[0], centre=np.zeros(2), thickness=3, linear=np.eye(2))
    thing = replace(layout.things[0], parts=(strand,), deformation=0)
    collage = render(replace(layout, things=(thing,)), Materials(**folders), np.random.default_rng(0))
    assert layout.things[0].parts[0].thickness is not None
    assert 1 < (collage.layers == 1).sum() / (2 * strand.radius) < 4
    assert np.abs(collage.flow[:, collage.layers == 1].T - strand.displacement).max() < 1e-3


def test_haze_lowers_the_contrast_and_keeps_the_flow(folders, monkeypatch):
    monkeypatch.setattr(rendering, "FOG_UNEVENNESS", 0)
    layout = layouts(1, objects=(0, 0), haze=1)[0]
    clear, hazy = (
        render(each, Materials(**folders), np.random.default_rng(0)) for each in (replace(layout, haze=0), layout)
    )
    assert hazy.source.mean(0).std() / clear.source.mean(0).std() == pytest.approx(np.exp(-layout.haze), rel=0.1)
    assert np.array_equal(hazy.flow, clear.flow)


def test_stuff_is_not_cut_out(folders):
    with pytest.raises(ValueError, match="below 3"):
        Materials(**folders, thing_classes=3).cutout(np.random.default_rng(0))


def test_evaluation_reads_only_held_out_images(folders, tmp_path):
    held_out = write_materials(tmp_path / "others")["things"]
    files = CollageFlow(CollageSettings(**folders, held_out=held_out), 1).item_files(0)
    assert {file.parents[1] for file in files} == {held_out}
