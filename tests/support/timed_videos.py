"""Short videos whose frames are shown at known times, with the irregularities that recordings have."""

from collections.abc import Collection, Sequence
from fractions import Fraction
from pathlib import Path

import av
import numpy as np
from video_clips import HEIGHT, WIDTH, numbered_frame

SOUND_RATE = 44100  # samples per second


def write_timed(
    path: Path,
    slots: Sequence[int],
    *,
    rate: int | Fraction = 30,
    codec: str = "libx264",
    b_frames: int = 0,
    repeated: Collection[int] = (),
    sound: bool = False,
) -> Path:
    """Encode numbered frames.

    Args:
        path: Its extension selects the container.
        slots: When each frame is shown, in frames of `rate`.
        rate: The nominal frame rate.
        codec: The encoder.
        b_frames: How many B-frames follow each other.
        repeated: The frames that are stored with the time of the frame before them.
        sound: Add a moment of silence, which begins at time 0.
    """
    options = {
        "libx264": {"preset": "ultrafast", "x264-params": f"bframes={b_frames}:b-adapt=0:keyint=12"},
        "libx265": {"preset": "ultrafast", "x265-params": f"bframes={b_frames}:b-adapt=0:pools=none:log-level=none"},
    }.get(codec, {"bf": str(b_frames)})
    earlier = {}
    for number in sorted(repeated):
        earlier[slots[number]] = earlier.get(slots[number - 1], slots[number - 1])

    with av.open(str(path), "w") as container:
        stream = container.add_stream(codec, rate=rate, width=WIDTH, height=HEIGHT, options=options)
        stream.codec_context.thread_count = 1
        if sound:
            audio = container.add_stream("mp3" if path.suffix == ".avi" else "aac", rate=SOUND_RATE, layout="mono")
            silence = av.AudioFrame.from_ndarray(np.zeros((1, 8192), np.float32), format="fltp", layout="mono")
            silence.rate, silence.pts = SOUND_RATE, 0
            container.mux([*audio.encode(silence), *audio.encode(None)])

        packets = []
        for number, slot in enumerate(slots):
            frame = av.VideoFrame.from_ndarray(numbered_frame(number), format="rgb24")
            frame.pts, frame.time_base = slot, 1 / Fraction(rate)
            packets += stream.encode(frame)
        packets += stream.encode(None)

        # Muxers need decode times that increase, and that are not after the presentation times
        for packet in packets:
            packet.pts = earlier.get(packet.pts, packet.pts)
            packet.dts -= max((slot - first for slot, first in earlier.items()), default=0)
        container.mux(packets)
    return path
