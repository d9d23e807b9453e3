"""Clips, points and masks in the forms in which people pass them to the top-level functions."""

import csv
import io
import weakref

import numpy as np
import pytest
import torch
from PIL import Image, ImageSequence
from tiny_networks import make_tiny_net

import midway_hub as mh
from midway_hub.inference.core.pairs import open_pairs
from midway_hub.inference.points.queries import query_points
from midway_hub.media.clip import Reading
from midway_hub.media.inputs import open_clip
from midway_hub.media.labels import class_legend
from midway_hub.media.video.writer import write_video
from midway_hub.models.outputs import FlowOutput
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.registry import FLOW_MODEL
from midway_hub.segmentation.labels.prompts import foreground_mask

SIZE = (32, 48)
FRAMES = np.random.default_rng(0).integers(0, 256, (5, *SIZE, 3), dtype=np.uint8)
GREY = FRAMES[..., 0]
OBJECTS = np.zeros(SIZE, np.uint8)
OBJECTS[4:16, 4:16] = 1
OBJECTS[18:28, 30:44] = 2


@pytest.fixture(scope="module")
def net():
    return make_tiny_net(target_network="shared")


def read(source, stream=False, **options):
    with open_clip(source, Reading(**options), stream=stream) as clip:
        return np.stack([frame.rgb for frame in list(clip)])


def save_pages(path, frames, **options):
    first, *rest = map(Image.fromarray, frames)
    first.save(path, save_all=True, append_images=rest, **options)
    return path


def reusing(buffer, frames):
    for frame in frames:
        buffer[:] = frame
        yield buffer


@pytest.mark.parametrize("stream", [False, True])
def test_an_iterator_may_reuse_its_frame(stream, tmp_path):
    tensors = torch.from_numpy(FRAMES).movedim(-1, 1) / 255
    with Image.open(save_pages(tmp_path / "clip.tif", FRAMES)) as image:
        for source in (
            ImageSequence.Iterator(image),
            reusing(np.empty_like(FRAMES[0]), FRAMES),
            reusing(torch.empty(3, *SIZE), tensors),
        ):
            assert np.array_equal(read(source, every=2, stream=stream), FRAMES[::2])


def test_skipped_frames_of_an_iterator_are_not_kept():
    references = []

    def decoder():
        for frame in FRAMES:
            copy = frame.copy()
            references.append(weakref.ref(copy))
            assert sum(reference() is not None for reference in references) <= 2
            yield copy

    frames = open_clip(decoder(), Reading(every=2))
    assert frames.numbers == [0, 2, 4]


@pytest.mark.parametrize(("function", "count"), [(mh.embed, 0), (mh.motion, 1)])
def test_an_iterator_with_too_few_frames_is_refused(net, function, count):
    with pytest.raises(ValueError, match="too few frames"):
        function(iter(FRAMES[:count]), model=net, size=32)


def test_streamed_results_are_saved_with_their_frame(tmp_path):
    write_video(tmp_path / "clip.mp4", FRAMES, fps=10)
    for _ in range(2):  # the second run replaces the files of the first
        for result in mh.flow(tmp_path / "clip.mp4", every=2, stream=True):
            result.save(tmp_path / "flow")
    assert sorted(file.name for file in (tmp_path / "flow").iterdir()) == ["00000.flo", "00002.flo"]

    *_, last = mh.track(tmp_path / "clip.mp4", [(20, 16)], model=FLOW_MODEL, size=32, every=2, stream=True)
    (row,) = csv.DictReader(last.save(tmp_path / "last.csv").read_text(encoding="utf-8-sig").splitlines())
    assert (row["frame"], float(row["time"])) == ("4", pytest.approx(0.4))


@pytest.mark.parametrize("form", ["arrays", "tensor", "iterator", "folder", "stack"])
def test_a_narrow_range_is_stretched(form, tmp_path, caplog):
    frames = GREY.astype(np.uint16) + 8000
    (tmp_path / "frames").mkdir()
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(tmp_path / "frames" / f"{number}.tif")

    def source():
        return {
            "arrays": list(frames),
            "tensor": torch.from_numpy(frames),
            "iterator": iter(frames),
            "folder": tmp_path / "frames",
            "stack": save_pages(tmp_path / "stack.tif", frames),
        }[form]

    assert np.abs(read(source(), stream=True, stretch=True)[..., 0] - GREY.astype(int)).max() <= 1
    assert np.abs(read(source(), stream=True)[..., 0] - GREY.astype(int)).max() <= 1
    assert not caplog.records


def test_the_functions_take_stretch(net):
    pixels = np.linspace(0, 1, 32 * 32, dtype=np.float32).reshape(32, 32)
    stretched = mh.embed(20 + 5 * pixels, model=net, size=32, stretch=True)
    np.testing.assert_allclose(stretched, mh.embed(pixels, model=net, size=32), atol=1e-4)


@pytest.mark.parametrize("name", ["clip.png", "clip.webp"])
def test_an_animation_is_a_clip_with_its_timing(name, tmp_path):
    path = save_pages(tmp_path / name, FRAMES, duration=[50, 50, 200, 50, 50], lossless=True)
    assert np.array_equal(read(path), FRAMES)
    with mh.open_video(path) as video:
        np.testing.assert_allclose(video.timestamps, [0, 0.05, 0.1, 0.3, 0.35])
        assert np.array_equal(video.get_frames([3]), FRAMES[[3]])
        assert np.array_equal(video.get_frames([1]), FRAMES[[1]])


def test_grey_stacks_and_still_gifs(tmp_path):
    for stack in (GREY, torch.from_numpy(GREY)):
        assert np.array_equal(read(stack)[..., 0], GREY)
    with pytest.raises(ValueError, match="2 channels"):
        read(FRAMES[0, ..., :2])

    Image.fromarray(GREY[0]).save(tmp_path / "still.gif")
    _, (pair,) = open_pairs(tmp_path / "still.gif", tmp_path / "still.gif", task="flow")
    assert np.array_equal(pair[1].rgb[..., 0], GREY[0])


def test_a_thin_image_is_not_enlarged(net):
    with pytest.raises(ValueError, match="8×4000"):
        mh.embed(np.zeros((8, 4000, 3), np.uint8), model=net)


@pytest.mark.parametrize(
    ("text", "frame"),
    [
        ("# x y score\n40 30 0.9\n", 0),
        ("# x y\n40 30\n", 0),
        ("# x y\n1 40 30\n", 0),
        ("scorer,,,me,me\nbodyparts,,,nose,nose\ncoords,,,x,y\nlabeled-data,clip,img004.png,40,30\n", 4),
        ("scorer,me,me,me\nbodyparts,nose,nose,nose\ncoords,x,y,likelihood\n7,40,30,0.9\n", 7),
    ],
)
def test_points_of_numpy_and_deeplabcut(text, frame, tmp_path):
    (tmp_path / "points.csv").write_text(text)
    points, frames = query_points(tmp_path / "points.csv", SIZE)
    assert (points.tolist(), frames.tolist()) == ([[40, 30]], [frame])


def test_imagej_slices_are_not_ignored(tmp_path):
    (tmp_path / "points.csv").write_text(" ,Track n°,Slice n°,X,Y\n1,1,5,40,30\n", encoding="utf-8")
    with pytest.raises(ValueError, match="slice_n°"):
        query_points(tmp_path / "points.csv", SIZE)


def test_columns_in_memory_are_taken_by_name():
    records = np.array([(2, 30, 1.125)], dtype=[("Frame", int), ("Y", float), ("X", float)])
    for table in (records, {"frame": [2], "y": [30], "x": [1.125]}):
        points, frames = query_points(table, SIZE)
        assert (points.tolist(), frames.tolist()) == ([[1.125, 30]], [2])
    assert query_points(np.float32([[[1, 2]], [[3, 4]]]), SIZE)[0].tolist() == [[1, 2], [3, 4]]


@pytest.mark.parametrize(
    "mask",
    [
        OBJECTS,
        OBJECTS * 100,
        np.pad(OBJECTS[1:-1, 1:-1], 1, constant_values=255),
        np.where(OBJECTS > 0, 255 - GREY[0] // 4, GREY[0] // 4),
    ],
    ids=["ids", "greys", "ignored border", "soft"],
)
def test_a_mask_means_the_same_in_every_form(mask, tmp_path):
    Image.fromarray(mask).save(tmp_path / "mask.png")
    for form in (mask, mask.astype(float), Image.fromarray(mask), tmp_path / "mask.png"):
        assert np.array_equal(foreground_mask(form), OBJECTS > 0)


def test_probabilities_and_jpeg_masks_are_thresholded(tmp_path):
    Image.fromarray(np.uint8(200) * (OBJECTS > 0)).save(tmp_path / "mask.jpg")
    for mask in (np.where(OBJECTS > 0, 0.98, 0.01), tmp_path / "mask.jpg"):
        assert np.array_equal(foreground_mask(mask), OBJECTS > 0)


@pytest.mark.parametrize("names", [("Grün", "Grén"), ("небо", "поле")])
def test_legends_have_letters_beyond_ascii(names):
    first, second = (class_legend([name], [(0, 0, 0)], [0]) for name in names)
    assert not np.array_equal(first, second)


@pytest.mark.parametrize("widths", [(64, 64), (64, 96)])
def test_undo_keeps_backward_flow_and_occlusions(widths):
    processor = MidwayImageProcessor(fit="resize", size=(16, 32))
    geometry = processor([np.zeros((32, width, 3), np.uint8) for width in widths]).geometry
    flow = torch.ones(2, 2, 16, 32)
    left = (torch.arange(32) < 16).expand(2, 16, 32)
    undone = processor.undo(FlowOutput(flow, flow[:, 0], -flow, left, ~left), geometry)
    output = undone[-1] if isinstance(undone, list) else undone
    torch.testing.assert_close(output.backward, -output.flow)
    assert torch.equal(output.occluded[-1], (torch.arange(widths[-1]) < widths[-1] // 2).expand(32, -1))
    assert torch.equal(output.backward_occluded, ~output.occluded)


def test_bytes_file_objects_and_readers(tmp_path):
    write_video(tmp_path / "clip.mp4", FRAMES, fps=10)
    expected = read(tmp_path / "clip.mp4", start=1, end=4)
    data = (tmp_path / "clip.mp4").read_bytes()
    with (tmp_path / "clip.mp4").open("rb") as file, mh.open_video(tmp_path / "clip.mp4") as video:
        for source in (data, io.BytesIO(data), file, video):
            assert np.array_equal(read(source, start=1, end=4), expected)
        assert len(video.get_frames([0])) == 1  # still open
    assert np.array_equal(mh.flow(data, start=1, end=3).frame, expected[0])

    buffer = io.BytesIO()
    Image.fromarray(FRAMES[0]).save(buffer, "PNG")
    for source in (buffer, buffer.getvalue(), [buffer]):
        assert np.array_equal(read(source), FRAMES[:1])
    with pytest.raises(ValueError, match="8 bytes"):
        read(b"no image")


def test_opencv_order(tmp_path):
    cv2 = pytest.importorskip("cv2")
    assert np.array_equal(read(FRAMES[..., ::-1], bgr=True), FRAMES)
    assert np.array_equal(read(FRAMES[..., ::-1] / 255, bgr=True), FRAMES)
    assert np.array_equal(read(map(Image.fromarray, FRAMES), bgr=True), FRAMES)

    write_video(tmp_path / "red.mp4", [np.full((*SIZE, 3), (200, 0, 0), np.uint8)] * 2, fps=10)
    frames = read(cv2.VideoCapture(str(tmp_path / "red.mp4")))
    assert (len(frames), frames.mean((0, 1, 2)).argmax()) == (2, 0)


def test_patterns_and_broken_images(tmp_path, caplog):
    for number, frame in zip((8, 9, 10), FRAMES, strict=False):
        Image.fromarray(frame).save(tmp_path / f"frame{number}.png")
    assert np.array_equal(read(str(tmp_path / "frame*.png")), FRAMES[:3])
    with pytest.raises(FileNotFoundError, match=r"\*\.jpg"):
        read(tmp_path / "*.jpg")

    (tmp_path / "frame9.png").write_bytes(b"broken")
    with pytest.raises(ValueError, match=r"frame9\.png"):
        read(tmp_path)
    clip = open_clip(tmp_path, Reading(skip_broken=True))
    assert [(frame.origin.frame, frame.origin.file.name) for frame in clip] == [(0, "frame8.png"), (2, "frame10.png")]
    assert "frame9.png" in caplog.text


def test_batches_of_pairs(net):
    sources, targets = FRAMES[[0, 3]], list(FRAMES[[2, 1]])
    flows = mh.flow(sources, targets, progress=lambda *step: None)
    latents = mh.motion(sources, targets, model=net, size=32)
    np.testing.assert_allclose(flows.flow[1], mh.flow(FRAMES[3], FRAMES[1]).flow, atol=1e-3)
    np.testing.assert_allclose(latents[1], mh.motion(FRAMES[3], FRAMES[1], model=net, size=32), atol=1e-4)
    with pytest.raises(ValueError, match="1 for 2"):
        mh.flow(sources, targets[:1])


@pytest.mark.parametrize(("options", "text"), [({"start": 5}, "frame 5"), ({"start": 2, "end": 2}, "end.*2")])
def test_an_empty_range_is_refused(options, text):
    with pytest.raises(ValueError, match=text):
        read(FRAMES, **options)


@pytest.mark.parametrize(("library", "reader"), [("cv2", "VideoCapture"), ("decord", "VideoReader")])
@pytest.mark.parametrize("stream", [False, True])
def test_open_readers_keep_times(tmp_path, library, reader, stream):
    path = tmp_path / "clip.mp4"
    write_video(path, FRAMES, fps=10, shown_at=np.array([0, 0.1, 0.2, 0.5, 0.6, 0.7]))
    source = getattr(pytest.importorskip(library), reader)(str(path))
    with open_clip(source, Reading(start=1, every=2), stream=stream) as clip:
        assert [frame.origin.time for frame in clip] == pytest.approx([0.1, 0.5], abs=1e-3)


def test_unused_files_are_named(tmp_path, caplog):
    (tmp_path / "more").mkdir()
    unused = [".b.png", "no_extension", "c.gif", *(f"{number}.dng" for number in range(12))]
    for name in ("a.png", "more/a.png", "._a.png", ".DS_Store", *unused):
        Image.fromarray(FRAMES[0]).save(tmp_path / name, "PNG")
    assert open_clip(tmp_path, collection=True).count == 1
    assert set(caplog.messages[0].rpartition(": ")[2].split(", ")) == {*unused, "more/"}


@pytest.mark.parametrize("points", ["1,2; 3,4@2", ["1,2", "3,4@2"], [(1, 2), (3, 4, 2)], ["points.csv", (3, 4, 2)]])
def test_points_as_in_the_command(tmp_path, monkeypatch, points):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "points.csv").write_text("x,y\n1,2\n")
    coordinates, frames = query_points(points, SIZE, frame=1)
    assert (coordinates.tolist(), frames.tolist()) == ([[1, 2], [3, 4]], [1, 2])


def test_channels_before_time(caplog):
    clip = torch.from_numpy(FRAMES).permute(3, 0, 1, 2)
    for source in (clip, clip[:1], clip.numpy(), clip[:, :4], clip[:, :4].numpy()):
        with pytest.raises(ValueError, match=r"\(C, T, H, W\)"):
            open_clip(source)
    assert open_clip(clip[:, :3]).count == 3
    opaque = torch.cat([clip[:, :3], torch.full_like(clip[:, :1], 255)], dim=1)
    assert open_clip(opaque).count == 3
    assert not caplog.text
