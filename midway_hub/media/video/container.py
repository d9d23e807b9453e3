"""Open a video file with PyAV, and choose its stream and the settings of its decoder."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from midway_hub._utils.urls import redact_urls
from midway_hub.media.video.integrity import check_container
from midway_hub.media.video.reader import VideoError

if TYPE_CHECKING:
    from av.container import InputContainer
    from av.packet import Packet
    from av.video.stream import VideoStream


ALPHA_DECODERS = {"vp8": "libvpx", "vp9": "libvpx-vp9"}  # FFmpeg's own decoders drop the alpha channel


@contextmanager
def open_container(path: Path, *, probe: bool = True) -> Iterator[InputContainer]:
    """Open a file with PyAV, which may read that file and nothing else.

    Without `probe`, FFmpeg decodes no picture to describe the streams, and knows only what the file's header says.
    """
    import av

    try:
        # A playlist could name other files and addresses.
        options = {"protocol_whitelist": "file"}
        decoding = {}
        if not probe:
            options["probesize"] = "32"  # bytes, the least that FFmpeg takes
            decoding["skip_frame"] = "all"
        container = av.open(str(path.absolute()), options=decoding, container_options=options)
    except (av.FFmpegError, OSError) as error:
        check_file(path)
        missing, _ = check_container(path)
        hint = (
            f"; the file is truncated ({missing} bytes are missing): copy or download it again"
            if missing
            else "; it is damaged or not a video: check that it plays"
        )
        raise VideoError(f"{path}: cannot be opened as a video: {why(error)}{hint}") from error
    with container:
        yield container


def check_file(path: Path) -> None:
    """Refuse a path that is missing, empty or not a regular file."""
    if not path.exists():
        raise FileNotFoundError(redact_urls(f"there is no video file {path}"))
    if not path.is_file():
        raise VideoError(f"{path}: expected a video file, got a directory or device")
    if not path.stat().st_size:
        raise VideoError(f"{path}: the file is empty (0 bytes); copy or download the video again")


def _video_streams(container: InputContainer) -> list[VideoStream]:
    from av.stream import Disposition

    return [s for s in container.streams.video if not s.disposition & Disposition.attached_pic]


def best_stream(container: InputContainer) -> VideoStream:
    """Return the video stream that FFmpeg prefers, unless that is a cover image."""
    best = container.streams.best("video")
    streams = _video_streams(container)
    return next((s for s in streams if best is not None and s.index == best.index), streams[0])


def _describe_stream(stream: VideoStream) -> str:
    context = stream.codec_context
    return (
        f"{stream.index} (unknown codec)" if context is None else f"{stream.index} ({context.width}x{context.height})"
    )


def pick_stream(container: InputContainer, stream: int | None, path: Path) -> VideoStream:
    """Return the video stream with this index, or the default one. A cover picture does not count as a video.

    Raises:
        VideoError: The file at `path` has no such stream, or its codec cannot be decoded.
    """
    if container.format.name == "tty":
        raise VideoError(f"{path}: cannot be opened as a video: it is a text file")
    streams = _video_streams(container)
    if not streams:
        kinds = ", ".join(sorted({s.type for s in container.streams})) or "nothing"
        raise VideoError(f"{path}: no video stream found (streams: {kinds}); pass a video file")
    if stream is None:
        video = best_stream(container)
    else:
        video = next((s for s in streams if s.index == stream), None)
        if video is None:
            known = ", ".join(map(_describe_stream, streams))
            raise VideoError(f"{path}: stream {stream} is not a video stream; the video streams are {known}")
    if video.codec_context is None:
        raise VideoError(
            f"{path}: this build of PyAV cannot decode the codec of video stream {video.index}; re-encode the video "
            "as H.264"
        )
    return video


def unhidden(packet: Packet) -> Packet:
    """A packet that an edit list hides, as one whose picture the decoder puts out."""
    from av.packet import Packet

    copy = Packet(packet)
    copy.pts, copy.dts, copy.time_base = packet.pts, packet.dts, packet.time_base
    return copy


def default_threads(codec: str) -> int:
    """Return the threads of a decoder, 0 for automatic. With several, that of H.264 reports damage only by chance."""
    return 1 if codec == "h264" else 0


def why(error: Exception) -> str:
    """FFmpeg's reason for an error, without the path and number around it."""
    return getattr(error, "strerror", None) or str(error)
