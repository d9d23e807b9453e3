"""Cut-outs, and the other files that the commands write with them."""

import json
from dataclasses import replace

import av
import numpy as np
import pytest
from commands import run_cli
from disc_clips import disc_frames
from PIL import Image
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub.inference.masks.drawing import Classes, Objects
from midway_hub.media.inputs import open_clip
from midway_hub.media.video.writer import write_video

FRAMES, LABELS = disc_frames([{1: (30, 30), 3: (100, 60)}, {3: (104, 60)}, {3: (108, 60)}])
RESULT = mh.SegmentationResult(
    labels=LABELS, model="", _head=Objects.of([1, 3]), _source=open_clip(FRAMES), _has_time_axis=True
)


def read_rgba(path):
    if path.is_dir() or path.suffix == ".png":
        return np.stack([Image.open(file) for file in sorted(path.glob("*.png")) or [path]])
    with av.open(path) as container:
        if path.suffix == ".mov":
            frames = [*container.decode(video=0)]
        else:  # FFmpeg's own decoder of VP9 ignores alpha
            decoder = av.CodecContext.create("libvpx-vp9", "r")
            frames = [frame for packet in container.demux() for frame in decoder.decode(packet)]
        return np.stack([frame.to_ndarray(format="rgba") for frame in frames])


@pytest.mark.parametrize(("name", "count"), [("a.webm", 3), ("a.mov", 3), ("a.png", 1), ("a", 3)])
def test_cutout_has_the_objects_only(tmp_path, name, count):
    pixels = read_rgba(RESULT.save(tmp_path / name, cutout=True)).astype(int)
    mask = LABELS[:count] != 0
    np.testing.assert_array_equal(pixels[..., 3] > 127, mask)
    assert np.abs(pixels[..., :3] - np.stack(FRAMES[:count]))[mask].mean() < 15
    assert pixels[:, -5:, :5].max() <= 2


def test_edges_follow_the_probabilities(tmp_path):
    unsure = replace(RESULT, _uncertainty=np.full_like(LABELS, 110))
    hard, soft = (read_rgba(each.save(tmp_path / "a.png", cutout=1))[0, ..., 3] for each in (RESULT, unsure))
    assert ((soft > 50) & (soft < 200)).sum() > 100 + ((hard > 50) & (hard < 200)).sum()
    assert (soft[30, 30], soft[60, 100], soft[0, 0]) == (255, 0, 0)


def test_doubt_among_classes_adds_no_halo(tmp_path):
    sure = replace(RESULT, _head=Classes(("sky", "road", "car", "dog"), RESULT.palette))
    unsure = replace(sure, _uncertainty=np.full_like(LABELS, 140))
    np.testing.assert_array_equal(*(read_rgba(each.save(tmp_path / "a.png", cutout="dog")) for each in (sure, unsure)))


def test_person_includes_enclosed_accessories(tmp_path):
    labels = np.zeros_like(LABELS)
    labels[:, 20:, 30:90] = 1
    labels[:, 40:, 55:65] = 2  # a tie, down to the frame's edge
    labels[:, 40:60, 90:110] = 2  # a bag beside the person
    result = replace(RESULT, labels=labels, _head=Classes(("sky", "person", "accessory"), RESULT.palette))
    alpha = read_rgba(result.save(tmp_path / "a.png", cutout="person"))[0, ..., 3]
    assert alpha[50, [40, 60, 100]].tolist() == [255, 255, 0]


def test_unclear_requests_are_refused(tmp_path):
    classes = replace(RESULT, _head=Classes(("sky", "road", "car", "dog"), RESULT.palette))
    for result, name, options, value in (
        (RESULT, "a.mp4", {"cutout": True}, r"a\.mp4"),
        (RESULT, "a.png", {"cutout": "cat"}, "cat"),
        (RESULT[0], "a.webm", {"cutout": True}, r"a\.webm"),
        (RESULT, "a.csv", {"images": tmp_path / "frames"}, r"a\.csv"),
        (classes, "a", {"cutout": True}, "road"),
    ):
        with pytest.raises(ValueError, match=value):
            result.save(tmp_path / name, **options)
    with pytest.raises(TypeError, match=r"'alpha'.*cutout"):
        RESULT.save(tmp_path / "a.png", alpha=True)
    assert not [*tmp_path.iterdir()]


def test_other_images_are_kept(tmp_path):
    folder = tmp_path / "out"
    folder.mkdir()
    (folder / "00001.png").write_text("mine")
    for _ in range(2):
        RESULT.save(folder, cutout=True)
    assert [path.read_text() for path in (tmp_path / "out.replaced").rglob("*.png")] == ["mine"]


def test_cutouts_and_label_maps_keep_each_other(tmp_path):
    folder = tmp_path / "out"
    for cutout in (None, True, False):
        RESULT.save(folder, cutout=cutout)
    kept = [Image.open(path).mode for path in sorted((tmp_path / "out.replaced").rglob("00000.png"))]
    assert kept == ["P", "RGBA"]


def test_images_stay_out_of_the_input_folder(tmp_path):
    files = [tmp_path / f"{number}.png" for number in range(3)]
    for frame, file in zip(FRAMES, files, strict=True):
        Image.fromarray(frame).save(file)
    with pytest.raises(ValueError, match=tmp_path.name):
        replace(RESULT, _source=open_clip(files)).save(tmp_path / "a.json", images=tmp_path)
    assert sorted(tmp_path.iterdir()) == files


@pytest.mark.whole
@pytest.mark.filterwarnings("ignore:.*one region")
@pytest.mark.parametrize("task", ["propagate", "segment", "segment-motion"])
def test_commands_write_what_save_does(task, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_video("clip.mp4", disc_frames([{1: (30 + 14 * n, 30)} for n in range(6)])[0], fps=10)
    Image.fromarray(np.uint8(LABELS[0] == 1)).save("mask.png")
    net = make_minimal_net(segmentation_head={"classes": ["road", "sky"], "palette": [[1, 2, 3], [4, 5, 6]]})
    monkeypatch.setattr("midway_hub.cli.options.load_network", lambda name, **options: net)
    monkeypatch.setattr("midway_hub.inference.moving.function.model_for", lambda *_, **options: (net, "mine"))
    option, value = {"propagate": ("mask", "mask.png"), "segment": ("classes", "sky")}.get(
        task, ("method", "background")
    )
    flow = ["--flow", "dis"] if task == "segment-motion" else []
    outputs = ["--cutout", "cut", "--tracks", "a.json", "--images", "frames"]
    ran = run_cli(task, "clip.mp4", "-m", "mine", f"--{option}", value, *flow, *outputs)
    assert ran.exit_code == 0, ran.output

    options = {option: [value] if option == "classes" else value} | ({"flow": "dis"} if flow else {})
    result = getattr(mh, task.replace("-", "_"))("clip.mp4", model=net, progress=False, **options)
    assert result.confidence is None
    assert result._uncertainty.shape == result.labels.shape
    np.testing.assert_array_equal(read_rgba(result.save("saved", cutout=True)), read_rgba(tmp_path / "cut"))
    document = json.loads((tmp_path / "a.json").read_bytes())
    assert document == json.loads(result.save("b.json", images="frames").read_bytes())
    assert [each["file_name"] for each in document["images"]] == sorted(path.name for path in tmp_path.glob("frames/*"))


@pytest.mark.whole
@pytest.mark.parametrize("keyframes", [1, 3])
def test_probabilities_of_a_list_are_close_to_the_confidence(keyframes):
    frames = disc_frames([{1: (30 + 4 * n, 30)} for n in range(4)])[0]
    options = {"model": "midway_pico", "classes": ["ground"], "keyframes": keyframes, "progress": False}
    default = mh.segment(frames, **options)
    exact = mh.segment(frames, confidence=True, **options)
    assert default.confidence is None
    np.testing.assert_array_equal(default.labels, exact.labels)
    assert np.abs(1 - default._uncertainty / 255 - exact.confidence).mean() < 0.01
