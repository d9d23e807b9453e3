"""Moving objects from a driving camera, on CamVid's 101 consecutive validation frames.

    python benchmarks/quality/driving.py CAMVID/val

It prints the share of each kind of pixel that `segment_motion` marks. The still scene should have none. CamVid does not
say which of its cars and people move, so their shares only show that the masks are not empty.
"""

import argparse
import time
from pathlib import Path

import numpy as np
from PIL import Image

import midway_hub as mh

KINDS = {"still scene": range(8), "cars": [8], "pedestrians": [9], "cyclists": [10]}  # CamVid's labels


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("root", type=Path, help="a folder with images/ and labels/")
    root = parser.parse_args().root
    files = sorted((root / "images").iterdir())
    labels = np.stack([np.array(Image.open(root / "labels" / f"{file.stem}.png")) for file in files])

    mh.segment_motion(files[:2], progress=False)  # loads the models
    started = time.process_time()
    moving = np.asarray(mh.segment_motion(files, progress=False).mask("moving"))
    print(f"{time.process_time() - started:.1f} s of CPU time")
    for kind, values in KINDS.items():
        print(f"{kind:<12} {moving[np.isin(labels, values)].mean():6.1%}")


if __name__ == "__main__":
    main()
