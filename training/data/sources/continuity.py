"""Telling the frames of videos from folders of unrelated photographs."""

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from PIL import Image

from midway_hub.media.video import VideoError, open_video
from midway_hub.training.data.clip import SampleError

CHECKED_PAIRS = 24
CHECKED_VIDEOS = 24
MIN_PAIRS = 8  # fewer say too little
MIN_RELATED = 0.25  # fraction of the pairs
SIZE = (64, 48)  # width and height at which images are compared
MIN_CORRELATION = 0.7  # of the colours of two images of one scene, if the camera moves little
MIN_VIDEO_CORRELATION = 0.3  # the same in a video file, which may look sideways out of a fast car
MIN_PEAK = 0.13  # of their phase correlation, if it pans; that of unrelated images is about 0.07
FRAME_RATE_ADVICE = ". If these are frames that lie far apart, set data.frame_rate"


def check_continuity[File](
    videos: Sequence[Sequence[File]], read: Callable[[File, str], np.ndarray], location: object, advice: str = ""
) -> None:
    """Refuse image sequences in which consecutive images rarely show the same scene.

    Args:
        videos: The image files of each, in order.
        read: Decodes a file, given also its name. It may raise a `SampleError`.
        location: Where they are, for the message.
        advice: Ends the message.

    Raises:
        ValueError: It names two such images.
    """
    ends = np.cumsum([0, *(len(files) - 1 for files in videos)])
    positions = np.random.default_rng(0).choice(ends[-1], min(CHECKED_PAIRS, ends[-1]), replace=False)

    checked = 0
    unrelated = []
    for position in positions.tolist():
        index = int(np.searchsorted(ends, position, side="right")) - 1
        first = position - ends[index]
        files = videos[index][first : first + 2]
        try:
            images = [read(file, str(file)) for file in files]
        except SampleError:  # training reports it
            continue
        checked += 1
        if not are_related(*images):
            unrelated.append(files)

    if checked >= MIN_PAIRS and checked - len(unrelated) < MIN_RELATED * checked:
        raise ValueError(
            f"{location} seems to contain unrelated photographs: {len(unrelated)} of {checked} consecutive images "
            f"checked show different scenes, such as {unrelated[0][0]} and {unrelated[0][1]}. This method learns "
            f"from motion, so it needs videos or their frames{advice}"
        )


def check_videos(paths: Sequence[str], **options: Any) -> None:
    """Refuse video files that are series of photographs. A few are checked, from all over the list.

    Args:
        paths: Of the videos.
        **options: Of `open_video`.

    Raises:
        ValueError: It names such a video.
    """
    for path in paths[:: math.ceil(len(paths) / CHECKED_VIDEOS)]:
        try:
            with open_video(path, **options) as video:
                first = max(0, len(video) - MIN_PAIRS - 1) // 2
                frames = video.get_frames(range(len(video))[first : first + MIN_PAIRS + 1])
        except VideoError, OSError:  # training reports it
            continue

        related = [are_related(*pair, min_correlation=MIN_VIDEO_CORRELATION) for pair in pairwise(frames)]
        if len(related) == MIN_PAIRS and np.mean(related) < MIN_RELATED:
            raise ValueError(
                f"{path} seems to contain unrelated photographs: its frames {first} to {first + MIN_PAIRS} show "
                "different scenes. This method learns from motion, so remove that file from data.path"
            )


def are_related(first: np.ndarray, second: np.ndarray, *, min_correlation: float = MIN_CORRELATION) -> bool:
    """Return whether two images (H, W, 3) uint8 may show the same scene. A blank image may show any."""
    small = [np.asarray(Image.fromarray(image).resize(SIZE, Image.Resampling.BOX)) for image in (first, second)]
    before, after = (image - image.mean(axis=(0, 1)) for image in small)
    if np.vdot(before, after) >= min_correlation * np.linalg.norm(before) * np.linalg.norm(after):
        return True

    # The window keeps the borders of the images from matching each other
    window = np.outer(np.hanning(SIZE[1]), np.hanning(SIZE[0]))
    spectra = [np.fft.rfft2(window * image.mean(axis=2)) for image in (before, after)]
    cross_power = spectra[0] * spectra[1].conj()
    return bool(np.fft.irfft2(cross_power / (np.abs(cross_power) + 1e-6)).max() > MIN_PEAK)
