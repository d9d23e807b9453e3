"""The times of readers that users open themselves, and the frames of short parts."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from timed_videos import write_timed
from video_clips import number_of, numbered_frame, write_clip

from midway_hub.inference.actions.collection import ClipEntry, read_collection
from midway_hub.inference.actions.embedding import read_windows
from midway_hub.media.clip import Reading
from midway_hub.media.inputs import cut_segment, open_clip
from midway_hub.models.processing.video_processor import MidwayVideoProcessor

RATE = 60
SLOTS = [number + 6 * RATE * (number >= 12) for number in range(24)]  # with a pause of six seconds
TIMES = np.array(SLOTS) / RATE


class VideoDecoder:
    """The documented interface of torchcodec's decoder, for machines that lack it or FFmpeg's shared libraries."""

    metadata = SimpleNamespace(average_fps=len(SLOTS) * RATE / (SLOTS[-1] + 1))

    def __len__(self):
        return len(SLOTS)

    def __getitem__(self, number):
        return torch.from_numpy(numbered_frame(range(len(self))[number])).permute(2, 0, 1)

    def get_frame_at(self, number):
        return SimpleNamespace(data=self[number], pts_seconds=2 + TIMES[number].item())


@pytest.fixture
def video(tmp_path):
    return write_timed(tmp_path / "clip.mp4", SLOTS, rate=RATE)


@pytest.fixture(params=["stand-in", "real"])
def decoder(request, video):
    if request.param == "stand-in":
        return VideoDecoder()
    return pytest.importorskip("torchcodec.decoders").VideoDecoder(video)


def origins(source, reading):
    with open_clip(source, reading) as clip:
        frames = [*clip]
    assert [number_of(frame.rgb) for frame in frames] == [frame.origin.frame for frame in frames]
    return np.array([(frame.origin.frame, frame.origin.time) for frame in frames])


@pytest.mark.parametrize("reading", [Reading(), Reading(start=2, end=20, sample_fps=20), Reading(every=5)])
def test_torchcodec_has_the_times_of_its_file(decoder, video, reading):
    assert origins(decoder, reading) == pytest.approx(origins(video, reading))


def test_processor_samples_a_decoder_like_its_file(decoder, video):
    processor = MidwayVideoProcessor(size=32, num_frames=4)
    expected = processor(video)
    for batch in processor(decoder), processor([decoder]):
        assert torch.equal(batch["section_lengths"], expected["section_lengths"])
        assert (batch["pixel_values"] - expected["pixel_values"]).abs().mean() < 0.1  # the stand-in is lossless
    with pytest.raises(ValueError, match="fps=5"):
        processor(decoder, fps=5)


def test_processor_reads_metadata_of_torchcodec(decoder):
    processor = MidwayVideoProcessor(size=32, num_frames=4)
    frames = [decoder[number] for number in range(len(decoder))]
    expected = processor(frames, fps=decoder.metadata.average_fps)["section_lengths"]
    assert expected.shape == (1, 2)
    assert torch.equal(processor(frames, video_metadata=decoder.metadata)["section_lengths"], expected)


def test_torchcodec_in_a_list_is_a_clip(decoder):
    assert read_collection(decoder).is_single
    assert [entry.source for entry in read_collection([decoder]).entries] == [decoder]
    assert read_collection([(decoder, "wave")]).classes == ["wave"]


@pytest.mark.parametrize(("library", "name"), [("cv2", "VideoCapture"), ("decord", "VideoReader")])
def test_other_readers_keep_pauses_after_a_repeated_time(tmp_path, library, name):
    opener = getattr(pytest.importorskip(library), name)
    path = str(write_timed(tmp_path / "clip.mp4", SLOTS, rate=RATE, repeated=[4]))
    with open_clip(opener(path)) as clip:
        assert np.abs(clip.times[:-1] - TIMES).max() <= 1.001 / RATE
        assert (np.diff(clip.times) > 0).all()
    assert len(read_collection([opener(path), opener(path)]).entries) == 2


@pytest.mark.parametrize(
    ("reading", "seconds", "numbers"),
    [
        (Reading(sample_fps=2), (0.4, 1.9), [15, 30, 45]),
        (Reading(sample_fps=2), (1.1, 1.9), [33, 48]),
        (Reading(sample_fps=2), (1.1, 1.2), [33]),
        (Reading(sample_fps=2, start=35, end=40), (1.1, 1.9), [35]),
        (Reading(every=30), (1.1, 1.9), [33]),
        (Reading(), (1.1, 1.12), [33]),
    ],
)
def test_short_part_has_a_frame(tmp_path, reading, seconds, numbers):
    with open_clip(write_clip(tmp_path / "clip.mp4"), reading) as clip:
        part = cut_segment(clip, seconds)
        assert [number_of(frame.rgb) for frame in part] == numbers
        assert (np.diff(part.times) > 0).all()


@pytest.mark.parametrize(("reading", "seconds"), [(Reading(), (1.11, 1.12)), (Reading(end=30), (1.11, 1.9))])
def test_part_without_a_frame_is_refused(tmp_path, reading, seconds):
    with open_clip(write_clip(tmp_path / "clip.mp4"), reading) as clip, pytest.raises(ValueError, match=r"1\.11"):
        cut_segment(clip, seconds)


def test_one_frame_is_no_window(tmp_path):
    entry = ClipEntry(write_clip(tmp_path / "clip.mp4"), seconds=(1.1, 1.2))
    with pytest.raises(ValueError, match=r"clip\.mp4.*1\.1"):
        next(read_windows(entry, Reading(sample_fps=2), None))
