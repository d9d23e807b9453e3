"""Without options, a command and its function run the same model at the same size, and never a toy."""

import json
from pathlib import Path

import numpy as np
import pytest
from commands import run_cli
from PIL import Image

import midway_hub as mh
from midway_hub.hub import FallbackWarning
from midway_hub.inference import read_metadata
from midway_hub.inference.core import models as loading
from midway_hub.inference.core.model_cache import ModelCache
from midway_hub.jobs.embeddings import extract_embeddings
from midway_hub.jobs.features import extract_features, extract_motion
from midway_hub.jobs.index import build_index
from midway_hub.media.flow import read_flow
from midway_hub.media.video.writer import write_video
from midway_hub.registry import DEFAULT_CHECKPOINT, FLOW_MODEL, TOYS
from midway_hub.registry.names import NON_COMMERCIAL

pytestmark = pytest.mark.whole

POINT = (150, 90)


@pytest.fixture(scope="module")
def frames():
    """Three frames of the sample clip, cropped to 16:9."""
    with mh.open_video(mh.sample_clip()) as video:
        return np.ascontiguousarray(video.get_frames([30, 31, 32])[:, 40:220, 200:520])


@pytest.fixture
def inputs(frames, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_video("clip.mp4", frames, fps=2)
    for name, examples in {"forward": frames[:2], "backward": frames[:0:-1]}.items():
        Path("actions", name).mkdir(parents=True)
        write_video(f"actions/{name}/1.mp4", examples, fps=2)
    Image.fromarray(np.pad(np.ones((80, 100), np.uint8), ((50, 50), (110, 110)))).save("mask.png")
    return sorted(tmp_path.rglob("*"))


def label_maps(folder):
    return [np.asarray(Image.open(file)) for file in sorted(Path(folder).rglob("*.png"))]


# By command: its further arguments, the values that it wrote given its JSON, the function's result, and its array.
TASKS = {
    "flow": (
        "-o out",
        lambda _: [read_flow(file).flow for file in sorted(Path("out").rglob("*.flo"))],
        lambda: mh.flow("clip.mp4"),
        "flow",
    ),
    "segment": ("--labels out", lambda _: label_maps("out"), lambda: mh.segment("clip.mp4"), "labels"),
    "segment-motion": (
        "-o out",
        lambda _: np.sign(label_maps("out/masks")),
        lambda: mh.segment_motion("clip.mp4"),
        "labels",
    ),
    "propagate": (
        "--mask mask.png -o out",
        lambda _: label_maps("out"),
        lambda: mh.propagate("clip.mp4", "mask.png"),
        "labels",
    ),
    "track": ("--tracks out.npz", lambda _: np.load("out.npz")["positions"], lambda: mh.track("clip.mp4"), "tracks"),
    "features": ("-o out.npy", lambda _: np.load("out.npy"), lambda: mh.features("clip.mp4"), "features"),
    "motion": ("-o out.npy", lambda _: np.load("out.npy"), lambda: mh.motion("clip.mp4"), None),
    "embed": ("", lambda _: np.load("embeddings.npy"), lambda: mh.embed("clip.mp4"), None),
    "embed-clip": (
        "",
        lambda _: mh.load_features("clips.parquet").features[0],
        lambda: mh.embed_clip("clip.mp4"),
        None,
    ),
    "classify": (
        "--examples actions",
        lambda printed: list(printed["rows"][0]["probabilities"].values()),
        lambda: mh.classify("clip.mp4", examples="actions"),
        "probabilities",
    ),
    "perturb": (
        "--at {},{}".format(*POINT),
        lambda printed: [printed["points"][0]["levels"][-1]["peak"]],
        lambda: mh.perturb("clip.mp4", at=POINT),
        "peaks",
    ),
}


def run_json(command, *arguments):
    ran = run_cli(command, *arguments, "--json")
    assert ran.exit_code == 0, ran.output
    return json.loads(ran.stdout)


@pytest.mark.parametrize("command", TASKS)
def test_command_equals_function(command, inputs):
    arguments, read, call, array = TASKS[command]
    printed = run_json(command, "clip.mp4", *arguments.split())
    result = call()
    assert printed["model"] == result.model == (FLOW_MODEL if command == "flow" else DEFAULT_CHECKPOINT)
    assert result.model not in (*TOYS, *NON_COMMERCIAL)

    expected = np.asarray(result if array is None else getattr(result, array))
    written = np.asarray(read(printed))
    assert written.shape == expected.shape
    np.testing.assert_allclose(written, expected, atol=1e-2 if command == "perturb" else 1e-3)


def test_last_column_shows_the_frame(frames):
    features = mh.features(frames[0]).features
    assert features.shape == (384, 16, 29)
    whole_patches = Image.fromarray(frames[0]).resize((29 * 14, 16 * 14), Image.Resampling.BICUBIC)
    expected = mh.features(whole_patches).features
    cosines = (features * expected).sum(0) / np.linalg.norm(features, axis=0) / np.linalg.norm(expected, axis=0)
    assert cosines[:, -1].mean() > 0.98


@pytest.fixture
def without_download(tmp_path_factory, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path_factory.mktemp("empty")))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr(loading, "_networks", ModelCache(2, loading._version))


NEED_ENCODER = {
    **{f"{name} clip.mp4 {task[0]}": task[2] for name, task in TASKS.items() if name not in ("flow", "track")},
    **dict.fromkeys(["pca clip.mp4", "trajectories clip.mp4", "index clip.mp4", "demo clip.mp4", "export"]),
    **dict.fromkeys(["features clip.mp4", "motion clip.mp4", "segment clip.mp4 -o out", "embed actions"]),
}


@pytest.mark.parametrize("line", NEED_ENCODER)
def test_failed_download_is_an_error(line, inputs, without_download, tmp_path):
    ran = run_cli(*line.split())
    assert ran.exit_code == 1
    assert "facebook/dinov2-small" in ran.output
    if call := NEED_ENCODER[line]:
        with pytest.raises(OSError, match="facebook/dinov2-small"):
            call()
    assert sorted(tmp_path.rglob("*")) == inputs


def test_flow_and_track_need_no_download(inputs, without_download):
    assert mh.flow("clip.mp4").model == run_json("flow", "clip.mp4")["model"] == FLOW_MODEL
    with pytest.warns(FallbackWarning, match=FLOW_MODEL):
        assert mh.track("clip.mp4", [POINT]).model == FLOW_MODEL
    assert run_json("track", "clip.mp4")["model"] == FLOW_MODEL


def write_table(net, video, out, processor):
    net.image_processor = processor
    extract_embeddings(net, video, out)


@pytest.mark.matrix
@pytest.mark.parametrize("size", [[], ["--size", 42]])
@pytest.mark.parametrize(
    ("command", "out", "write"),
    [
        ("features", "out", extract_features),
        ("motion", "out", extract_motion),
        ("embed", "out.parquet", write_table),
        ("index", "out", build_index),
    ],
)
def test_outputs_keep_their_model_and_padding(command, out, write, size, frames, inputs):
    net = mh.MidwayNetwork.from_pretrained("midway_dinov2_v2")
    processor = net.image_processor.with_short_side(42, pad=True)
    write(net, "clip.mp4", out, processor=processor)

    write_video("later.mp4", frames[::-1], fps=2)
    videos = ["clip.mp4", "later.mp4"] if command == "embed" else ["later.mp4"]
    assert run_json(command, *videos, "-o", out, *size)["model"] == "midway_dinov2_v2"
    (added,) = Path().rglob("later.mp4.safetensors")
    assert json.loads(read_metadata(added)["processor"]) == json.loads(json.dumps(processor.to_dict()))
