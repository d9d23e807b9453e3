"""Cut the files that the guide's snippets read from the sample clip, into the current folder."""

import shutil
from pathlib import Path

from PIL import Image

from midway_hub import open_video, sample_clip
from midway_hub.media.video.writer import write_video

for folder in ("videos", "labelled/images", "labelled/labels", "actions/forward", "actions/backward"):
    Path(folder).mkdir(parents=True, exist_ok=True)

with open_video(sample_clip()) as video:
    write_video("videos/street.mp4", video.get_frames(range(137, 187)), fps=video.fps)
    write_video("videos/walk.mp4", video.get_frames(range(187, 242)), fps=video.fps)
    write_video("actions/forward/walk.mp4", video.get_frames(range(187, 242)), fps=video.fps)
    write_video("actions/backward/walk.mp4", video.get_frames(range(187, 242))[::-1], fps=video.fps)
    rows = ["path,label,split"]
    for split, frames in {"train": range(137, 187), "test": range(187, 242)}.items():
        for label, step in {"forward": 1, "backward": -1}.items():
            Path("clips", split, label).mkdir(parents=True, exist_ok=True)
            write_video(f"clips/{split}/{label}/clip.mp4", video.get_frames(frames)[::step], fps=20)
            rows.append(f"clips/{split}/{label}/clip.mp4,{label},{split}")
    for name, number in {"a.png": 187, "b.png": 189, "street.jpg": 150}.items():
        Image.fromarray(video.get_frames([number])[0]).save(name)
shutil.copy("videos/walk.mp4", "clip.mp4")
Path("steering.csv").write_text("0\n" * 27 + "1\n" * 27)  # made up
Path("sensor.csv").write_text("seconds,steering\n0,0\n1,0\n1.2,1\n2.2,1\n")  # likewise
Path("labels.csv").write_text("\n".join(rows) + "\n")

mask = Image.new("L", (640, 272))
mask.paste(1, (280, 60, 520, 220))  # a rough box around the bicycle
mask.save("mask.png")
mask.save("labelled/labels/a.png")
shutil.copy("a.png", "labelled/images")
