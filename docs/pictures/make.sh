#!/usr/bin/env bash
# The guides' pictures, of the clip inside the package, by the commands that the guides show. Takes ten minutes.
#   docs/pictures/make.sh        (midway-hub and ffmpeg's libraries come with `make demo`)
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
export PATH="$here/../../.venv/bin:$PATH"
clip=$(python -c 'from midway_hub.app.demo import sample_clip; print(sample_clip())')
work=$(mktemp -d) && trap 'rm -rf "$work"' EXIT
cd "$work"

midway-hub perturb "$clip" --pair 0,30 --at 1100,450 --at 930,270 -m midway_dinov2_small -o correspondence.png
midway-hub fit-video "$clip" --frames 24 -o fitted
midway-hub track "$clip" --from fitted --grid 12 -o tracks.mp4
midway-hub flow "$clip"
midway-hub pca "$clip" --every 4 --size 448 -o pca.mp4
midway-hub trajectories "$clip" --size 128 -o trajectories.png

python - "$here" <<'PY'
import sys
from pathlib import Path

from PIL import Image

from midway_hub import open_video

for name, file in {"tracks": "tracks.mp4", "flow": "flow.mp4", "pca": "pca.mp4"}.items():
    with open_video(file) as video:
        Image.fromarray(video.get_frames([len(video) * 2 // 3])[0]).save(f"{name}.png")
for name in ("correspondence", "tracks", "flow", "pca", "trajectories"):
    picture = Image.open(f"{name}.png").convert("RGB")
    picture.thumbnail((1200, 900))
    picture.save(Path(sys.argv[1], f"{name}.jpg"), quality=82, optimize=True)
PY
