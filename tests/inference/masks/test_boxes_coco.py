"""COCO's JSON and its images, as other tools and our own reader see them."""

import json
from dataclasses import replace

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
from midway_hub.segmentation.labels.coco import coco_classes, read_coco

pytestmark = pytest.mark.filterwarnings("ignore:.*one region")

FRAMES, LABELS = disc_frames([{1: (30, 30), 3: (100, 60)}, {3: (104, 60)}, {3: (108, 60)}])
CLASSES = ("road", "car", "sky", "dog")
HEADS = {
    "objects": lambda: Objects.of([1, 3]),
    "one name": lambda: Objects.of([1, 3], {1: "dog", 3: "dog"}),
    "classes": lambda: Classes(CLASSES, Objects.of([1]).palette, is_semantic=True),
}


def make_result(head="objects", source=FRAMES):
    return mh.SegmentationResult(
        labels=LABELS,
        model="",
        _head=HEADS[head](),
        _uncertainty=np.full_like(LABELS, 51),
        _source=open_clip(source),
        _has_time_axis=True,
    )


def regions(result):
    return [(row.origin.frame, key) for row in result for key in np.array(row.ids)[row.visible].tolist()]


@pytest.mark.parametrize("head", HEADS)
def test_datumaro_reads_classes_and_tracks(tmp_path, head):
    datumaro = pytest.importorskip("datumaro")
    result = make_result(head)
    for folder in ("annotations", "images"):
        (tmp_path / folder).mkdir()
    result.save(tmp_path / "annotations/instances_default.json", images=tmp_path / "images/default")

    dataset = datumaro.Dataset.import_from(str(tmp_path), "coco_instances")
    categories = dataset.categories()[datumaro.AnnotationType.label]
    read = []
    for item in dataset:
        frame = item.attributes["id"] - 1
        assert item.media.data.shape == FRAMES[frame].shape
        for mask in (each for each in item.annotations if each.type == datumaro.AnnotationType.mask):
            key = mask.attributes["track_id"]
            assert "keyframe" not in mask.attributes  # CVAT would make a track of masks, which it cannot open
            assert (categories[mask.label].name, mask.attributes["score"]) == (result.names[key], 0.8)
            np.testing.assert_array_equal(mask.image, LABELS[frame] == key)
            read.append((frame, key))
    assert sorted(read) == regions(result)


@pytest.mark.parametrize("head", HEADS)
def test_pycocotools_reads_masks_and_images(tmp_path, head):
    coco_tools = pytest.importorskip("pycocotools.coco")
    result = make_result(head)
    coco = coco_tools.COCO(result.save(tmp_path / "a.json", images=tmp_path / "frames"))
    assert min(coco.cats) == 1
    assert [(each["image_id"] - 1, each["attributes"]["track_id"]) for each in coco.anns.values()] == regions(result)
    assert coco.loadRes([*coco.anns.values()]).getAnnIds()
    for each in coco.anns.values():
        image = Image.open(tmp_path / "frames" / coco.imgs[each["image_id"]]["file_name"])
        assert image.size[::-1] == LABELS.shape[1:]
        assert (coco.cats[each["category_id"]]["name"], each["score"]) == (result.names[each["track_id"]], 0.8)
        np.testing.assert_array_equal(coco.annToMask(each), LABELS[each["image_id"] - 1] == each["track_id"])


@pytest.mark.parametrize("first_id", [0, 1])
def test_own_reader_restores_the_classes(tmp_path, first_id):
    path = make_result("classes").save(tmp_path / "a.json")
    document = json.loads(path.read_bytes())
    for part, key in (("categories", "id"), ("annotations", "category_id")):
        for each in document[part]:
            each[key] += first_id - 1

    assert coco_classes(document) == [*CLASSES]
    for drawing, labels in zip(read_coco(path, document), LABELS, strict=True):
        canvas = Image.new("L", drawing.size, 255)
        for shape in drawing.shapes:
            shape.draw(canvas, CLASSES.index(shape.name))
        np.testing.assert_array_equal(canvas, labels)


def test_videos_share_a_folder_of_images(tmp_path):
    videos = {"first": FRAMES, "second": 255 - FRAMES}
    for name, frames in videos.items():
        write_video(tmp_path / f"{name}.mp4", frames, fps=10)
        make_result(source=tmp_path / f"{name}.mp4").save(tmp_path / f"{name}.json", images=tmp_path / "images")
    for name, frames in videos.items():
        file = json.loads((tmp_path / f"{name}.json").read_bytes())["images"][2]["file_name"]
        assert file == f"{name}_00002.jpg"
        assert np.abs(np.asarray(Image.open(tmp_path / "images" / file), int) - frames[2]).mean() < 10


@pytest.mark.parametrize("kind", ["array", "video", "folder"])
def test_images_of_one_name_stay(tmp_path, kind):
    def source(name, frames):
        (folder := tmp_path / name).mkdir()
        write_video(folder / "clip.mp4", frames, fps=10)
        (folder / "frames").mkdir()
        for number, frame in enumerate(frames):
            Image.fromarray(frame).save(folder / f"frames/{number}.png")
        return {"array": frames, "video": folder / "clip.mp4", "folder": folder / "frames"}[kind]

    images = tmp_path / "images"
    first = make_result(source=source("a", FRAMES))
    second = make_result(source=source("b", np.stack([*FRAMES[:2], FRAMES[0]])))
    first.save(tmp_path / "a.json", images=images)
    first.save(tmp_path / "copy.json", images=images)
    before = {file: file.read_bytes() for file in images.iterdir()}
    with pytest.raises(FileExistsError, match=r"\.jpg"):
        second.save(tmp_path / "b.json", images=images)
    assert {file: file.read_bytes() for file in images.iterdir()} == before

    second.save(tmp_path / "a.json", images=images)  # a JSON may replace its own
    assert {file.read_bytes() for file in (tmp_path / "images.replaced").rglob("*.jpg")} & {*before.values()}


def test_assigned_names_are_used(tmp_path):
    result = make_result()
    picture = result.plot()
    result.names[3] = "dog"
    np.testing.assert_array_equal(result[1].mask("dog"), LABELS[1] == 3)
    assert result.plot() != picture
    assert json.loads(result.save(tmp_path / "a.json").read_bytes())["categories"][1] == {"id": 3, "name": "dog"}
    assert mh.load_result(result.save(tmp_path / "a.npz")).names == {0: "background", 1: "object 1", 3: "dog"}
    with pytest.raises(AttributeError, match="names"):
        replace(result).names = {}


@pytest.mark.parametrize("options", [{}, {"protocol": "dino"}])
def test_named_prompt_reaches_the_result(minimal_net, options):
    prompt = mh.Prompt(mask=LABELS[0] == 3, name="dog")
    result = mh.propagate(FRAMES[:1], prompts=[prompt], model=minimal_net, size=32, progress=False, **options)
    assert result.names == {0: "background", 1: "dog"}


def test_tracker_keeps_names_until_removal(minimal_net):
    tracker = mh.ObjectTracker(minimal_net, size=32)
    dog = tracker.add(mask=LABELS[0] == 3, name="dog")
    tracker.add(mask=LABELS[0] == 3, id=dog)
    assert tracker.step(FRAMES[0]).names[dog] == "dog"
    tracker.remove(dog)
    tracker.add(mask=LABELS[1] == 3, id=dog)
    assert tracker.step(FRAMES[1]).names[dog] == "object 1"


@pytest.mark.whole
@pytest.mark.parametrize(("classes", "keyframes"), [(None, 1), ("all", 2)])
def test_python_has_the_commands_scores(tmp_path, monkeypatch, classes, keyframes):
    monkeypatch.chdir(tmp_path)
    write_video("clip.mp4", FRAMES, fps=10)
    net = make_minimal_net(segmentation_head={"classes": ["road", "sky"], "palette": [[1, 2, 3], [4, 5, 6]]})
    monkeypatch.setattr("midway_hub.cli.options.load_network", lambda name, **options: net)
    chosen = ["--classes", classes] if classes else []
    ran = run_cli("segment", "clip.mp4", "-m", "mine", "--keyframes", keyframes, *chosen, "--tracks", "a.json")
    assert ran.exit_code == 0, ran.output

    options = {"model": net, "classes": classes, "keyframes": keyframes, "progress": False}
    document = json.loads(mh.segment("clip.mp4", **options).save("b.json").read_bytes())
    assert document == json.loads((tmp_path / "a.json").read_bytes())
    exact = mh.segment("clip.mp4", confidence=True, **options)
    for each in document["annotations"]:
        row = exact[each["image_id"] - 1]
        assert each["score"] == pytest.approx(row.confidence[row.mask(each["track_id"])].mean(), abs=0.005)
