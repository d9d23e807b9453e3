"""Saved results are read back."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest
from commands import run_cli
from disc_clips import disc_frames
from locations import TESTS
from PIL import Image
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub.media.video.writer import write_video

FRAMES, LABELS = disc_frames([{3: (30 + 2 * n, 30)} for n in range(6)])
CLIPS = ("video", "frames", "array", "list")
SOURCES = {
    "flow": CLIPS,
    "segment": (*CLIPS, "photos", "image"),
    "propagate": CLIPS,
    "segment_motion": CLIPS,
    "track": CLIPS,
    "features": (*CLIPS, "videos"),
    "embed": (*CLIPS, "photos", "image"),
    "motion": (*CLIPS, "videos"),
    "perturb": CLIPS,
}
RELEASE = TESTS / "data/saved_results/0e9d67d6"


@pytest.fixture(scope="module")
def net():
    flow = {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4}
    classes = {"classes": ["road", "sky"], "palette": [[1, 2, 3], [4, 5, 6]]}
    return make_minimal_net(target_network="shared", flow_head=flow, segmentation_head=classes)


@pytest.fixture
def clip(tmp_path):
    write_video(tmp_path / "clip.mp4", FRAMES, fps=10)
    return tmp_path / "clip.mp4"


def make_source(kind, frames, folder):
    """Return frames as an input of some kind, with its files in a new folder."""
    folder.mkdir()
    if kind in ("array", "list"):
        return frames if kind == "array" else [*map(Image.fromarray, frames)]
    if kind in ("video", "videos"):
        write_video(folder / "a.mp4", frames, fps=10)
        write_video(folder / "b.mp4", frames[::-1], fps=10)
        return folder / "a.mp4" if kind == "video" else folder
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(folder / f"{number if kind == 'frames' else 'abcdefgh'[number]}.png")
    return folder / "a.png" if kind == "image" else folder


def random_options(task, kind, mask, generator):
    def either(*values):
        return values[generator.integers(len(values))]

    reading = {"stretch": either(False, True), "bgr": either(False, True)}
    if kind != "image" and task != "perturb":
        reading |= {"start": either(0, 1), "every": either(1, 2), "end": either(None, 5)}
    by_task = {
        "flow": {"bidirectional": either(False, True)},
        "segment": {"classes": either(None, ["sky"]), "confidence": either(False, True)},
        "propagate": {"prompts": [mh.Prompt(mask=mask, id=either(1, 7), name=either(None, "moving", "other"))]},
        "segment_motion": {"method": "background", "flow": "dis"},
        "track": {"grid": 2},
        "features": {"motion": either(False, True), "layers": either((), [0])},
        "perturb": {"at": [(9, 9), (30, 20)], "pair": either((0, 1), (4, 2)), "draws": 1, "level": "all"},
    }
    return reading | by_task.get(task, {})


def assert_same(loaded, result, *, with_source):
    assert (type(loaded), loaded.model, len(loaded)) == (type(result), result.model, len(result))
    for got, expected in zip(loaded.origins, result.origins, strict=True):
        assert (got.frame, got.time) == (expected.frame, expected.time)
        assert (got.file and got.file.name) == (expected.file and expected.file.name)
    if isinstance(result, np.ndarray):
        np.testing.assert_array_equal(loaded, result, strict=True)
        assert loaded._layout == result._layout
        return

    assert loaded._stacked().keys() == result._stacked().keys()
    for name, array in result._stacked().items():
        np.testing.assert_array_equal(loaded._stacked()[name], array, strict=True)
    for name in ("names", "palette", "ids", "max_displacement"):
        np.testing.assert_equal(getattr(loaded, name, None), getattr(result, name, None))
    if getattr(result, "latents", None) is not None:
        assert_same(loaded.latents, result.latents, with_source=with_source)
    if with_source:
        assert loaded.origins == result.origins
        assert [loaded.plot(0), loaded.plot(-1)] == [result.plot(0), result.plot(-1)]
    if with_source and isinstance(result, mh.CorrespondenceResult):
        assert loaded.plot(heatmaps=True) == result.plot(heatmaps=True)


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 8))])
@pytest.mark.parametrize("task", SOURCES)
def test_round_trip(net, tmp_path, task, seed):
    generator = np.random.default_rng([seed, *task.encode()])
    kind = SOURCES[task][-1] if seed == 0 else generator.choice(SOURCES[task])
    gains = generator.uniform(0.3, 0.6, (len(FRAMES), 1, 1, 1))  # so that the stretch depends on the selection
    frames = (FRAMES[:, ::2, ::2] * (0.5 if task == "segment_motion" else gains)).astype(np.uint8)
    source = make_source(kind, frames, tmp_path / "source")
    other = make_source(kind, frames[:, ::-1].copy(), tmp_path / "other")
    options = random_options(task, kind, LABELS[1, ::2, ::2], generator)
    whole = getattr(mh, task)(source, model=net, size=32, progress=False, **options)

    for result in [whole] if kind == "image" or len(whole.origins) == 1 else [whole, whole[1:], whole[-1]]:
        file = result.save(tmp_path / "a.npz")
        assert_same(mh.load_result(file, source), result, with_source=True)
        assert_same(mh.load_result(file), result, with_source=False)
        assert_same(mh.load_result(mh.load_result(file).save(tmp_path / "b.npz"), source), result, with_source=True)
        if task != "embed" and (task != "motion" or result.origins[0].file):
            with pytest.raises(ValueError, match="source"):
                mh.load_result(file, other)
        if not isinstance(result, np.ndarray):
            with pytest.raises(ValueError, match="SOURCE"):
                mh.load_result(file).plot()


def test_latents_are_drawn_on_their_frames(clip, tmp_path):
    latents = mh.motion(clip, model="midway_pico", size=32, start=2, end=5, progress=False)
    latents._layout = replace(latents._layout, patch_share=0.25)  # as for warp dynamics
    file = latents.save(tmp_path / "a.npz")
    assert mh.load_result(file, clip).plot(1) == latents.plot(1)
    with pytest.raises(ValueError, match="SOURCE"):
        mh.load_result(file).plot()


@pytest.mark.parametrize("change", ["added", "removed", "swapped", "resized"])
def test_changed_photos_are_refused(net, tmp_path, change):
    photos = make_source("photos", FRAMES[::2], tmp_path / "photos")
    file = mh.segment(photos, model=net, size=32, progress=False).save(tmp_path / "a.npz")
    if change == "added":
        shutil.copy(photos / "a.png", photos / "0.png")
    elif change == "removed":
        (photos / "b.png").unlink()
    elif change == "swapped":
        shutil.copy(photos / "a.png", photos / "b.png")
    else:
        Image.fromarray(FRAMES[2]).resize((80, 48)).save(photos / "b.png")
    with pytest.raises(ValueError, match=r"[ab]\.png"):
        mh.load_result(file, photos)


def test_one_frame_takes_its_image(net, clip, tmp_path):
    row = mh.segment(clip, model=net, size=32, start=2, end=4, progress=False)[1]
    assert mh.load_result(row.save(tmp_path / "a.npz"), row.frame).plot() == row.plot()
    with pytest.raises(ValueError, match="frame 2"):
        mh.load_result(tmp_path / "a.npz", FRAMES[:3])


def test_saving_needs_no_source(net, clip, tmp_path):
    result = mh.segment(clip, model=net, size=32, end=2, progress=False)
    moved = clip.rename(tmp_path / "moved.mp4")
    assert mh.load_result(result.save(tmp_path / "a.npz"), moved).frame.shape == FRAMES[0].shape


@pytest.mark.whole
@pytest.mark.parametrize(
    ("command", "task", "options"),
    [
        ("features clip.mp4 --every 2 --motion --layers 0", "features", {"every": 2, "motion": True, "layers": [0]}),
        ("features clip.mp4 --start 3 --output-format tokens --stretch", "features", {"start": 3, "stretch": True}),
        ("features a.png", "features", {}),
        ("features clip.mp4 --keep cls", "embed", {}),
        ("embed clip.mp4", "embed", {}),
        ("motion clip.mp4 --start 2", "motion", {"start": 2}),
        ("flow a.png b.png", "flow", {"target": "b.png"}),
        ("track clip.mp4 --start 3 --grid 2", "track", {"start": 3, "grid": 2}),
    ],
)
def test_files_of_commands(clip, monkeypatch, command, task, options):
    monkeypatch.chdir(clip.parent)
    for name, frame in zip(("a.png", "b.png"), FRAMES, strict=False):
        Image.fromarray(frame).save(name)
    source = command.split()[1]
    ran = run_cli(
        *command.split(), "-m", "midway_pico", "--size", "32", "--tracks" if task == "track" else "-o", "a.npz"
    )
    assert ran.exit_code == 0, ran.output

    result = getattr(mh, task)(source, model="midway_pico", size=32, progress=False, **options)
    loaded = mh.load_result("a.npz", source)
    assert [each.frame for each in loaded.origins] == [each.frame for each in result.origins]
    if isinstance(result, np.ndarray):
        np.testing.assert_allclose(loaded, result, atol=1e-4, strict=True)
        assert loaded._layout == result._layout
        return
    for name, array in result._stacked().items():
        if name != "reliable":
            np.testing.assert_allclose(loaded._stacked()[name], array, atol=1e-3, strict=True)
    assert np.abs(np.asarray(loaded.plot(), int) - np.asarray(result.plot())).mean() < 1
    with pytest.raises(ValueError, match="source"):
        mh.load_result("a.npz", FRAMES[:, ::-1])


@pytest.mark.parametrize(
    ("name", "source", "frames"),
    [
        ("segment_photos", "photos", [0, 1, 2]),
        ("propagate_clip", "clip.mp4", [1, 3, 5]),
        ("track_clip", "clip.mp4", [1, 3, 5]),
        ("features_videos", "videos", [0, 1, 0, 1]),
        ("embed_photos", None, [0, 1, 2]),
        ("perturb", None, [0]),
    ],
)
def test_files_of_the_last_release(name, source, frames):
    loaded = mh.load_result(RELEASE / f"{name}.npz", source and RELEASE / source)
    assert [origin.frame for origin in loaded.origins] == frames
    arrays = {"features": loaded} if isinstance(loaded, np.ndarray) else loaded._stacked()
    with np.load(RELEASE / f"{name}.npz") as stored:
        for key in {*arrays} - {"visible"}:
            np.testing.assert_array_equal(arrays[key], stored["positions" if key == "tracks" else key.lstrip("_")])
    if source:
        assert loaded.plot().width == 80
    if source and name != "features_videos":
        with pytest.raises(ValueError, match="80×48"):
            mh.load_result(RELEASE / f"{name}.npz", FRAMES)


def test_labels_without_a_header(clip, tmp_path):
    np.savez(tmp_path / "a.npz", labels=LABELS, names=["background", "object 1", "object 2", "object 3"])
    result = mh.load_result(tmp_path / "a.npz", clip)
    assert result.visible[0].tolist() == [False, False, True]
    assert result.save(tmp_path / "a.webm", cutout=True).exists()
    with pytest.raises(ValueError, match="has 7 frames"):
        mh.load_result(tmp_path / "a.npz", [*FRAMES, FRAMES[0]])


def test_other_files_are_refused(tmp_path):
    np.savez(tmp_path / "other.npz", weights=[1])
    np.savez(tmp_path / "pickle.npz", labels=np.array([{}]))
    (tmp_path / "text.npz").write_text("text")
    for file in tmp_path.iterdir():
        with pytest.raises(ValueError, match=file.name):
            mh.load_result(file)


@pytest.mark.filterwarnings("ignore:.*one region")
def test_coco_names_the_images_of_a_loaded_result(net, tmp_path):
    files = [tmp_path / "left.png", tmp_path / "right.webp"]
    for file in files:
        Image.new("RGB", (32, 32)).save(file)
    saved = mh.segment(files, model=net).save(tmp_path / "labels.npz")
    document = json.loads(mh.load_result(saved).save(tmp_path / "coco.json").read_bytes())
    assert [image["file_name"] for image in document["images"]] == ["left.png", "right.webp"]
