#!/usr/bin/env bash
# Draws the documentation's pictures from the sample clip, with the commands that the guide shows.
#   docs/pictures/make.sh                 all of them, in a few minutes
#   docs/pictures/make.sh flow tracks     only these
# It needs `midway-hub`: from `make demo`, or on the PATH.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
export PATH="$here/../../.venv/bin:$PATH"
work=$(mktemp -d) && trap 'rm -rf "$work"' EXIT
cd "$work"

# excerpt FIRST STOP NAME: frames of one shot of the sample clip, as NAME.mp4
excerpt() {
  python - "$@" <<'PY'
import sys

from midway_hub import open_video
from midway_hub.media.video.writer import write_video
from midway_hub.samples import sample_clip

first, stop, name = sys.argv[1:]
with open_video(sample_clip()) as video:
    write_video(f"{name}.mp4", video.get_frames(range(int(first), int(stop))), fps=video.fps, crf=10)
PY
}

# keep FILE: an image, or the last frame of a video, as a JPEG of the same name in this folder
keep() {
  python - "$1" "$here" <<'PY'
import sys
from pathlib import Path

from PIL import Image

from midway_hub import open_video

with open_video(sys.argv[1]) as video:
    picture = Image.fromarray(video.get_frames([-1])[0])
picture.thumbnail((1200, 900))
picture.save(Path(sys.argv[2], Path(sys.argv[1]).stem + ".jpg"), quality=82, optimize=True)
PY
}

draw_flow() {
  excerpt 190 197 walk
  midway-hub flow walk.mp4 -o flow.mp4
  keep flow.mp4
}

draw_tracks() {
  excerpt 31 41 street
  midway-hub track street.mp4 --grid 18 -o tracks.mp4
  keep tracks.mp4
}

draw_correspondence() {
  excerpt 35 42 street
  midway-hub perturb street.mp4 --pair 0,5 --at 370,35 --at 372,170 -m midway_dinov2_small -o correspondence.png
  keep correspondence.png
}

draw_pca() {
  excerpt 120 124 cyclist
  midway-hub pca cyclist.mp4 -m dinov2_small --size 336 -o pca.mp4
  keep pca.mp4
}

draw_trajectories() {
  excerpt 187 242 walk
  midway-hub trajectories walk.mp4 --size 128 -o trajectories.png
  keep trajectories.png
}

# The README's animation: tracks beside flow.
draw_first() {
  excerpt 187 212 walk
  midway-hub track walk.mp4 --grid 10 -o tracks.mp4
  midway-hub flow walk.mp4 --no-side-by-side --no-legend --max-flow 12 -o flow.mp4
  python - "$here/first.gif" <<'PY'
import sys

import numpy as np
from PIL import Image

from midway_hub import open_video

with open_video("tracks.mp4") as tracks, open_video("flow.mp4") as flow:
    numbers = range(0, len(flow), 2)
    frames = np.concatenate([tracks.get_frames(numbers)[:, : flow.height], flow.get_frames(numbers)], axis=2)
first, *rest = (Image.fromarray(frame).resize((800, 170), Image.Resampling.LANCZOS).quantize(128) for frame in frames)
first.save(sys.argv[1], save_all=True, append_images=rest, duration=160, loop=0)
PY
}

[ $# -gt 0 ] || set -- first flow tracks correspondence pca trajectories
for name in "$@"; do
  "draw_$name"
done
