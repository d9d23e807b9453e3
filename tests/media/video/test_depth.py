"""Deep images are scaled to their bit depth, and a fourth band that is not alpha is ignored."""

import av
import cv2
import numpy as np
import pytest
import tifffile
import torch
from PIL import Image

import midway_hub as mh
from midway_hub.inference.core.pairs import open_pairs
from midway_hub.media.inputs import open_clip
from midway_hub.media.picture_files import read_picture
from midway_hub.media.video import VideoError, open_video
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


def write_16_bits(path, pixels):
    """Write an image (H, W, 3 or 4) uint16 losslessly, in the format that its name says."""
    if path.name == "planar.tif":
        tifffile.imwrite(path, np.moveaxis(pixels, -1, 0), photometric="rgb", planarconfig="separate")
    elif path.name == "plain.ppm":
        path.write_text(f"P3 32 24 65535 {' '.join(map(str, pixels.ravel()))}\n")
    elif path.suffix == ".tif":
        tifffile.imwrite(path, pixels, photometric="rgb", bigtiff=True, tile=(16, 16), compression="zlib")
    else:
        codec = av.CodecContext.create({".jp2": "jpeg2000"}.get(path.suffix, path.suffix[1:]), "w")
        has_alpha = pixels.shape[2] == 4
        codec.height, codec.width = pixels.shape[:2]
        codec.pix_fmt = ("rgba64" if has_alpha else "rgb48") + ("le" if path.suffix == ".jp2" else "be")
        codec.options = {".jp2": {"pred": "1"}, ".sgi": {"rle": "0"}}.get(path.suffix, {})
        (packet,) = [*codec.encode(av.VideoFrame.from_ndarray(pixels, codec.pix_fmt)), *codec.encode()]
        path.write_bytes(bytes(packet))
    return path


@pytest.mark.parametrize("name", ["0.ppm", "plain.ppm", "0.jp2", "0.sgi", "planar.tif", "big.tif"])
def test_deep_colour_formats(tmp_path, name):
    path = write_16_bits(tmp_path / name, counts(IMAGE, 10))
    for source in (path, path.read_bytes(), tmp_path):
        np.testing.assert_array_equal(read(source)[0], IMAGE)


@pytest.mark.parametrize("name", ["0.png", "0.jp2", "0.tif"])
def test_deep_colour_with_transparency(tmp_path, name):
    alpha = np.repeat(np.uint16([0, 32768, 65535]), 8)[:, None].repeat(32, axis=1)
    path = write_16_bits(tmp_path / name, np.dstack([counts(IMAGE, 10), alpha]))
    opacity = alpha[..., None] / 65535
    for pixels in (read(path)[0], read(tmp_path)[0], read_picture(path)):
        np.testing.assert_allclose(pixels, IMAGE * opacity + 128 * (1 - opacity), atol=1)


def test_deep_animation(tmp_path):
    frames = np.stack([IMAGE, IMAGE // 2])
    with av.open(str(tmp_path / "clip.png"), "w", format="apng") as container:
        stream = container.add_stream("apng", rate=5, width=32, height=24, pix_fmt="rgb48be")
        for frame in counts(frames, 10):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "rgb48be")))
        container.mux(stream.encode())
    np.testing.assert_array_equal(read(tmp_path / "clip.png"), frames)


def test_compressed_dark_planes_are_refused(tmp_path):
    planes = np.moveaxis(counts(IMAGE, 10), -1, 0)
    tifffile.imwrite(tmp_path / "a.tif", planes, photometric="rgb", planarconfig="separate", compression="zlib")
    with pytest.raises(ValueError, match=r"a\.tif.*planes"):
        read_picture(tmp_path / "a.tif")


def lamp_clip(lamp=3900, length=40):
    """Return 10-bit frames, the second of which has a lamp. No sample of a long clip includes that frame."""
    frames = np.stack([counts(INFRARED, 10)] * length)
    frames[1, :2, :2] = lamp
    return frames


@pytest.mark.whole
@pytest.mark.parametrize(("lamp", "white"), [(3900, 4095), (60000, 65535)])
def test_one_scale_for_files(tmp_path, lamp, white):
    frames = lamp_clip(lamp)
    (tmp_path / "frames").mkdir()
    for number, frame in enumerate(frames):
        write(tmp_path / "frames" / f"{number}.png", frame)
    tifffile.imwrite(tmp_path / "stack.tif", frames)
    for name in ("frames", "stack.tif"):
        np.testing.assert_allclose(read(tmp_path / name)[..., 0], frames / white * 255, atol=0.51)


def test_one_scale_for_images(tmp_path):
    frames = lamp_clip()
    files = [write(tmp_path / f"{number:04d}.png", frame) for number, frame in enumerate(frames)]
    for source in (frames, list(frames), iter(frames), files, tmp_path):
        np.testing.assert_allclose(read(source, collection=True)[..., 0], frames / 4095 * 255, atol=0.51)


def test_one_scale_for_a_pair():
    frames = lamp_clip(length=2)
    _, (pair,) = open_pairs(*frames, task="flow")
    np.testing.assert_allclose([frame.rgb[..., 0] for frame in pair], frames / 4095 * 255, atol=0.51)


def test_outgrown_iterator_stops():
    frames = lamp_clip(length=3)
    with pytest.raises(ValueError, match=r"3900.*1023"):
        read(iter(frames), stream=True)
    np.testing.assert_allclose(read(iter(frames[1:]), stream=True)[..., 0], frames[1:] / 4095 * 255, atol=0.51)


@pytest.mark.parametrize("tracker", ["PointTracker", "ObjectTracker"])
def test_outgrown_tracker_stops(tracker):
    dim, lit = lamp_clip(length=2)
    tracker = getattr(mh, tracker)(model="midway_pico")
    tracker.step(dim)
    with pytest.raises(ValueError, match=r"3900.*1023"):
        tracker.step(lit)


def test_motion_stream_keeps_its_scale(minimal_net):
    dim, lit = lamp_clip(length=2)
    stream = mh.MotionStream(minimal_net.eval())
    stream.push(dim)
    with pytest.raises(ValueError, match=r"3900.*1023"):
        stream.push(lit)

    stream.reset()
    stream.push(lit)
    expected = mh.MotionStream(minimal_net).push(dim / 4095).features.last
    torch.testing.assert_close(stream.push(dim).features.last, expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize("axes", ["TCYX", "TZYX", "CYX"])
@pytest.mark.parametrize("kind", ["imagej", "ome"])
def test_hyperstacks_are_refused(tmp_path, kind, axes):
    stack = np.zeros((3, 2, 24, 32)[-len(axes) :], np.uint8)
    tifffile.imwrite(tmp_path / "cells.tif", stack, metadata={"axes": axes}, **{kind: True})
    with pytest.raises(VideoError, match=r"cells\.tif has 2 (channels|slices)"):
        open_video(tmp_path / "cells.tif")


def test_array_with_channels_is_refused(tmp_path):
    tifffile.imwrite(tmp_path / "cells.tif", np.zeros((3, 2, 24, 32), np.uint8))
    with pytest.raises(VideoError, match="2 channels"):
        open_video(tmp_path / "cells.tif")


@pytest.mark.parametrize("axes", ["TYX", "ZYX", "TYXS"])
@pytest.mark.parametrize("kind", ["imagej", "ome", "shaped"])
def test_plain_stacks_are_read(tmp_path, kind, axes):
    stack = np.stack([IMAGE if "S" in axes else INFRARED] * 5)
    tifffile.imwrite(tmp_path / "cells.tif", stack, metadata={"axes": axes}, **{kind: True})
    assert len(read(tmp_path / "cells.tif")) == 5
