"""Small outputs of every task on the sample clip, with named checkpoints.

Run it with a release on the PYTHONPATH to record that release: `python tests/support/task_values.py FOLDER`.
The folder is named after the commit, which selects the checkpoints.
"""

import json
import sys
import tempfile
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import av
import numpy as np
import torch
from authors_checkpoint import named_input, named_tensor
from disc_clips import disc_frames
from PIL import Image, ImageDraw
from safetensors.torch import load_file, save_file

import midway_hub as mh
from midway_hub.inference.core.array_files import read_metadata
from midway_hub.inference.retrieval.descriptors import WindowSettings, describe_moment
from midway_hub.inference.retrieval.index import TABLE, MomentIndex
from midway_hub.inference.retrieval.search import search
from midway_hub.jobs.index import build_index

CHECKPOINTS = {"7fe6ccca": "v2", "916cf52e": "v3"}
CLASSIFIER = "classifier.safetensors"
VALUES = "values.npz"
WINDOWS = WindowSettings(length=0.2, step=0.2, apart=0.04)


def full_model(folder):
    return {"model": f"midway_dinov2_{CHECKPOINTS[folder.name]}", "progress": False}


def flow_model(folder):
    return {"model": f"midway_pico_flow_{CHECKPOINTS[folder.name]}", "progress": False}


@cache
def all_frames():
    """The sample clip at half size, (250, 136, 320, 3). FFmpeg's own conversion to RGB depends on the processor."""
    images = []
    with av.open(mh.sample_clip()) as container:
        for frame in container.decode(video=0):
            planes = frame.to_ndarray()
            luma = Image.fromarray(planes[:272]).reduce(2).point(lambda value: (value - 16) * 255 // 219)
            chroma = map(Image.fromarray, planes[272:].reshape(2, 136, 320))
            images.append(Image.merge("YCbCr", [luma, *chroma]).convert("RGB"))
    return np.stack(images)


def frames(start, end, every=1):
    return all_frames()[start:end:every]


@contextmanager
def frame_folder(clip):
    with tempfile.TemporaryDirectory() as folder:
        for number, frame in enumerate(clip):
            Image.fromarray(frame).save(Path(folder, f"{number}.bmp"))
        yield Path(folder)


def walking():
    return frames(190, 202, 2)


def flow(folder):
    fast = mh.flow(*walking()[:2], bidirectional=True, **flow_model(folder))
    full = mh.flow(*walking()[:2], size=112, **full_model(folder))
    return {"fast": fast.flow[::8, ::8], "backward": fast.backward[::8, ::8], "full": full.flow[::8, ::8]}


def segment(folder):
    result = mh.segment(frames(150, 153), size=140, keyframes=2, confidence=True, **full_model(folder))
    return {"labels": result.labels, "confidence": result.confidence[:, ::8, ::8]}


def segment_all_classes(folder):
    return {"labels": mh.segment(frames(150, 152), size=140, classes="all", **full_model(folder)).labels}


def track(folder):
    result = mh.track(walking(), grid=8, size=112, **full_model(folder))
    return {"moves": result.tracks - result.tracks[0], "visible": result.visible, "confidence": result.confidence}


def follow(folder, clip, outline, **options):
    mask = Image.new("L", (320, 136))
    ImageDraw.Draw(mask).polygon(outline, 1)
    return mh.propagate(clip, np.array(mask), **full_model(folder) | {"size": 112} | options).labels[1:]


CYCLIST = [214, 22, 228, 22, 232, 42, 250, 54, 250, 76, 212, 90, 204, 50]
CAR = [132, 50, 160, 45, 186, 48, 196, 68, 194, 90, 132, 92]
LEGS = [76, 0, 112, 0, 112, 50, 126, 110, 108, 118, 96, 72, 66, 100, 56, 88, 86, 54]


def propagate(folder):
    return {
        "occluded": follow(folder, frames(80, 116, 4), CYCLIST),
        "deforming": follow(folder, walking(), LEGS),
        "protocol": follow(folder, walking()[:3], LEGS, protocol="dino"),
    }


def defences_against_drift(folder):
    """The toy's weak features make the object tracker rely on its colours, its memory and its check of look-alikes."""
    toy = {"model": "midway_pico", "size": 96}
    twins, labels = disc_frames([{3: (95, 48)} | ({1: (40 + 4 * time, 48)} if time < 3 else {}) for time in range(7)])
    return {
        "colours": follow(folder, frames(36, 48, 2), [144, 57, 195, 57, 195, 97, 144, 97], **toy),
        "look_alikes": follow(folder, frames(80, 118, 3), [value + 4 for value in CYCLIST], **toy),
        "memory": follow(folder, frames(150, 186, 2), CAR, **toy),
        "twin": mh.propagate(twins, labels[0] == 1, progress=False, **toy).labels,
    }


def segment_motion(folder):
    options = {"size": 112, "flow": flow_model(folder)["model"], **full_model(folder)}
    return {
        method: mh.segment_motion(walking(), method=method, **options).labels for method in ("background", "features")
    }


def padding(name, size):
    """The options for the vectors of releases that padded frames, as the changelog gives them."""
    net = mh.MidwayNetwork.from_pretrained(name)
    net.image_processor = net.image_processor.with_short_side(size, pad=True)
    return {"model": net, "progress": False}


def embed(folder):
    return {"cls": mh.embed(walking()[:2], **padding(full_model(folder)["model"], 56))}


def motion(folder):
    return {
        "warping": mh.motion(*walking()[::3], **padding(full_model(folder)["model"], 84)),
        "attention": mh.motion(*walking()[::3], **padding("midway_dino_s16", 64)),
    }


def embed_clip(folder):
    appearance, moves = np.split(np.asarray(mh.embed_clip(walking(), size=112, **full_model(folder))), [768])
    tokens = mh.embed_clip(walking(), part="motion", size=64, model="midway_pico", progress=False)
    return {"appearance": appearance, "motion": moves, "motion_of_tokens": tokens}


def fit_classifier(folder, **options):
    starts = {"cycling": (30, 36), "driving": (140, 156), "walking": (188, 204)}
    examples = {name: [frames(start, start + 6, 2) for start in some] for name, some in starts.items()}
    return mh.classify(walking(), examples=examples, size=56, **full_model(folder), **options)


def classify(folder):
    saved = mh.classify([walking(), frames(80, 86, 2)], classifier=folder / CLASSIFIER, progress=False)
    return {"saved": np.log(saved.probabilities), "fitted": np.log(fit_classifier(folder).probabilities)}


def index(folder):
    """The scores of a saved index; and a query of the full model, whose index would be too large to store."""
    net = mh.MidwayNetwork.from_pretrained(full_model(folder)["model"])
    with frame_folder(walking()) as clip:
        query, _, _ = describe_moment(
            net, clip, None, windows=WINDOWS, processor=net.image_processor.with_short_side(56, pad=True)
        )
        values = {"query_motion": query.indexed_motion(True), "query_looks": query.looks}
        for by in ("motion", "looks"):
            moments = search(MomentIndex.open(folder), mh.MidwayNetwork.from_pretrained, clip, by=by, count=20).moments
            values[by] = [moment.score for moment in sorted(moments, key=lambda moment: moment.start)]
    return values


@torch.no_grad()
def rope_encoder(folder):
    config = mh.MidwayConfig(positions="rope", patch_size=8, embed_dim=48, depth=2, num_heads=3, dynamics=False)
    net = mh.MidwayNetwork(config).eval()
    weights = {name: named_tensor(name, tuple(tensor.shape)) for name, tensor in net.state_dict().items()}
    net.load_state_dict({name: tensor * (5 if tensor.ndim == 2 else 1) for name, tensor in weights.items()})
    return {"tokens": net.encode(named_input("frame", (1, 3, 16, 24)), output_format="tokens").last}


TASKS = (
    flow,
    segment,
    track,
    propagate,
    defences_against_drift,
    segment_motion,
    embed,
    motion,
    embed_clip,
    classify,
    index,
    rope_encoder,
)


V3_TASKS = (flow, segment, segment_all_classes, track, propagate, segment_motion, embed, motion, embed_clip, classify)
RECORDED = {"7fe6ccca": TASKS, "916cf52e": V3_TASKS}


def record_index(folder):
    with frame_folder(frames(110, 230, 2)) as clip:
        net = mh.MidwayNetwork.from_pretrained("midway_pico")
        table = build_index(net, clip, clip / "index", model="midway_pico", windows=WINDOWS).table
        tensors = load_file(table)
        for name in ("motion", "motion_axes"):  # only the strongest axes, as in a large index
            tensors[name] = tensors[name][:, -16:].contiguous()
        save_file(tensors, folder / TABLE, read_metadata(table) | {"videos": json.dumps(["clip"])})


def record(folder):
    tasks = RECORDED[folder.name]
    folder.mkdir(parents=True, exist_ok=True)
    fit_classifier(folder, save_classifier=folder / CLASSIFIER)
    if index in tasks:
        record_index(folder)

    values = {f"{task.__name__}.{name}": np.asarray(array) for task in tasks for name, array in task(folder).items()}
    np.savez_compressed(folder / VALUES, **values)


if __name__ == "__main__":
    record(Path(sys.argv[1]))
