"""Tests of flow evaluation: the output folder, resuming, tables, previews, the probe and the command."""

import json
import math
import re
from importlib.metadata import version

import numpy as np
import pytest
from commands import run_training
from evaluation_sets import InMemory, flow_sample, shifted_pairs
from flow_trees import make_tree
from PIL import Image
from tiny_networks import make_minimal_net

from midway_hub.models.running.flow_baselines import DIS
from midway_hub.training.data.flow import build_flow_dataset
from midway_hub.training.evaluation.flow import (
    NetworkFlow,
    ZeroMotion,
    evaluate_flow,
    flow_probe,
    flow_strip,
    flow_tables,
)
from midway_hub.training.evaluation.loop import RecordMismatchError

FLOW_HEAD = {"layer_dims": (8, 8, 8, 8), "feature_dim": 8, "last_dim": 4, "tile": (32, 48)}
SHIFT = (3, -2)
SPEED = math.hypot(*SHIFT)


class Constant:
    """Estimates the same flow everywhere, counts how often, and can break down at a pair."""

    def __init__(self, flow=SHIFT, *, name="constant", breaks_at=None, **settings):
        self.flow, self.name, self.settings = flow, name, {"kind": "constant", "flow": list(flow), **settings}
        self.calls, self.breaks_at = 0, breaks_at

    def __call__(self, first, second):
        if self.calls == self.breaks_at:
            raise KeyboardInterrupt
        self.calls += 1
        return np.broadcast_to(np.float32(self.flow)[:, None, None], (2, *first.shape[:2])).copy()


def pairs(count=4):
    return InMemory(shifted_pairs(count, shift=SHIFT))


def stored(folder):
    return json.loads((folder / "results.json").read_text())


def test_every_estimator_sees_every_pair():
    result = evaluate_flow(pairs(), [ZeroMotion(), Constant()])
    assert result.estimators["zero"].numbers.pooled["epe"] == pytest.approx(SPEED)
    assert result.estimators["constant"].numbers.pooled["epe"] == 0
    assert result.estimators["zero"].numbers.pairs == {"even": 2, "odd": 2}
    assert result.resolutions == {"48x64": 4}


@pytest.mark.whole
def test_results_contain_metrics_and_settings(tmp_path):
    net = make_minimal_net(flow_head=FLOW_HEAD)
    evaluate_flow(pairs(2), [NetworkFlow(net, tile=(32, 32), overlap=0.7), ZeroMotion()], out=tmp_path)
    written = stored(tmp_path)
    settings = written["estimators"]["network"]["settings"]
    assert (settings["tile"], settings["overlap"], settings["short_side"]) == ([32, 32], 0.7, None)
    assert (settings["dtype"], settings["device"]) == ("float32", "cpu")
    assert len(settings["sha256"]) == 64
    assert written["protocol"]["data"] == {"name": "in/memory", "pairs": 2, "files": "0123"}
    assert written["versions"]["torch"] == version("torch")
    assert written["estimators"]["zero"]["numbers"]["pooled"]["epe"] == pytest.approx(SPEED)
    assert written["resolutions"] == {"48x64": 2}


def test_nan_is_stored_as_null(tmp_path):
    result = evaluate_flow(pairs(2), [ZeroMotion()], out=tmp_path)
    assert stored(tmp_path)["estimators"]["zero"]["numbers"]["pooled"]["occluded/epe"] is None
    assert flow_tables(result)[1].rows[0] == ["zero", f"{SPEED:.2f}", "-", "-", "-", "-"]


def test_no_valid_pixels_give_dashes():
    nothing = flow_sample(np.ones((8, 8, 2)), valid=np.zeros((8, 8), bool))
    row = flow_tables(evaluate_flow(InMemory([nothing]), [ZeroMotion()]))[0].rows[0]
    assert row[:8] == ["zero", *"-------"]


def test_table_rows_per_estimator_and_sequence():
    result = evaluate_flow(pairs(3), [ZeroMotion(), Constant((0, 0), name="other")])
    assert [row[0] for row in flow_tables(result)[0].rows] == ["zero", "other"]
    assert flow_tables(result)[2].rows == [["even", "2", *[f"{SPEED:.2f}"] * 2], ["odd", "1", *[f"{SPEED:.2f}"] * 2]]
    assert [len(row) == len(table.header) for table in flow_tables(result) for row in table.rows] == [True] * 6


def test_table_shows_resolution_and_tiling():
    result = evaluate_flow(pairs(1), [Constant(tile=[320, 384], overlap=0.9), Constant(name="small", short_side=32)])
    assert [row[-1] for row in flow_tables(result)[0].rows] == [
        "original size, 320x384 tiles, overlap 0.9",
        "short side 32",
    ]


def test_resume_after_interruption(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        evaluate_flow(pairs(), [Constant((1, 1), breaks_at=2)], out=tmp_path, pictures=0)
    assert not (tmp_path / "results.json").exists()
    again, data = Constant((1, 1)), pairs()
    result = evaluate_flow(data, [again], out=tmp_path, pictures=0)
    assert again.calls == 2
    assert data.reads == [0, 0, 1, 1]
    whole = evaluate_flow(pairs(), [Constant((1, 1))])
    assert result.estimators["constant"].numbers.pooled == pytest.approx(
        whole.estimators["constant"].numbers.pooled, nan_ok=True
    )


def test_truncated_line_is_evaluated_again(tmp_path):
    evaluate_flow(pairs(), [Constant()], out=tmp_path, pictures=0)
    lines = tmp_path / "per_pair.jsonl"
    lines.write_text(lines.read_text()[:-40])
    again = Constant()
    evaluate_flow(pairs(), [again], out=tmp_path, pictures=0)
    assert again.calls == 1
    assert [json.loads(line)["index"] for line in lines.read_text().splitlines()] == [0, 1, 2, 3]


@pytest.mark.whole
def test_estimator_can_be_added_later(tmp_path):
    evaluate_flow(pairs(), [Constant()], out=tmp_path)
    first, other = Constant(), Constant((0, 0), name="other")
    result = evaluate_flow(pairs(), [first, other], out=tmp_path)
    assert (first.calls, other.calls) == (0, 4)
    assert list(result.estimators) == ["constant", "other"]


def test_resume_with_other_settings_raises(tmp_path):
    evaluate_flow(pairs(), [Constant(tile=[320, 384], overlap=0.7)], out=tmp_path)
    with pytest.raises(RecordMismatchError, match=r"constant\.overlap was 0\.7, now 0\.9"):
        evaluate_flow(pairs(), [Constant(tile=[320, 384], overlap=0.9)], out=tmp_path)


def test_resume_with_other_dataset_raises(tmp_path):
    evaluate_flow(pairs(4), [Constant()], out=tmp_path)
    with pytest.raises(RecordMismatchError, match=r"protocol\.data\.pairs was 4, now 3"):
        evaluate_flow(pairs(3), [Constant()], out=tmp_path)


def test_limit_is_spread_and_can_be_raised(tmp_path):
    data = pairs(4)
    result = evaluate_flow(data, [Constant()], out=tmp_path, limit=2, pictures=0)
    assert data.reads == [1, 0, 1, 0]
    assert (result.pairs, result.of) == (2, 4)
    assert "2 of 4 pairs" in flow_tables(result)[0].title
    more = Constant()
    assert evaluate_flow(pairs(4), [more], out=tmp_path, pictures=0).pairs == 4
    assert more.calls == 2


def test_previews_are_saved_per_estimator(tmp_path):
    evaluate_flow(pairs(4), [ZeroMotion(), Constant()], out=tmp_path, pictures=2)
    names = sorted(path.name for path in (tmp_path / "pictures").iterdir())
    assert names == ["000000_constant.png", "000000_zero.png", "000002_constant.png", "000002_zero.png"]


def test_later_previews_do_not_duplicate_results(tmp_path):
    evaluate_flow(pairs(4), [Constant()], out=tmp_path, pictures=0)
    result = evaluate_flow(pairs(4), [Constant()], out=tmp_path, pictures=1)
    assert len(list((tmp_path / "pictures").iterdir())) == 1
    assert sum(result.estimators["constant"].numbers.pairs.values()) == 4
    assert len((tmp_path / "per_pair.jsonl").read_text().splitlines()) == 4


def test_strip_shows_truth_estimate_and_error():
    sample = shifted_pairs(1, shift=SHIFT)[0]
    perfect, wrong = (Constant(flow)(sample.first, sample.second) for flow in (SHIFT, (30, 30)))
    strips = [np.asarray(flow_strip(sample, flow, estimator="x", width=64)) for flow in (perfect, wrong)]
    panels = [[strip[26:, 72 * n : 72 * n + 64] for n in range(5)] for strip in strips]
    assert strips[0].shape == (48 + 26, 5 * 64 + 4 * 8, 3)
    np.testing.assert_array_equal(panels[0][0], sample.first)
    np.testing.assert_array_equal(panels[0][2], panels[0][3])  # truth and a perfect estimate have the same colours
    assert (panels[1][2] != panels[1][3]).any()
    assert panels[0][4].mean() < 10 < 200 < panels[1][4].mean()  # no error is dark, a large one bright


def test_strip_with_supersampled_truth():
    sample = flow_sample(np.ones((32, 48, 2)), scale=2)
    assert flow_strip(sample, np.zeros((2, 16, 24), np.float32), estimator="x", width=48).height == 32 + 26


def test_missing_files_are_reported_first():
    estimator = Constant()
    with pytest.raises(FileNotFoundError, match=r"in/memory is missing 7 files:\n  0\.png\n(.*\n)+.* and 2 more"):
        evaluate_flow(InMemory(shifted_pairs(1), missing=[f"{n}.png" for n in range(7)]), [estimator])
    assert estimator.calls == 0


def test_incomplete_dataset_warns(caplog):
    data = pairs(2)
    data.expected = 22232
    with caplog.at_level("WARNING", logger="midway_hub"):
        evaluate_flow(data, [ZeroMotion()])
    assert "in/memory has 2 of the 22232" in caplog.text


@pytest.mark.parametrize(
    ("estimators", "options", "message"),
    [
        ([], {}, "at least one estimator"),
        ([ZeroMotion(), ZeroMotion()], {}, r"two.*'zero'"),
        ([ZeroMotion()], {"limit": 0}, r"limit.*at least 1.*got 0"),
    ],
)
def test_invalid_arguments_raise(estimators, options, message):
    with pytest.raises(ValueError, match=message):
        evaluate_flow(pairs(1), estimators, **options)


def test_empty_dataset_raises():
    with pytest.raises(ValueError, match="in/memory contains no samples"):
        evaluate_flow(InMemory([]), [ZeroMotion()])


def test_nan_estimate_raises_and_is_not_stored(tmp_path):
    with pytest.raises(ValueError, match=r"pair 0: the estimate contains .* NaN"):
        evaluate_flow(pairs(1), [Constant((np.nan, 0), name="broken")], out=tmp_path)
    assert not (tmp_path / "per_pair.jsonl").exists()


def test_progress_counts_pairs():
    seen = []
    evaluate_flow(pairs(2), [ZeroMotion()], progress=lambda *at: seen.append(at))
    assert seen == [("pairs", 0, 2), ("pairs", 1, 2), ("pairs", 2, 2)]


# -- on files ----------------------------------------------------------------------------------------------------------


def test_spring_and_kitti_ground_truth(tmp_path):
    for name, scale in (("spring/train", 2), ("kitti2015/train", 1)):
        tree = make_tree(name.split("/")[0], tmp_path / name)
        data = build_flow_dataset(name, tree.root)
        found = evaluate_flow(data, [ZeroMotion()]).estimators["zero"].numbers
        nearest = []
        for sample in data:
            assert sample.flow_scale == scale
            speed = np.where(sample.valid, np.hypot(*sample.flow.astype(float).transpose(2, 0, 1)), np.inf)
            height, width = sample.first.shape[:2]
            nearest += list(speed.reshape(height, scale, width, scale).min(axis=(1, 3)).ravel())
        assert found.pooled["epe"] == pytest.approx(np.mean([speed for speed in nearest if np.isfinite(speed)]))


@pytest.mark.whole
def test_dis_beats_zero_flow_on_chairs(real_data, tmp_path):
    pytest.importorskip("cv2")
    (tmp_path / "data").mkdir()
    for folder in ("chairs_0", "chairs_1"):
        for file in (real_data("flow") / folder).glob("0000*"):
            (tmp_path / "data" / file.name).symlink_to(file)
    (tmp_path / "FlyingChairs_train_val.txt").write_text("1\n1\n")
    data = build_flow_dataset("chairs/train", tmp_path)
    result = evaluate_flow(data, [ZeroMotion(), DIS()], out=tmp_path / "out", pictures=1).estimators
    flows = [np.fromfile(file, np.float32, offset=12).reshape(-1, 2) for file in (tmp_path / "data").glob("*.flo")]
    speeds = np.hypot(*np.concatenate(flows).astype(float).T)
    assert result["zero"].numbers.pooled["epe"] == pytest.approx(speeds.mean(), rel=1e-9)
    assert result["zero"].numbers.pooled["bad_3"] == pytest.approx(100 * (speeds > 3).mean(), rel=1e-9)
    assert result["dis"].numbers.pooled["epe"] < 0.6 * speeds.mean()


# -- while training ----------------------------------------------------------------------------------------------------


@pytest.mark.whole
def test_probe_matches_evaluation():
    net, data = make_minimal_net(flow_head=FLOW_HEAD), pairs(3)
    found = flow_probe(data, limit=2)(net)
    numbers = evaluate_flow(InMemory(data.samples[:2]), [NetworkFlow(net)]).estimators["network"].numbers.pooled
    assert found["flow/epe"] == pytest.approx(numbers["epe"])
    assert found["flow/epe_over_zero"] == pytest.approx(numbers["epe"] / SPEED)
    assert found["flow/fl_all"] == pytest.approx(numbers["fl_all"])
    assert data.reads == [1, 1, 0]


def test_probe_on_empty_dataset_raises():
    with pytest.raises(ValueError, match="in/memory has 0 samples"):
        flow_probe(InMemory([]))


# -- the command -------------------------------------------------------------------------------------------------------


def command(*arguments):
    ran = run_training("evaluate", "flow", *arguments)
    if ran.exception is not None and not isinstance(ran.exception, SystemExit):
        raise ran.exception
    return ran.exit_code, ran.stdout, ran.stderr


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    folder = tmp_path_factory.mktemp("checkpoints") / "flow"
    make_minimal_net(flow_head=FLOW_HEAD).save_pretrained(folder)
    return folder


FEW_TEXTURES = ("--set", "textures.tiles=4", "--set", "textures.tile_size=64")
WORLDS = ("--dataset", "world", "--scenes", 2, "--scene-size", "48x64", *FEW_TEXTURES)


@pytest.mark.whole
def test_command_on_synthetic_scenes(checkpoint, tmp_path):
    code, out, err = command(
        *WORLDS, "-m", checkpoint, "--baselines", "zero,matching", "--tile", "32x32", "--overlap", 0.5, "-o", tmp_path
    )
    assert code == 0, err
    assert "world, 2 pairs" in out
    written = stored(tmp_path)["estimators"]
    name = f"../{checkpoint.relative_to(tmp_path.parent).as_posix()}"
    assert list(written) == [name, "zero", "matching"]
    assert written[name]["settings"]["tile"] == [32, 32]
    with Image.open(tmp_path / "pictures" / "000000_zero.png") as picture:
        assert picture.width == 5 * 400 + 4 * 8


@pytest.mark.whole
def test_command_prints_json(checkpoint):
    code, out, err = command(*WORLDS, "-m", checkpoint, "--size", 32, "--json")
    assert code == 0, err
    estimators = json.loads(out)["estimators"]
    assert estimators[str(checkpoint)]["settings"]["short_side"] == 32
    assert "short_side" not in estimators["zero"]["settings"]


def test_command_uses_scenes_of_a_recipe():
    recipe = ("--dataset", "world:flow_synthetic_small", "--scenes", 2, *FEW_TEXTURES, "--json")
    code, out, err = command(*recipe, "-s", "motion.background_shift=0", "--baselines", "zero")
    assert code == 0, err
    measured = json.loads(out)
    assert measured["resolutions"] == {"32x32": 2}
    assert measured["estimators"]["zero"]["numbers"]["pooled"]["epe"] < 1e-6  # one plane, which alone moves there


def test_command_on_motorcycle_pair():
    pytest.importorskip("skimage")
    code, out, err = command("--dataset", "motorcycle", "--baselines", "zero", "--json")
    assert code == 0, err
    measured = json.loads(out)
    assert measured["resolutions"] == {"500x741": 1}
    assert measured["estimators"]["zero"]["numbers"]["pooled"]["epe"] == pytest.approx(34.34, abs=0.01)


@pytest.mark.whole
def test_matching_needs_no_flow_head():
    code, out, err = command(*WORLDS, "-m", "midway_pico_untrained", "--baselines", "matching", "--json")
    assert code == 0, err
    assert list(json.loads(out)["estimators"]) == ["matching"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--dataset", "sintel/subval/clean"), "--root FOLDER"),
        ((*WORLDS, "--scene-size", "48"), "--scene-size.*HEIGHTxWIDTH.* 64x64.*'48'"),
        ((*WORLDS, "--scene-size=-64x64"), "--scene-size.*HEIGHTxWIDTH.* 64x64.*'-64x64'"),
        (("--dataset", "world:midway_pico"), "midway_pico has no synthetic scenes"),
        (("--dataset", "motorcycle", "--root", "."), "remove --root and --set"),
        (("--dataset", "world:flow_synthetic_smal"), "did you mean 'flow_synthetic_small'"),
        ((*WORLDS, "--baselines", "raft"), "unknown baseline 'raft'"),
        ((*WORLDS, "-m", "midway_pico_untrained"), "has no flow head"),
        ((*WORLDS, "--set", "noise=1"), "noise"),
        (("--dataset", "sintel/train/clean", "--root", ".", "--set", "noise"), "NAME=VALUE, got 'noise'"),
        ((*WORLDS, "-m", "midway_pico_untrained", "--dtype", "int4"), "--dtype.*float32.*int4"),
    ],
)
def test_command_reports_bad_arguments(arguments, message):
    code, _, err = command(*arguments)
    assert code == 1
    assert re.search(message, " ".join(err.split()))
