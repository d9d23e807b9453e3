"""FFmpeg filters that convert decoded frames to RGB in BT.709 by their colour tags, and tone-map HDR to SDR."""

import functools
import tempfile
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from midway_hub.media.video.filters import FilterGraph
from midway_hub.media.video.reader import (
    BT2020,
    DCI_P3,
    DISPLAY_P3,
    HDR_TRANSFERS,
    PQ,
    SRGB,
    UNSPECIFIED,
    WIDE_GAMUTS,
    YCGCO,
)

if TYPE_CHECKING:
    from av.video.frame import VideoFrame

SDR_WHITE = 203.0  # cd/m² of diffuse white in HDR (ITU-R BT.2408)
SDR_GAMMA = 2.4  # ITU-R BT.1886
HLG_PEAK = 1000.0  # cd/m² of HLG's reference display
HLG_GAMMA = 1.2  # the system gamma of that display
KNEE = 0.6  # share of SDR white above which highlights are compressed
TABLE_SIZE = 49  # points of the look-up table per channel

BT2020_LUMA = np.array([0.2627, 0.6780, 0.0593])
TO_BT709 = {  # linear light, by its primaries; the white of DCI-P3 is adapted by Bradford's method
    BT2020: np.array([[1.6605, -0.5876, -0.0728], [-0.1246, 1.1329, -0.0083], [-0.0182, -0.1006, 1.1187]]),
    DCI_P3: np.array([[1.1575, -0.1550, -0.0025], [-0.0415, 1.0456, -0.0041], [-0.0180, -0.0786, 1.0966]]),
    DISPLAY_P3: np.array([[1.2249, -0.2249, 0.0], [-0.0421, 1.0421, 0.0], [-0.0196, -0.0786, 1.0982]]),
}
NARROW_GAMUTS = (1, 5, 6, 7)  # primaries of BT.709, and of BT.601, which are nearly the same

# Matrices that the filter `scale` refuses, by their numbers in ITU-T H.273, and the nearest that it takes
_SUBSTITUTES = {3: "unknown", 10: "bt2020nc"}
_EXACT_ALPHA = ("bgra", "rgba", "argb", "yuva420p", "yuva444p")  # `alphaextract` garbles some other formats
_FROM_YCGCO = "iall=bt709:ispace=ycgco:all=bt709"

type Orientation = tuple[int, int, int, int]  # as `VideoIndex.matrix`
UPRIGHT = (1, 0, 0, 1)
_TURNS = {  # these filters take a sixth of the time that NumPy needs to copy a turned frame
    UPRIGHT: (),
    (-1, 0, 0, 1): (("hflip", ""),),
    (1, 0, 0, -1): (("vflip", ""),),
    (-1, 0, 0, -1): (("vflip", ""), ("hflip", "")),
    (0, 1, 1, 0): (("transpose", "cclock_flip"),),
    (0, 1, -1, 0): (("transpose", "clock"),),
    (0, -1, 1, 0): (("transpose", "cclock"),),
    (0, -1, -1, 0): (("transpose", "clock_flip"),),
}


def rgb_graph(
    frame: VideoFrame,
    transfer: int,
    size: tuple[int, int],
    pixel_format: str,
    primaries: int = UNSPECIFIED,
    *,
    orientation: Orientation = UPRIGHT,
    threads: int = 0,
) -> FilterGraph:
    """Build the filters that convert frames like this one to SDR.

    Args:
        frame: A decoded frame.
        transfer: The stream's transfer characteristics, as numbered in ITU-T H.273.
        size: Width and height of the output, before it is turned.
        pixel_format: FFmpeg's name of the output's format, such as "rgb24".
        primaries: The stream's colour primaries, as numbered there.
        orientation: How the output is turned or mirrored.
        threads: Of the filters; 0 for one per core.

    Raises:
        av.FFmpegError: FFmpeg cannot convert the frame.
    """
    # `scale` only applies the matrix, but refuses the primaries and transfers that it does not know
    matrix = _SUBSTITUTES.get(frame.colorspace, "auto")
    filters: list[tuple[str, str | dict[str, str]]] = [
        ("setparams", f"color_primaries=unknown:color_trc=unknown:colorspace={matrix}")
    ]
    if frame.colorspace == YCGCO:
        filters.append(("colorspace", _FROM_YCGCO))
    filters.append(("scale", f"{size[0]}:{size[1]}"))
    output = [("format", pixel_format), *_TURNS[orientation]]
    if transfer not in HDR_TRANSFERS and (primaries not in WIDE_GAMUTS or frame.format.name.startswith("gray")):
        return FilterGraph.chain(frame, Fraction(1), *filters, *output, threads=threads)

    with tempfile.TemporaryDirectory(prefix="midway-hub-") as folder:  # the filter reads its table as it is built
        table = Path(folder, "sdr.cube")
        table.write_text(_cube_file(transfer, primaries), encoding="ascii")
        filters += [("format", "gbrp12le"), ("lut3d", {"file": str(table)})]
        return FilterGraph.chain(frame, Fraction(1), *filters, *output, threads=threads)


def alpha_graph(frame: VideoFrame, size: tuple[int, int], *, orientation: Orientation, threads: int) -> FilterGraph:
    """Build the filters that extract the alpha channel of frames like this one, in 8 or 16 bits."""
    filters = [
        ("setparams", "color_primaries=unknown:color_trc=unknown:colorspace=unknown"),
        ("scale", f"{size[0]}:{size[1]}"),
        ("format", frame.format.name if frame.format.name in _EXACT_ALPHA else "rgba64le"),
        ("alphaextract", ""),
        *_TURNS[orientation],
    ]
    return FilterGraph.chain(frame, Fraction(1), *filters, threads=threads)


def convert_gamut(signal: np.ndarray, transfer: int, primaries: int) -> np.ndarray:
    """Convert SDR colours (..., 3) of a wide gamut to BT.709, both in [0, 1]; colours outside it are clipped."""
    if transfer != SRGB:
        return (signal**SDR_GAMMA @ TO_BT709[primaries].T).clip(0, 1) ** (1 / SDR_GAMMA)

    # IEC 61966-2-1
    light = np.where(signal <= 0.04045, signal / 12.92, ((signal + 0.055) / 1.055) ** 2.4)
    light = (light @ TO_BT709[primaries].T).clip(0, 1)
    return np.where(light <= 0.0031308, 12.92 * light, 1.055 * light ** (1 / 2.4) - 0.055)


def tone_map(signal: np.ndarray, transfer: int, primaries: int) -> np.ndarray:
    """Convert colours (..., 3) in PQ or HLG to BT.709 colours in SDR, both in [0, 1]; untagged primaries are BT.2020.

    Light below `KNEE` keeps its value. Brighter colours approach white along Reinhard's curve, and keep their hue.
    """
    light = _pq_light(signal) if transfer == PQ else _hlg_light(signal)
    if primaries not in NARROW_GAMUTS:
        light = light @ TO_BT709.get(primaries, TO_BT709[BT2020]).T
    light = light.clip(min=0) / SDR_WHITE

    brightest = light.max(axis=-1, keepdims=True).clip(min=KNEE)
    excess = (brightest - KNEE) / (1 - KNEE)
    compressed = KNEE + (1 - KNEE) * excess / (1 + excess)
    return (light * compressed / brightest) ** (1 / SDR_GAMMA)


def _pq_light(signal: np.ndarray) -> np.ndarray:
    """Return cd/m² by the EOTF of ITU-R BT.2100, table 4."""
    power = signal ** (1 / 78.84375)
    return 10_000 * ((power - 0.8359375).clip(min=0) / (18.8515625 - 18.6875 * power)) ** (1 / 0.1593017578125)


def _hlg_light(signal: np.ndarray) -> np.ndarray:
    """Return cd/m² by the EOTF of ITU-R BT.2100, table 5."""
    scene = np.where(signal <= 0.5, signal**2 / 3, (np.exp((signal - 0.55991073) / 0.17883277) + 0.28466892) / 12)
    return HLG_PEAK * (scene @ BT2020_LUMA)[..., None] ** (HLG_GAMMA - 1) * scene


@functools.cache
def _cube_file(transfer: int, primaries: int) -> str:
    """Return the conversion as a 3D look-up table in the Cube format, in which red varies fastest."""
    blue, green, red = np.indices((TABLE_SIZE,) * 3).reshape(3, -1) / (TABLE_SIZE - 1)
    convert = tone_map if transfer in HDR_TRANSFERS else convert_gamut
    colours = convert(np.stack([red, green, blue], axis=-1), transfer, primaries)
    return f"LUT_3D_SIZE {TABLE_SIZE}\n" + "".join(f"{r:.4f} {g:.4f} {b:.4f}\n" for r, g, b in colours.tolist())
