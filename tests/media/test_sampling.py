"""The frames that `sample_fps` selects, from every kind of source."""

import pickle

import numpy as np
import pytest
from PIL import Image
from video_clips import number_of, numbered_frame, write_clip

from midway_hub.inference.points.function import query_positions
from midway_hub.media.clip import Reading
from midway_hub.media.inputs import cut_segment, open_clip
from midway_hub.media.video import open_video
from midway_hub.media.video.pyav_reader import PyAVReader
from midway_hub.media.video.timing import CAP_PROP_FPS, CAP_PROP_FRAME_COUNT, CAP_PROP_POS_MSEC

UNEVEN = [0, 1, 2, 3, 4, 5, 6, 7, 30, 31, 32, 40, 47, 48, 49, 50, 58, 60, 61, 62]  # in thirtieths of a second
UNEVEN_AT_5 = [0, 6, 7, 8, 10, 11, 13, 15, 17]  # the frames nearest to 0, 6, 12, ... 60; 36 is a tie


class Capture:
    """What is used of a `cv2.VideoCapture`, for frames at the times `UNEVEN`."""

    grab = None
    number = -1

    def read(self):
        self.number += 1
        return (True, numbered_frame(self.number)) if self.number < len(UNEVEN) else (False, None)

    def get(self, name):
        milliseconds = UNEVEN[self.number] * 1000 / 30
        return {CAP_PROP_FPS: 9.5, CAP_PROP_FRAME_COUNT: len(UNEVEN), CAP_PROP_POS_MSEC: milliseconds}[name]


def read(clip) -> list[int]:
    """Return the numbers of a clip's frames, after comparing them with those that the frames show."""
    with clip:
        frames = list(clip)
    numbers = [frame.origin.frame for frame in frames]
    assert [number_of(frame.rgb) for frame in frames] == numbers
    return numbers


@pytest.mark.parametrize(
    ("rate", "options", "expected"),
    [
        (30, {"sample_fps": 5}, [0, 6, 12, 18, 24]),
        (25, {"sample_fps": 10}, [0, 2, 5, 7, 10, 12, 15, 17, 20, 22, 25, 27]),
        (30, {"sample_fps": 4.5, "start": 3, "end": 20}, [3, 10, 16]),
        (30, {"sample_fps": 30}, [*range(30)]),
        (10, {"sample_fps": 24}, [*range(30)]),
        (30, {"sample_fps": 0.01}, [0]),
    ],
)
@pytest.mark.parametrize("suffix", [".mp4", ".mkv"])
def test_constant_rate(tmp_path, suffix, rate, options, expected):
    video = write_clip(tmp_path / f"clip{suffix}", 30, rate=rate)
    assert read(open_clip(video, Reading(**options))) == expected


def test_variable_rate(tmp_path):
    video = write_clip(tmp_path / "clip.mp4", len(UNEVEN), times=UNEVEN)
    assert read(open_clip(video, Reading(sample_fps=5))) == UNEVEN_AT_5


@pytest.mark.parametrize("stream", [False, True])
def test_capture_at_variable_rate(stream):
    clip = open_clip(Capture(), Reading(sample_fps=5), stream=stream)
    assert read(clip) == clip.numbers == UNEVEN_AT_5


@pytest.mark.parametrize("kind", ["list", "array", "iterator", "stream", "folder", "tiff", "pattern", "reader"])
def test_images_need_their_rate(tmp_path, kind):
    frames = [*map(numbered_frame, range(20))]
    images = [*map(Image.fromarray, frames)]
    for number, image in enumerate(images if kind in ("folder", "pattern", "reader") else ()):
        image.save(tmp_path / f"{number:03d}.png")
    if kind == "tiff":
        images[0].save(tmp_path / "stack.tif", save_all=True, append_images=images[1:])
    sources = {"list": frames, "array": np.stack(frames), "tiff": tmp_path / "stack.tif", "pattern": tmp_path / "*.png"}
    sources |= {"folder": tmp_path, "reader": kind == "reader" and open_video(tmp_path)}

    def open_at(frame_rate):
        reading = Reading(start=1, sample_fps=7, frame_rate=frame_rate)
        return open_clip(sources.get(kind, iter(frames)), reading, stream=kind == "stream")

    with pytest.raises(ValueError, match=r"sample_fps.*frame_rate=.*--frame-rate 24"):
        open_at(None)
    assert read(open_at(24)) == [1, 4, 8, 11, 15, 18]
    clip = open_at(35)
    assert [(frame.origin.frame, frame.origin.time) for frame in clip] == [
        (number, pytest.approx(number / 35)) for number in (1, 6, 11, 16)
    ]
    assert clip.fps == pytest.approx(7)


@pytest.mark.parametrize("name", ["clip.mp4", "clip.webp"])
def test_videos_keep_their_times(tmp_path, name):
    first, *others = (Image.fromarray(numbered_frame(number)) for number in range(10))
    first.save(tmp_path / "clip.webp", save_all=True, append_images=others, duration=100)
    write_clip(tmp_path / "clip.mp4", 10, rate=10)
    for frame_rate in (None, 60):
        with open_clip(tmp_path / name, Reading(sample_fps=2, frame_rate=frame_rate)) as clip:
            assert clip.timestamps.tolist() == pytest.approx([0, 0.5])


@pytest.mark.parametrize("rate", [0, -1, float("nan"), float("inf"), True, "30"])
def test_invalid_frame_rate(rate):
    with pytest.raises(ValueError, match=f"frame_rate .*{rate!r}"):
        Reading(frame_rate=rate)


@pytest.mark.parametrize("sample_fps", [0.7, 9.6, 16, 23.9, 24, 50])
@pytest.mark.parametrize("end", [4, 57, 58, 59, 200])
def test_stream_knows_its_numbers(sample_fps, end):
    frames = iter([np.zeros((2, 2, 3), np.uint8)] * 200)
    clip = open_clip(frames, Reading(start=3, end=end, sample_fps=sample_fps, frame_rate=24), stream=True)
    assert [*clip.numbers] == [frame.origin.frame for frame in clip]


@pytest.mark.parametrize("stream", [False, True])
def test_queries_need_sampled_frames(stream):
    clip = open_clip(map(numbered_frame, range(20)), Reading(sample_fps=7, frame_rate=24), stream=stream)
    assert query_positions(np.array([10, 0, 7]), clip) == [3, 0, 2]
    with pytest.raises(ValueError, match="7 or 10"):
        query_positions(np.array([9]), clip)


def test_streamed_capture_refuses_later_queries():
    clip = open_clip(Capture(), Reading(sample_fps=5), stream=True)
    assert query_positions(np.array([0]), clip) == [0]
    with pytest.raises(ValueError, match=r"sample_fps.* 6 "):
        query_positions(np.array([6]), clip)


def test_frames_last_until_the_next(tmp_path):
    video = write_clip(tmp_path / "clip.mp4", len(UNEVEN), times=UNEVEN)
    with open_clip(video, Reading(sample_fps=5)) as clip, open_video(video) as whole:
        assert clip.times[-1] == pytest.approx(whole.duration)
        assert (clip.part(slice(1, 3)).times * 30).tolist() == pytest.approx([0, 1, 24])
        clip.write_video(tmp_path / "out.mp4", (frame.rgb for frame in clip))
        with open_video(tmp_path / "out.mp4") as written:
            assert [*written.timestamps, written.duration] == pytest.approx(clip.times.tolist(), abs=1e-3)


def test_part_of_a_video(tmp_path):
    clip = open_clip(write_clip(tmp_path / "clip.mp4", rate=25), Reading(sample_fps=10))
    part = cut_segment(clip, (1.0, 1.45))
    assert read(part) == read(pickle.loads(pickle.dumps(part))) == [25, 27, 30, 32, 35]


def test_decoder_knows_all_sampled_frames(tmp_path, monkeypatch):
    calls = []
    decode = PyAVReader._frames

    def recording(self, numbers):
        calls.append((numbers, self._iterated))
        return decode(self, numbers)

    monkeypatch.setattr(PyAVReader, "_frames", recording)
    numbers = read(open_clip(write_clip(tmp_path / "clip.mp4"), Reading(reader="pyav", sample_fps=4)))
    assert calls == [(numbers[:4], numbers), (numbers[4:], numbers)]


@pytest.mark.parametrize("value", [0, -1, float("nan"), float("inf"), True, "5"])
def test_invalid_rate(value):
    with pytest.raises(ValueError, match=f"sample_fps.*{value!r}"):
        Reading(sample_fps=value)


def test_not_with_every():
    with pytest.raises(ValueError, match=r"every=2.*sample_fps=5"):
        Reading(every=2, sample_fps=5)
