"""Tests of mixtures of flow datasets and of the check for missing files."""

import logging
from collections import Counter

import numpy as np
import pytest
from flow_trees import make_tree
from pydantic import ValidationError

from midway_hub.training.data.flow import (
    PAPER_MIX,
    FlowMixSettings,
    FlowPart,
    MixedFlow,
    WorldFlow,
    build_flow_dataset,
    build_flow_mix,
    check_flow_datasets,
)
from midway_hub.training.data.flow.registry import _SETS
from midway_hub.training.data.synthetic import TextureSettings, WorldSettings, held_out_seeds

FEW = TextureSettings(tiles=4, tile_size=32)


@pytest.fixture(scope="module")
def roots(tmp_path_factory):
    """Folders of tiny copies of the data sets of the paper's mixture."""
    folder = tmp_path_factory.mktemp("flow")
    for family in ("sintel", "things", "chairs", "tartanair"):
        make_tree(family, folder / family)
    return {family.name: family for family in folder.iterdir()}


def test_paper_mixture_has_793052_entries():
    entries = {part.name: part.repeat * _SETS[part.name].expected for part in PAPER_MIX}
    assert sum(entries.values()) == 793_052
    assert entries["sintel/subtrain/clean"] + entries["sintel/subtrain/final"] == 75_440
    assert entries["things/train/clean"] + entries["things/train/final"] == 322_416
    assert entries["chairs/train"] == 88_928
    assert entries["tartanair/train"] == 306_268


def test_paper_mixture_repeat_counts(roots):
    mix = build_flow_mix(FlowMixSettings(roots=roots))
    pairs = {dataset.name: len(dataset) for dataset, _ in mix.parts}
    assert pairs["sintel/subtrain/clean"] == 2
    assert pairs["things/train/final"] == 10
    assert pairs["tartanair/train"] == 4
    assert len(mix) == 40 * 2 * 2 + 4 * 10 * 2 + 4 * 3 + 4
    visits = Counter((dataset.name, number) for dataset, number in map(mix.locate, range(len(mix))))
    assert visits == {(part.name, i): part.repeat for part in PAPER_MIX for i in range(pairs[part.name])}


def test_entries_map_to_their_parts(roots):
    chairs = build_flow_dataset("chairs/train", roots["chairs"])
    scenes = WorldFlow(WorldSettings(size=(16, 16), textures=FEW), held_out_seeds(2))
    mix = MixedFlow([(chairs, 2), (scenes, 1)])
    assert [mix[i].name for i in range(len(mix))] == [
        *(2 * ["00001", "00003", "00004"]),
        *(f"world {seed}" for seed in held_out_seeds(2)),
    ]
    np.testing.assert_array_equal(mix[4].flow, chairs[1].flow)
    with pytest.raises(IndexError, match=r"index 8 .* 8"):
        mix[8]


def test_training_does_not_read_occlusions(roots):
    mix = build_flow_mix(FlowMixSettings(roots=roots))
    assert all(mix[i].occluded is None for i in range(0, len(mix), 20))


def test_part_with_own_root_and_options(roots):
    part = FlowPart(name="things/train/clean", root=roots["things"], options={"directions": ["into_past"]})
    ((dataset, repeat),) = build_flow_mix(FlowMixSettings(parts=[part])).parts
    assert (dataset.name, len(dataset), repeat) == ("things/train/clean", 5, 1)


def test_mixture_is_sparse_if_any_part_is(roots, tmp_path):
    make_tree("hd1k", tmp_path)
    chairs, hd1k = build_flow_dataset("chairs/train", roots["chairs"]), build_flow_dataset("hd1k/train", tmp_path)
    assert MixedFlow([(chairs, 1), (hd1k, 1)]).sparse
    assert not MixedFlow([(chairs, 1)]).sparse
    assert [MixedFlow([(chairs, 1), (hd1k, 1)])[i].sparse for i in (0, 3)] == [False, True]


def test_missing_root_error_names_the_setting():
    with pytest.raises(ValueError, match=r"chairs/train .*roots\.chairs"):
        build_flow_mix(FlowMixSettings(parts=(FlowPart(name="chairs/train"),), roots={}))


def test_settings_reject_unknown_names():
    with pytest.raises(ValidationError, match="did you mean 'chairs/train'"):
        FlowPart(name="chairs/trian")
    with pytest.raises(ValidationError, match=r"roots: chair; .*chairs"):
        FlowMixSettings(roots={"chair": "."})


@pytest.mark.parametrize("changes", [{"parts": []}, {"parts": [{"name": "chairs/train", "repeat": 0}]}])
def test_settings_reject_empty_mixtures(changes):
    with pytest.raises(ValidationError):
        FlowMixSettings(**changes)


def test_fingerprint_depends_on_repeat(roots):
    chairs = build_flow_dataset("chairs/train", roots["chairs"])
    once, twice = (MixedFlow([(chairs, repeat)]).fingerprint() for repeat in (1, 2))
    assert once != twice
    assert twice["parts"][0]["files"] == chairs.fingerprint()["files"]


def test_missing_files_are_counted_and_named(tmp_path, roots, caplog):
    make_tree("sintel", tmp_path)
    gone = [f"training/clean/alley_1/frame_000{number}.png" for number in (1, 3)]
    for name in gone:
        (tmp_path / name).unlink()
    mix = build_flow_mix(
        FlowMixSettings(
            parts=[FlowPart(name="sintel/subtrain/clean", repeat=40), FlowPart(name="chairs/train")],
            roots={"sintel": tmp_path, "chairs": roots["chairs"]},
        )
    )
    assert mix.missing() == [str(tmp_path / name) for name in gone]
    with pytest.raises(FileNotFoundError, match=r"clean: 2 pairs, 2 files are missing: .*frame_0001\.png, "):
        check_flow_datasets([mix])
    with caplog.at_level(logging.INFO, "midway_hub"):
        checks = check_flow_datasets([mix], allowed=1.0)
    assert [(check.name, check.pairs, len(check.missing)) for check in checks] == [
        ("sintel/subtrain/clean", 2, 2),
        ("chairs/train", 3, 0),
    ]
    assert "chairs/train: 3 pairs, no files missing" in caplog.text


def test_long_missing_file_list_is_truncated(tmp_path):
    make_tree("kitti2015", tmp_path)
    for number in range(6):
        (tmp_path / f"training/image_2/{number:06d}_11.png").unlink()
    with pytest.raises(FileNotFoundError, match=r"6 files are missing: .*000002_11\.png and 3 more\n"):
        check_flow_datasets([build_flow_dataset("kitti2015/train", tmp_path)], allowed=0.1)


def test_synthetic_scenes_have_no_missing_files():
    (check,) = check_flow_datasets([WorldFlow(WorldSettings(), held_out_seeds(3))])
    assert check.missing == ()
    assert check.pairs == 3
