"""Frames of uint8 are resized to the values that `F.interpolate` gives for their floats."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image
from torch.testing import assert_close

from midway_hub.models.processing import IMAGENET, MidwayImageProcessor
from midway_hub.models.processing.geometry import place, to_model
from midway_hub.models.processing.resizing import _taps, resize_uint8

SIZES = [
    ((1080, 1920), (224, 392)),
    ((2161, 3839), (225, 401)),
    ((240, 320), (224, 308)),
    ((448, 448), (224, 224)),
    ((101, 67), (100, 66)),
    ((37, 53), (224, 322)),
    ((300, 20), (31, 45)),
    ((64, 500), (64, 99)),
    ((3, 9001), (2, 700)),
    ((700, 900), (1, 1)),
    ((1, 1), (5, 7)),
    ((5, 2), (3, 1)),
]


def noise(*shape):
    return torch.randint(256, shape, dtype=torch.uint8, generator=torch.Generator().manual_seed(0))


def interpolated(frames, size, mode="bicubic"):
    planes = F.interpolate(frames.reshape(1, -1, *frames.shape[-2:]) / 255, size, mode=mode, antialias=True)
    return planes.view(*frames.shape[:-2], *size)


@pytest.mark.matrix
@pytest.mark.parametrize("mode", ["bicubic", "bilinear"])
@pytest.mark.parametrize(("source", "size"), SIZES)
def test_values_are_those_of_interpolate(source, size, mode):
    frame = noise(*source, 3).permute(2, 0, 1)
    assert_close(resize_uint8(frame, size, mode), interpolated(frame, size, mode), atol=2e-6, rtol=0)


@pytest.mark.whole
def test_values_at_random_sizes():
    for height, width, *size in np.random.default_rng(0).integers(1, 150, (200, 4)).tolist():
        frame = noise(3, height, width)
        assert_close(resize_uint8(frame, size, "bicubic"), interpolated(frame, size), atol=2e-6, rtol=0)


def test_batch_and_layout_change_no_bit():
    clips = noise(2, 3, 3, 91, 123)
    alone = torch.stack([resize_uint8(frame, (40, 51), "bicubic") for frame in clips.flatten(0, 1)])
    channels_last = clips.movedim(2, -1).contiguous().movedim(-1, 2)
    cropped = F.pad(clips, (3, 3, 2, 2))[..., 2:-2, 3:-3]
    rotated = clips.mT.contiguous().mT
    assert_close(resize_uint8(rotated, (40, 51), "bicubic").flatten(0, 1), alone, atol=2e-6, rtol=0)
    for frames in (clips, channels_last, cropped):
        assert torch.equal(resize_uint8(frames, (40, 51), "bicubic").flatten(0, 1), alone)


def test_global_settings_change_no_bit():
    frame = noise(3, 91, 123)
    expected = resize_uint8(frame, (40, 51), "bicubic")
    _taps.cache_clear()  # so that they are computed under these settings, and then used without them
    with torch.autocast("cpu", torch.bfloat16), torch.device("meta"), torch.inference_mode():
        assert torch.equal(resize_uint8(frame, (40, 51), "bicubic"), expected)
    assert torch.equal(resize_uint8(frame, (40, 51), "bicubic"), expected)


KINDS = {
    "array": lambda frames: frames,
    "list": list,
    "pillow": lambda frames: [*map(Image.fromarray, frames)],
    "tensor": lambda frames: torch.from_numpy(frames).movedim(-1, 1).contiguous(),
    "uint16": lambda frames: frames.astype(np.uint16) * 257,
    "float32": lambda frames: frames / np.float32(255),
    "float64": lambda frames: frames / 255,
    "clip": lambda frames: [list(frames)],
    "mixed clip": lambda frames: [[frames[0], frames[1] / 255]],
}


@pytest.mark.parametrize("size", [(42, 56), (91, 123), (112, 140)])
@pytest.mark.parametrize("kind", KINDS)
def test_processor_gives_the_same_for_every_kind(kind, size):
    frames = noise(2, 91, 123, 3)
    pixels = MidwayImageProcessor(fit="resize", size=size, multiple=1)(KINDS[kind](frames.numpy()))["pixel_values"]
    assert pixels.is_contiguous()
    assert torch.equal(frames, noise(2, 91, 123, 3))
    expected = IMAGENET(interpolated(frames.movedim(-1, 1), size).clamp(0, 1))
    assert_close(pixels.flatten(0, -4), expected, atol=1e-5, rtol=0)


def test_grey_is_repeated():
    grey = noise(91, 123)
    processor = MidwayImageProcessor(fit="resize", size=32)
    assert torch.equal(processor(grey)["pixel_values"], processor(grey.repeat(3, 1, 1))["pixel_values"])


def test_resizing_can_be_recorded():
    placement, size = place((91, 123), "resize", (42, 56), 14)

    class Fit(torch.nn.Module):
        def forward(self, frames):
            return to_model(frames, placement, size, "bicubic")

    frames = noise(2, 3, 91, 123)
    example = (torch.zeros_like(frames),)
    for recorded in (torch.export.export(Fit(), example).module(), torch.vmap(Fit())):
        assert_close(recorded(frames), Fit()(frames), atol=2e-6, rtol=0)
