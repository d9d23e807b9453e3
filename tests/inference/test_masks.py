from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch.nn.functional as F
from PIL import Image

from midway_hub.inference.inputs import open_clip
from midway_hub.inference.masks import PropagateOptions, propagate_mask
from midway_hub.media.video.writer import write_video
from midway_hub.tracking.propagation_protocols import PROTOCOLS, FrameSize

NOISE = np.random.default_rng(0).integers(0, 90, (16, 32, 3), np.uint8)
SCENE = np.array(Image.fromarray(NOISE).resize((128, 64), Image.Resampling.BICUBIC)) + np.uint8([0, 0, 150])
SCENE[20:44, 56:80] = SCENE[20:44, 56:80, ::-1]
FRAMES = np.stack([SCENE[:, 4 * number :][:, :96] for number in range(8)])
TRUTH = FRAMES[..., 0] > FRAMES[..., 2]


@pytest.mark.parametrize("name", ["dino", "cropmae"])
def test_flow_carries_masks_between_keyframes(name):
    encoded = []

    def encode(frames):
        encoded.append(frames)
        return F.avg_pool2d(frames, 4)

    protocol = replace(PROTOCOLS[name], size=FrameSize("exact", (64, 96)))
    options = PropagateOptions(TRUTH[0].astype(np.uint8) * 7, keyframes=3)
    results = propagate_mask(encode, open_clip(FRAMES), options, protocol, device="cpu", model="")
    masks = np.stack([result.mask("object 7") for result in results])
    assert len(encoded) == 4  # frames 0, 3, 6 and the last
    assert ((masks & TRUTH).sum((1, 2)) / (masks | TRUTH).sum((1, 2))).min() > 0.9


def test_keyframes_close_up_while_the_flow_loses_an_object():
    encoded = []

    def encode(frames):
        encoded.append(frames)
        return F.avg_pool2d(frames, 4)

    frames = np.array(FRAMES)
    frames[2:][TRUTH[2:]] //= 2
    protocol = replace(PROTOCOLS["dino"], size=FrameSize("exact", (64, 96)))
    options = PropagateOptions(TRUTH[0].astype(np.uint8), keyframes=4)
    results = list(propagate_mask(encode, open_clip(frames), options, protocol, device="cpu", model=""))
    assert (len(results), len(encoded)) == (len(frames), 5)  # frames 0, 1, 2, 6 and the last


def test_only_videos_have_keyframes_by_default(tmp_path):
    net = SimpleNamespace(config=SimpleNamespace(embed_dim=384))
    write_video(tmp_path / "clip.mp4", FRAMES, fps=10)
    with open_clip(tmp_path / "clip.mp4") as video:
        assert PropagateOptions(TRUTH[0]).resolve_keyframes(net, video) == 4
        assert PropagateOptions(TRUTH[0], keyframes=1).resolve_keyframes(net, video) == 1
    assert PropagateOptions(TRUTH[0]).resolve_keyframes(net, open_clip(FRAMES)) == 1


def test_keyframes_are_a_positive_number():
    with pytest.raises(ValueError, match=r"keyframes.*got 0"):
        PropagateOptions(TRUTH[0], keyframes=0)
