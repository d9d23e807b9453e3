"""`midway-hub segment-motion`: a square that moves over a still ground is marked, and what cannot be is said."""

import json

import numpy as np
import pytest
import torch
from commands import run_cli
from PIL import Image

from midway_hub.models.motion_segmenter import MotionSegmenter, MotionSegmenterConfig
from midway_hub.tracking.moving.section import NothingMovesError
from midway_hub.tracking.moving.segmenter_masks import Moves, load_segmenter, sides_by_motion, two_sides

SIZE, SIDE, STEP = (48, 64), 16, 2
ENCODER = {"image_size": 32, "patch_size": 8, "embed_dim": 16, "depth": 1, "num_heads": 2}


def tiny_segmenter(**options):
    torch.manual_seed(0)
    return MotionSegmenter(MotionSegmenterConfig(vit=ENCODER, dim=16, heads=2, blocks=1, **options)).eval()


def frames_and_masks(count=6, step=STEP):
    """A bright square that moves to the right over dark noise."""
    ground = np.random.default_rng(0).integers(0, 90, (*SIZE, 3), dtype=np.uint8)
    square = np.random.default_rng(1).integers(160, 255, (SIDE, SIDE, 3), dtype=np.uint8)
    frames, masks = [], []
    for number in range(count):
        frame, mask, left = ground.copy(), np.zeros(SIZE, bool), 8 + step * number
        frame[16 : 16 + SIDE, left : left + SIDE] = square
        mask[16 : 16 + SIDE, left : left + SIDE] = True
        frames.append(frame)
        masks.append(mask)
    return frames, masks


@pytest.mark.parametrize(
    ("count", "flow", "said"),
    [(1, 1.0, "the video has 1"), (4, 0.0, "nothing moves"), (4, np.nan, "NaN everywhere")],
)
def test_a_video_without_motion_is_refused(count, flow, said):
    frames, _ = frames_and_masks(count)
    with pytest.raises(NothingMovesError, match=said):
        Moves.gathered(tiny_segmenter(), frames, lambda i, j: np.full((2, *SIZE), flow), SIZE)


def test_masks_that_look_alike_are_merged():
    generator = torch.Generator().manual_seed(0)
    centres = torch.tensor([[5.0, 0, 0, 1], [0, 5.0, 0, 1]])
    which = torch.tensor([0, 1, 1, 1] * 5)
    found = two_sides(centres[which] + 0.5 * torch.randn(20, 4, generator=generator), torch.full((20,), 0.25))
    assert torch.equal(found, which == 1) or torch.equal(found, which == 0)


def test_masks_are_merged_by_the_motion_that_they_share():
    left, right, square = torch.zeros(3, *SIZE)
    left[:, :32], right[:, 32:] = 1, 1
    square[10:30, 20:40] = 1
    masks = torch.stack([left * (1 - square), square, right * (1 - square)])[None]
    flow = torch.stack([3 * square, -2 * square])[None]
    still = sides_by_motion(flow, masks)
    assert still.moving.tolist() == [False, True, False]
    panned = sides_by_motion(flow + 4, masks)
    assert panned.second.tolist() == [False, True, False]
    assert panned.moving is None


def test_the_packages_own_segmenter_marks_frames_of_any_encoder_size():
    net = load_segmenter("motion_segmenter_pico")
    masks = net.masks(torch.zeros(1, 3, 64, 96))
    torch.testing.assert_close(masks.sum(dim=1), torch.ones(1, 64, 96))
    assert net.dtype == torch.float32


def command(*arguments):
    ran = run_cli(*arguments)
    if ran.exception is not None and not isinstance(ran.exception, SystemExit):
        raise ran.exception
    return ran


@pytest.mark.whole
def test_the_command_writes_overlay_masks_and_plot(tmp_path):
    pytest.importorskip("cv2")
    frames, _ = frames_and_masks()
    (tmp_path / "video").mkdir()
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(tmp_path / "video" / f"{number:05}.png")
    tiny_segmenter().save_pretrained(tmp_path / "net")
    options = ("-m", tmp_path / "net", "--flow", "dis", "--size", 48, "--device", "cpu", "--json")
    ran = command("segment-motion", tmp_path / "video", "-o", tmp_path / "out", *options)
    assert ran.exit_code == 0, ran.stderr
    facts = json.loads(ran.stdout)
    assert facts["frames"] == len(frames)
    masks = sorted((tmp_path / "out" / "masks").iterdir())
    assert [path.name for path in masks] == [f"{number:05}.png" for number in range(len(frames))]
    assert {*np.unique(np.asarray(Image.open(masks[0])))} <= {0, 255}
    assert (tmp_path / "out" / "overlay.mp4").stat().st_size
    assert Image.open(tmp_path / "out" / "explained.png").size == (640, 340)


def test_the_command_says_what_is_wrong_with_one_picture(tmp_path):
    (tmp_path / "video").mkdir()
    Image.fromarray(frames_and_masks(1)[0][0]).save(tmp_path / "video" / "00000.png")
    tiny_segmenter().save_pretrained(tmp_path / "net")
    options = ("-m", tmp_path / "net", "--flow", "dis", "--device", "cpu", "-o", tmp_path / "out")
    ran = command("segment-motion", tmp_path / "video", *options)
    assert ran.exit_code == 1
    assert "the video has 1" in ran.stderr
    assert not (tmp_path / "out").exists()
