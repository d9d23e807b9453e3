import numpy as np
import pytest
import torch
from disc_clips import disc_frames

from midway_hub.media.samples import sample_clip
from midway_hub.media.video import open_video
from midway_hub.tracking.moving.background import Background


def fit(frames):
    return Background.fit(list(torch.from_numpy(frames).movedim(-1, 1)), torch.device("cpu"))


@pytest.mark.whole
def test_plain_subject_in_front_of_texture_is_kept():
    with open_video(sample_clip()) as video:
        background = fit(video.get_frames(range(187, 242))[:, ::2, ::2])
    hips = np.s_[10:30, 175:210]  # of the walker who passes the bicycle
    assert background.subtract(14)[hips].mean() > 0.9


def test_gap_of_an_object_that_left_is_removed():
    frames, _ = disc_frames([{1: (60, 50)}] * 15 + [{}] * 9)
    background = fit(frames)
    assert not any(background.subtract(position).any() for position in range(15, 24))
