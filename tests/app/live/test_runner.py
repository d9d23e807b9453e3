"""Live tracking and flow: accuracy, editing points while it runs, and recording."""

import json
import threading
import time

import numpy as np
import pytest
import torch
from tiny_networks import make_minimal_net

from midway_hub import MidwayNetwork, open_video
from midway_hub.app.live import Live, Pipeline, write_live
from midway_hub.app.live.drawing import RecentScale, tint
from midway_hub.app.live.pipeline import Prediction
from midway_hub.app.live.recording import RecentViews
from midway_hub.app.live.sources import TimedFrame
from midway_hub.app.live.tracks import aligned
from midway_hub.models.running.flow_baselines import make_peer
from midway_hub.registry import TOY_MODEL
from midway_hub.tracking.points.tracks import TrackedFrame, Tracks

SHIFT = (3, 2)
SIZE = (96, 128)


def moving(count, shift=SHIFT, size=SIZE):
    """Smooth noise that moves by so many pixels a frame, x then y."""
    noise = torch.rand(1, 3, 40, 48, generator=torch.Generator().manual_seed(3))
    large = torch.nn.functional.interpolate(noise, scale_factor=8, mode="bicubic")[0].movedim(0, -1)
    image = (large.clamp(0, 1) * 255).byte().numpy()
    starts = [(100 - shift[1] * n, 100 - shift[0] * n) for n in range(count)]
    return [image[y : y + size[0], x : x + size[1]] for y, x in starts]


class Given:
    """Frames that all wait to be taken."""

    name = "given"

    def __init__(self, frames, trouble=None):
        self.coming, self.trouble, self.taken, self.closed = list(enumerate(frames)), trouble, 0, False

    def take(self):
        if self.closed or not self.coming:
            if self.trouble and not self.closed:
                raise self.trouble
            return None
        self.taken += 1
        number, frame = self.coming.pop(0)
        return TimedFrame(number, number / 10, frame)

    def close(self):
        self.closed = True


@pytest.fixture(scope="module")
def pico():
    return MidwayNetwork.from_pretrained(TOY_MODEL)


@pytest.fixture
def dis():
    pytest.importorskip("cv2")
    return Pipeline(make_peer("dis"), "dis")


@pytest.mark.whole
@pytest.mark.parametrize("who", ["midway_pico", "dis"])
def test_points_follow_the_motion(pico, dis, who):
    pipeline = dis if who == "dis" else Pipeline(pico, who)
    points = {0: (40.0, 40.0), 1: (80.0, 50.0)}
    for frame in moving(6):
        seen = pipeline.process(frame, points)
    assert not seen.points.lost.any()
    wanted = np.array(list(points.values())) + 5 * np.array(SHIFT)
    assert np.abs(seen.points.positions - wanted).max() < 2
    assert np.abs(np.median(seen.flow.reshape(-1, 2), axis=0) - SHIFT).max() < 0.5


def test_each_frame_is_encoded_once(pico, monkeypatch):
    encoder, passes = pico.encoder(), []
    tokens = encoder.tokens
    monkeypatch.setattr(encoder, "tokens", lambda images, blocks: passes.append(1) or tokens(images, blocks))
    pipeline = Pipeline(pico, "pico")
    for frame in moving(5):
        pipeline.process(frame, {0: (40, 40)})
    assert len(passes) == 5


@pytest.mark.whole
def test_points_are_lost_and_recovered(pico):
    pipeline, frames = Pipeline(pico, "pico"), moving(8, (8, 0))
    for frame in frames:
        seen = pipeline.process(frame, {0: (100, 50), 1: (30, 50)})
    assert seen.points.lost.tolist() == [True, False]
    assert pipeline.process(255 - frames[-1], {1: (0, 0)}, cut=True).points.lost.tolist() == [True]
    found = pipeline.process(frames[-1], {1: (0, 0)})
    assert found.points.lost.tolist() == [False]
    assert np.abs(found.points.positions[0] - seen.points.positions[1]).max() < 8


def test_click_refers_to_the_frame_shown(dis):
    frames = moving(3)
    dis.process(frames[0], {})
    dis.process(frames[1], {})
    moved = dis.process(frames[2], {0: (40, 40)}).points.positions[0]
    np.testing.assert_allclose(moved, np.add((40, 40), SHIFT), atol=0.5)


def test_flow_resumes_from_the_previous_frame(dis):
    frames = moving(8)
    flows = [dis.process(frame, {}, flow=n not in (2, 3), cut=n == 6).flow for n, frame in enumerate(frames)]
    assert [n for n, flow in enumerate(flows) if flow is None] == [0, 2, 3, 6]
    for n in (1, 4, 5, 7):
        np.testing.assert_allclose(np.median(flows[n], axis=(0, 1)), SHIFT, atol=0.5)


def test_flow_keeps_up_when_bars_change(dis):
    frames = [frame.copy() for frame in moving(9)]
    for frame in frames[3:6]:
        frame[:16] = frame[-16:] = 0
    flows = [dis.process(frame, {}).flow for frame in frames]
    assert [not flow[:8].any() for flow in flows[1:]] == [False, False, False, True, True, False, False, False]


@pytest.mark.parametrize("method", ["similarity", "dynamics"])
def test_tracking_without_a_flow_head(method):
    pipeline = Pipeline(make_minimal_net(), "tiny", method=method, size=64)
    for frame in moving(3):
        seen = pipeline.process(frame, {5: (40, 40)})
    assert (seen.ids, seen.flow, seen.points.positions.shape) == ((5,), None, (1, 2))


@pytest.mark.parametrize(
    ("method", "size", "says"),
    [
        ("flow", 64, "tiny has no flow head"),
        ("magic", 64, r"flow.*dynamics.*similarity.*got 'magic'"),
        (None, 20, r"at least 64 pixels.*got 20"),
    ],
)
def test_invalid_pipeline_options_are_refused(method, size, says):
    with pytest.raises(ValueError, match=says):
        Pipeline(make_minimal_net(), "tiny", method=method, size=size)


# -- while it runs -------------------------------------------------------------------------------------------------


def test_add_undo_and_clear_points(dis):
    with Live(Given(moving(12)), [dis], points=[(40, 40)]) as live:
        live.take()
        live.take()
        live.add_point(60, 60)
        live.add_point(70, 60)
        assert [view for _, view in zip(range(3), live, strict=False)][-1].predictions[0].ids == (0, 1, 2)
        live.undo_point()
        assert [view for _, view in zip(range(3), live, strict=False)][-1].predictions[0].ids == (0, 1)
        live.clear_points()
        assert list(live)[-1].predictions[0].ids == ()


def test_point_outside_frame_is_refused(dis):
    with Live(Given(moving(3)), [dis]) as live:
        live.take()
        with pytest.raises(ValueError, match=r"\(128, 5\).*outside.*128×96"):
            live.add_point(128, 5)


def test_new_pipeline_takes_over_points(dis):
    with Live(Given(moving(9)), [dis], points=[(40, 40)]) as live:
        for _ in range(4):
            live.take()
        live.pipelines = (Pipeline(make_peer("dis"), "another"),)
        *_, last = live
    assert last.predictions[0].name == "another"
    assert np.abs(last.predictions[0].points.positions[0] - (40 + 8 * 3, 40 + 8 * 2)).max() < 3.5


def test_processing_waits_for_the_consumer(dis):
    source = Given(moving(12))
    with Live(source, [dis]) as live:
        time.sleep(0.5)
        assert source.taken == 1
        assert live.take().number == 0


def test_patience_closes_an_abandoned_source(dis):
    source = Given(moving(12))
    live = Live(source, [dis], patience=0.2)
    deadline = time.monotonic() + 30
    while not source.closed and time.monotonic() < deadline:
        time.sleep(0.05)
    assert source.closed
    live.close()


def test_source_error_propagates_and_closes_source(dis):
    source = Given(moving(2), trouble=OSError("the camera was pulled out"))
    live = Live(source, [dis])
    with pytest.raises(OSError, match="pulled out"):
        list(live)
    assert source.closed
    live.close()
    assert [thread for thread in threading.enumerate() if "processing" in thread.name] == []


def test_rotated_camera_resets_the_points(dis):
    frames = [*moving(3), *(np.ascontiguousarray(frame.swapaxes(0, 1)) for frame in moving(3))]
    with Live(Given(frames), [dis], points=[(120, 40)]) as live:
        views = list(live)
    assert [view.original_size for view in views] == [(96, 128)] * 3 + [(128, 96)] * 3
    assert [len(view.predictions[0].ids) for view in views] == [1, 1, 1, 0, 0, 0]


# -- images and files --------------------------------------------------------------------------------------------


def test_static_regions_are_not_tinted():
    frame, flow = moving(1)[0], np.zeros((12, 16, 2), np.float32)
    assert np.abs(np.asarray(tint(frame, flow, 5)).astype(int) - frame).max() <= 1
    flow[:, 8:] = 5, 0
    changed = np.abs(np.asarray(tint(frame, flow, 5)).astype(int) - frame).sum(2)
    assert changed[:, 80:].mean() > 50 > changed[:, :56].max()


@pytest.mark.parametrize("pan", [0, -8])
def test_tint_lies_where_the_subject_arrives(pan):
    white = np.full((96, 128, 3), 255, np.uint8)
    flow = np.full((48, 64, 2), (pan, 0), np.float32)
    flow[16:32, 8:24] = 0, 24  # the pixels 32 to 64 move down to 56 to 88
    image = np.asarray(tint(white, flow, 24))
    subject, background = (
        np.asarray(tint(white, np.full_like(flow, each), 24))[0, 0] for each in (flow[16, 8], flow[0, 0])
    )
    assert (image[60:84, 20:44] == subject).all()
    assert (image[34:52, 20:44] == background).all()


def test_colour_scale_shrinks_after_fast_motion():
    scale = RecentScale()
    assert scale.update([np.full((2, 2, 2), 30.0)]) == 50
    for _ in range(60):
        last = scale.update([np.full((2, 2, 2), 1.0)])
    assert last == 1.5


def test_aligned_fills_in_missing_points():
    def step(number, ids, x):
        positions = np.array([[value, 0] for value in x], np.float32).reshape(-1, 2)
        return Prediction(
            "", ids, TrackedFrame(number, positions, np.ones(len(ids)), np.zeros(len(ids), bool)), None, 0
        )

    steps = [step(0, (0,), [1]), step(1, (0, 4), [2, 9]), step(2, (4,), [8])]
    tracked = aligned(steps, [0, 4])
    assert [frame.positions[:, 0].tolist() for frame in tracked] == [[1, 9], [2, 9], [2, 8]]
    assert [frame.lost.tolist() for frame in tracked] == [[False, True], [False, False], [True, False]]


def test_write_live_saves_video_and_tracks(dis, tmp_path):
    live = Live(Given(moving(6)), [dis], points=[(40, 40)])
    facts = write_live(live, tmp_path / "live.mp4", tracks_out=tmp_path / "live.json")
    assert (facts["frames"], facts["dropped"]) == (6, 0)
    with open_video(tmp_path / "live.mp4") as video:
        assert video.timestamps == pytest.approx(np.arange(6) / 10, abs=0.002)
    tracks = Tracks.load(tmp_path / "live.json")
    assert tracks.frames.tolist() == list(range(6))
    assert np.abs(tracks.positions[-1, 0] - (40 + 5 * 3, 40 + 5 * 2)).max() < 2
    assert tracks.about["seconds"] == pytest.approx(np.arange(6) / 10)


def test_frames_before_a_failure_are_saved(dis, tmp_path):
    out, tracks = tmp_path / "live.mp4", tmp_path / "live.npz"
    live = Live(Given(moving(6), trouble=OSError("it was pulled out")), [dis], points=[(40, 40)])
    with pytest.raises(RuntimeError, match=r"^it was pulled out; .*live.mp4 and .*npz$"):
        write_live(live, out, tracks_out=tracks)
    with open_video(out) as video:
        assert len(video) == len(Tracks.load(tracks).frames) == 6


def test_empty_recording_leaves_no_files(dis, tmp_path):
    with pytest.raises(ValueError, match="given ended"):
        write_live(Live(Given(moving(1)), [dis]), tmp_path / "live.mp4", should_stop=lambda: True)
    assert list(tmp_path.iterdir()) == []


def test_immediate_failure_leaves_no_files(dis, tmp_path):
    with pytest.raises(OSError, match=r"^it was pulled out$"):
        write_live(Live(Given([], trouble=OSError("it was pulled out")), [dis]), tmp_path / "live.mp4")
    assert list(tmp_path.iterdir()) == []


def test_recent_keeps_and_saves_30_seconds(dis, tmp_path):
    recent, jpeg = RecentViews(), (tmp_path / "frame.jpg")
    tint(moving(1)[0], None, 1).save(jpeg)
    with Live(Given(moving(8)), [dis], points=[(40, 40)]) as live:
        for view in live:
            recent.append(view, [jpeg.read_bytes()])
    files = recent.save(tmp_path, name="given")
    assert [path.name for path in files] == ["live.mp4", "live_tracks.npz", "live_tracks.json"]
    assert len(Tracks.load(files[1]).frames) == len(json.loads(files[2].read_text())["frames"]) == 8
    late = view.__class__(**{**vars(view), "seconds": 35.0})
    recent.append(late, [jpeg.read_bytes()])
    assert len(recent.views) == 1


def test_recent_clears_when_layout_changes(dis, tmp_path):
    recent = RecentViews()
    with Live(Given(moving(6)), [dis]) as live:
        for view in live:
            recent.append(view, [b""])
            if view.number == 3:
                live.pipelines = (*live.pipelines, Pipeline(make_peer("dis"), "another"))
    assert len(recent.views) < 3
    recent.append(view.__class__(**{**vars(view), "original_size": (128, 96)}), [b"", b""])
    assert len(recent.views) == 1


def test_saving_empty_recent_is_refused(tmp_path):
    with pytest.raises(ValueError, match="no frames"):
        RecentViews().save(tmp_path, name="given")


def test_earlier_recording_is_kept(dis, tmp_path):
    out = tmp_path / "live.mp4"
    tracks = tmp_path / "live.json"
    write_live(Live(Given(moving(3)), [dis], points=[(40, 40)]), out, tracks_out=tracks)
    earlier = {file.name: file.read_bytes() for file in (out, tracks)}

    write_live(Live(Given(moving(5)), [dis], points=[(40, 40)]), out, tracks_out=tracks)
    assert len(Tracks.load(tracks).frames) == 5
    assert {file.name: file.read_bytes() for file in (tmp_path / "live.mp4.replaced/1").iterdir()} == earlier
