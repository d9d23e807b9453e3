"""Finding black bars, and what the tasks do with prompts, streams and jobs that have them."""

import numpy as np
import pytest
import torch
from commands import run_cli
from disc_clips import disc_frames, texture
from editing import black, walking_man, with_bars, write_lossless
from PIL import Image
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub.inference.masks.drawing import MOVING
from midway_hub.media.bars import NO_BARS, Bars, bars_of, find_bars, without_bars
from midway_hub.media.inputs import open_clip
from midway_hub.media.video.writer import write_video
from midway_hub.tracking.objects.prompts import in_picture, is_in_picture

FLOW = {"model": "midway_pico_flow_v3", "progress": False}
TOY = {"model": "midway_pico", "progress": False}
LETTERBOX = Bars(top=20, bottom=20)


@pytest.fixture
def letterboxed():
    return with_bars(walking_man(4), 20, 0)


@pytest.mark.whole
@pytest.mark.parametrize("crf", [18, 35])
@pytest.mark.parametrize("bars", [LETTERBOX, Bars(left=80, right=82), Bars(6, 6, 10, 10), NO_BARS])
def test_bars_are_found_to_the_pixel(tmp_path, bars, crf):
    shot = walking_man()
    write_video(tmp_path / "clip.mp4", map(bars.pad, np.concatenate([black(shot, 1), shot])), fps=25, crf=crf)
    with open_clip(tmp_path / "clip.mp4") as clip:
        assert bars_of(without_bars(clip)) == bars


def test_picture_may_be_partly_dark_at_a_bar(letterboxed):
    letterboxed[:, 100:, 70:] = 0
    assert find_bars(letterboxed) == LETTERBOX


def test_each_bar_needs_its_own_edge():
    stage = np.zeros((3, 180, 320, 3), np.uint8)
    stage[:, 110:130] = stage[:, 60:110, 200:224] = 200  # the floor and a performer
    assert find_bars(stage) == find_bars(stage[:, ::-1]) == find_bars(stage.swapaxes(1, 2)) == NO_BARS


def test_dark_scenes_have_no_bars():
    night_sky = np.pad(walking_man(), ((0, 0), (34, 0), (0, 0), (0, 0)))
    square = np.zeros((4, 64, 64, 3), np.uint8)
    for number, frame in enumerate(square):
        frame[16:48, 8 * number : 8 * number + 32] = 255
    y, x = np.mgrid[-1:1:136j, -1:1:160j]
    fisheye = walking_man() * (x**2 + y**2 < 0.8)[..., None]
    sheet = np.zeros((6, 96, 128, 3), np.uint8)
    for number, frame in enumerate(sheet):
        frame[18:78, 10 + 3 * number : 100 + 3 * number] = 255
    for frames in (night_sky, sheet, square, fisheye, black(square, 3), walking_man() // 12):
        assert find_bars(frames) == NO_BARS


def test_tensors_are_cropped(letterboxed):
    clip = without_bars(open_clip(torch.from_numpy(letterboxed).permute(0, 3, 1, 2) / 255))
    np.testing.assert_array_equal([frame.rgb for frame in clip], walking_man(4))


@pytest.mark.parametrize("number", [0, 2])
def test_subtitles_keep_the_bars_and_warn(letterboxed, caplog, number):
    letterboxed[number, -14:-6, 40:120] = 255
    assert bars_of(without_bars(open_clip(letterboxed))) == NO_BARS
    assert len(caplog.records) == 1


def test_what_the_samples_missed_is_named(letterboxed, caplog):
    frames = letterboxed.repeat(10, axis=0)
    frames[2:4, :20] = 200
    clip = without_bars(open_clip(frames))
    assert len([*clip.part(slice(1, None)), *clip]) == 79
    assert [record.args for record in caplog.records] == [(2,)]


@pytest.mark.whole
@pytest.mark.parametrize("rows", [0, 20], ids=["another size", "no bars"])
def test_unrelated_image_stays_whole(letterboxed, rows):
    images = [*letterboxed.repeat(5, axis=0)]
    images[1] = np.pad(walking_man(1)[0], ((rows, rows), (0, 0), (0, 0)), "reflect")
    labels = mh.segment(images, size=32, **TOY).labels
    assert [each.shape for each in labels] == [each.shape[:2] for each in images]
    np.testing.assert_array_equal(labels[1], mh.segment(images[1], size=32, **TOY).labels)


def test_head_for_moving_objects_crops_a_single_image(letterboxed):
    head = {"classes": MOVING.classes, "palette": MOVING.palette}
    options = {"model": make_minimal_net(target_network="shared", segmentation_head=head), "size": 32}
    plain = mh.segment(letterboxed[0, 20:-20], **options).labels
    assert plain[[0, -1]].any()
    alone = mh.segment(letterboxed[0], **options).labels
    np.testing.assert_array_equal(alone, np.pad(plain, ((20, 20), (0, 0))))
    np.testing.assert_array_equal(mh.segment([letterboxed[0, 20:-20], letterboxed[0]], **options).labels[1], alone)


@pytest.mark.whole
def test_bars_stay_still_and_empty(letterboxed):
    result = mh.flow(letterboxed, bidirectional=True, uncertainty=True, **FLOW)
    assert result.backward.shape[:3] == result.uncertainty.shape == result.occluded.shape == (3, 176, 160)
    assert not result.flow[:, :20].any()
    assert not mh.segment(letterboxed, confidence=True, **TOY).confidence[:, -20:].any()


@pytest.mark.whole
@pytest.mark.parametrize("backward", [False, True])
def test_points_of_a_grid_stay_on_a_bar(letterboxed, backward):
    result = mh.track(letterboxed, grid=6, query_frame=2, backward=backward, **FLOW)
    queries = result.tracks[2]
    inside = (queries[:, 1] >= 20) & (queries[:, 1] <= 155)
    plain = mh.track(walking_man(4), queries[inside] - (0, 20), query_frame=2, backward=backward, **FLOW)
    assert (result.tracks[:, ~inside] == queries[~inside]).all()
    assert result.visible[:, ~inside].T.tolist() == [[backward, backward, True, True]] * 12
    np.testing.assert_allclose(result.tracks[:, inside] - (0, 20), plain.tracks, atol=0.05)


def test_chosen_point_on_a_bar_is_followed(letterboxed):
    for number, frame in enumerate(letterboxed):
        frame[4:14, 20 + 4 * number : 30 + 4 * number] = 22
    assert mh.track(letterboxed, [(20, 4), (30, 60)], **FLOW).tracks[-1, 0, 0] == pytest.approx(32, abs=2)
    with pytest.raises(ValueError, match="176"):
        mh.track(letterboxed, [(30, 60), (30, 176)], **FLOW)


@pytest.mark.whole
@pytest.mark.parametrize("options", [{}, {"protocol": "dino", "size": 64}], ids=["tracker", "protocol"])
def test_mask_on_a_bar_is_kept(letterboxed, options):
    mask = np.zeros(letterboxed.shape[1:3], bool)
    mask[20:100, :35] = True
    labels = mh.propagate(letterboxed, mask, **options, **TOY).labels
    np.testing.assert_array_equal(
        labels[:, 20:-20], mh.propagate(walking_man(4), mask[20:-20], **options, **TOY).labels
    )

    mask[10:20, :35] = True
    np.testing.assert_array_equal(mh.propagate(letterboxed, mask, **options, **TOY).labels[0], mask)


def test_prompts_move_into_the_picture():
    bars = Bars(20, 20, 10, 10)
    prompt = mh.Prompt(box=(0, 0, 100, 100), points=(50, 60), exclude=(20, 30), frame=3, id=2)
    assert is_in_picture(prompt, bars, (176, 180))
    assert not is_in_picture(mh.Prompt(points=(50, 160)), bars, (176, 180))
    moved = in_picture(prompt, bars)
    assert [moved.box.tolist(), moved.points.tolist(), moved.exclude.tolist()] == [
        [-10, -20, 90, 80],
        [[40, 40]],
        [[10, 10]],
    ]
    assert (moved.frame, moved.id) == (3, 2)


def streamed(task, frames, *prompts, **options):
    return list(task(iter(frames), *prompts, stream=True, **options))


@pytest.mark.whole
def test_pairs_and_streams_get_the_flow_of_the_clip(letterboxed):
    expected = mh.flow(letterboxed, **FLOW).flow
    stream = mh.MotionStream(mh.MidwayNetwork.from_pretrained(FLOW["model"]), flow=True)
    opened = np.concatenate([black(letterboxed, 1), letterboxed])
    for flow in (
        [mh.flow(*letterboxed[:2], **FLOW).flow],
        mh.flow(letterboxed[:2], **FLOW).flow,
        mh.flow(letterboxed[:-1], letterboxed[1:], **FLOW).flow,
        [each.flow for each in streamed(mh.flow, opened, **FLOW)[1:]],
        [stream.push(frame).flow for frame in opened][2:],
    ):
        np.testing.assert_allclose(flow, expected[: len(flow)], atol=0.01)


@pytest.mark.whole
def test_flow_covers_what_enters_the_bars(letterboxed):
    frames = letterboxed.repeat(10, axis=0)[:30]
    frames[2, 4:14, 20:40] = frames[3, 4:14, 24:44] = 200
    for flow in (mh.flow(frames, **FLOW).flow, np.stack([each.flow for each in streamed(mh.flow, frames, **FLOW)])):
        assert len(flow) == 29
        assert flow[2, 9, 30, 0] == pytest.approx(4, abs=1)
        assert not flow[4:, :20].any()


@pytest.mark.whole
def test_streams_get_the_classes_of_the_clip(letterboxed):
    expected = mh.segment(letterboxed, **TOY).labels
    np.testing.assert_array_equal([each.labels for each in streamed(mh.segment, letterboxed, **TOY)], expected)
    stream = mh.MotionStream(mh.MidwayNetwork.from_pretrained(TOY["model"]), segmentation=True)
    labels = stream.push(letterboxed[0]).labels
    stream.reset()
    np.testing.assert_array_equal(labels[20:-20], stream.push(letterboxed[0, 20:-20]).labels)


@pytest.mark.whole
def test_streams_get_the_tracks_of_the_clip(letterboxed):
    points = [(30, 60), (100, 120)]
    expected = mh.track(letterboxed, points, **FLOW).tracks
    opened = np.concatenate([black(letterboxed, 2), letterboxed])
    tracks = [each.tracks for each in streamed(mh.track, opened, points, query_frame=2, **FLOW)]
    np.testing.assert_allclose(tracks[2:], expected, atol=0.01)

    tracker = mh.PointTracker(FLOW["model"])
    tracker.step(opened[0])
    tracker.add(points)
    np.testing.assert_allclose([tracker.step(frame).tracks for frame in letterboxed], expected, atol=0.01)
    tracker.add((5, 5))
    tracker.step(letterboxed[-1])
    tracker.remove(0)
    np.testing.assert_allclose(tracker.step(letterboxed[-1]).tracks, [expected[-1, 1], (5, 5)], atol=0.5)


@pytest.mark.whole
def test_streams_get_the_masks_of_the_clip(letterboxed):
    mask = np.zeros(letterboxed.shape[1:3], bool)
    mask[20:100, :35] = True
    expected = mh.propagate(letterboxed, mask, **TOY).labels
    assert ([each.labels for each in streamed(mh.propagate, letterboxed, mask, **TOY)] != expected).mean() < 0.001

    tracker = mh.ObjectTracker(TOY["model"])
    tracker.step(black(letterboxed, 1)[0])
    tracker.add(mask=mask)
    assert ([tracker.step(frame).labels for frame in letterboxed] != expected).mean() < 0.001
    with pytest.raises(ValueError, match="top=20"):
        tracker.add(mask=np.pad(np.ones((10, 160), bool), ((0, 166), (0, 0))))


def test_object_on_black_is_no_picture_of_a_stream():
    sheet = np.pad(walking_man(1), ((0, 0), (12, 12), (12, 12), (0, 0)))
    assert bars_of(without_bars(open_clip(iter(sheet), stream=True))) == NO_BARS


@pytest.mark.whole
def test_grid_of_a_stream_starts_after_the_opening():
    frames = np.concatenate([black(walking_man(), 2), walking_man(3)])
    visible = [each.visible for each in streamed(mh.track, frames, **FLOW)]
    np.testing.assert_array_equal(visible, mh.track(frames, **FLOW).visible)
    assert visible[2].all()


@pytest.mark.whole
def test_jobs_crop_as_the_functions_do(letterboxed, tmp_path):
    videos = [write_lossless(tmp_path / f"{name}.mkv", letterboxed) for name in "ab"]
    ran = run_cli("flow", *videos, "-o", tmp_path / "flow", "--format", "npy", "-m", FLOW["model"])
    assert ran.exit_code == 0, ran.output
    flow = np.load(sorted((tmp_path / "flow").rglob("*.npy"))[-2])
    np.testing.assert_allclose(flow, mh.flow(videos[1], **FLOW).flow[1], atol=0.01)
    assert not flow[:20].any()

    ran = run_cli("segment", *videos, "-o", tmp_path / "out", "--labels", tmp_path / "labels", "-m", TOY["model"])
    assert ran.exit_code == 0, ran.output
    labels = np.array(Image.open(min((tmp_path / "labels").rglob("*.png"))))
    np.testing.assert_array_equal(labels, mh.segment(videos[1], **TOY).labels[0])


@pytest.fixture(scope="module")
def bars_vanish():
    """A scene that moves left by 4 pixels per frame, and has bars only in the first."""
    scene = texture(0, 100, 200) + np.uint8(100)
    frames = np.stack([scene[:, 4 * number : 4 * number + 160] for number in range(5)])
    frames[0, :, :40] = frames[0, :, -40:] = 0
    return frames


@pytest.mark.whole
def test_point_on_a_former_bar_is_tracked(bars_vanish):
    tracker = mh.PointTracker(FLOW["model"])
    tracker.add((80, 50), id=5)
    tracker.step(bars_vanish[0])
    tracker.step(bars_vanish[1])
    tracker.add([(30, 50), (90, 40)])
    tracker.add((140, 60), id=0)
    tracker.step(bars_vanish[2])
    tracker.remove(5)
    last = [tracker.step(frame) for frame in bars_vanish[3:]][-1]
    assert last.visible.all()
    np.testing.assert_allclose(last.tracks, [(132, 60), (22, 50), (82, 40)], atol=1.5)


@pytest.mark.whole
def test_grid_on_former_bars_is_hidden(bars_vanish):
    first, *_, last = streamed(mh.track, bars_vanish, grid=6, **FLOW)
    on_bars = np.abs(first.tracks[:, 0] - 80) > 40
    assert on_bars.any()
    assert first.visible.all()
    assert not last.visible[on_bars].any()


@pytest.mark.whole
@pytest.mark.parametrize("blank", [0, 2])
def test_streamed_motion_loses_four_bars(blank):
    frames = disc_frames([{1: (30 + 14 * number, 40)} for number in range(6)])[0]
    frames = np.pad(frames, [(0, 0), (20, 20), (24, 24), (0, 0)])
    frames = np.concatenate([black(frames, blank), frames])
    with open_clip(iter(frames), stream=True) as stream:
        assert bars_of(without_bars(stream, ahead=24)) == (20, 20, 24, 24)
    if not blank:
        options = {"model": TOY["model"], "size": 64, "method": "features", "progress": False}
        expected = mh.segment_motion(frames, **options).labels
        assert expected.any()
        assert ([each.labels for each in streamed(mh.segment_motion, frames, **options)] != expected).mean() < 0.001
