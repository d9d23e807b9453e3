"""Classes of folders of images and videos as a file each, made once and gone on with."""

import numpy as np
import pytest
import torch
from network_commands import command_on
from PIL import Image
from tiny_networks import make_minimal_net
from video_clips import HEIGHT, WIDTH, numbered_frame, write_clip

import midway_hub as mh
from midway_hub import MidwayNetwork
from midway_hub.inference.masks.per_frame import SegmentOptions
from midway_hub.jobs.records import OutputExistsError
from midway_hub.jobs.segmentation import run_segmentation_job
from midway_hub.media.clip import Reading
from midway_hub.media.sources import find_clips
from midway_hub.media.video import open_video
from midway_hub.models.heads.base import MissingHeadError

CLASSES = ("road", "sidewalk", "building", "sky")
PALETTE = ((128, 64, 128), (244, 35, 232), (70, 70, 70), (70, 130, 180))


@pytest.fixture(scope="module")
def net():
    return make_minimal_net(target_network="shared", segmentation_head={"classes": CLASSES, "palette": PALETTE})


@pytest.fixture
def run(net, monkeypatch):
    return command_on(net, monkeypatch, "segment")


@pytest.fixture
def tree(tmp_path):
    (tmp_path / "tree" / "day").mkdir(parents=True)
    for name, number in (("b.png", 1), ("a.jpg", 2), ("day/c.png", 3)):
        Image.fromarray(numbered_frame(number)).save(tmp_path / "tree" / name)
    write_clip(tmp_path / "tree" / "day" / "clip.mp4", frames=4, rate=12)
    return tmp_path / "tree"


def names(folder):
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())


@pytest.mark.whole
def test_a_tree_of_images_and_videos_is_mirrored(tmp_path, net, run, tree):
    code, facts, err = run(tree, "-o", tmp_path / "out", "--labels", tmp_path / "maps")
    assert (code, facts["files"], facts["finished_before"], facts["failed"]) == (0, 4, 0, {}), err
    assert names(tmp_path / "out") == ["a.png", "b.png", "classes.json", "day/c.png", "day/clip.mp4"]
    maps = ["a.png", "b.png", "day/c.png", *(f"day/clip/{number:06d}.png" for number in range(4))]
    assert names(tmp_path / "maps") == maps
    expected = mh.segment(numbered_frame(1), model=net).labels
    assert (np.asarray(Image.open(tmp_path / "maps" / "b.png")) == expected).mean() > 0.999


@pytest.mark.whole
def test_a_second_run_makes_what_is_missing_alone(tmp_path, run, tree):
    run(tree, "-o", tmp_path / "out", "--labels", tmp_path / "maps")
    (tmp_path / "maps" / "a.png").unlink()
    (tmp_path / "out" / "day" / "clip.mp4").unlink()
    code, facts, _ = run(tree, "-o", tmp_path / "out", "--labels", tmp_path / "maps")
    assert (code, facts["files"], facts["finished_before"]) == (0, 2, 2)
    assert (tmp_path / "maps" / "a.png").exists()
    assert (tmp_path / "out" / "day" / "clip.mp4").exists()


def test_label_maps_may_lie_inside_the_output_folder_but_not_replace_its_overlays(tmp_path, run, tree):
    code, facts, err = run(tree / "b.png", "-o", tmp_path / "out", "--labels", tmp_path / "out" / "maps")
    assert (code, facts["files"]) == (0, 1), err
    code, _, err = run(tree / "b.png", "-o", tmp_path / "same", "--labels", tmp_path / "same")
    assert (code, "different folders" in err) == (1, True)


def test_a_folder_does_not_resume_with_other_settings_of_an_attached_head(tmp_path, net, tree):
    net.save_pretrained(tmp_path / "net")
    loaded, sources = MidwayNetwork.from_pretrained(tmp_path / "net"), find_clips(tree / "b.png").items
    run_segmentation_job(loaded, sources, tmp_path / "out", SegmentOptions(), Reading())
    loaded.attach_head(tmp_path / "net", task="segmentation", settings={"slide": (64, 32)})
    with pytest.raises(OutputExistsError, match="slide"):
        run_segmentation_job(loaded, sources, tmp_path / "out", SegmentOptions(), Reading())
    run_segmentation_job(loaded, sources, tmp_path / "out", SegmentOptions(), Reading(), overwrite=True)
    assert [
        each.source.name
        for each in run_segmentation_job(loaded, sources, tmp_path / "out", SegmentOptions(), Reading()).skipped
    ] == ["b.png"]


@pytest.mark.whole
def test_new_images_are_added_and_changed_ones_refused(tmp_path, run, tree):
    run(tree, "-o", tmp_path / "out")
    Image.fromarray(numbered_frame(9)).save(tree / "new.png")
    assert run(tree, "-o", tmp_path / "out")[1]["files"] == 1
    Image.fromarray(numbered_frame(8)).save(tree / "new.png", compress_level=1)
    code, _, err = run(tree, "-o", tmp_path / "out")
    assert (code, "the files of new.png have changed" in err) == (1, True)
    assert run(tree, "-o", tmp_path / "out", "--overwrite")[1]["files"] == 5


@pytest.mark.whole
@pytest.mark.parametrize(
    ("options", "message"), [(("--size", 48), "size was None, now 48"), (("--opacity", 0.2), "look was")]
)
def test_a_folder_of_other_settings_is_refused(tmp_path, run, tree, options, message):
    run(tree, "-o", tmp_path / "out")
    code, _, err = run(tree, "-o", tmp_path / "out", *options)
    assert (code, message in err) == (1, True)


def test_what_fails_is_named_and_the_rest_is_written(tmp_path, run, tree):
    (tree / "broken.png").write_bytes(b"no picture")
    (tree / "broken.mp4").write_bytes(b"no video" * 50)
    code, facts, _ = run(tree, "-o", tmp_path / "out")
    assert (code, facts["files"], sorted(facts["failed"])) == (1, 4, ["broken.mp4", "broken.png"])


@pytest.mark.parametrize("options", [(), ("--overwrite",)])
def test_images_are_never_written_over(tmp_path, run, tree, options):
    before = (tree / "b.png").read_bytes()
    code, _, err = run(tree, "-o", tree, *options)
    assert (code, "would overwrite the input" in err) == (1, True)
    assert (tree / "b.png").read_bytes() == before


def test_two_images_of_one_name_are_refused(tmp_path, run, tree):
    Image.fromarray(numbered_frame(1)).save(tree / "a.png")
    code, _, err = run(tree, "-o", tmp_path / "out")
    assert (code, "would both be written to a.png" in err) == (1, True)


def test_several_inputs_need_a_folder(tmp_path, run, tree):
    code, _, err = run(tree, "-o", tmp_path / "out.png")
    assert (code, "folder: -o out" in err) == (1, True)


def test_a_network_without_the_head_says_so_before_a_folder_is_made(tmp_path, tree):
    with pytest.raises(MissingHeadError, match="this checkpoint has no segmentation head"):
        run_segmentation_job(make_minimal_net(), find_clips(tree).items, tmp_path / "out", SegmentOptions(), Reading())
    assert not (tmp_path / "out").exists()


def test_no_frame_of_a_video_is_segmented_twice(tmp_path, net, monkeypatch):
    clip = write_clip(tmp_path / "clip.mp4", frames=9)
    segmented = []
    segment = net.segment
    monkeypatch.setattr(
        net, "segment", lambda pixels, **options: segmented.extend(pixels) or segment(pixels, **options)
    )
    command_on(net, monkeypatch, "segment")(clip, "-o", tmp_path / "out.mp4", "--labels", tmp_path / "maps")
    assert len(segmented) == 9
    for number in (0, 4, 8):
        with open_video(clip) as video, torch.inference_mode():
            expected = mh.segment(video.get_frames([number])[0], model=net).labels
        assert (np.asarray(Image.open(tmp_path / "maps" / f"{number:06d}.png")) == expected).mean() > 0.999


@pytest.mark.parametrize("name", ["out.webm", "out.gif", "out.mp4"])
def test_the_frame_may_stand_beside_its_classes(tmp_path, run, name):
    clip = write_clip(tmp_path / "clip.mp4", frames=3, rate=12)
    code, facts, err = run(clip, "-o", tmp_path / name, "--side-by-side")
    assert (code, facts["frames"]) == (0, 3), err
    if name.endswith(".gif"):
        assert Image.open(tmp_path / name).size == (2 * WIDTH, HEIGHT)
    else:
        with open_video(tmp_path / name) as video:
            assert (len(video), video.width, video.height) == (3, 2 * WIDTH, HEIGHT)


@pytest.mark.whole
@pytest.mark.parametrize("size", [None, "original"])
def test_folder_begun_without_a_processor_size_continues_so(tmp_path, tree, size):
    net = make_minimal_net(segmentation_head={"classes": CLASSES, "palette": PALETTE})
    job = (find_clips(tree / "b.png").items, tmp_path / "out", SegmentOptions(size), Reading())
    run_segmentation_job(net, *job)
    first = (tmp_path / "out/b.png").read_bytes()
    (tmp_path / "out/b.png").unlink()

    net.image_processor = net.image_processor.with_short_side(16)
    assert len(run_segmentation_job(net, *job).done) == 1
    assert (tmp_path / "out/b.png").read_bytes() == first
    assert net.image_processor.size == 16
    run_segmentation_job(net, *job, overwrite=True)
    assert ((tmp_path / "out/b.png").read_bytes() == first) == (size == "original")


def test_other_processor_size_is_refused(tmp_path, tree):
    net = make_minimal_net(segmentation_head={"classes": CLASSES, "palette": PALETTE})
    job = (find_clips(tree / "b.png").items, tmp_path / "out", SegmentOptions(), Reading())
    net.image_processor = net.image_processor.with_short_side(32)
    run_segmentation_job(net, *job)
    assert len(run_segmentation_job(net, *job).skipped) == 1

    net.image_processor = net.image_processor.with_short_side(48)
    with pytest.raises(OutputExistsError, match="48"):
        run_segmentation_job(net, *job)


def test_deep_frames_share_their_scale(tmp_path, net):
    frames = tmp_path / "frames"
    frames.mkdir()
    for number, high in enumerate((1000, 4000, 1000)):
        values = np.random.default_rng(number).integers(0, high, (32, 32), np.uint16)
        Image.fromarray(values).save(frames / f"{number}.png")
    job = (find_clips(frames).items, tmp_path / "out", SegmentOptions(), Reading())
    run_segmentation_job(net, *job, labels_out=tmp_path / "maps")
    expected = mh.segment(frames, model=net, progress=False).labels[0]
    assert (np.asarray(Image.open(tmp_path / "maps/0.png")) == expected).mean() > 0.99


def test_unused_selection_is_mentioned(net, tree, tmp_path, caplog):
    job = (find_clips(tree / "b.png").items, tmp_path / "out", SegmentOptions(32), Reading(sample_fps=5))
    assert run_segmentation_job(net, *job).done
    assert "--sample-fps" in caplog.text
