"""The pages of the documentation, their code blocks, and tiny stand-ins for the files that these name."""

import re
import shlex
import shutil
from pathlib import Path
from typing import NamedTuple

import numpy as np
from locations import ROOT
from PIL import Image

from midway_hub import open_video
from midway_hub.media.flow import write_flow
from midway_hub.media.samples import sample_clip
from midway_hub.media.video.writer import write_video

DOCS = ROOT / "docs"
PAGES = [
    *sorted(ROOT.glob("*.md")),
    *sorted(DOCS.glob("*.md")),
    ROOT / "examples/README.md",
    ROOT / "benchmarks/README.md",
]
FRAMES = 7
FPS = 2  # so that a clip is longer than one moment of `index`
WIDTH = 128  # of the example frames; not their height, so that a swap shows
HEIGHT = 96
SHIFT = 4  # pixels between the frames of the flow dataset


class Block(NamedTuple):
    page: Path
    heading: str
    language: str
    code: str

    @property
    def runs(self) -> bool:
        return self.language in ("python", "bash run")


def blocks_of(page: Path) -> list[Block]:
    """Return a page's fenced blocks, each with the heading above it."""
    blocks = []
    heading = ""
    pattern = r"(?ms)^#+ (?P<heading>[^\n]+)|^```(?P<language>[\w ]*)\n(?P<code>.*?)^```"
    for match in re.finditer(pattern, page.read_text(encoding="utf-8")):
        if match["heading"]:
            heading = match["heading"]
        else:
            blocks.append(Block(page, heading, match["language"], match["code"]))
    return blocks


def python_blocks(page: Path) -> list[str]:
    return [block.code for block in blocks_of(page) if block.language == "python"]


def commands_of(code: str) -> list[list[str]]:
    """Split shell code into the words of each command."""
    lines = code.replace("\\\n", " ").splitlines()
    return [words for line in lines if (words := shlex.split(line, comments=True))]


def write_example_files(folder: Path) -> None:
    """Write the files that the guide's snippets name."""
    crop = np.s_[:, 40 : 40 + 2 * HEIGHT : 2, : 2 * WIDTH : 2]
    with open_video(sample_clip()) as video:
        walk, street = (video.get_frames(range(first, first + FRAMES))[crop] for first in (200, 140))
    for name in ("videos", "labelled/images", "labelled/labels", "actions/forward", "actions/backward"):
        (folder / name).mkdir(parents=True)

    write_video(folder / "videos/walk.mp4", walk, fps=FPS)
    write_video(folder / "videos/street.mp4", street, fps=FPS)
    write_video(folder / "actions/forward/walk.mp4", walk[:2], fps=FPS)
    write_video(folder / "actions/backward/walk.mp4", walk[1::-1], fps=FPS)
    rows = ["path,label,split"]
    for split, frame in {"train": street[0], "test": walk[0]}.items():
        for label, step in {"forward": 4, "backward": -4}.items():
            (folder / "clips" / split / label).mkdir(parents=True)
            write_video(
                folder / f"clips/{split}/{label}/clip.mp4", [np.roll(frame, step * t, 1) for t in range(9)], fps=10
            )
            rows.append(f"clips/{split}/{label}/clip.mp4,{label},{split}")
    (folder / "labels.csv").write_text("\n".join(rows))
    (folder / "sensor.csv").write_text("seconds,steering\n0,0\n1,1\n")
    np.savetxt(folder / "steering.csv", np.arange(FRAMES - 1))
    shutil.copy(folder / "videos/walk.mp4", folder / "clip.mp4")
    for name, frame in {"a.png": walk[0], "b.png": walk[2], "street.jpg": street[0]}.items():
        Image.fromarray(frame).save(folder / name)

    mask = Image.new("L", (WIDTH, HEIGHT))
    mask.paste(1, (20, 10, 80, 70))
    mask.save(folder / "mask.png")
    mask.save(folder / "labelled/labels/a.png")
    shutil.copy(folder / "a.png", folder / "labelled/images")


def write_example_datasets(folder: Path) -> None:
    """Add the datasets that the training pages name, and make the videos long enough to draw pairs from."""
    image = np.asarray(Image.open(folder / "a.png"))
    for video in (folder / "videos").iterdir():
        write_video(video, [np.roll(image, shift, axis=1) for shift in range(24)], fps=12)
    for split in ("train", "val"):
        for name in ("flow/{}/images", "flow/{}/flow", "labels/{}/images", "labels/{}/labels"):
            (folder / name.format(split)).mkdir(parents=True)
        for number in range(5):
            frame = Image.fromarray(np.roll(image, number * SHIFT, axis=1))
            frame.save(folder / f"flow/{split}/images/{number}.png")
            frame.save(folder / f"labels/{split}/images/{number}.png")
            shutil.copy(folder / "mask.png", folder / f"labels/{split}/labels/{number}.png")
        for number in range(4):
            write_flow(folder / f"flow/{split}/flow/{number}.flo", np.full((HEIGHT, WIDTH, 2), (SHIFT, 0), np.float32))
    for name, file in {"images": "street.jpg", "labels": "mask.png"}.items():
        (folder / "camvid/train" / name).mkdir(parents=True)
        shutil.copy(folder / file, folder / "camvid/train" / name / f"0{Path(file).suffix}")
    for name, pixels in {"upright": image, "flipped": image[::-1]}.items():
        (folder / "classes" / name).mkdir(parents=True)
        for number in range(5):
            Image.fromarray(np.roll(pixels, number * SHIFT, axis=1)).save(folder / f"classes/{name}/{number}.png")
