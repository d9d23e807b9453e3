"""A folder of small files, as a user of the commands has them."""

import numpy as np
from PIL import Image
from video_clips import numbered_frame, write_clip


def write_user_files(folder):
    """Write a.png, b.png and mask.png of 64×48 pixels, a clip of four frames, and a few files that do not fit them."""
    for name, number in (("a.png", 0), ("b.png", 1)):
        Image.fromarray(numbered_frame(number)[:48, :64]).save(folder / name)
    Image.new("RGB", (32, 32)).save(folder / "small.png")
    (folder / "frames").mkdir()
    for number in range(4):
        Image.fromarray(numbered_frame(number)[:48, :64]).save(folder / "frames" / f"{number}.png")
    mask = np.zeros((48, 64), np.uint8)
    mask[8:24, 8:24] = 1
    Image.fromarray(mask).save(folder / "mask.png")
    write_clip(folder / "clip.mp4", frames=4)
    (folder / "broken.mp4").write_text("not a video")
    (folder / "empty").mkdir()
    return folder
