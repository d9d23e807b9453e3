"""Runs the tasks in a package with an invented release; `tests/registry/test_names.py` makes that package."""

import json
from functools import cache
from pathlib import Path

import numpy as np
import torch
from commands import run_cli, run_training
from PIL import Image

import midway_hub as mh
from midway_hub.app import overview
from midway_hub.app.clips import VideoClip
from midway_hub.app.session import Models
from midway_hub.inference.core import models as loading
from midway_hub.media.video import open_video
from midway_hub.media.video.writer import write_video
from midway_hub.registry import RELEASES
from midway_hub.tracking.points import online_tracker
from midway_hub.training.evaluation import objects

SMALL = {"size": 28, "progress": False}
releases_run = set()


def watch():
    """Note the release of every flow head and point tracker that runs, and load each checkpoint only once."""

    def note_head(module, inputs):
        if release := getattr(module, "release", None):
            releases_run.add(release)

    def mark(parent, name, module):
        if release := getattr(getattr(parent, "config", None), "auxiliary", None):
            for each in module.modules() if module is not None else ():
                each.release = RELEASES[release]

    torch.nn.modules.module.register_module_module_registration_hook(mark)
    torch.nn.modules.module.register_module_forward_pre_hook(note_head)
    load_tracker = online_tracker.bundled_network
    online_tracker.bundled_network = lambda device, release: releases_run.add(release) or load_tracker(device, release)
    mh.MidwayNetwork.from_pretrained = cache(mh.MidwayNetwork.from_pretrained)


def command(line, *more):
    ran = run_cli(*line.split(), *more, "--json")
    assert ran.exit_code == 0, f"{line}: {ran.output}"
    return json.loads(ran.stdout)["model"]


def check(reported, expected):
    assert (reported, releases_run) == (expected, {RELEASES["next"]}), (reported, releases_run)
    releases_run.clear()


def check_defaults():
    check(mh.flow("a.mp4", **SMALL).model, "flow_next")
    check(mh.segment("a.mp4", keyframes=2, **SMALL).model, "full_next")
    check(mh.track("a.mp4", [(20, 20)], **SMALL).model, "full_next")
    check(mh.propagate("a.mp4", "mask.png", tracker=True, **SMALL).model, "full_next")
    check(mh.segment_motion("a.mp4", method="features", **SMALL).model, "full_next")

    for line in ("flow a.png a.png -o pair.flo", "flow a.mp4 -o flows"):
        check(command(line), "flow_next")
    for line in (
        "segment a.mp4 --keyframes 2",
        "track a.mp4 --points 20,20",
        "propagate a.mp4 --mask mask.png",
        "segment-motion a.mp4 --method features",
    ):
        check(command(line, "--size", 28), "full_next")
    for line in ("pca a.png", "perturb a.png a.png --at 20,20", "index a.mp4 -o moments"):
        assert command(line, "--size", 28) == "full_next"
    for task in (mh.embed, mh.motion, mh.embed_clip):
        assert task("a.mp4", **SMALL).model == "full_next"

    # All tabs get their model from `Models`.
    models = Models("cpu")
    model = models.load_default(None)
    assert models.for_live_view(model).name == "flow_next"
    releases_run.clear()
    overview.predict(model.net, VideoClip(Path("a.mp4"), "a"), range(2))
    check(model.name, "full_next")


def check_continuing(key, release):
    full = release.full_model
    lines = {
        f"flow a.mp4 --end 2 -o {key}/flow": release.flow_model,
        f"segment a.png -o {key}/labels": full,
        f"index a.mp4 -o {key}/index": full,
        f"features a.png -o {key}/features": full,
        f"embed a.png -o {key}/table.parquet": full,
    }
    for line, model in lines.items():
        assert command(line, "--size", 28, "-m", model) == command(line, "--size", 28) == model, line

    # Earlier records have only the digest.
    for file in Path(key).glob("*/*.json"):
        record = json.loads(file.read_text())
        del record["model"]
        file.write_text(json.dumps(record))
    for line, model in [*lines.items()][:2]:
        assert command(line, "--size", 28) == model, line

    loading.get_model(full)[0].save_head("segmentation", f"{key}/head")
    for head in (f"{key}/head", full):
        assert command("segment a.png --head", head) == mh.segment("a.png", head=head, **SMALL).model == full

    file = f"{key}/classifier.safetensors"
    mh.classify("a.mp4", examples={"a": ["a.mp4"], "b": ["b.mp4"]}, model=full, save_classifier=file, **SMALL)
    assert command("classify a.mp4 --classifier", file) == mh.classify("a.mp4", classifier=file, **SMALL).model == full

    # An evaluation refuses to continue with another model.
    for more in (["-m", full], []):
        ran = run_training(
            "evaluate", "objects", "--root", "boxes", "--trackers", "tracker", "-o", f"{key}/scores", *more
        )
        assert ran.exit_code == 0, ran.output


if __name__ == "__main__":
    with open_video(mh.sample_clip()) as video:
        frames = video.get_frames(range(190, 202, 2))[:, :192:4, 100:356:4]
    Path("boxes/a").mkdir(parents=True)
    for name, clip in {"a.mp4": frames, "b.mp4": 255 - frames, "boxes/a/clip.mp4": frames}.items():
        write_video(name, np.ascontiguousarray(clip), fps=10)
    Path("boxes/a/boxes.csv").write_text("x0,y0,x1,y1\n" + "8,8,30,30\n" * len(frames))
    Image.fromarray(frames[0]).save("a.png")
    Image.fromarray(np.pad(np.ones((24, 40), np.uint8), 12)).save("mask.png")

    # Tests do not download SAM, so the evaluated tracker keeps its first box.
    objects.load_sam = lambda *_: None
    objects._by_tracker = lambda net, frames, box: [box] * len(frames)

    watch()
    check_defaults()
    for key, release in RELEASES.items():
        check_continuing(key, release)
