"""Tests of the TAP-Vid evaluation: metrics, query sampling, pickles, trackers and commands."""

import io
import json
import math
import pickle
import re
from types import SimpleNamespace

import numpy as np
import pytest
from commands import run_training
from PIL import Image
from scene_clips import render_clip
from tiny_networks import make_tiny_net

from midway_hub import MidwayNetwork
from midway_hub.inference.flow.function import FlowEstimate
from midway_hub.models.layers.flow import occluded
from midway_hub.tracking.points.backend import track_points
from midway_hub.tracking.points.options import TrackOptions
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.synthetic import CLEAR, TextureSettings, WorldSettings
from midway_hub.training.data.synthetic.scenes import render_tracks
from midway_hub.training.evaluation import trackers
from midway_hub.training.evaluation.loop import RecordMismatchError
from midway_hub.training.evaluation.tapvid import (
    PointVideo,
    Queries,
    evaluate_tapvid,
    mean_scores,
    sample_queries,
    score_video,
    tapvid_table,
    to_pixels,
    track_scores,
)
from midway_hub.training.evaluation.tapvid_data import PickledVideos

SIZE = (48, 64)
SMALL = WorldSettings(size=SIZE, textures=TextureSettings(tiles=4, tile_size=64), effects=CLEAR)


def video(points, occluded, name="clip", size=SIZE):
    """A video of noise with given tracks (N, T, 2) in shares of the frame."""
    points, occluded = np.asarray(points, np.float32), np.asarray(occluded, bool)
    frames = np.random.default_rng(0).integers(0, 256, (occluded.shape[1], *size, 3), dtype=np.uint8)
    return PointVideo(name, frames, points, occluded)


def still_video(count=12, **changes):
    """Three points that stay: one always seen, one seen in the frames 2 to 6, one in the last alone."""
    points = np.broadcast_to(np.array([[[0.5, 0.5]], [[0.25, 0.75]], [[0.1, 0.1]]]), (3, count, 2)).copy()
    occluded = np.zeros((3, count), bool)
    occluded[1, :2] = occluded[1, 7:] = occluded[2, :-1] = True
    return video(points, occluded, **changes)


class Videos:
    """A data set in memory."""

    name, fps, size = "in/memory", 10.0, None

    def __init__(self, *videos):
        self.videos, self.reads = videos, 0

    def __len__(self):
        return len(self.videos)

    def __getitem__(self, index):
        self.reads += 1
        return self.videos[index]

    def missing(self):
        return []

    def fingerprint(self):
        return {"videos": [video.name for video in self.videos]}


# -- scores ------------------------------------------------------------------------------------------------------------


def test_scores_match_a_worked_example():
    """Asked in frame 1; then off by 3 px, hidden and said so, off by 60 px, and right but said to be hidden."""
    truth, found = np.zeros((1, 6, 2)), np.zeros((1, 6, 2))
    found[0, :, 0] = [99, 0, 3, 99, 60, 0]
    occluded = np.array([[False, False, False, True, False, False]])
    said = np.array([[False, False, False, True, False, True]])
    scores = track_scores(found, said, truth, occluded, np.array([1]), both_ways=False)
    # Three visible frames. Within 1 and 2 px one of them (said to be hidden), within 4, 8 and 16 two.
    assert scores.delta_avg == pytest.approx(100 * (2 * 1 / 3 + 3 * 2 / 3) / 5)
    # Hits that are said to be seen: 0, 0, 1, 1, 1. Wrongly said to be seen there: 2, 2, 1, 1, 1.
    assert scores.aj == pytest.approx(100 * (0 / 5 + 0 / 5 + 3 * 1 / 4) / 5)
    assert scores.oa == pytest.approx(100 * 3 / 4)
    assert scores.survival == pytest.approx(100 * 2 / 4)  # until the 60 px
    assert (scores.within_1, scores.within_16) == pytest.approx((100 / 3, 200 / 3))


def test_distance_threshold_is_exclusive():
    found = np.zeros((1, 2, 2))
    found[0, 1] = 4, 0
    scores = track_scores(
        found, np.zeros((1, 2), bool), np.zeros((1, 2, 2)), np.zeros((1, 2), bool), np.array([0]), both_ways=False
    )
    assert scores.delta_avg == pytest.approx(40)


def by_loops(found, said, truth, occluded, queried, both_ways):
    """The protocol, point by point and frame by frame."""
    pairs = [
        (q, t)
        for q in range(len(truth))
        for t in range(truth.shape[1])
        if (t != queried[q] if both_ways else t > queried[q])
    ]
    away = {(q, t): math.dist(found[q, t], truth[q, t]) for q, t in pairs if not occluded[q, t]}
    within, jaccard = [], []
    for threshold in (1, 2, 4, 8, 16):
        hits = [pair for pair, distance in away.items() if distance < threshold]
        within.append(len(hits) / len(away))
        right = sum(not said[pair] for pair in hits)
        wrong = sum(not said[pair] for pair in pairs) - right
        jaccard.append(right / (len(away) + wrong))
    lives = []
    for q in range(len(truth)):
        asked = [t for p, t in pairs if p == q]
        alive = 0
        for side in (sorted(t for t in asked if t > queried[q]), sorted(t for t in asked if t < queried[q])[::-1]):
            for t in side:
                if away.get((q, t), 0) > 50:
                    break
                alive += 1
        lives += [alive / len(asked)] if asked else []
    agree = np.mean([said[pair] == occluded[pair] for pair in pairs])
    return [100 * np.mean(jaccard), 100 * np.mean(within), 100 * agree, 100 * np.mean(lives)]


@pytest.mark.parametrize("both_ways", [False, True])
@pytest.mark.parametrize("seed", range(5))
def test_scores_match_reference_loops(seed, both_ways):
    random = np.random.default_rng(seed)
    truth = random.uniform(0, 256, (9, 14, 2))
    found = truth + random.normal(0, 1, truth.shape) * random.choice([0.5, 3, 12, 45], (9, 14, 1))
    occluded, said = random.random((2, 9, 14)) < 0.3
    queried = random.integers(0, 14, 9)
    scores = track_scores(found, said, truth, occluded, queried, both_ways=both_ways)
    expected = by_loops(found, said, truth, occluded, queried, both_ways)
    np.testing.assert_allclose([scores.aj, scores.delta_avg, scores.oa, scores.survival], expected, rtol=1e-12)


def test_occluded_positions_are_ignored():
    truth = np.zeros((1, 3, 2))
    truth[0, 1] = np.nan
    scores = track_scores(
        np.zeros((1, 3, 2)), occluded := np.array([[0, 1, 0]]) > 0, truth, occluded, np.array([0]), both_ways=False
    )
    assert (scores.aj, scores.delta_avg, scores.oa, scores.survival) == (100, 100, 100, 100)


def test_mean_skips_unscored_videos():
    good, bad, empty = (
        track_scores(np.full((1, 2, 2), away), hidden, np.zeros((1, 2, 2)), hidden, np.array([asked]), both_ways=False)
        for away, asked in ((0.0, 0), (99.0, 0), (0.0, 1))
        for hidden in [np.zeros((1, 2), bool)]
    )
    assert mean_scores([good, bad, empty]).delta_avg == 50
    assert math.isnan(mean_scores([empty]).aj)


def test_score_video_rescales_pixels():
    """Three pixels of 64 to the right are 12 of 256: within 16 of them alone. The last frame is said to be hidden."""
    clip = still_video()
    found = np.repeat(to_pixels(clip.points[:, :1], SIZE) + np.array([3, 0]), 12, axis=1)
    hidden = np.zeros((3, 12), bool)
    hidden[:, -1] = True
    scores = score_video(clip, found, hidden)
    # The first point counts in 11 frames, all visible; the second in 9, the first 4 of them visible.
    assert scores.delta_avg == pytest.approx(100 / 5)
    assert scores.aj == pytest.approx(100 * (14 / (15 + 4)) / 5)
    assert scores.oa == pytest.approx(100 * (10 + 4 + 1) / 20)


@pytest.mark.parametrize(
    ("found", "hidden", "message"),
    [
        (np.zeros((3, 12, 2)), np.zeros((3, 11)), r"hidden \(3, 11\); expected \(3, 12, 2\) and \(3, 12\) for its 3"),
        (np.zeros((4, 12, 2)), np.zeros((4, 12)), r"\(4, 12, 2\)"),
        (np.full((3, 12, 2), np.nan), np.zeros((3, 12)), "clip contain NaN"),
    ],
)
def test_invalid_tracks_are_rejected(found, hidden, message):
    with pytest.raises(ValueError, match=message):
        score_video(still_video(), found, hidden)


# -- queries -----------------------------------------------------------------------------------------------------------


def test_queries_in_first_mode():
    queries, tracks = sample_queries(still_video(), "first")
    assert (tracks.tolist(), queries.frames.tolist(), queries.both_ways) == ([0, 1, 2], [0, 2, 11], False)
    np.testing.assert_allclose(queries.points[0], [31.5, 23.5])  # the corner between the four middle pixels


def test_queries_in_strided_mode():
    queries, tracks = sample_queries(still_video(), "strided")
    assert list(zip(queries.frames.tolist(), tracks.tolist(), strict=True)) == [(0, 0), (5, 0), (5, 1), (10, 0)]
    assert queries.both_ways


def test_query_outside_the_frame():
    """Few are: here one of two. A network looks for it from the frame's edge."""
    clip = video([[[1.25, 0.0]] * 2, [[0.5, 0.5]] * 2], [[0, 0]] * 2)
    queries, _ = sample_queries(clip, "first")
    assert queries.points.tolist() == [[79.5, -0.5], [31.5, 23.5]]
    tracker = trackers.NetworkTracker(make_tiny_net(), TrackOptions(method="similarity", when_lost="ignore"), name="x")
    found, _ = tracker(clip.frames, queries)
    assert found[0, 0].tolist() == [63, 0]


# -- files -------------------------------------------------------------------------------------------------------------


def jpeg(frame):
    written = io.BytesIO()
    Image.fromarray(frame).save(written, "JPEG", quality=95)
    return written.getvalue()


def entry(clip, encode=False):
    frames = [jpeg(frame) for frame in clip.frames] if encode else np.asarray(clip.frames)
    return {"video": frames, "points": clip.points, "occluded": clip.occluded}


def write(path, held, protocol=4):
    path.write_bytes(pickle.dumps(held, protocol))
    return path


@pytest.fixture
def clips():
    return [still_video(name=name) for name in ("bear", "camel", "dog")]


@pytest.mark.parametrize(
    ("dataset", "files"),
    [
        ("davis", lambda clips: {"tapvid_davis.pkl": {clip.name: entry(clip) for clip in clips}}),
        ("rgb_stacking", lambda clips: {"tapvid_rgb_stacking.pkl": [entry(clip) for clip in clips]}),
        ("robotap", lambda clips: {f"robotap_split{n}.pkl": {c.name: entry(c)} for n, c in enumerate(clips)}),
        ("kinetics", lambda clips: {f"000{n}_of_0010.pkl": [entry(c, encode=True)] for n, c in enumerate(clips)}),
        ("kinetics", lambda clips: {"0000_of_0010.pkl": {c.name: entry(c, encode=True) for c in clips}}),
    ],
    ids=["davis", "rgb_stacking", "robotap", "kinetics, lists", "kinetics, dictionary"],
)
@pytest.mark.parametrize("protocol", [2, 5])
def test_published_layouts_are_read(tmp_path, clips, dataset, files, protocol):
    for name, held in files(clips).items():
        write(tmp_path / name, held, protocol)
    found = PickledVideos(dataset, tmp_path)
    assert len(found) == 3
    for number, clip in enumerate(clips):
        read = found[number]
        assert read.name in (clip.name, read.name)
        np.testing.assert_array_equal(read.points, clip.points)
        np.testing.assert_array_equal(read.occluded, clip.occluded)
        expected = np.asarray(Image.open(io.BytesIO(jpeg(clip.frames[5])))) if dataset == "kinetics" else clip.frames[5]
        np.testing.assert_array_equal(read.frames[5], expected)


def test_frames_are_resized_to_benchmark_size(tmp_path, clips):
    found = PickledVideos("pickle", write(tmp_path / "mine.pkl", [entry(clips[0])]))
    assert found.size == (256, 256)
    resized = found[0].resized(found.size)
    assert resized.frames[3].shape == (256, 256, 3)
    assert sample_queries(resized, "first")[0].points[0].tolist() == [127.5, 127.5]


def replaced(**parts):
    return {**entry(still_video()), **parts}


@pytest.mark.parametrize(
    ("held", "message"),
    [
        (
            {"a": 1},
            r"mine\.pkl.*TAP-Vid.*video, points",
        ),
        ([], "is not a TAP-Vid pickle"),
        ("text", "is not a TAP-Vid pickle"),
        ([{"video": 1, "points": 2}], "is not a TAP-Vid pickle"),
    ],
)
def test_unrelated_pickle_is_rejected(tmp_path, held, message):
    with pytest.raises(ValueError, match=message):
        PickledVideos("pickle", write(tmp_path / "mine.pkl", held))


@pytest.mark.parametrize(
    ("held", "message"),
    [
        (
            replaced(video=np.zeros((12, 9, 9), np.uint8)),
            r"video is an array \(12, 9, 9\) of uint8; expected \(T, H, W, 3\)",
        ),
        (replaced(video=7), "video is int; expected"),
        (replaced(points=[1, 2]), "points.*arrays of numbers"),
        (replaced(points=np.full((3, 12, 2), b"1")), "points.*arrays of numbers"),
        (replaced(points=np.full((3, 12, 2), np.nan)), "visible.*outside.*nan"),
        (
            replaced(points=np.zeros((3, 11, 2))),
            r"points are \(3, 11, 2\) and occluded \(3, 12\); expected \(N, 12, 2\)",
        ),
        (replaced(points=np.full((3, 12, 2), 40.0)), "outside.*40 to 40"),
        (replaced(occluded=np.ones((3, 12), bool)), "no point is ever visible"),
        (
            {"video": np.zeros((1, 9, 9, 3), np.uint8), "points": np.zeros((1, 1, 2)), "occluded": np.zeros((1, 1))},
            "1 frame.*at least 2",
        ),
    ],
)
def test_malformed_video_is_rejected(tmp_path, held, message):
    found = PickledVideos("pickle", write(tmp_path / "mine.pkl", {"cat": held}))
    with pytest.raises(SampleError, match="cat: .*" + message):
        found[0]


def test_undecodable_frame_is_reported(tmp_path):
    found = PickledVideos("pickle", write(tmp_path / "mine.pkl", {"cat": replaced(video=[b"no picture" * 9] * 12)}))
    with pytest.raises(SampleError, match=r"cat.*frame 2.*not an image"):
        found[0].frames[2]


# -- trackers ----------------------------------------------------------------------------------------------------------


def noise(seed):
    return np.random.default_rng(seed).integers(0, 256, (*SIZE, 3), dtype=np.uint8)


def queries_at(*asked, both_ways=False):
    return Queries(np.array([t for t, _ in asked]), np.array([p for _, p in asked], float), both_ways)


@pytest.mark.parametrize("method", ["dynamics", "similarity"])
def test_network_tracker_matches_track_points(method):
    net, frames, points = make_tiny_net(), [noise(seed) for seed in range(4)], [(5, 5), (40, 20)]
    options = TrackOptions(method=method, draws=1)
    found, hidden = trackers.NetworkTracker(net, options, name="x")(
        frames, queries_at(*((0, point) for point in points))
    )
    steps = list(track_points(net, frames, points, size=None, method=method, draws=1))
    np.testing.assert_allclose(found, np.stack([step.positions for step in steps], axis=1), atol=1e-4)
    np.testing.assert_array_equal(hidden, np.stack([step.lost for step in steps], axis=1))


def test_mid_video_query_is_tracked_bidirectionally():
    net, frames = make_tiny_net(), [noise(seed) for seed in range(5)]
    tracker = trackers.NetworkTracker(net, TrackOptions(method="similarity", when_lost="ignore"), name="x")
    found, _ = tracker(frames, queries_at((0, (9, 9)), (2, (40, 20)), (4, (3, 40)), both_ways=True))
    options = {"size": None, "method": "similarity", "when_lost": "ignore"}
    onward = [step.positions[0] for step in track_points(net, frames[2:], [(40, 20)], **options)]
    back = [step.positions[0] for step in track_points(net, frames[2::-1], [(40, 20)], **options)]
    np.testing.assert_allclose(found[1], [*back[:0:-1], *onward], atol=1e-4)


@pytest.mark.parametrize("both_ways", [False, True])
def test_each_frame_is_encoded_once_per_direction(both_ways):
    net, counted = make_tiny_net(), []
    teacher = net.encoder("teacher")
    tokens = teacher.tokens
    teacher.tokens = lambda images, layers: counted.append(len(images)) or tokens(images, layers)
    tracker = trackers.NetworkTracker(net, TrackOptions(method="similarity"), name="x")
    tracker([noise(seed) for seed in range(5)], queries_at((0, (9, 9)), (3, (40, 20)), both_ways=both_ways))
    assert sum(counted) == 5 + 4 * both_ways


def smooth_clip(shift, count=6):
    """Blurred noise that moves by `shift` (x, y) pixels a frame."""
    coarse = Image.fromarray(np.random.default_rng(0).integers(0, 256, (24, 28, 3), dtype=np.uint8))
    wide = np.asarray(coarse.resize((28 * 6, 24 * 6), Image.Resampling.BICUBIC))
    return [wide[40 - shift[1] * t :, 40 - shift[0] * t :][: SIZE[0], : SIZE[1]].copy() for t in range(count)]


def test_lucas_kanade_follows_a_shift():
    pytest.importorskip("cv2")
    frames = smooth_clip((3, -1))
    found, hidden = trackers.LucasKanade()(frames, queries_at((2, (30, 24)), (2, (58, 24)), both_ways=True))
    expected = np.array([30, 24]) + np.outer(np.arange(6) - 2, (3, -1))
    np.testing.assert_allclose(found[0], expected, atol=0.1)
    assert not hidden[0].any()
    assert hidden[1].tolist() == [False] * 4 + [True] * 2


@pytest.mark.whole
@pytest.mark.parametrize("both_ways", [False, True])
def test_default_tracker_accepts_any_query_frame(both_ways):
    net = MidwayNetwork.from_pretrained("midway_pico")
    frames = smooth_clip((2, -1))
    tracker = trackers.PointTracks(net, name="track")
    found, hidden = tracker(frames, queries_at((2, (30, 24)), (3, (20, 30)), both_ways=both_ways))
    expected = np.array([30, 24]) + np.outer(np.arange(6) - 2, (2, -1))
    np.testing.assert_allclose(found[0, 0 if both_ways else 2 :], expected[0 if both_ways else 2 :], atol=0.3)
    assert not hidden[:, 3:].any()


def exact_flows(clip):
    for number in range(len(clip.flow)):
        flow, back = (field[number].movedim(0, -1).numpy() for field in (clip.flow, clip.backward_flow))
        hidden = occluded(clip.flow[number][None], clip.backward_flow[number][None])[0].numpy()
        yield FlowEstimate(flow, None, False, backward=back, occluded=hidden)


@pytest.mark.parametrize("both_ways", [False, True])
def test_chained_exact_flow_matches_true_tracks(monkeypatch, both_ways):
    clip, truth = render_clip(SMALL, 4, 6), render_tracks(SMALL, 4, 6, points=40)
    monkeypatch.setattr(trackers, "estimate_flow", lambda net, frames, options: exact_flows(clip))
    monkeypatch.setattr(trackers, "network_settings", lambda network: {})
    seen = np.flatnonzero(~truth.occluded[:, 2])
    queries = Queries(np.full(len(seen), 2), truth.points[seen, 2], both_ways)
    found, hidden = trackers.FlowTracker(SimpleNamespace(require_head=lambda task: None), name="flow")(
        clip.frames.movedim(1, -1).numpy(), queries
    )
    error = np.linalg.norm(found - truth.points[seen], axis=2)
    followed = ~hidden & ~truth.occluded[seen]
    assert np.median(error[followed]) < 0.05
    assert np.quantile(error[followed], 0.9) < 0.5  # what is left are the edges of objects
    assert followed[:, 3:].mean() > 0.5
    assert followed[:, :2].any() == both_ways
    assert (hidden == truth.occluded[seen])[:, 3].mean() > 0.9


# -- evaluations -------------------------------------------------------------------------------------------------------


def test_static_baseline_on_a_static_video():
    (found,) = evaluate_tapvid(Videos(still_video()), [trackers.StandStill()]).results
    assert (found.scores.delta_avg, found.scores.survival, found.queries) == (100, 100, 3)
    assert found.scores.oa == pytest.approx(100 * (11 + 4) / (11 + 9))


def test_gap_subsamples_and_skips_short_videos():
    seen = []

    class Counting(trackers.StandStill):
        def __call__(self, frames, queries):
            seen.append(len(frames))
            return super().__call__(frames, queries)

    result = evaluate_tapvid(Videos(still_video(12), still_video(4)), [Counting()], gaps=[0.1, 0.48])
    assert seen == [12, 3, 4]
    assert [(found.gap.step, found.gap.seconds, found.videos) for found in result.results] == [(1, 0.1, 2), (5, 0.5, 1)]
    assert [row[0] for row in tapvid_table(result).rows] == ["0.10 s", "0.50 s"]


def test_video_without_strided_queries_is_skipped(tmp_path):
    hidden = np.ones((1, 12), bool)
    hidden[0, 1:4] = False
    between = video(np.full((1, 12, 2), 0.5), hidden, name="between")
    result = evaluate_tapvid(Videos(still_video(), between), [trackers.StandStill()], queries="strided", out=tmp_path)
    assert (result.results[0].videos, result.results[0].queries) == (1, 4)
    assert evaluate_tapvid(Videos(between), [trackers.StandStill()]).results[0].scores.oa == pytest.approx(100 * 2 / 10)


def test_records_without_a_metric_resume_and_leave_it_unknown(tmp_path):
    data = Videos(still_video(name="a"), still_video(name="b"))
    assert evaluate_tapvid(data, [trackers.StandStill()], out=tmp_path).results[0].scores.within_1 == 100
    first = json.loads((tmp_path / "per_video.jsonl").read_text().splitlines()[0])
    del first["scores"]["within_1"]
    (tmp_path / "per_video.jsonl").write_text(json.dumps(first) + "\n")

    (result,) = evaluate_tapvid(data, [trackers.StandStill()], out=tmp_path).results
    assert (result.videos, result.scores.delta_avg) == (2, 100)
    assert np.isnan(result.scores.within_1)


def test_interrupted_evaluation_resumes(tmp_path):
    data, out = Videos(still_video(name="a"), still_video(name="b")), tmp_path / "results"

    class Breaking(trackers.StandStill):
        left = 1

        def __call__(self, frames, queries):
            if not self.left:
                raise KeyboardInterrupt
            self.left -= 1
            return super().__call__(frames, queries)

    tracker = Breaking()
    with pytest.raises(KeyboardInterrupt):
        evaluate_tapvid(data, [tracker], out=out)
    tracker.left = 1
    whole = evaluate_tapvid(data, [tracker], out=out)
    assert whole.results[0].videos == 2
    assert json.loads((out / "results.json").read_text())["results"][0]["scores"]["delta_avg"] == 100
    assert sorted(path.name for path in (out / "pictures").iterdir()) == ["000000_a_still.png", "000001_b_still.png"]
    with pytest.raises(RecordMismatchError, match="queries"):
        evaluate_tapvid(data, [tracker], out=out, queries="strided")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"queries": "last"}, "got 'last'"),
        ({"gaps": [9]}, r"no video.*90 frames"),
        ({"fps": 0}, r"gaps.*frames per second.*finite.*above 0"),
        ({"gaps": [0]}, r"gaps.*frames per second.*finite.*above 0"),
        ({"gaps": [0.5, math.nan]}, r"finite and above 0, got \[0.5, nan\]"),
        ({"gaps": [math.inf]}, "finite and above 0"),
        ({"trackers": []}, "at least one tracker"),
        ({"trackers": [trackers.StandStill()] * 2}, r"two.*'still'"),
    ],
)
def test_invalid_evaluation_options_are_rejected(options, message):
    with pytest.raises(ValueError, match=message):
        evaluate_tapvid(Videos(still_video()), **{"trackers": [trackers.StandStill()], **options})


# -- commands ----------------------------------------------------------------------------------------------------------

TINY_WORLDS = ("--scenes", "2", "--scene-size", "32x48", "--clip-frames", "7", "--clip-points", "6", "-s")
TINY_WORLDS = (*TINY_WORLDS, "textures={tiles: 4, tile_size: 32}")


def run(*arguments):
    return run_training(*arguments)


def test_written_pickle_matches_synthetic_dataset(tmp_path):
    file = tmp_path / "worlds.pkl"
    assert run("write-tapvid", "-o", file, *TINY_WORLDS).exit_code == 0
    by_python = pickle.loads(file.read_bytes())  # as every other reader of the benchmark does
    assert {(clip["video"].shape, clip["points"].shape) for clip in by_python.values()} == {((7, 32, 48, 3), (6, 7, 2))}
    common = ("--trackers", "still,lk", "--queries", "strided", "--json", "--gap", "0.16")
    stored = run(
        "evaluate", "tapvid", "--dataset", "pickle", "--root", file, "--resolution", "full", "--fps", 6, *common
    )
    made = run("evaluate", "tapvid", "--dataset", "world", *TINY_WORLDS, *common)
    scores = [[found["scores"] for found in json.loads(ran.stdout)["results"]] for ran in (stored, made)]
    assert scores[0] == scores[1]
    assert {found["tracker"] for found in json.loads(made.stdout)["results"]} == {"still", "lk"}


@pytest.mark.parametrize("mode", ["first", "strided"])
def test_command_scores_match_reference_loops(tmp_path, mode):
    """Read by Python, queries chosen and scores counted one by one, for points that stay where they were asked."""
    file = tmp_path / "worlds.pkl"
    assert run("write-tapvid", "-o", file, *TINY_WORLDS).exit_code == 0
    scores = []
    for clip in pickle.loads(file.read_bytes()).values():
        asked = []
        for point, hidden in enumerate(clip["occluded"]):
            seen = [frame for frame in range(len(hidden)) if not hidden[frame]]
            chosen = seen[:1] if mode == "first" else [frame for frame in seen if frame % 5 == 0]
            asked += [(point, frame) for frame in chosen]
        truth = np.array([clip["points"][point] * 256.0 for point, _ in asked])
        found = np.array([[clip["points"][point, frame] * 256.0] * truth.shape[1] for point, frame in asked])
        occluded = np.array([clip["occluded"][point] for point, _ in asked])
        frames = [frame for _, frame in asked]
        scores.append(by_loops(found, np.zeros_like(occluded), truth, occluded, frames, both_ways=mode == "strided"))
    options = ("--trackers", "still", "--queries", mode, "--json")
    ran = run("evaluate", "tapvid", "--dataset", "pickle", "--root", file, *options)
    measured = json.loads(ran.stdout)["results"][0]["scores"]
    expected = np.mean(scores, axis=0)
    assert expected.min() > 5
    names = ("aj", "delta_avg", "oa", "survival")
    np.testing.assert_allclose([measured[name] for name in names], expected, rtol=1e-6)


@pytest.mark.whole
def test_command_runs_all_default_trackers(tmp_path):
    ran = run("evaluate", "tapvid", "--dataset", "world", "-m", "midway_pico", *TINY_WORLDS, "--draws", 1, "--limit", 1)
    assert ran.exit_code == 0, ran.stderr
    for tracker in ("track", "dynamics", "features", "flow", "lk", "still"):
        assert tracker in ran.stdout


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--dataset", "davos", "--root", "."), "'davos'"),
        (("--dataset", "davis"), "davis.*--root"),
        (("--dataset", "davis", "--root", "."), r"\*davis\*\.pkl in \..*--root"),
        (
            ("--dataset", "davis", "--root", ".", "-s", "a=1"),
            "not to davis; remove -s a=1",
        ),
        (("--dataset", "world", "--gap", "soon"), r"--gap.*seconds.*0\.16,0\.5,1,2.*'soon'"),
        (
            ("--dataset", "world", "--trackers", "eyes"),
            "list of track, dynamics, features, flow, lk, still",
        ),
        (("--dataset", "world", "--trackers", "flow"), "--trackers flow needs a checkpoint"),
        (("--dataset", "world", "--resolution", "big"), "--resolution.*HEIGHTxWIDTH.*big"),
    ],
)
def test_command_rejects_invalid_options(tmp_path, monkeypatch, arguments, message):
    monkeypatch.chdir(tmp_path)
    ran = run("evaluate", "tapvid", *arguments)
    assert ran.exit_code == 1
    assert re.search(message, " ".join(ran.stderr.split()))


def test_gaps_need_a_frame_rate(tmp_path):
    file = write(tmp_path / "mine.pkl", [entry(still_video())])
    ran = run("evaluate", "tapvid", "--dataset", "pickle", "--root", file, "--trackers", "still", "--gap", "1")
    assert "pickle has no frame rate" in " ".join(ran.stderr.split())


def test_normalised_coordinates_to_pixels():
    assert to_pixels(np.array([[0, 0], [1, 1], [0.5, 0.5]]), (10, 20)).tolist() == [
        [-0.5, -0.5],
        [19.5, 9.5],
        [9.5, 4.5],
    ]
