"""Videos give the colours of their scene, whatever their colour tags."""

import av
import numpy as np
import pytest

from midway_hub.media.video import VideoError, open_video
from midway_hub.training.data.settings import GapSettings
from midway_hub.training.data.sources.videos import VideoSource

PQ = 16
HLG = 18
COLOURS = np.array([[0, 0, 0], [20, 20, 20], [128, 128, 128], [190, 60, 40], [50, 170, 80], [60, 90, 200]])
SCENE = np.kron(COLOURS[None], np.ones((16, 16, 1)))
PRIMARIES = {  # x and y of red, green and blue, by their number in ITU-T H.273
    1: [(0.640, 0.330), (0.300, 0.600), (0.150, 0.060)],
    9: [(0.708, 0.292), (0.170, 0.797), (0.131, 0.046)],
    12: [(0.680, 0.320), (0.265, 0.690), (0.150, 0.060)],
}
BT2020_LUMA = np.array([0.2627, 0.6780, 0.0593])
BT709_LUMA = np.array([0.2126, 0.7152, 0.0722])


def from_bt709(primaries):
    def to_xyz(number):
        axes = np.array([[x / y, 1, (1 - x - y) / y] for x, y in PRIMARIES[number]]).T
        return axes * np.linalg.solve(axes, [0.9505, 1, 1.0891])

    return np.linalg.solve(to_xyz(primaries), to_xyz(1))


def hdr_signal(scene, transfer, primaries=9):
    """Encode SDR colours, or brighter ones, with white at 203 cd/m² (ITU-R BT.2100 and BT.2408)."""
    nits = 203 * (scene / 255) ** 2.4 @ from_bt709(primaries).T
    if transfer == PQ:
        power = (nits / 10_000) ** (2610 / 16384)
        return ((3424 / 4096 + 2413 / 128 * power) / (1 + 2392 / 128 * power)) ** (2523 / 32)
    light = nits / 1000 * (nits / 1000 @ BT2020_LUMA).clip(min=1e-9)[..., None] ** (-0.2 / 1.2)
    logarithmic = 0.17883277 * np.log((12 * light - 0.28466892).clip(min=1e-9)) + 0.55991073
    return np.where(light <= 1 / 12, np.sqrt(3 * light), logarithmic)


def ycbcr(rgb, weights):
    luma = rgb @ weights
    return [luma, *((rgb[..., channel] - luma) / (2 - 2 * weights[channel]) for channel in (2, 0))]


def write(path, channels, matrix=1, transfer=1, primaries=1):
    """Write luma in [0, 1] and two chroma channels in [-0.5, 0.5] as lossless 10-bit video."""
    luma, *chroma = channels
    with av.open(str(path), "w") as container:
        stream = container.add_stream("libx264", rate=25, options={"qp": "0"})
        codec = stream.codec_context
        codec.height, codec.width = luma.shape
        codec.pix_fmt = "yuv420p10le"
        codec.colorspace, codec.color_trc, codec.color_primaries, codec.color_range = matrix, transfer, primaries, 1
        for number in range(3):
            frame = av.VideoFrame(codec.width, codec.height, codec.pix_fmt)
            planes = [64 + 876 * luma, *(512 + 896 * each[::2, ::2] for each in chroma)]
            for plane, values in zip(frame.planes, planes, strict=True):
                padded = np.zeros((plane.height, plane.line_size // 2), "<u2")
                padded[:, : plane.width] = values.round()
                plane.update(padded)
            frame.pts = number
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return path


def write_hdr(path, scene, transfer):
    return write(path, ycbcr(hdr_signal(scene, transfer), BT2020_LUMA), matrix=9, transfer=transfer, primaries=9)


def read_colours(path, **options):
    with open_video(path, **options) as video:
        return video.get_frames([1])[0, 8, 8::16].astype(int)


@pytest.mark.whole
@pytest.mark.parametrize("reader", ["auto", "decord", "torchcodec"])
@pytest.mark.parametrize("transfer", [PQ, HLG])
def test_hdr_is_tone_mapped(tmp_path, transfer, reader):
    path = write_hdr(tmp_path / "phone.mp4", SCENE, transfer)
    for _ in ("scanned", "cached"):
        np.testing.assert_allclose(read_colours(path, reader=reader, index_cache=tmp_path / "cache"), COLOURS, atol=5)


@pytest.mark.parametrize("transfer", [PQ, HLG])
def test_highlights_stay_distinct(tmp_path, transfer):
    greys = np.kron(np.array([[[220], [255], [320], [480]]]), np.ones((16, 16, 3)))
    levels = read_colours(write_hdr(tmp_path / "sun.mp4", greys, transfer))[:, 1]
    assert (np.diff(levels) >= 3).all()
    assert levels[1] > 225


def test_training_reads_tone_mapped_frames(tmp_path):
    write_hdr(tmp_path / "phone.mp4", SCENE, HLG)
    (pair,) = VideoSource(tmp_path, GapSettings(frames=(1, 1))).clips(0, 1, np.random.default_rng(0))
    np.testing.assert_allclose(pair.first[8, 8::16], COLOURS, atol=5)


@pytest.mark.whole
@pytest.mark.parametrize(("transfer", "primaries"), [(PQ, 1), (HLG, 12)])
def test_hdr_follows_its_primaries(tmp_path, transfer, primaries):
    channels = ycbcr(hdr_signal(SCENE, transfer, primaries), BT709_LUMA)
    path = write(tmp_path / "a.mp4", channels, transfer=transfer, primaries=primaries)
    np.testing.assert_allclose(read_colours(path), COLOURS, atol=5)


@pytest.mark.whole
@pytest.mark.parametrize(("transfer", "primaries"), [(14, 9), (13, 12)])
def test_wide_gamut_is_converted(tmp_path, transfer, primaries):
    if transfer == 13:  # sRGB
        levels = np.linspace(0, 1, 1000)
        curve = np.where(levels <= 0.04045, levels / 12.92, ((levels + 0.055) / 1.055) ** 2.4)
        signal = np.interp(np.interp(SCENE / 255, levels, curve) @ from_bt709(primaries).T, curve, levels)
    else:
        signal = ((SCENE / 255) ** 2.4 @ from_bt709(primaries).T) ** (1 / 2.4)
    path = write(tmp_path / "a.mp4", ycbcr(signal, BT709_LUMA), transfer=transfer, primaries=primaries)
    for _ in ("scanned", "cached"):
        colours = read_colours(path, reader="decord", index_cache=tmp_path / "cache")
        np.testing.assert_allclose(colours, COLOURS, atol=4)


@pytest.mark.parametrize(("transfer", "primaries"), [(9, 1), (10, 1), (17, 10), (1, 22), (6, 5), (6, 6), (2, 2)])
def test_rare_transfers_and_primaries(tmp_path, transfer, primaries):
    path = write(tmp_path / "log.mp4", ycbcr(SCENE / 255, BT709_LUMA), transfer=transfer, primaries=primaries)
    np.testing.assert_allclose(read_colours(path), COLOURS, atol=3)


def test_ycgco(tmp_path):
    channels = SCENE / 255 @ np.array([[1, 2, 1], [-1, 2, -1], [2, 0, -2]]).T / 4
    path = write(tmp_path / "ycgco.mp4", np.moveaxis(channels, -1, 0), matrix=8)
    np.testing.assert_allclose(read_colours(path), COLOURS, atol=3)


def test_constant_luminance_is_read_like_non_constant(tmp_path):
    path = write(tmp_path / "constant.mp4", ycbcr(SCENE / 255, BT2020_LUMA), matrix=10, transfer=14)
    np.testing.assert_allclose(read_colours(path), COLOURS, atol=3)


@pytest.mark.skipif(av.library_versions["libswscale"] < (9,), reason="earlier versions take any matrix for BT.601")
def test_an_unsupported_matrix_is_named(tmp_path):
    with pytest.raises(VideoError, match=r"ictcp\.mp4.*14"):
        read_colours(write(tmp_path / "ictcp.mp4", ycbcr(SCENE / 255, BT2020_LUMA), matrix=14))
