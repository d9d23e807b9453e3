"""Frames for the tests of the web app."""

import av
import numpy as np
from PIL import Image

SIZE = (96, 64)


def make_frames(count, size=SIZE):
    steps = np.linspace(0, 255, size[0])[None, :, None]
    return [np.broadcast_to((steps + 20 * n) % 256, (size[1], size[0], 3)).astype(np.uint8) for n in range(count)]


def textures(shifts, size=(96, 128)):
    """Frames of a texture at some places, x in pixels."""
    noise = np.random.default_rng(0).integers(0, 255, (12, 80, 3), dtype=np.uint8)
    picture = np.asarray(Image.fromarray(noise).resize((640, size[0]), Image.Resampling.BICUBIC))
    return [picture[:, 200 + x : 200 + x + size[1]] for x in shifts]


def noise_pair(size, seed=0):
    pixels = np.random.default_rng(seed).integers(0, 256, (2, size[1], size[0], 3), dtype=np.uint8)
    return [Image.fromarray(frame) for frame in pixels]


def write_calm_video(path):
    """Write two seconds at 10 frames per second of a still square on a texture, with a tone of 440 Hz."""
    pixels = textures([0], SIZE[::-1])[0] // 4
    pixels[16:48, 32:64] = (250, 200, 40)
    with av.open(str(path), "w") as container:
        video = container.add_stream("libx264", rate=10, width=SIZE[0], height=SIZE[1])
        audio = container.add_stream("aac", rate=8000, layout="mono")
        for _ in range(20):
            container.mux(video.encode(av.VideoFrame.from_ndarray(pixels)))
        tone = np.sin(2 * np.pi * 440 * np.arange(16000) / 8000) / 2
        sound = av.AudioFrame.from_ndarray(np.float32(tone[None]), "fltp", "mono")
        sound.sample_rate = 8000
        sound.pts = 0
        container.mux([*video.encode(), *audio.encode(sound), *audio.encode()])
    return path


def seconds_of_sound(path):
    """Return for how long a video's sound is loud."""
    with av.open(str(path)) as container:
        frames = [*container.decode(audio=0)]
    return sum(frame.samples / frame.sample_rate for frame in frames if frame.to_ndarray().max() > 0.2)
