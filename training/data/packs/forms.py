"""The two forms of a pack: how frames are written into a shard, and how single ones are read.

jpeg   a standard tar file whose members are single pictures, `NAME/NUMBER.jpg`
h264   an MP4 per video, without B-frames and with a key frame every few frames, so that any is near one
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

from midway_hub.media.video import FrameReader
from midway_hub.training.data.packs import layout

_BLOCK = tarfile.BLOCKSIZE
_TICK = Fraction(1, 90000)
_BATCH = 8  # frames decoded at a time


class DamagedFrameError(RuntimeError):
    """The stored bytes of a frame are not those that were written, or cannot be decoded."""


class _Writer:
    """Shared by the writers of both forms."""

    def __init__(self, folder: layout.PackFolder, shard: int, settings: layout.PackSettings) -> None:
        self._folder, self._shard, self._settings = folder, shard, settings
        self._part = folder.parts / f"{shard:05d}.{os.getpid()}"

    def begin(self, name: str, size: tuple[int, int], run: int) -> None:
        """Start a video: width and height of its frames, and the length of a run of neighbours."""
        self._name, self._size, self._run = name, size, run

    def _entry(
        self, file: str, rows: np.ndarray, first_row: int, extradata: str = ""
    ) -> tuple[layout.PackedVideo, np.ndarray]:
        span = (first_row, first_row + len(rows))
        return layout.PackedVideo(self._name, file, span, self._run, *self._size, extradata), rows


class JpegTarWriter(_Writer):
    """Writes the videos of a shard, one after the other, into one tar file."""

    def __init__(self, folder: layout.PackFolder, shard: int, settings: layout.PackSettings) -> None:
        super().__init__(folder, shard, settings)
        self._file = self._part.open("wb")
        self._start = 0

    def begin(self, name: str, size: tuple[int, int], run: int) -> None:
        super().begin(name, size, run)
        self._rows: list[tuple[int, float, int, int, int]] = []

    def add(self, picture: np.ndarray, number: int, seconds: float) -> int:
        """Append a frame, its number and time in the original; returns the bytes written for it so far."""
        data = encode_jpeg(picture, self._settings.jpeg_quality)
        member = tarfile.TarInfo(member_name(self._name, number))
        member.size = len(data)
        self._file.write(member.tobuf(tarfile.PAX_FORMAT))
        self._rows.append((number, seconds, self._file.tell(), len(data), zlib.crc32(data)))
        self._file.write(data + bytes(-len(data) % _BLOCK))
        return len(data)

    def end(self, first_row: int) -> tuple[layout.PackedVideo, np.ndarray]:
        """Finish the video; returns its entry and its rows, which follow `first_row` rows of the shard."""
        self._start = self._file.tell()
        return self._entry(self._folder.file_of(self._shard, "tar"), np.array(self._rows, layout.ROW), first_row)

    def discard(self) -> None:
        """Forget what was added since the last `end`."""
        self._file.seek(self._start)
        self._file.truncate()

    def finish(self) -> dict[str, layout.StoredFile]:
        """Move the shard's files to their places; returns them by name."""
        self._file.write(bytes(2 * _BLOCK))
        self._file.write(bytes(-self._file.tell() % tarfile.RECORDSIZE))
        self._file.close()
        name = self._folder.file_of(self._shard, "tar")
        return {name: self._folder.publish(self._part, name)}

    def close(self) -> None:
        with suppress(OSError):  # a full disk shows again
            self._file.close()


class ShortGopWriter(_Writer):
    """Writes each video into an MP4 of its own, `videos/NAME.mp4`, with the original's times."""

    def __init__(self, folder: layout.PackFolder, shard: int, settings: layout.PackSettings) -> None:
        super().__init__(folder, shard, settings)
        self._part.mkdir()
        self._done: dict[str, Path] = {}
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
        frame.pts, frame.time_base = round(seconds / _TICK), _TICK
        self._frames.append((number, seconds))
        return self._mux(frame)

    def end(self, first_row: int) -> tuple[layout.PackedVideo, np.ndarray]:
        self._mux(None)
        self._container.close()
        self._container = None
        rows, extradata = _rows_of(self._path, self._frames, self._settings.gop)
        final = f"videos/{self._name}.mp4"
        self._done[final] = self._path
        return self._entry(final, rows, first_row, extradata)

    def discard(self) -> None:
        self.close()
        (self._part / f"{len(self._done)}.mp4").unlink(missing_ok=True)

    def finish(self) -> dict[str, layout.StoredFile]:
        return {name: self._folder.publish(part, name) for name, part in self._done.items()}

    def close(self) -> None:
        if self._container is not None:
            with suppress(OSError):  # a full disk shows again
                self._container.close()
            self._container = None

    def _mux(self, frame: Any) -> int:
        packets = self._stream.encode(frame)
        self._container.mux(packets)
        return sum(packet.size for packet in packets)


def stored_frames(
    reader: FrameReader, numbers: np.ndarray, settings: layout.PackSettings
) -> Iterator[tuple[np.ndarray, int, float]]:
    """Decode frames in order; yields each at its packed size with its number and time, or raises a VideoError."""
    from PIL import Image

    size = layout.packed_size(reader.width, reader.height, settings)
    for start in range(0, len(numbers), _BATCH):
        batch = numbers[start : start + _BATCH]
        for number, picture in zip(batch.tolist(), reader.get_frames(batch), strict=True):
            if size != (reader.width, reader.height):
                picture = np.asarray(Image.fromarray(picture).resize(size, Image.Resampling.BICUBIC))
            yield picture, number, float(reader.timestamps[number])


def read_frame(
    file: IO[bytes], video: layout.PackedVideo, rows: np.ndarray, settings: layout.PackSettings, position: int
) -> np.ndarray:
    """Decode frame `position` of a packed video, (H, W, 3) uint8 RGB, from the bytes that it needs."""
    needed = rows[position - position % key_interval(settings) : position + 1]
    try:
        parts = _read_parts(file, needed)
        return decode_jpeg(parts[-1]) if settings.form == "jpeg" else _decode_gop(parts, video.extradata)
    except (OSError, ValueError, RuntimeError) as error:
        raise DamagedFrameError(f"frame {rows['number'][position]} of {video.name} {error}") from error


def key_interval(settings: layout.PackSettings) -> int:
    """Return the frames from one that can be decoded alone to the next."""
    return settings.gop if settings.form == "h264" else 1


def _read_parts(file: IO[bytes], rows: np.ndarray) -> list[bytes]:
    start = int(rows["offset"][0])
    end = int(rows["offset"][-1]) + int(rows["length"][-1])
    data = os.pread(file.fileno(), end - start, start)
    parts = []
    for _, _, offset, length, crc32 in rows.tolist():
        part = data[offset - start : offset - start + length]
        if len(part) < length:
            raise ValueError(f"is truncated: the file has {start + len(data)} bytes, expected {end}")
        if zlib.crc32(part) != crc32:
            raise ValueError(f"has changed since it was packed (checksum of bytes {offset} to {offset + length})")
        parts.append(part)
    return parts


# JPEG


def member_name(video: str, number: int) -> str:
    return f"{video}/{number:06d}.jpg"


def encode_jpeg(picture: np.ndarray, quality: int) -> bytes:
    """Encode an (H, W, 3) uint8 picture, colour at half the resolution as in the videos it comes from."""
    from PIL import Image

    buffer = io.BytesIO()
    Image.fromarray(picture).save(buffer, "JPEG", quality=quality, subsampling="4:2:0")
    return buffer.getvalue()


def decode_jpeg(data: bytes) -> np.ndarray:
    """Decode a picture to (H, W, 3) uint8 RGB."""
    from PIL import Image

    if (decode := _torchvision_decoder()) is not None:
        return decode(data)
    with Image.open(io.BytesIO(data)) as image:
        return np.asarray(image.convert("RGB"))


@functools.cache
def _torchvision_decoder() -> Callable[[bytes], np.ndarray] | None:
    """Return torchvision's decoder, which takes two thirds of Pillow's time for the same pixels, if it has one."""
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
    stream.width, stream.height, stream.pix_fmt = *size, "yuv420p"
    stream.time_base = stream.codec_context.time_base = _TICK
    stream.codec_context.thread_count = 1
    return stream


def _rows_of(path: Path, frames: list[tuple[int, float]], gop: int) -> tuple[np.ndarray, str]:
    """Return where each frame's packet lies in a finished file, and the decoder's extradata."""
    import av

    with av.open(str(path)) as container:
        extradata = container.streams.video[0].codec_context.extradata or b""
        packets = [p for p in container.demux(video=0) if p.size]
        times = [p.pts * p.time_base for p in packets]
        keys = [place for place, packet in enumerate(packets) if packet.is_keyframe]
        if times != sorted(times) or len(packets) != len(frames) or keys != list(range(0, len(frames), gop)):
            raise layout.PackError(
                f"this PyAV build cannot write form=h264: x264 produced {len(packets)} packets for {len(frames)} "
                f"frames with key frames at {keys[:5]}, expected one every {gop}; use form=jpeg"
            )
        rows = [
            (number, seconds, packet.pos, packet.size, zlib.crc32(bytes(packet)))
            for (number, seconds), packet in zip(frames, packets, strict=True)
        ]
    return np.array(rows, layout.ROW), extradata.hex()


def _decode_gop(parts: Sequence[bytes], extradata: str) -> np.ndarray:
    """Decode packets from a key frame on; returns the last one's picture, (H, W, 3) uint8 RGB.

    The packets go straight to the decoder: opening the MP4 would cost more than decoding some frames of it.
    """
    import av

    context, to_rgb = _decoder(extradata, threading.get_ident())
    context.flush_buffers()
    pictures = [frame for part in parts for frame in context.decode(av.Packet(part))]
    if len(pictures) < len(parts):
        pictures += context.decode(None)
    if len(pictures) != len(parts) or pictures[-1].is_corrupt:
        raise ValueError(f"{len(parts)} packets decoded to {len(pictures)} valid frames")
    return to_rgb(pictures[-1]).to_ndarray()


@functools.lru_cache(maxsize=8)
def _decoder(extradata: str, thread: int) -> tuple[Any, Callable[[Any], Any]]:
    """Return decoder and conversion to RGB for one thread; videos of one size that were packed alike share them."""
    from av import CodecContext, __version__
    from av.video.reformatter import VideoReformatter

    context = CodecContext.create("h264", "r")
    context.extradata = bytes.fromhex(extradata)
    context.thread_count = 1
    # From PyAV 17 on it would wake several threads for each small picture.
    alone = {"threads": 1} if int(__version__.split(".")[0]) >= 17 else {}
    return context, functools.partial(VideoReformatter().reformat, format="rgb24", **alone)


ShardWriter = JpegTarWriter | ShortGopWriter
WRITERS: dict[str, type[ShardWriter]] = {"jpeg": JpegTarWriter, "h264": ShortGopWriter}
