"""Shots of the sample clip, and the edits of published video."""

from functools import cache

import av
import numpy as np

import midway_hub as mh

FPS = 25
BEFORE = 4  # frames of the first shot alone
AFTER = 10  # and of the second


@cache
def half_size_sample():
    with mh.open_video(mh.sample_clip()) as video:
        return video.get_frames(range(len(video)))[:, ::2, ::2]


def walking_man(count=10):
    """Frames (count, 136, 160, 3) in which a man walks past a bicycle."""
    return half_size_sample()[187 : 187 + count, :, 50:210].copy()


def black(shot, count):
    return np.zeros_like(shot[:1]).repeat(count, axis=0)


def fade_in(frame, count):
    return np.stack([(frame * (number / count)).astype(np.uint8) for number in range(1, count)])


def with_bars(frames, rows, columns):
    return np.pad(frames, ((0, 0), (rows, rows), (columns, columns), (0, 0))[: frames.ndim])


def to_and_fro(frames, count):
    return np.resize(np.concatenate([frames, frames[-2:0:-1]]), (count, *frames.shape[1:]))


def join_shots(length, *, through_black=False):
    """A man who walks past a bicycle, and then a street, with `length` frames of a transition between them."""
    count = BEFORE + length + AFTER
    first, second = to_and_fro(half_size_sample()[187:207], count), to_and_fro(half_size_sample()[140:180], count)
    share = ((np.arange(count) + 1 - BEFORE) / (length + 1)).clip(0, 1)[:, None, None, None]
    weights = ((1 - 2 * share).clip(0), (2 * share - 1).clip(0)) if through_black else (1 - share, share)
    return (weights[0] * first + weights[1] * second).astype(np.uint8)


def write_lossless(path, frames):
    with av.open(str(path), "w") as container:
        height, width = frames.shape[1:3]
        stream = container.add_stream("ffv1", rate=FPS, width=width, height=height, pix_fmt="bgr0")
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(np.ascontiguousarray(frame), "rgb24")))
        container.mux(stream.encode())
    return path


def shown_pixel_aspect(path):
    with av.open(str(path)) as container:
        return container.streams.video[0].sample_aspect_ratio or 1
