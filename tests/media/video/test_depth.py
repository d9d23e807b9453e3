"""Deep images are scaled to their bit depth, and a fourth band that is not alpha is ignored."""

import av
import cv2
import numpy as np
import pytest
import torch
from PIL import Image

import midway_hub as mh
from midway_hub.inference.core.inputs import open_clip
from midway_hub.media.picture_files import read_picture
from midway_hub.media.video import open_video
from midway_hub.models.processing import load_frame

IMAGE = np.random.default_rng(0).integers(0, 256, (24, 32, 3), dtype=np.uint8)
INFRARED = np.random.default_rng(1).integers(0, 256, (24, 32), dtype=np.uint8)


def counts(image, bits):
    return np.rint(image / 255 * (2**bits - 1)).astype(np.uint16)


def read(source, **options):
    with open_clip(source, **options) as clip:
        return np.stack([frame.rgb for frame in clip])


def write(path, pixels):
    cv2.imwrite(str(path), pixels if pixels.ndim == 2 else pixels[..., [2, 1, 0, 3][: pixels.shape[2]]])
    return path


@pytest.mark.parametrize("bits", [8, 10, 12, 14, 16])
@pytest.mark.parametrize("suffix", ["png", "tif"])
@pytest.mark.parametrize("image", [IMAGE, IMAGE[..., 0]], ids=["colour", "grey"])
def test_bit_depth(tmp_path, image, suffix, bits, caplog):
    deep = counts(image, bits)
    path = write(tmp_path / f"0.{suffix}", deep)
    expected = np.broadcast_to(np.atleast_3d(image), IMAGE.shape)
    with Image.open(path) as opened:
        for source in (path, path.read_bytes(), tmp_path, opened, deep, torch.from_numpy(deep), iter([deep])):
            np.testing.assert_array_equal(read(source)[0], expected)
    np.testing.assert_array_equal(read_picture(path), expected)
    np.testing.assert_allclose(load_frame(deep).movedim(0, -1), expected / 255, atol=1e-3)
    assert not caplog.records


def test_frames_share_one_depth(tmp_path):
    frames = np.stack([IMAGE // 8, IMAGE, IMAGE // 2])
    deep = counts(frames, 12)
    cv2.imwritemulti(str(tmp_path / "stack.tif"), list(deep[..., ::-1]))
    with av.open(str(tmp_path / "video.mkv"), "w") as container:
        stream = container.add_stream("ffv1", rate=5, width=32, height=24, pix_fmt="gbrp16le")
        for frame in deep:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "rgb48le")))
        container.mux(stream.encode())

    for source in (deep, list(deep), tmp_path / "stack.tif", tmp_path / "video.mkv"):
        np.testing.assert_array_equal(read(source), frames)
    with open_video(tmp_path / "stack.tif") as video:
        np.testing.assert_array_equal(video.get_frames([0]), frames[:1])


def test_a_dark_start_does_not_clip_a_stream():
    frames = np.stack([0 * IMAGE, IMAGE, IMAGE // 8])
    np.testing.assert_array_equal(read(iter(counts(frames, 12)), stream=True), frames)


@pytest.mark.parametrize("bits", [8, 12])
@pytest.mark.parametrize("suffix", ["png", "tif"])
def test_infrared_is_ignored(tmp_path, suffix, bits):
    bands = np.dstack([IMAGE, INFRARED])
    bands = bands if bits == 8 else counts(bands, bits)
    path = write(tmp_path / f"field.{suffix}", bands)
    for source in (path, bands, torch.from_numpy(bands).permute(2, 0, 1)):
        np.testing.assert_array_equal(read(source)[0], IMAGE)
    np.testing.assert_array_equal(read_picture(path), IMAGE)


def test_processor_scales_a_clip_alike():
    ramp = np.linspace(0, 1, 32 * 32).reshape(32, 32)
    frames = [(white * ramp).astype(np.uint16) for white in (1000, 4000, 16000)]
    processor = mh.MidwayImageProcessor(image_mean=(0, 0, 0), image_std=(1, 1, 1))
    brightest = processor(clips=frames)["pixel_values"][0].flatten(1).amax(1)
    np.testing.assert_allclose(brightest, np.array([1000, 4000, 16000]) / 16383, rtol=1e-4)


def test_separate_images_have_their_own_depth(minimal_net, tmp_path):
    ramp = np.linspace(0, 1, 32 * 32).reshape(32, 32)
    for bits in (10, 16):
        Image.fromarray(((2**bits - 1) * ramp).astype(np.uint16)).save(tmp_path / f"{bits}.png")
    first, second = np.asarray(mh.embed(tmp_path, model=minimal_net, size=32))
    np.testing.assert_allclose(first, second, atol=0.02)
