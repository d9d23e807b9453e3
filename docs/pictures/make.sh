#!/usr/bin/env bash
# Draws the documentation's pictures from the sample clip, with the default models unless one is named.
#   docs/pictures/make.sh                 all but `nano` and `comparison`, which need runs
#   docs/pictures/make.sh flow tracks     only these
# It needs `midway-hub`: from `make demo`, or on the PATH. `comparison` also needs `chromium`.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
export PATH="$here/../../.venv/bin:$PATH"
work=$(mktemp -d) && trap 'rm -rf "$work"' EXIT
cd "$work"

# excerpt FIRST STOP NAME [SCALE]: frames of one shot of the sample clip, as NAME.mp4
excerpt() {
  python - "$1" "$2" "$3" "${4:-1}" <<'PY'
import sys

import numpy as np
from PIL import Image

from midway_hub import open_video
from midway_hub.media.video.writer import write_video
from midway_hub import sample_clip

first, stop, name, scale = sys.argv[1:]
with open_video(sample_clip()) as video:
    size = (int(scale) * video.width, int(scale) * video.height)
    frames = [np.array(Image.fromarray(frame).resize(size)) for frame in video.get_frames(range(int(first), int(stop)))]
    write_video(f"{name}.mp4", frames, fps=video.fps, crf=10)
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
  excerpt 30 33 street
  midway-hub flow street.mp4 -o flow.mp4
  keep flow.mp4
}

draw_segmentation() {
  excerpt 120 121 cyclist 2  # at the original size, the legend has no room for all classes
  midway-hub segment cyclist.mp4 --classes all --side-by-side -o segmentation.mp4
  keep segmentation.mp4
}

draw_tracks() {
  excerpt 31 41 street
  midway-hub track street.mp4 --grid 18 -o tracks.mp4
  keep tracks.mp4
}

# Stripes are painted on the pixels of one frame, and carried to an earlier and a later frame by their tracks.
draw_field() {
  excerpt 31 40 street
  midway-hub fit-video street.mp4 -o fitted
  python - <<'PY'
import numpy as np
from PIL import Image

from midway_hub import open_video
from midway_hub.experimental.fitting import FittedVideo
from midway_hub.media.drawing import strip
from midway_hub.inference.points.drawing import COLOURS

with open_video("street.mp4") as video:
    frames = video.get_frames(range(len(video)))
y, x = np.indices(frames.shape[1:3]).reshape(2, -1)
painted = x % 32 < 10
tracks = FittedVideo.load("fitted").track(np.column_stack([x, y])[painted], frame=4)
colours = np.array(COLOURS)[x[painted] // 32 % len(COLOURS)]

panels = []
for title, number in (("Frame 0", 0), ("Frame 4, painted", 4), ("Frame 8", 8)):
    visible = ~tracks.lost[number]
    x, y = tracks.positions[number, visible].round().astype(int).clip(0, [video.width - 1, video.height - 1]).T
    frames[number, y, x] = 0.4 * frames[number, y, x] + 0.6 * colours[visible]
    panels.append((title, Image.fromarray(frames[number, :, 170:554])))
strip(panels, width=384).save("field.png")
PY
  keep field.png
}

draw_objects() {
  python - <<'PY'
import midway_hub as mh

mh.propagate(mh.sample_clip(), box=(345, 0, 500, 272), start=110, end=134)[-1].save("objects.png")
PY
  keep objects.png
}

draw_cutout() {
  python - "$here/cutout.gif" <<'PY'
import sys

import numpy as np
from PIL import Image

import midway_hub as mh
from midway_hub.media.video.writer import write_video

result = mh.propagate(mh.sample_clip(), points=(418, 110), start=110, end=134)
files = sorted(result.save("cyclist", cutout=True).glob("*.png"))
rows, columns = np.indices(result.labels.shape[1:]) // 16
squares = Image.fromarray(np.uint8(215 + 40 * ((rows + columns) % 2))).convert("RGBA")
part = np.s_[:, 290:570]
frames = [
    np.hstack([row.frame[part], np.array(Image.alpha_composite(squares, Image.open(file)).convert("RGB"))[part]])
    for row, file in zip(result, files, strict=True)
]
write_video(sys.argv[1], frames[::2], fps=8)
PY
}

draw_correspondence() {
  excerpt 35 42 street
  midway-hub perturb street.mp4 --pair 0,5 --at 370,35 --at 372,170 -m midway_dino_s16 -o correspondence.png
  keep correspondence.png
}

draw_pca() {
  excerpt 122 124 cyclist
  midway-hub pca cyclist.mp4 --size 336 -o pca.mp4
  keep pca.mp4
}

draw_latents() {
  python - <<'PY'
from PIL import Image

import midway_hub as mh
from midway_hub.app.figures import GRID_CAPTION
from midway_hub.media.drawing import captioned_sheet

net = mh.MidwayNetwork.from_pretrained("midway_dinov2_v3")
with mh.open_video(mh.sample_clip()) as video:
    frames = [Image.fromarray(frame).resize((960, 408)) for frame in video.get_frames([30, 33])]
captioned_sheet(mh.motion(frames, model=net).plot(image=frames[0]), [GRID_CAPTION]).save("latents.png")
PY
  keep latents.png
}

# What the README's run of Midway makes of the sample clip, which it has not seen. NANO is runs/a/export, as an absolute path.
draw_nano() {
  python - "${NANO:?set it to the export of a run of nano/midway}" <<'PY'
import sys

import midway_hub as mh
from midway_hub.media.drawing import strip
from midway_hub.training.report.learning import draw_learning
from midway_hub.training.runs.pretraining import build_parts
from midway_hub.training.runs.pretraining_config import load_config

trained = mh.MidwayNetwork.from_pretrained(sys.argv[1])
untrained = build_parts(load_config("nano/midway", [f"data.path={mh.sample_clip()}"])).method.export().eval()
with mh.open_video(mh.sample_clip()) as video:
    moments = (([30, 32], 170), ([118, 124], 290), ([140, 146], 40))
    clips = [video.get_frames(numbers)[:, :, left : left + video.height] for numbers, left in moments]
pairs = trained.image_processor.with_short_side(trained.config.image_size)(clips)["pixel_values"]
panels = {"Random weights": draw_learning(untrained, pairs), "After pretrain nano/midway": draw_learning(trained, pairs)}
strip([*panels.items()], width=600).save("nano.png")
PY
  keep nano.png
}

# Single frames of the sample clip, marked by a head that has learned from that clip.
draw_moving() {
  clip=$(python -c 'import midway_hub as mh; print(mh.sample_clip())')
  midway-hub train segment-motion guess_what_moves "data.path=$clip" data.max_frames=50 -o run
  python - <<'PY'
import midway_hub as mh
from midway_hub.media.drawing import stacked, strip
from midway_hub.inference.masks.drawing import overlay_moving

with mh.open_video(mh.sample_clip()) as video:
    numbers = (40, 100, 123, 200)
    frames = video.get_frames(numbers)
panels = [
    (f"frame {number}", overlay_moving(frame, mh.segment(frame, model="run/export").mask("moving")))
    for number, frame in zip(numbers, frames)
]
stacked([strip(panels[:2]), strip(panels[2:])]).save("moving.png")
PY
  keep moving.png
}

# The chart of docs/training.md. COMPARISON is the page that its experiment writes, as an absolute path.
draw_comparison() {
  python - "${COMPARISON:?set it to the comparison.html of the experiment}" <<'PY'
import re
import sys
from pathlib import Path

page = Path(sys.argv[1]).read_text(encoding="utf-8")
parts = re.findall(r'<style>.*?</style>|<figure class="plot scatter">.*?</figure>', page, re.DOTALL)
Path("chart.html").write_text('<!doctype html><meta charset="utf-8">' + "".join(parts), encoding="utf-8")
PY
  sandbox=$([ "$(id -u)" != 0 ] || echo --no-sandbox)  # Chromium refuses to run as root without that
  chromium --headless --disable-gpu --disable-background-networking --disable-component-update --no-first-run \
    --hide-scrollbars $sandbox --user-data-dir=profile --window-size=1000,600 --screenshot=chart.png chart.html
  python - "$here/comparison.png" <<'PY'
import sys

from PIL import Image, ImageChops

image = Image.open("chart.png").convert("RGB")
background = Image.new("RGB", image.size, image.getpixel((0, image.height - 1)))
image.crop(ImageChops.difference(image, background).getbbox()).save(sys.argv[1], optimize=True)
PY
}

draw_forecast() {
  python "$here/forecast.py"
}

draw_overview() {
  python "$here/overview.py"
}

[ $# -gt 0 ] || set -- overview flow segmentation tracks field objects cutout correspondence pca latents moving forecast
for name in "$@"; do
  "draw_$name"
done
