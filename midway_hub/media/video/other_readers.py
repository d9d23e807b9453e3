"""Readers other than PyAV: decord and torchcodec."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from midway_hub.media.video.reader import FrameReader, VideoError, VideoIndex

SEEKABLE_FORMATS = ("mov,mp4,m4a,3gp,3g2,mj2", "matroska,webm")
"""Containers that store what exact seeking needs; in others decord and torchcodec were seen to return other frames."""


def unsupported_reason(index: VideoIndex) -> str | None:
    """Say what both torchcodec and decord get wrong in this file, if anything."""
    if index.mirrored:
        return "it ignores the mirroring in the display matrix"
    if index.codec == "h264" and "444" in index.pixel_format:
        return "it decodes H.264 4:4:4 from old x264 versions incorrectly after seeking"
    return None


class TorchCodecReader(FrameReader):
    """torchcodec in its exact mode; it conceals damaged pictures and hands them out without an error."""

    name = "torchcodec"
    package = "torchcodec"
    reports_damage = False

    def __init__(self, index: VideoIndex, *, num_threads: int) -> None:
        self._describe(index, num_threads)
        from torchcodec.decoders import VideoDecoder

        try:
            self._decoder = VideoDecoder(
                str(index.path),
                stream_index=index.stream,
                dimension_order="NHWC",
                num_ffmpeg_threads=num_threads,
                device="cpu",
            )
        except (RuntimeError, ValueError) as error:
            raise VideoError(f"{index.path}: torchcodec cannot open it: {error}; use reader='auto'") from error
        if len(self._decoder) != len(index) and not index.cut:
            count = len(self._decoder)
            raise VideoError(
                f"{index.path}: torchcodec found {count} frames instead of {len(index)}; use reader='auto'"
            )

    @staticmethod
    def refusal(index: VideoIndex) -> str | None:
        if index.packets is None or index.format not in SEEKABLE_FORMATS:
            return f"it cannot seek accurately in the format {index.format!r}"
        return unsupported_reason(index)

    def _read(self, indices: Sequence[int]) -> np.ndarray:
        try:
            batch = self._decoder.get_frames_at(list(indices))
        except (RuntimeError, IndexError) as error:
            if len(indices) > 1:  # to name the frame
                return np.concatenate([self._read([index]) for index in indices])
            raise VideoError(f"{self.path}: frame {indices[0]} cannot be decoded: {error}") from error
        expected = self.index.pts[list(indices)] * float(self.index.time_base)
        off = np.flatnonzero(np.abs(batch.pts_seconds.numpy() - expected) > float(self.index.time_base) / 2)
        if len(off):
            raise VideoError(
                f"{self.path}: frame {indices[off[0]]} cannot be decoded: torchcodec returned the frame at "
                f"{batch.pts_seconds[off[0]]:.6f} s instead of {expected[off[0]]:.6f} s; use reader='pyav'"
            )
        return batch.data.numpy()

    def _release(self) -> None:
        del self._decoder


# Reading with decord, for the files in which it finds every frame.

_CODECS = {"h264", "hevc", "mpeg4", "mjpeg", "prores", "vp8", "vp9"}


class DecordReader(FrameReader):
    """decord 0.6; it conceals damaged pictures and hands them out without an error."""

    name = "decord"
    package = "decord"
    reports_damage = False

    def __init__(self, index: VideoIndex, *, num_threads: int) -> None:
        self._describe(index, num_threads)
        import decord

        try:
            self._decoder = decord.VideoReader(str(index.path), ctx=decord.cpu(0), num_threads=num_threads)
        except (RuntimeError, AssertionError) as error:
            raise VideoError(f"{index.path}: decord cannot open it: {error}; use reader='auto'") from error
        if len(self._decoder) != len(index):
            count = len(self._decoder)
            raise VideoError(f"{index.path}: decord found {count} frames instead of {len(index)}; use reader='auto'")

    @staticmethod
    def refusal(index: VideoIndex) -> str | None:
        packets = index.packets
        if packets is None or index.format not in SEEKABLE_FORMATS:
            return f"it cannot seek accurately in the format {index.format!r}"
        if index.codec not in _CODECS:
            return f"it is not known to decode {index.codec} exactly"
        if not index.is_default_stream:
            return "it cannot select a stream"
        if index.cut:
            return f"it cannot open damaged files: {index.cut}"
        if packets.discard.any():
            return "it ignores edit lists, and this file has one that hides some frames"
        if packets.leading.any() or not index.only_idr:
            return "it drops frames around open-GOP key frames, which this file has"
        return unsupported_reason(index)

    def _read(self, indices: Sequence[int]) -> np.ndarray:
        import decord

        try:
            return _as_array(self._decoder.get_batch(list(indices)))
        except ImportError as error:  # of the framework that frames are to be handed to
            raise VideoError(
                f"{self.path}: decord's bridge to another framework failed: {' '.join(str(error).split())}; call "
                "decord.bridge.reset_bridge(), or use reader='auto'"
            ) from error
        except (decord.DECORDError, RuntimeError) as error:
            if len(indices) > 1:  # to name the frame
                return np.concatenate([self._read([index]) for index in indices])
            raise VideoError(f"{self.path}: frame {indices[0]} cannot be decoded: {error}") from error

    def _release(self) -> None:
        del self._decoder


def _as_array(frames: Any) -> np.ndarray:
    """Take decord's frames as the bridge hands them out that the program has set in this thread.

    Without one they are decord's own arrays; MXNet's and TVM's know `asnumpy` too, PyTorch's and TensorFlow's `numpy`.
    """
    convert = getattr(frames, "asnumpy", None) or getattr(frames, "numpy", None)
    return np.asarray(frames if convert is None else convert())
