"""`midway-hub flow` with a correlation head, with estimators by others, and with several side by side."""

import json
import time
from unittest.mock import patch

import numpy as np
import pytest
import torch
from commands import run_cli
from PIL import Image
from small_heads import CORRELATION
from tiny_networks import make_minimal_net
from video_clips import write_clip

import midway_hub as mh
from midway_hub.inference.flow.comparison import Comparison
from midway_hub.inference.flow.function import FlowOptions, estimate_flow
from midway_hub.media.clip import Reading, VideoClip
from midway_hub.media.flow import read_flow
from midway_hub.media.video import open_video
from midway_hub.models.layers.flow import occluded
from midway_hub.models.running.flow_baselines import DIS, is_peer, make_peer
from midway_hub.models.running.precision import native_bfloat16
from midway_hub.registry import offline_flow_models

pytest.importorskip("cv2")


DPT = {"layer_dims": (8, 8, 8, 8), "feature_dim": 8, "last_dim": 4, "tile": (32, 48)}


def compare(estimators, video, out, every=1):
    with VideoClip.open(video, Reading(every)) as clip:
        return Comparison(estimators).write_video(clip, out)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("correlation")
    make_minimal_net(target_network="shared", flow_head=CORRELATION).save_pretrained(folder / "net")
    make_minimal_net(flow_head=DPT).save_pretrained(folder / "dpt")
    noise = np.random.default_rng(0).integers(0, 255, (20, 30, 3), dtype=np.uint8)
    picture = Image.fromarray(noise).resize((130, 90), Image.Resampling.BICUBIC)
    for number in range(3):
        picture.crop((2 * number, number, 110 + 2 * number, 80 + number)).save(folder / f"{number}.png")
    return folder


def run(*arguments):
    ran = run_cli("flow", *arguments)
    if ran.exception is not None and not isinstance(ran.exception, SystemExit):
        raise ran.exception
    return ran.exit_code, ran.stdout, ran.stderr


def pair(folder):
    return folder / "0.png", folder / "1.png"


def test_dis_writes_what_opencv_estimates(folder, tmp_path):
    assert run(*pair(folder), "-o", tmp_path / "a.flo", "-m", "dis", "--json")[0] == 0
    first, second = (np.asarray(Image.open(path)) for path in pair(folder))
    expected = np.moveaxis(DIS()(first, second), 0, -1)
    np.testing.assert_array_equal(read_flow(tmp_path / "a.flo").flow, expected)
    assert np.abs(np.median(expected, axis=(0, 1)) - (-2, -1)).max() < 0.2  # what the crops moved by


def test_flow_back_and_occlusions_are_files_beside(folder, tmp_path):
    code, out, _ = run(*pair(folder), "-o", tmp_path / "a.flo", "-m", "dis", "--bidirectional", "--json")
    assert code == 0
    assert [path.rpartition("/")[2] for path in json.loads(out)["both"]] == ["a_backward.flo", "a_occluded.png"]
    forward, backward = (read_flow(tmp_path / name).flow for name in ("a.flo", "a_backward.flo"))
    hidden = np.asarray(Image.open(tmp_path / "a_occluded.png")) == 255
    torch_flows = [torch.from_numpy(np.ascontiguousarray(flow)).movedim(-1, 0)[None] for flow in (forward, backward)]
    assert np.array_equal(hidden, occluded(*torch_flows)[0].numpy())
    assert 0 < hidden.mean() < 0.5


def test_numbers_in_kitti_s_form_have_their_flow_back_in_it(folder, tmp_path):
    assert run(*pair(folder), "-o", tmp_path / "a.png", "-m", "dis", "--kitti", "--bidirectional")[0] == 0
    assert run(folder, "-o", tmp_path / "out", "-m", "dis", "--format", "kitti", "--bidirectional")[0] == 0
    for path in (tmp_path / "a_backward.png", tmp_path / "out/0_backward.png"):
        assert np.abs(np.median(read_flow(path).flow, axis=(0, 1)) - (2, 1)).max() < 0.2


@pytest.mark.whole
def test_reading_frames_is_not_the_first_estimator_s_time(folder, tmp_path, monkeypatch):
    write_clip(tmp_path / "clip.mp4", 12)
    iterate = VideoClip.iterate

    def slowly(clip, *arguments):
        for frame in iterate(clip, *arguments):
            time.sleep(0.1)
            yield frame

    monkeypatch.setattr(VideoClip, "iterate", slowly)
    dis = make_peer("dis")
    facts = compare({"a": dis, "b": dis}, tmp_path / "clip.mp4", tmp_path / "c.gif")
    assert facts["compared"]["a"]["seconds"] < 0.08


@pytest.mark.whole
def test_a_folder_holds_both_and_a_second_run_makes_nothing_anew(folder, tmp_path):
    command = (folder, "-o", tmp_path / "out", "-m", folder / "net", "--bidirectional", "--format", "flo,png", "--json")
    code, out, err = run(*command)
    assert code == 0, err
    assert json.loads(out)["pairs"] == 2
    names = sorted(path.name for path in (tmp_path / "out").glob("0*"))
    assert names == ["0.flo", "0.png", "0_backward.flo", "0_occluded.png"]
    (tmp_path / "out/1_occluded.png").unlink()
    again = json.loads(run(*command)[1])
    assert (again["pairs"], again["finished_before"]) == (1, 1)
    assert run(*command[:-3], "flo", "--iterations", "5")[0] != 0  # made differently


@pytest.mark.whole
def test_the_video_s_flow_starts_from_the_flow_before(folder, tmp_path):
    write_clip(tmp_path / "clip.mp4")
    code, _, err = run(tmp_path / "clip.mp4", "-o", tmp_path / "out", "-m", folder / "net", "--every", "8")
    assert code == 0, err
    from midway_hub import MidwayNetwork

    net = MidwayNetwork.from_pretrained(folder / "net")
    with open_video(tmp_path / "clip.mp4") as video:
        frames = list(video.get_frames(list(range(0, len(video), 8))))
    estimates = list(estimate_flow(net, frames))
    written = sorted((tmp_path / "out").glob("*.flo"))
    assert len(written) == len(estimates) == len(frames) - 1
    for path, estimate in zip(written, estimates, strict=True):
        np.testing.assert_allclose(read_flow(path).flow, estimate.flow, atol=1e-3)


@pytest.mark.whole
def test_fast_is_half_the_size_and_half_the_precision_where_there_is_one(folder, tmp_path):
    code, _, err = run(*pair(folder), "-o", tmp_path / "fast.npy", "-m", folder / "net", "--fast")
    assert code == 0
    dtype = "bfloat16" if native_bfloat16() else "float32"
    assert f"--fast uses --size half --dtype {dtype}" in " ".join(err.split())
    from midway_hub import MidwayNetwork

    net = MidwayNetwork.from_pretrained(folder / "net", dtype=dtype)
    expected = mh.flow(*[Image.open(path) for path in pair(folder)], model=net, size="half").flow
    np.testing.assert_allclose(np.load(tmp_path / "fast.npy"), expected, atol=1e-3)


@pytest.mark.whole
@pytest.mark.parametrize("model", offline_flow_models())
def test_every_bundled_checkpoint_can_be_compared(folder, tmp_path, model):
    code, out, err = run(*pair(folder), "-o", tmp_path / "c.png", "-m", model, "--compare", "dis", "--json")
    assert code == 0, err
    assert list(json.loads(out)["compared"]) == [model, "dis"]


def test_a_comparison_is_one_picture_of_all_under_one_scale(folder, tmp_path):
    code, out, err = run(
        *pair(folder), "-o", tmp_path / "c.png", "-m", folder / "net", "--compare", "dis,raft_small=random", "--json"
    )
    assert code == 0, err
    compared = json.loads(out)["compared"]
    assert list(compared) == [str(folder / "net"), "dis", "raft_small=random"]
    assert all(figures["seconds"] > 0 for figures in compared.values())
    assert compared[str(folder / "net")]["distance_to_first"] == 0
    assert compared["dis"]["distance_to_first"] > 0
    with Image.open(tmp_path / "c.png") as picture:
        assert picture.width > 5 * 110  # two images, three estimates


@pytest.mark.whole
def test_a_comparison_of_a_video_is_a_video(folder, tmp_path):
    write_clip(tmp_path / "clip.mp4")
    code, out, err = run(
        tmp_path / "clip.mp4",
        "-o",
        tmp_path / "c.mp4",
        "-m",
        "dis",
        "--compare",
        folder / "net",
        "--every",
        "8",
        "--json",
    )
    assert code == 0, err
    facts = json.loads(out)
    with open_video(tmp_path / "c.mp4") as video, open_video(tmp_path / "clip.mp4") as clip:
        assert len(video) == facts["pairs"]
        assert video.get_frames([0]).shape[2] >= 3 * clip.get_frames([0]).shape[2]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("-m", "dis", "--size", "64"), "dis does not support size"),
        (("-m", "dis", "--fast"), "--fast applies only to Midway checkpoints"),
        (("-m", "dis", "--compile"), "--compile applies only to Midway checkpoints"),
        (("-m", "dis=weights.pth"), "dis has no weights"),
        (("-m", "raft_large=missing.pth"), "no RAFT weights file missing.pth"),
        (("-m", "dis", "--compare", ","), "--compare needs"),
        (("-m", "dis", "--compare", "raft_small=random", "--bidirectional"), "-o FILE.png"),
        (("-m", "dis", "--compare", "raft_small=random", "--arrows"), "-o FILE.png"),
        (("-m", "dis", "--compare", "dis"), "names one estimator twice"),
        (("-m", "dis", "--iterations", "3"), "dis does not support"),
        (("-m", "dis", "--dtype", "bfloat16"), "--dtype bfloat16 applies only to Midway checkpoints"),
        (("-m", "dis", "--compare", "raft_small=random", "--fast"), "not to dis or raft_small=random"),
        (("-m", "dis", "--compare", "raft_small=random", "--size", "64"), "none of dis, raft_small=random takes size"),
    ],
)
def test_options_that_do_not_go_together_are_refused(folder, tmp_path, options, message):
    code, _, err = run(*pair(folder), "-o", tmp_path / "a.png", *options)
    assert code != 0
    assert message in " ".join(err.split())
    assert not list(tmp_path.iterdir())


@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize(
    ("model", "options", "message"),
    [
        ("dis", ("--size", "64"), "dis does not support size"),
        ("net", ("--iterations", "999"), "from 1 to 256, got 999"),
        ("net", ("--tile", "32x48"), "omit tile"),
        ("dpt", ("--iterations", "3"), "does not support updates"),
        ("dpt", ("--overlap", "0.5"), "set tile as well"),
        ("dpt", ("--tile", "32x48", "--overlap", "1"), "overlap must be at least 0 and below 1, got 1.0"),
    ],
)
def test_options_that_a_model_does_not_take_leave_no_folder_behind(folder, tmp_path, model, options, message):
    name = model if model == "dis" else folder / model
    code, _, err = run(folder, "-o", tmp_path / "out", "-m", name, *options)
    assert code != 0
    assert message in " ".join(err.split())
    assert not (tmp_path / "out").exists()


def test_a_folder_of_results_called_like_an_estimator_is_not_taken_for_a_checkpoint(folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command = (folder, "-o", "dis", "-m", "dis", "--json")
    assert json.loads(run(*command)[1])["pairs"] == 2
    assert json.loads(run(*command)[1])["finished_before"] == 2


def test_frames_whose_files_would_be_one_are_refused(folder, tmp_path):
    (tmp_path / "in").mkdir()
    for number, name in enumerate(("a.png", "a_backward.png", "b.png")):
        (tmp_path / "in" / name).write_bytes((folder / f"{number}.png").read_bytes())
    code, _, err = run(tmp_path / "in", "-o", tmp_path / "out", "-m", "dis", "--bidirectional")
    assert code != 0
    assert "two frames would write a_backward.flo" in " ".join(err.split())
    assert run(tmp_path / "in", "-o", tmp_path / "forward", "-m", "dis")[0] == 0
    assert sorted(path.name for path in (tmp_path / "forward").glob("*.flo")) == ["a.flo", "a_backward.flo"]


def test_a_list_with_frames_too_small_for_dis_goes_on_with_the_others(folder, tmp_path):
    for number in range(2):
        Image.new("RGB", (9, 8)).save(tmp_path / f"tiny{number}.png")
    first, second = pair(folder)
    (tmp_path / "pairs.txt").write_text(f"tiny0.png tiny1.png\n{first} {second}\n")
    code, out, _ = run(tmp_path / "pairs.txt", "-o", tmp_path / "out", "-m", "dis", "--json")
    assert code == 1
    assert json.loads(out)["pairs"] == 1
    assert "dis cannot process frames of 8×9" in next(iter(json.loads(out)["failed"].values()))


@pytest.mark.whole
@pytest.mark.parametrize("suffix", ["", ".gif"])
def test_fast_halves_the_frames_of_videos_too(folder, tmp_path, suffix, monkeypatch):
    from midway_hub.models.running.flow import FlowEstimator

    write_clip(tmp_path / "clip.mp4", 4)
    seen = []
    prepare = FlowEstimator.frame

    def watched(estimator, pixels):
        if (setting := (min(pixels.shape[-2:]), estimator.updates)) not in seen:
            seen.append(setting)
        return prepare(estimator, pixels)

    monkeypatch.setattr(FlowEstimator, "frame", watched)
    for name, options in {"own": (), "half": ("--fast",), "updates": ("--fast", "--iterations", "3")}.items():
        code, _, err = run(tmp_path / "clip.mp4", "-o", tmp_path / f"{name}{suffix}", "-m", folder / "net", *options)
        assert code == 0, err
        assert ("--fast uses --size half" in " ".join(err.split())) == bool(options)
    (own, _), (half, by_default), (again, told) = seen
    assert half == again == max(64, own // 2) < own
    assert (by_default, told) == (None, 3)


@pytest.mark.whole
def test_heads_of_both_kinds_are_compared_each_with_the_options_of_its_own(folder, tmp_path):
    from midway_hub import MidwayNetwork

    nets = {name: MidwayNetwork.from_pretrained(folder / name) for name in ("net", "dpt")} | {"dis": make_peer("dis")}
    taken = []
    with patch("midway_hub.inference.flow.comparison._Contender", lambda net, options: taken.append(options)):
        Comparison(nets, FlowOptions(size="half", tile=(32, 48), overlap=0.5, iterations=3))
    assert taken == [FlowOptions("half", iterations=3), FlowOptions("half", tile=(32, 48), overlap=0.5), FlowOptions()]

    others = f"{folder / 'net'},{folder / 'dpt'}"
    command = (*pair(folder), "-o", tmp_path / "c.png", "-m", "dis", "--compare", others, "--fast", "--json")
    code, out, err = run(*command)
    assert code == 0, err
    assert len(json.loads(out)["compared"]) == 3
    with pytest.raises(ValueError, match=r"dpt.*iterations"):
        Comparison({"dpt": nets["dpt"]}, FlowOptions(size="original", iterations=3))


class Growing:
    """An estimator whose flow gets longer by a pixel from pair to pair."""

    def __init__(self, longer=0):
        self.name, self.settings, self.pairs, self.longer = "growing", {}, 0, longer

    def __call__(self, first, second):
        self.pairs += 1
        flow = np.zeros((2, *first.shape[:2]), np.float32)
        flow[0] = self.pairs + self.longer
        return flow


def test_a_comparison_of_a_video_tells_the_means_of_all_its_pairs(tmp_path):
    write_clip(tmp_path / "clip.mp4", 4)
    estimators = {"a": Growing(), "b": Growing(longer=2)}
    facts = compare(estimators, tmp_path / "clip.mp4", tmp_path / "c.gif")
    assert facts["pairs"] == 3
    assert facts["compared"]["a"]["mean_flow"] == pytest.approx((1 + 2 + 3) / 3)
    assert facts["compared"]["b"]["mean_flow"] == pytest.approx((3 + 4 + 5) / 3)
    assert facts["compared"]["b"]["distance_to_first"] == pytest.approx(2)
    assert "3 of 3 pairs" in facts["note"]  # this flow does not explain the frames


@pytest.mark.whole
def test_a_comparison_says_that_a_video_is_cut_off(tmp_path, sample_videos):
    clip = sample_videos / "derived_truncated_faststart_udacity.mp4"
    facts = compare({"dis": make_peer("dis")}, clip, tmp_path / "c.mp4", every=6)
    assert facts["note"].startswith("only the first 13 frames can be read")


def test_estimators_by_others_are_told_from_checkpoints_by_their_names():
    assert is_peer("dis")
    assert is_peer("raft_small=file.pth")
    assert is_peer("ptlflow:pwcnet")
    assert not is_peer("midway_pico")
    assert not is_peer("discus")
    with pytest.raises(ValueError, match="'farneback'; choose from dis, raft_large"):
        make_peer("farneback")


def test_a_model_of_ptlflow_says_what_it_needs(monkeypatch):
    monkeypatch.setitem(__import__("sys").modules, "ptlflow", None)
    with pytest.raises(ImportError, match="ptlflow:raft needs the package ptlflow: pip install"):
        make_peer("ptlflow:raft")
