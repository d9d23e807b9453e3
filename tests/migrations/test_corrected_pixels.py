"""Files that 0.5 misread are told from those whose outputs stay valid."""

import av
import cv2
import numpy as np
import pytest
from PIL import Image

from midway_hub.migrations.corrected_pixels import was_misread_by_0_5

PIXELS = np.random.default_rng(0).integers(0, 256, (64, 64, 4), dtype=np.uint8)


@pytest.mark.parametrize(
    ("name", "channels", "dtype", "expected"),
    [
        *((f"a.{suffix}", 3, np.uint8, False) for suffix in ("jpg", "png", "ppm", "jp2", "tif")),
        ("a.png", 4, np.uint8, False),
        ("a.png", 3, np.uint16, False),
        ("a.png", 1, np.uint16, False),
        ("a.png", 4, np.uint16, True),
        ("a.ppm", 3, np.uint16, True),
        ("a.jp2", 3, np.uint16, True),
    ],
)
def test_images_and_their_folders(tmp_path, name, channels, dtype, expected):
    cv2.imwrite(str(tmp_path / name), PIXELS[..., :channels].astype(dtype))
    assert was_misread_by_0_5(tmp_path / name) == expected
    assert was_misread_by_0_5(tmp_path) == (dtype == np.uint16 or channels == 4)


@pytest.mark.parametrize(
    ("codec", "pixel_format", "transfer", "primaries", "expected"),
    [
        ("libx264", "yuv420p", 1, 1, False),
        ("libx264", "yuv420p10le", 18, 9, False),
        ("libx264", "yuv420p10le", 16, 12, True),
        ("libx264", "yuv420p", 1, 12, True),
        ("libvpx-vp9", "yuv420p", 2, 2, False),
        ("libvpx-vp9", "yuva420p", 2, 2, True),
        ("ffv1", "gray16le", 2, 2, True),
    ],
)
def test_videos(tmp_path, codec, pixel_format, transfer, primaries, expected):
    with av.open(str(tmp_path / "a.mkv"), "w") as container:
        stream = container.add_stream(codec, rate=5, width=64, height=64, pix_fmt=pixel_format)
        stream.codec_context.color_trc = transfer
        stream.codec_context.color_primaries = primaries
        container.mux([*stream.encode(av.VideoFrame.from_ndarray(PIXELS, "rgba")), *stream.encode()])
    assert was_misread_by_0_5(tmp_path / "a.mkv") == expected


def test_only_transparent_gifs(tmp_path):
    for channels in (3, 4):
        first, second = (Image.fromarray(each[..., :channels] // 128 * 255) for each in (PIXELS, PIXELS[::-1]))
        first.save(tmp_path / "a.gif", save_all=True, append_images=[second])
        assert was_misread_by_0_5(tmp_path / "a.gif") == (channels == 4)


def test_unreadable_files(tmp_path):
    (tmp_path / "a.mp4").write_text("not a video")
    assert not was_misread_by_0_5(tmp_path / "a.mp4")
    assert not was_misread_by_0_5(tmp_path / "missing.png")
