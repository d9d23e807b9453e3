"""The tasks do not depend on torch's default dtype and device."""

import numpy as np
import pytest
import torch

import midway_hub as mh

MASK = np.pad(np.ones((20, 20), bool), ((20, 28), (30, 30)))
TASKS = {
    "flow": lambda frames, **options: mh.flow(frames[:2], bidirectional=True, **options).flow,
    "segment": lambda frames, **options: mh.segment(frames, keyframes=3, **options).labels,
    "track": lambda frames, **options: mh.track(frames, grid=2, **options).tracks,
    "dynamics": lambda frames, **options: (
        mh.track(frames[:2], grid=2, method="dynamics", refine=True, **options).tracks
    ),
    "objects": lambda frames, **options: mh.propagate(frames[:3], MASK, **options).labels,
    "protocol": lambda frames, **options: mh.propagate(frames, MASK, keyframes=3, **options).labels,
    "moving": lambda frames, **options: mh.segment_motion(frames, **options).labels,
    "panning": lambda frames, **options: (
        mh.segment_motion([np.roll(frame, 6 * t, 1) for t, frame in enumerate(frames)], **options).labels
    ),
    "embed": mh.embed,
    "motion": mh.motion,
}


@pytest.mark.matrix(keep=4)
@pytest.mark.whole
@pytest.mark.parametrize("task", TASKS)
def test_other_defaults(task):
    with mh.open_video(mh.sample_clip()) as video:
        frames = video.get_frames(range(60, 64))[:, ::4, ::8].copy()
    expected = TASKS[task](frames, size=56, device="cpu")

    torch.set_default_dtype(torch.float64)
    try:
        with torch.device("meta"):  # its tensors have no values, so none can enter a result unnoticed
            result = TASKS[task](frames, size=56, device="cpu")
    finally:
        torch.set_default_dtype(torch.float32)
    assert result.dtype == expected.dtype
    np.testing.assert_allclose(result, expected, atol=1e-2)
