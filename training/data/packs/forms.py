"""The two storage formats of a pack: writing frames into a shard, and reading single frames back.

jpeg   one standard tar file per shard, with one member per frame: `NAME/NUMBER.jpg`
h264   one MP4 per video, with no B-frames and frequent key frames, so that any frame is cheap to decode
"""

import functools
import io
import os
import tarfile
import threading
import warnings
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from fractions import Fraction
from pathlib import Path
from typing import IO, Any

import numpy as np

from midway_hub._utils.files import read_at
from midway_hub.media.video import FrameReader
from midway_hub.training.data.contrast import needs_stretch
from midway_hub.training.data.packs import layout

_TAR_BLOCK = tarfile.BLOCKSIZE  # bytes
_TIME_BASE = Fraction(1, 90000)  # seconds per MP4 timestamp unit
_DECODE_BATCH = 8  # frames decoded at a time


class DamagedFrameError(RuntimeError):
    """The stored bytes of a frame have changed since they were written, or cannot be decoded."""


class _Writer:
    """Base class of the shard writers.

    For each video, call `begin`, `add` for every frame, and then `end` or `discard`. Call `finish` after the last
    video, and `close` in any case.
    """

    def __init__(self, folder: layout.PackFolder, shard: int, settings: layout.PackSettings) -> None:
        self._folder = folder
        self._shard = shard
        self._settings = settings
        self._part = folder.parts / f"{shard:05d}.{os.getpid()}"

    def begin(self, name: str, size: tuple[int, int], run: int) -> None:
        """Start a video.

        Args:
            size: Width and height of the stored frames.
            run: Number of frames in each run of consecutive frames; see `frames_to_keep`.
        """
        self._name = name
        self._size = size
        self._run = run

    def _make_entry(
        self, file: str, rows: np.ndarray, first_row: int, extradata: str = ""
    ) -> tuple[layout.PackedVideo, np.ndarray]:
        width, height = self._size
        video = layout.PackedVideo(
            name=self._name,
            file=file,
            rows=(first_row, first_row + len(rows)),
            run=self._run,
            width=width,
            height=height,
            extradata=extradata,
        )
        return video, rows


class JpegTarWriter(_Writer):
    """Writes the videos of a shard, one after the other, into one tar file."""

    def __init__(self, folder: layout.PackFolder, shard: int, settings: layout.PackSettings) -> None:
        super().__init__(folder, shard, settings)
        self._file = self._part.open("wb")
        self._video_start = 0  # byte offset at which the current video begins

    def begin(self, name: str, size: tuple[int, int], run: int) -> None:
        super().begin(name, size, run)
        self._rows: list[tuple[int, float, int, int, int]] = []

    def add(self, picture: np.ndarray, number: int, seconds: float) -> int:
        """Append a frame and return its encoded size in bytes.

        Args:
            picture: (H, W, 3) uint8 RGB.
            number: Frame number in the original video.
            seconds: Timestamp in the original video.
        """
        data = encode_jpeg(picture, self._settings.jpeg_quality)
        member = tarfile.TarInfo(member_name(self._name, number))
        member.size = len(data)
        self._file.write(member.tobuf(tarfile.PAX_FORMAT))
        self._rows.append((number, seconds, self._file.tell(), len(data), zlib.crc32(data)))
        self._file.write(data + bytes(-len(data) % _TAR_BLOCK))
        return len(data)

    def end(self, first_row: int) -> tuple[layout.PackedVideo, np.ndarray]:
        """Finish the video, and return its manifest entry and its index rows.

        Args:
            first_row: Number of rows that earlier videos have in the shard's index.
        """
        self._video_start = self._file.tell()
        name = self._folder.shard_file(self._shard, "tar")
        return self._make_entry(name, np.array(self._rows, layout.ROW_DTYPE), first_row)

    def discard(self) -> None:
        """Remove the frames that were added since the last `end`."""
        self._file.seek(self._video_start)
        self._file.truncate()

    def finish(self) -> dict[str, layout.StoredFile]:
        """Move the shard's files into the pack, and return their sizes and hashes by name."""
        # A tar file ends with two empty blocks and is padded to a whole record
        self._file.write(bytes(2 * _TAR_BLOCK))
        self._file.write(bytes(-self._file.tell() % tarfile.RECORDSIZE))
        self._file.close()
        name = self._folder.shard_file(self._shard, "tar")
        return {name: self._folder.publish(self._part, name)}

    def close(self) -> None:
        with suppress(OSError):  # a full disk would raise a second time here
            self._file.close()


class ShortGopWriter(_Writer):
    """Writes each video to `videos/NAME.mp4`, keeping its timestamps. The methods are those of `JpegTarWriter`."""

    def __init__(self, folder: layout.PackFolder, shard: int, settings: layout.PackSettings) -> None:
        super().__init__(folder, shard, settings)
        self._part.mkdir()
        self._done: dict[str, Path] = {}  # temporary file of each finished video, by its name in the pack
        self._container: Any = None

    def begin(self, name: str, size: tuple[int, int], run: int) -> None:
        import av

        super().begin(name, size, run)
        self._path = self._part / f"{len(self._done)}.mp4"
        self._frames: list[tuple[int, float]] = []
        self._container = av.open(str(self._path), "w")
        self._stream = _add_stream(self._container, size, self._settings)

    def add(self, picture: np.ndarray, number: int, seconds: float) -> int:
        import av

        frame = av.VideoFrame.from_ndarray(picture, format="rgb24")
        frame.pts = round(seconds / _TIME_BASE)
        frame.time_base = _TIME_BASE
        self._frames.append((number, seconds))
        return self._mux(frame)

    def end(self, first_row: int) -> tuple[layout.PackedVideo, np.ndarray]:
        self._mux(None)
        self._container.close()
        self._container = None

        rows, extradata = _index_mp4(self._path, self._frames, self._settings.gop)
        final_name = f"videos/{self._name}.mp4"
        self._done[final_name] = self._path
        return self._make_entry(final_name, rows, first_row, extradata)

    def discard(self) -> None:
        self.close()
        (self._part / f"{len(self._done)}.mp4").unlink(missing_ok=True)

    def finish(self) -> dict[str, layout.StoredFile]:
        return {name: self._folder.publish(part, name) for name, part in self._done.items()}

    def close(self) -> None:
        if self._container is not None:
            with suppress(OSError):  # a full disk would raise a second time here
                self._container.close()
            self._container = None

    def _mux(self, frame: Any) -> int:
        """Encode a frame, or flush the encoder if it is None; return the number of bytes written."""
        packets = self._stream.encode(frame)
        self._container.mux(packets)
        return sum(packet.size for packet in packets)


def decode_resized(
    reader: FrameReader, numbers: np.ndarray, settings: layout.PackSettings
) -> Iterator[tuple[np.ndarray, int, float]]:
    """Decode frames of an original video in order, and resize them to the packed size.

    A video of more than 8 bits is stretched if it needs that, because a pack stores only 8.

    Yields:
        The image (H, W, 3) uint8 RGB, its frame number, and its timestamp in seconds.

    Raises:
        VideoError: A frame cannot be decoded.
    """
    from PIL import Image

    reader.stretch = reader.stretch or needs_stretch(reader)
    size = layout.packed_size(reader.width, reader.height, settings)
    for start in range(0, len(numbers), _DECODE_BATCH):
        batch = numbers[start : start + _DECODE_BATCH]
        for number, image in zip(batch.tolist(), reader.get_frames(batch), strict=True):
            if size != (reader.width, reader.height):
                image = np.asarray(Image.fromarray(image).resize(size, Image.Resampling.BICUBIC))
            yield image, number, float(reader.timestamps[number])


def read_frame(
    file: IO[bytes], video: layout.PackedVideo, rows: np.ndarray, settings: layout.PackSettings, position: int
) -> np.ndarray:
    """Decode one frame of a packed video, reading only the bytes from the preceding key frame up to it.

    Args:
        file: The open file that contains the video.
        rows: The video's rows of the shard index.
        position: Index of the frame in `rows`.

    Returns:
        (H, W, 3) uint8 RGB.

    Raises:
        DamagedFrameError: The data is truncated, fails its checksum, or cannot be decoded.
    """
    needed_rows = rows[position - position % key_interval(settings) : position + 1]
    try:
        packets = _read_packets(file, needed_rows)
        return decode_jpeg(packets[-1]) if settings.form == "jpeg" else _decode_gop(packets, video.extradata)
    except (OSError, ValueError, RuntimeError) as error:
        raise DamagedFrameError(f"frame {rows['number'][position]} of {video.name} {error}") from error


def key_interval(settings: layout.PackSettings) -> int:
    """Return the distance between key frames, in frames. Every JPEG frame is a key frame."""
    return settings.gop if settings.form == "h264" else 1


def _read_packets(file: IO[bytes], rows: np.ndarray) -> list[bytes]:
    """Read the encoded bytes of consecutive frames in one system call, and verify their checksums."""
    start = int(rows["offset"][0])
    end = int(rows["offset"][-1]) + int(rows["length"][-1])
    data = read_at(file, end - start, start)

    packets = []
    for _, _, offset, length, crc32 in rows.tolist():
        packet = data[offset - start : offset - start + length]
        if len(packet) < length:
            raise ValueError(f"is truncated: the file has {start + len(data)} bytes, expected {end}")
        if zlib.crc32(packet) != crc32:
            raise ValueError(f"has changed since it was packed (checksum of bytes {offset} to {offset + length})")
        packets.append(packet)
    return packets


# JPEG


def member_name(video: str, number: int) -> str:
    """Return the name of a frame in a tar shard."""
    return f"{video}/{number:06d}.jpg"


def encode_jpeg(picture: np.ndarray, quality: int) -> bytes:
    """Encode an (H, W, 3) uint8 RGB image with 4:2:0 chroma subsampling, like the source videos."""
    from PIL import Image

    buffer = io.BytesIO()
    Image.fromarray(picture).save(buffer, "JPEG", quality=quality, subsampling="4:2:0")
    return buffer.getvalue()


def decode_jpeg(data: bytes) -> np.ndarray:
    """Decode a JPEG image to (H, W, 3) uint8 RGB."""
    from PIL import Image

    decode = _torchvision_decoder()
    if decode is not None:
        return decode(data)
    with Image.open(io.BytesIO(data)) as image:
        return np.asarray(image.convert("RGB"))


@functools.cache
def _torchvision_decoder() -> Callable[[bytes], np.ndarray] | None:
    """Return torchvision's JPEG decoder, or None. It gives the same pixels as Pillow in two thirds of the time."""
    try:
        import torch
        from torchvision.io import ImageReadMode
        from torchvision.io import decode_jpeg as decode

        warnings.filterwarnings("ignore", category=DeprecationWarning, module=r"torchvision\.io")

        def decode_with_torchvision(data: bytes) -> np.ndarray:
            encoded = torch.frombuffer(bytearray(data), dtype=torch.uint8)
            return decode(encoded, mode=ImageReadMode.RGB).permute(1, 2, 0).numpy()

        decode_with_torchvision(encode_jpeg(np.zeros((8, 8, 3), np.uint8), 90))
    except (ImportError, RuntimeError):  # built without libjpeg
        return None
    return decode_with_torchvision


# H.264


def _add_stream(container: Any, size: tuple[int, int], settings: layout.PackSettings) -> Any:
    """Add an H.264 stream that is cheap to decode from any of its key frames."""
    options = {
        "crf": str(settings.crf),
        "preset": "veryfast",
        "tune": "fastdecode",
        "x264-params": f"keyint={settings.gop}:min-keyint={settings.gop}:scenecut=0:open-gop=0:bframes=0",
    }
    stream = container.add_stream("libx264", rate=30, options=options)
    context = stream.codec_context
    context.width, context.height = size
    context.pix_fmt = "yuv420p"
    stream.time_base = context.time_base = _TIME_BASE
    context.thread_count = 1
    return stream


def _index_mp4(path: Path, frames: list[tuple[int, float]], gop: int) -> tuple[np.ndarray, str]:
    """Locate each frame's packet in a finished MP4; return the index rows and the decoder's extradata as hex."""
    import av

    with av.open(str(path)) as container:
        extradata = container.streams.video[0].codec_context.extradata or b""
        packets = [packet for packet in container.demux(video=0) if packet.size]

        # `read_frame` relies on one packet per frame, in display order, with a key frame every `gop` frames
        times = [packet.pts * packet.time_base for packet in packets]
        key_frames = [index for index, packet in enumerate(packets) if packet.is_keyframe]
        if times != sorted(times) or len(packets) != len(frames) or key_frames != list(range(0, len(frames), gop)):
            raise layout.PackError(
                f"this PyAV build cannot write form=h264: x264 produced {len(packets)} packets for {len(frames)} "
                f"frames with key frames at {key_frames[:5]}, expected one every {gop}; use form=jpeg"
            )

        rows = [
            (number, seconds, packet.pos, packet.size, zlib.crc32(bytes(packet)))
            for (number, seconds), packet in zip(frames, packets, strict=True)
        ]
    return np.array(rows, layout.ROW_DTYPE), extradata.hex()


def _decode_gop(packets: Sequence[bytes], extradata: str) -> np.ndarray:
    """Decode packets that start at a key frame, and return the last frame as (H, W, 3) uint8 RGB.

    The packets go straight to the decoder, because opening the MP4 would cost more than decoding a few frames.
    """
    import av

    context, to_rgb = _get_decoder(extradata, threading.get_ident())
    context.flush_buffers()
    frames = [frame for packet in packets for frame in context.decode(av.Packet(packet))]
    if len(frames) < len(packets):
        frames += context.decode(None)  # drain the decoder
    if len(frames) != len(packets) or frames[-1].is_corrupt:
        raise ValueError(f"{len(packets)} packets decoded to {len(frames)} valid frames")
    return to_rgb(frames[-1]).to_ndarray()


@functools.lru_cache(maxsize=8)
def _get_decoder(extradata: str, thread: int) -> tuple[Any, Callable[[Any], Any]]:
    """Return an H.264 decoder and an RGB converter, cached per thread.

    Videos with the same size and pack settings have the same extradata, so they share a decoder.
    """
    from av import CodecContext, __version__
    from av.video.reformatter import VideoReformatter

    context = CodecContext.create("h264", "r")
    context.extradata = bytes.fromhex(extradata)
    context.thread_count = 1

    # Since PyAV 17, the converter would otherwise wake several threads for each small frame
    single_thread = {"threads": 1} if int(__version__.split(".")[0]) >= 17 else {}
    return context, functools.partial(VideoReformatter().reformat, format="rgb24", **single_thread)


ShardWriter = JpegTarWriter | ShortGopWriter
WRITERS: dict[str, type[ShardWriter]] = {"jpeg": JpegTarWriter, "h264": ShortGopWriter}
