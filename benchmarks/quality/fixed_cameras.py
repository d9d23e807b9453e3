"""`segment_motion` against OpenCV's MOG2 on videos from fixed cameras: the F-measure of CDnet 2014, and the time.

    python benchmarks/quality/fixed_cameras.py FOLDER

Each subfolder has clip.mp4, and masks/NUMBER.png for the frames to score: 255 is moving, 0 and 50 are background, and
other values are ignored.
"""

import argparse
import time
from pathlib import Path

import cv2
import numpy as np
from PIL import Image

import midway_hub as mh
from midway_hub._utils import console
from midway_hub.media.clip import VideoClip


def mog2(frames: list[np.ndarray]) -> np.ndarray:
    subtractor = cv2.createBackgroundSubtractorMOG2()
    return np.stack([cv2.medianBlur((subtractor.apply(frame) == 255).astype(np.uint8), 5) for frame in frames]) > 0


def segment_motion(frames: list[np.ndarray]) -> np.ndarray:
    return np.asarray(mh.segment_motion(frames).mask("moving"))


def f_measure(masks: np.ndarray, files: list[Path]) -> float:
    truth = np.stack([np.asarray(Image.open(file).convert("L")) for file in files])
    truth = truth[:, : masks.shape[1], : masks.shape[2]]  # H.264 needs even sides
    predicted = masks[[int(file.stem) for file in files]] & np.isin(truth, (0, 50, 255))
    return 200 * (predicted & (truth == 255)).sum() / (predicted.sum() + (truth == 255).sum())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    videos = sorted(parser.parse_args().folder.glob("*/clip.mp4"))
    if not videos:
        parser.error("no subfolder has a clip.mp4")

    rows = []
    for method in (mog2, segment_motion):
        scores = []
        seconds = []
        for video in videos:
            with VideoClip.open(video) as clip:
                frames = [frame.rgb for frame in clip]
            start = time.process_time()
            masks = method(frames)
            seconds.append((time.process_time() - start) / len(frames))
            scores.append(f_measure(masks, sorted(video.parent.glob("masks/*.png"))))
        values = (*scores, np.mean(scores), 1000 * np.median(seconds))
        rows.append([method.__name__, *(f"{value:.1f}" for value in values)])
    console.table(
        "F-measure in %", ["method", *(each.parent.name for each in videos), "mean", "CPU ms per frame"], rows
    )


if __name__ == "__main__":
    main()
