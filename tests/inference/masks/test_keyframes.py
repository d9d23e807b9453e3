"""Segmentation with the encoder on keyframes."""

import json

import numpy as np
import pytest
import torch
from PIL import Image
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub import SegmentationOutput
from midway_hub.batching import Batcher
from midway_hub.inference.masks import spacing
from midway_hub.inference.masks.per_frame import SegmentOptions
from midway_hub.inference.masks.smoothing import smooth_along_flow
from midway_hub.jobs import records
from midway_hub.jobs.receipt_store import ReceiptStore
from midway_hub.jobs.records import OutputExistsError
from midway_hub.jobs.segmentation import LabelJob, run_segmentation_job
from midway_hub.media.clip import Reading
from midway_hub.media.sources import find_clips
from midway_hub.media.video.writer import write_video

HEAD = {"classes": ("red", "green", "blue"), "palette": ((255, 0, 0), (0, 255, 0), (0, 0, 255))}
SHIFT = 3  # pixels per frame


def pan(count, seed=0):
    """Frames of a camera that pans over blobs of colour."""
    cells = np.random.default_rng(seed).integers(0, 256, (6, 12, 3), dtype=np.uint8)
    scene = np.asarray(Image.fromarray(cells).resize((128, 64), Image.Resampling.BICUBIC))
    return [scene[:, SHIFT * number :][:, :64].copy() for number in range(count)]


@pytest.fixture
def net():
    """A network that labels every pixel with its strongest colour, and counts the frames that it sees."""
    net = make_minimal_net(target_network="shared", segmentation_head=HEAD)
    net.calls = 0

    def segment(pixels, slide):
        net.calls += len(pixels)
        logits = 10 * net.image_processor.normalisation.undo(pixels)
        return SegmentationOutput(logits=logits, labels=logits.argmax(1), **HEAD)

    net.segment = segment
    return net


def test_labels_follow_the_motion_between_keyframes(net):
    frames = pan(7)
    labels = mh.segment(frames, model=net, keyframes=4).labels
    truth = np.stack(frames).argmax(-1)
    assert net.calls == 3  # frames 0 and 4, and the last
    assert labels.dtype == np.uint8
    assert (labels == truth).mean((1, 2)).min() > 0.95
    assert (truth[0] == truth[2]).mean() < 0.7  # what holding the keyframe would give


def test_nothing_is_carried_across_a_cut(net):
    frames = [*pan(3), *pan(3, seed=1)]
    labels = mh.segment(frames, model=net, keyframes=10).labels
    assert net.calls == 4
    assert (labels == np.stack(frames).argmax(-1)).mean((1, 2)).min() > 0.95


def test_frames_are_read_only_up_to_the_next_keyframe_and_may_share_a_buffer(net):
    frames = [*pan(4), *pan(1, seed=1)]
    read = []

    def camera():
        buffer = np.empty((64, 64, 3), np.float32)
        for frame in frames:
            read.append(frame)
            buffer[:] = frame / 255
            yield buffer

    ahead = []
    for frame, result in zip(frames, mh.segment(camera(), model=net, keyframes=2, size=48, stream=True), strict=True):
        ahead.append(len(read))
        assert (result.labels == frame.argmax(-1)).mean() > 0.9
    assert ahead == [1, 3, 3, 5, 5]


@pytest.mark.parametrize("value", [0, -1, 2.5, True])
def test_an_invalid_interval_is_refused_at_once(net, value):
    with pytest.raises(ValueError, match=f"keyframes.*{value}"):
        mh.segment(pan(2), model=net, keyframes=value, stream=True)


def encoded_frames(net, frames, file, **options):
    """Segment frames as a video, and return the result and how many of them were keyframes."""
    write_video(file, frames, fps=12)
    net.calls = 0
    return mh.segment(file, model=net, **options), net.calls


def with_square(count, step):
    """Frames of a fixed camera, in which a small textured square moves by `step` pixels a frame."""
    frames = np.stack([np.tile(pan(1)[0] // 2, (2, 2, 1))] * count)
    square = np.random.default_rng(0).integers(150, 256, (4, 4, 3)).repeat(4, 0).repeat(4, 1) * [1, 0.4, 0.4]
    for number, frame in enumerate(frames):
        frame[50:66, 8 + step * number :][:, :16] = square
    return list(frames)


@pytest.fixture
def large(net, monkeypatch):
    """The network, with the default keyframes of a large one."""
    monkeypatch.setattr(spacing, "MIN_ENCODER_WIDTH", 1)
    return net


@pytest.mark.whole
@pytest.mark.parametrize(("step", "options", "expected"), [(0, {}, 7), (3, {}, 7), (3, {"keyframes": 10}, 4)])
def test_the_default_interval_is_fixed(large, tmp_path, step, options, expected):
    assert encoded_frames(large, with_square(31, step), tmp_path / "clip.mp4", **options)[1] == expected


def test_the_default_keyframes_are_on_both_sides_of_a_cut(large, tmp_path):
    frames = [*with_square(12, 3), *[np.tile(pan(1, seed=1)[0], (2, 2, 1))] * 4]
    result, encoded = encoded_frames(large, frames, tmp_path / "clip.mp4")
    every_frame, _ = encoded_frames(large, frames, tmp_path / "clip.mp4", keyframes=1)
    assert encoded == 6
    np.testing.assert_array_equal(result.labels[[0, 5, 11, 12, 15]], every_frame.labels[[0, 5, 11, 12, 15]])


@pytest.mark.whole
def test_a_brief_object_in_a_pan_is_found(large, tmp_path):
    scene = np.tile(np.hstack([pan(1)[0], pan(1)[0][:, ::-1]]), (2, 3, 1)) // 2 * np.uint8([1, 0, 1])
    frames = [scene[:, number : number + 256].copy() for number in range(17)]
    for frame in frames[3:13]:
        frame[50:70, -16:, 1] = 160
    result, _ = encoded_frames(large, frames, tmp_path / "clip.mp4")
    assert (result.labels[5:11, 54:66, -8:] == 1).mean() > 0.9


@pytest.mark.whole
def test_a_small_thing_that_shows_briefly_is_found(large, tmp_path):
    frames = with_square(31, 0)
    for frame in frames[18:24]:
        frame[100:108, 100:108] = (0, 255, 0) if frame[104, 104].argmax() != 1 else (0, 0, 255)
    result, _ = encoded_frames(large, frames, tmp_path / "clip.mp4")
    assert result.labels[20, 104, 104] == frames[20][104, 104].argmax() != result.labels[10, 104, 104]


@pytest.mark.whole
@pytest.mark.parametrize(("first", "expected"), [(None, 7), (10, 4)])
def test_a_folder_keeps_its_spacing(large, tmp_path, first, expected):
    write_video(tmp_path / "clip.mp4", with_square(31, 0), fps=12)
    sources = find_clips(tmp_path / "clip.mp4").items

    def run(keyframes):
        large.calls = 0
        run_segmentation_job(large, sources, tmp_path / "out", SegmentOptions(keyframes=keyframes), Reading())
        return large.calls

    assert run(first) == expected
    (tmp_path / "out" / "clip.mp4").unlink()
    assert run(None) == expected
    with pytest.raises(OutputExistsError, match="--keyframes"):
        run(15)


@pytest.mark.whole
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_folder_of_adaptive_keyframes_continues(large, tmp_path, monkeypatch, is_killed):
    for name in ("a.mp4", "b.mp4"):
        write_video(tmp_path / name, with_square(31, 0), fps=12)
    sources = find_clips([tmp_path / "a.mp4", tmp_path / "b.mp4"]).items
    out = tmp_path / "out"
    with monkeypatch.context() as patch:  # record the request of 0.6
        request = LabelJob.make_request
        patch.setattr(LabelJob, "make_request", lambda job: request(job) | {"keyframes": [5, 15]})
        patch.setattr(records, "upgrade_request", dict)
        if is_killed:
            patch.setattr(ReceiptStore, "fold", lambda *_, **__: None)
        run_segmentation_job(large, sources[:1], out, SegmentOptions(keyframes=15), Reading())
    finished = (out / "a.mp4").read_bytes()

    with pytest.raises(OutputExistsError, match="--keyframes"):
        run_segmentation_job(large, sources, out, SegmentOptions(keyframes=10), Reading())
    large.calls = 0
    for _ in range(2):
        run_segmentation_job(large, sources, out, SegmentOptions(), Reading())

    record = json.loads((out / "classes.json").read_text())
    assert large.calls == 7
    assert (out / "a.mp4").read_bytes() == finished
    assert record["request"]["keyframes"] == 5
    assert record["finished with adaptive keyframes"] == {"keyframes": [5, 15], "files": ["a.mp4"]}


@pytest.mark.whole
def test_a_folder_resumes_with_its_interval_and_gives_the_same_labels(net, tmp_path):
    write_video(tmp_path / "clip.mp4", pan(4), fps=12)
    sources = find_clips(tmp_path / "clip.mp4").items

    def run(keyframes=None, **options):
        out = tmp_path / "out"
        run_segmentation_job(
            net, sources, out, SegmentOptions(keyframes=keyframes), Reading(), labels_out=tmp_path / "maps", **options
        )
        return [file.read_bytes() for file in sorted((tmp_path / "maps" / "clip").iterdir())]

    def interrupt(event):
        if event.done == event.total == 4 and any((tmp_path / "maps").rglob("*.png")):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(keyframes=3, progress=interrupt)
    assert not (tmp_path / "out" / "clip.mp4").exists()
    resumed = run()
    with pytest.raises(OutputExistsError, match="--keyframes 3"):
        run(keyframes=1)
    assert resumed == run(keyframes=3, overwrite=True)
    assert resumed != run(overwrite=True)


def test_a_folder_of_an_earlier_release_stays_per_frame(net, tmp_path, monkeypatch):
    write_video(tmp_path / "clip.mp4", pan(3), fps=12)
    sources = find_clips(tmp_path / "clip.mp4").items
    run_segmentation_job(net, sources, tmp_path / "out", SegmentOptions(), Reading())
    assert "keyframes" not in json.loads((tmp_path / "out" / "classes.json").read_text())["request"]

    (tmp_path / "out" / "clip.mp4").unlink()
    monkeypatch.setattr(spacing, "MIN_ENCODER_WIDTH", 1)
    net.calls = 0
    assert [
        each.source.name
        for each in run_segmentation_job(net, sources, tmp_path / "out", SegmentOptions(), Reading()).done
    ] == ["clip.mp4"]
    assert net.calls == 3


def smoothed(frames, positions, maps):
    """Return the smoothed maps (N, H, W), and the positions whose maps were asked for."""
    images = [torch.from_numpy(frame).permute(2, 0, 1) / 255 for frame in frames]
    asked = []

    def compute(positions):
        asked.extend(positions)
        return [torch.from_numpy(maps[position]).float()[None, None] for position in positions]

    results = smooth_along_flow(Batcher(torch.device("cpu")), images, positions, compute)
    return torch.cat(results)[:, 0].numpy(), asked


def test_smoothing_follows_the_motion_and_outvotes_one_keyframe():
    frames = pan(9)
    truth = np.stack(frames)[..., 0] > 128
    maps = truth.copy()
    maps[4] = False
    masks, asked = smoothed(frames, range(0, 9, 2), maps)
    assert asked == [0, 2, 4, 6, 8]
    assert ((masks > 0.5) == truth).mean((1, 2)).min() > 0.93
    assert (truth[0] == truth[2]).mean() < 0.8


def test_smoothing_stops_at_a_cut():
    maps = np.ones((7, 64, 64))
    maps[3:] = 0
    masks, asked = smoothed([*pan(3), *pan(3, seed=1), *pan(1, seed=2)], [0, 6], maps)
    assert asked == [0, 2, 3, 5, 6]
    np.testing.assert_allclose(masks, maps, atol=1e-5)


def test_smoothing_keeps_what_shows_in_one_keyframe():
    frames = np.stack(pan(9)) // 3
    frames[4, 28:36, 28:36] = 255  # a ball that is too fast for the flow
    ball = frames[..., 0] == 255
    truth = ball.copy()
    truth[:, :12] = True  # so that most of the keyframe's mask remains in any case
    masks, _ = smoothed(frames, range(0, 9, 2), truth)
    assert (masks[ball] > 0.5).mean() > 0.9
    assert (masks[~truth] > 0.5).sum() < 10


def test_smoothing_keeps_an_object_that_the_flow_misses():
    truth = np.zeros((5, 64, 64), bool)
    for number, mask in enumerate(truth):
        mask[12 * number :][:8, 28:36] = True
    masks, _ = smoothed(pan(5), range(5), truth)
    np.testing.assert_array_equal(masks > 0.5, truth)
