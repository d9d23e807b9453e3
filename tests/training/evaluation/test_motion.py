"""Tests of motion segmentation evaluation, on tiny videos in the layout of each dataset."""

import numpy as np
import pytest
from PIL import Image

from midway_hub.training.data.synthetic import WorldSettings, held_out_seeds
from midway_hub.training.evaluation.motion import (
    ThresholdedFlow,
    WorldVideos,
    evaluate_motion,
    motion_table,
    open_moving_videos,
    otsu_threshold,
    score_assignments,
)

SIZE = (12, 16)
FRAMES = 4


def mask(number, top=2, side=4):
    """A square that moves one pixel to the right with every frame."""
    found = np.zeros(SIZE, dtype=np.uint8)
    found[top : top + side, 1 + number : 1 + number + side] = 1
    return found


def write(path, pixels):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path)


def frame(number):
    return np.full((*SIZE, 3), 10 * number, dtype=np.uint8)


def davis2016(root):
    for number in range(FRAMES):
        write(root / "JPEGImages/480p/bird" / f"{number:05}.jpg", frame(number))
        write(root / "Annotations/480p/bird" / f"{number:05}.png", 255 * mask(number))
    (root / "ImageSets/480p").mkdir(parents=True)
    (root / "ImageSets/480p/val.txt").write_text("/JPEGImages/480p/bird/00000.jpg /Annotations/480p/bird/00000.png\n")


def stv2(root):
    """One video of a single object, and one of two, each in a folder of its own."""
    for number in range(FRAMES):
        for video in ("frog", "bmx"):
            write(root / "JPEGImages" / video / f"{video}_{number:05}.png", frame(number))
        write(root / "GroundTruth/frog" / f"frog_{number:05}.png", 255 * mask(number))
        write(root / "GroundTruth/bmx/1" / f"bmx_{number:05}.png", 255 * mask(number, side=2))
        write(root / "GroundTruth/bmx/2" / f"bmx_{number:05}.png", 255 * mask(number, top=8, side=3))


def fbms(root):
    """Colours on white in one video, grey on black in the other; of the first there are misleading grey files, too."""
    for number in range(FRAMES):
        write(root / "Testset/camel01" / f"camel01_{number:04}.jpg", frame(number))
        write(root / "Testset/cars1" / f"cars1_{number:02}.jpg", frame(number))
    for number in (0, 2):
        truth = mask(number)[..., None]
        coloured = np.where(truth == 1, (200, 0, 30), 255).astype(np.uint8)
        write(root / "Testset/camel01/GroundTruth" / f"camel01_{number:04}_gt.ppm", coloured)
        write(root / "Testset/camel01/GroundTruth" / f"camel01_{number:04}_gt.pgm", np.zeros(SIZE, np.uint8))
        write(root / "Testset/camel01/GroundTruth" / f"camel01_{number:04}_PROB_gt.ppm", 0 * coloured)
        write(root / "Testset/cars1/GroundTruth" / f"cars1_{number:02}.pgm", 80 * mask(number))


def test_reads_davis_2016(tmp_path):
    davis2016(tmp_path)
    videos = open_moving_videos("davis2016/val", tmp_path)
    assert (len(videos), videos.missing()) == (1, [])
    np.testing.assert_array_equal(videos[0].mask(2), mask(2))


def test_segtrack_objects_are_merged(tmp_path):
    stv2(tmp_path)
    videos = open_moving_videos("stv2", tmp_path)
    assert [video.name for video in (videos[0], videos[1])] == ["bmx", "frog"]
    assert videos.missing() == []
    np.testing.assert_array_equal(videos[0].mask(1), np.maximum(mask(1, side=2), mask(1, top=8, side=3)))
    np.testing.assert_array_equal(videos[1].mask(3), mask(3))


def test_fbms_foreground_counts_as_moving(tmp_path):
    fbms(tmp_path)
    videos = open_moving_videos("fbms", tmp_path)
    assert videos.missing() == []
    for index in range(2):
        assert list(videos[index].numbers) == [0, 2]
        np.testing.assert_array_equal(videos[index].mask(2), mask(2))


def test_j_of_mask_and_complement():
    truth = mask(0)
    assert score_assignments(truth == 1, truth) == (1.0, 0.0)
    half = truth.astype(bool)
    half[:, :3] = False  # half of the square
    assert score_assignments(half, truth)[0] == 0.5
    unknown = np.where(np.arange(SIZE[1]) < 3, 255, truth).astype(np.uint8)
    assert score_assignments(half, unknown)[0] == 1.0


class Told:
    """Marks what it is told to, by number of the frame."""

    settings: dict = {}  # noqa: RUF012

    def __init__(self, name, masks):
        self.name, self.masks = name, masks

    def __call__(self, video, flow):
        yield from ((number, self.masks(number)) for number in video.numbers)


def test_scores_exclude_the_first_frame(tmp_path):
    davis2016(tmp_path / "data")
    videos = open_moving_videos("davis2016/val", tmp_path / "data")
    turned = Told("turned once", lambda number: (mask(number) == 1) ^ (number == 2))
    wrong_at_first = Told("wrong at first", lambda number: (mask(number) == 1) ^ (number == 0))
    result = evaluate_motion(videos, [turned, wrong_at_first], out=tmp_path / "out")
    scores = result.numbers["turned once"]
    assert (round(scores.j, 4), scores.j_by_frame) == (round(200 / 3, 4), 100)
    assert result.numbers["wrong at first"].j_unaided == 100
    assert len(list((tmp_path / "out/pictures").iterdir())) == 1
    assert motion_table(result).rows[1] == ["wrong at first", "100.0", "100.0", "100.0"]


def test_mask_size_mismatch_raises(tmp_path):
    davis2016(tmp_path)
    videos = open_moving_videos("davis2016/val", tmp_path)
    with pytest.raises(ValueError, match=r"mask of frame 1 is 12×16 pixels .* 6×8"):
        evaluate_motion(videos, [Told("small", lambda number: np.zeros((6, 8), bool))])


def test_thresholded_flow_with_static_camera():
    still = {"still_camera": 1.0, "still_object": 0.0, "displacement": (0.1, 0.2)}
    world = WorldSettings.model_validate(
        {"size": (48, 48), "objects": (1, 1), "object_radius": (0.2, 0.3), "motion": still, "textures": {"tiles": 4}}
    )
    result = evaluate_motion(WorldVideos(world, held_out_seeds(3), frames=3), [ThresholdedFlow()])
    assert result.numbers["flow, thresholded"].j > 70


def test_otsu_separates_two_modes():
    values = np.concatenate([np.random.default_rng(0).normal(1, 0.1, 500), np.random.default_rng(1).normal(5, 0.3, 90)])
    assert (values > otsu_threshold(values)).sum() == 90
