"""What the ffmpeg command decodes of a video."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import numpy as np


def ffmpeg_times(path: Path, stream: int | None) -> np.ndarray:
    """(n,) float64 seconds of the frames that ffmpeg puts out, to the microsecond, as it reports them."""
    output = _run(path, stream, "-copyts", "-enc_time_base", "1:1000000", "-f", "framecrc").decode()
    numerator, denominator = next(line for line in output.splitlines() if line.startswith("#tb")).split()[-1].split("/")
    ticks = [int(line.split(",")[2]) for line in output.splitlines() if line and line[0] != "#"]
    return np.array(ticks) * int(numerator) / int(denominator)


def ffmpeg_frames(path: Path, stream: int | None, width: int, height: int) -> Iterator[np.ndarray]:
    """(height, width, 3) uint8 frames as ffmpeg converts and turns them, one at a time."""
    command = _command(path, stream, "-f", "rawvideo", "-pix_fmt", "rgb24")
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        while data := process.stdout.read(width * height * 3):
            yield np.frombuffer(data, np.uint8).reshape(height, width, 3)


def _command(path: Path, stream: int | None, *options: str) -> list[str]:
    chosen = [] if stream is None else ["-map", f"0:{stream}"]
    return ["ffmpeg", "-v", "quiet", "-i", str(path), *chosen, "-an", "-sn", "-fps_mode", "passthrough", *options, "-"]


def _run(path: Path, stream: int | None, *options: str) -> bytes:
    return subprocess.run(_command(path, stream, *options), capture_output=True, check=False).stdout
