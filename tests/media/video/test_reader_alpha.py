"""Transparent pixels of videos become mid-grey, as those of images do."""

import av
import numpy as np
import pytest
from PIL import Image

from midway_hub.media.picture_files import read_picture
from midway_hub.media.video import open_video

COLOUR = np.array([200, 60, 30])
ALPHA = np.repeat([0, 128, 255], 16)[None].repeat(16, axis=0)
FORMATS = [
    ("a.mov", "prores_ks", "yuva444p10le"),
    ("a.mov", "qtrle", "argb"),
    ("a.mov", "png", "rgba"),
    ("a.mkv", "ffv1", "gbrap16le"),
    ("a.webm", "libvpx-vp9", "yuva420p"),
    ("a.webm", "libvpx", "yuva420p"),
]


def write(path, codec, pixel_format, alphas, rotation=0):
    options = {"auto-alt-ref": "0", "crf": "4", "qmax": "4", "g": "2"} if "vpx" in codec else {}
    with av.open(str(path), "w") as container:
        stream = container.add_stream(codec, rate=5, options=options, width=48, height=16, pix_fmt=pixel_format)
        if rotation:
            stream.set_display_rotation(rotation)
        for alpha in alphas:
            pixels = np.dstack([np.broadcast_to(COLOUR, (16, 48, 3)), alpha]).astype(np.uint8)
            container.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, "rgba")))
        container.mux(stream.encode())
    return path


def over_grey(alpha):
    return COLOUR * alpha[..., None] / 255 + 128 * (1 - alpha[..., None] / 255)


@pytest.mark.parametrize(("name", "codec", "pixel_format"), FORMATS)
def test_alpha_is_composited(tmp_path, name, codec, pixel_format):
    alphas = np.stack([0 * ALPHA + 255, ALPHA, ALPHA, ALPHA[:, ::-1]])
    with open_video(write(tmp_path / name, codec, pixel_format, alphas), reader="decord") as video:
        for number in (3, 0, 1):
            np.testing.assert_allclose(video.get_frames([number])[0], over_grey(alphas[number]), atol=5)


def test_alpha_is_turned_with_the_colours(tmp_path):
    write(tmp_path / "straight.mov", "png", "rgba", [ALPHA])
    write(tmp_path / "turned.mov", "png", "rgba", [ALPHA], rotation=90)
    with open_video(tmp_path / "straight.mov") as straight, open_video(tmp_path / "turned.mov") as turned:
        np.testing.assert_array_equal(turned.get_frames([0])[0], np.rot90(straight.get_frames([0])[0]))


def test_transparent_frame_is_grey(tmp_path):
    with open_video(write(tmp_path / "a.mov", "prores_ks", "yuva444p10le", [0 * ALPHA])) as video:
        assert (video.get_frames([0]) == 128).all()
    Image.new("RGBA", (4, 4)).save(tmp_path / "a.png")
    assert (read_picture(tmp_path / "a.png") == 128).all()


def test_video_with_a_palette(tmp_path):
    indices = (ALPHA // 255).astype(np.uint8)
    palette = np.zeros((256, 4), np.uint8)
    palette[:2] = [[255, 0, 0, 0], [255, *COLOUR]]
    with av.open(str(tmp_path / "a.mov"), "w") as container:
        stream = container.add_stream("png", rate=5, width=48, height=16, pix_fmt="pal8")
        container.mux([*stream.encode(av.VideoFrame.from_ndarray((indices, palette), "pal8")), *stream.encode()])
    with open_video(tmp_path / "a.mov") as video:
        np.testing.assert_array_equal(video.get_frames([0])[0], indices[..., None] * COLOUR)


@pytest.mark.parametrize("pixel_format", ["ya8", "yuva422p", "gbrap10le", "yuva444p16le"])
def test_opaque_alpha_changes_nothing(tmp_path, pixel_format):
    path = write(tmp_path / "a.mkv", "ffv1", pixel_format, [0 * ALPHA + 255])
    with open_video(path) as video:
        assert np.ptp(video.get_frames([0])[0], axis=(0, 1)).max() <= 1


def test_padding_is_not_alpha(tmp_path):
    with open_video(write(tmp_path / "screen.mkv", "ffv1", "bgra", [0 * ALPHA])) as video:
        assert (video.get_frames([0]) == COLOUR).all()


@pytest.mark.parametrize("transparent", [False, True])
def test_gif_transparency(tmp_path, transparent):
    alphas = np.stack([ALPHA, ALPHA[:, ::-1]]) // 255
    first, second = (Image.fromarray(alpha.astype(np.uint8)) for alpha in alphas)
    for image in (first, second):
        image.putpalette([0, 0, 0, *COLOUR])
    options = {"transparency": 0, "disposal": 2} if transparent else {}
    first.save(tmp_path / "a.gif", save_all=True, append_images=[second], duration=100, **options)
    with open_video(tmp_path / "a.gif") as video:
        np.testing.assert_array_equal(video.get_frames([0, 1]), np.where(alphas[..., None], COLOUR, 128 * transparent))
