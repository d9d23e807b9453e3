import io
import json

import numpy as np
import pytest
from commands import run_training
from PIL import Image, ImageDraw, ImageFilter

from midway_hub.training.data.clip import SampleError
from midway_hub.training.evaluation.labelled_videos import folder_sequences


@pytest.fixture
def root(tmp_path):
    """Two videos of a pan, one with binary masks and one with indexed ones, and a track in each."""
    scene = Image.fromarray(np.random.default_rng(0).integers(0, 256, (8, 16, 3), np.uint8)).resize((96, 48))
    mask = Image.new("P", scene.size)
    mask.putpalette([0, 0, 0, 9, 9, 9, 255, 255, 255])
    mask.paste(2, (30, 10, 50, 30))
    for name, mode in {"binary": "L", "indexed": "P"}.items():
        for folder, image, suffix in (("JPEGImages", scene, "jpg"), ("Annotations", mask.convert(mode), "png")):
            (tmp_path / folder / "480p" / name).mkdir(parents=True)
            for number in range(4):
                image.crop((2 * number, 0, 2 * number + 64, 48)).save(
                    tmp_path / folder / "480p" / name / f"{number:05}.{suffix}"
                )
    track = {"width": 64, "height": 48, "points": [[[30 - 2 * t, 20] for t in range(4)]], "occluded": [[False] * 4]}
    (tmp_path / "tracks.json").write_text(json.dumps({"binary": track, "indexed": track}))
    return tmp_path


def evaluate(task, root, options):
    ran = run_training("evaluate", task, "--root", root, "--json", *options.split())
    assert ran.exit_code == 0, ran.output
    return json.loads(ran.stdout)


def test_folder_reads_both_kinds_of_masks(root):
    assert [video.label_map(1).max() for video in folder_sequences(root).sequences] == [1, 2]
    assert [video.name for video in folder_sequences(root, binary_only=True).sequences] == ["binary"]

    (root / "Annotations/480p/binary/00000.png").write_bytes((root / "Annotations/480p/indexed/00000.png").read_bytes())
    with pytest.raises(FileNotFoundError, match=root.name):
        folder_sequences(root, binary_only=True)


def test_greyscale_object_ids_equal_indexed_ones(root):
    expected = folder_sequences(root).sequences[1].label_map(1)
    for file in (root / "Annotations/480p/indexed").iterdir():
        Image.fromarray(np.array(Image.open(file))).save(file)
    np.testing.assert_array_equal(folder_sequences(root).sequences[1].label_map(1), expected)
    assert [video.name for video in folder_sequences(root, binary_only=True).sequences] == ["binary"]


@pytest.mark.parametrize(
    ("first", "later", "expected"),
    [
        ([0, 1, 2, 255], [0, 1, 2, 255], [0, 1, 2, 255]),
        ([0, 1, 1, 1], [0, 1, 2, 2], [0, 1, 2, 2]),
        ([0, 1, 1, 1], [0, 0, 1, 1], [0, 0, 1, 1]),
        ([0, 3, 0, 0], [0, 60, 200, 255], [0, 0, 1, 1]),
        ([0, 3, 255, 255], [0, 3, 255, 255], [0, 0, 1, 1]),
    ],
    ids=["unlabelled pixels", "later object", "zero and one", "soft edge", "stray pixel"],
)
def test_greyscale_masks_are_judged_together(root, first, later, expected):
    for number, values in enumerate([first, later, later, later]):
        Image.fromarray(np.array([values], np.uint8)).save(root / f"Annotations/480p/binary/{number:05}.png")
    assert folder_sequences(root).sequences[0].label_map(1).tolist() == [expected]


def save_masks(root, mask):
    for file in (root / "Annotations/480p/binary").iterdir():
        mask.save(file)


def rectangles(values, white_rows=0, width=16):
    mask = np.zeros((64, 64), np.uint8)
    for number, value in enumerate(values):
        mask[8:40, 20 * number : 20 * number + width] = value
    mask[64 - white_rows :] = 255
    return Image.fromarray(mask)


@pytest.mark.parametrize(
    ("values", "options"),
    [
        ([1, 2], {"white_rows": 20}),
        ([1, 2], {"white_rows": 20, "width": 1}),
        ([1], {"white_rows": 2}),
        ([100, 200], {}),
        ([128, 255], {}),
        ([100], {"white_rows": 4}),
        ([85, 170, 255], {}),
    ],
    ids=str,
)
def test_ambiguous_greyscale_masks_are_refused(root, values, options):
    save_masks(root, rectangles(values, **options))
    with pytest.raises(ValueError, match=rf"binary.* {values[0]}, "):
        folder_sequences(root)


@pytest.mark.parametrize(("values", "white_rows"), [([1, 2], 2), ([50, 100], 0), ([100], 0)], ids=str)
def test_clear_greyscale_ids_are_kept(root, values, white_rows):
    save_masks(root, mask := rectangles(values, white_rows))
    np.testing.assert_array_equal(folder_sequences(root).sequences[0].label_map(1), mask)


def jpeg(image, quality):
    image.save(file := io.BytesIO(), "JPEG", quality=quality)
    return Image.open(file)


SOFTENED = {
    "halved": lambda mask: mask.reduce(2),
    "lanczos": lambda mask: mask.resize((150, 150), Image.Resampling.LANCZOS),
    "enlarged": lambda mask: mask.reduce(8).resize(mask.size, Image.Resampling.BILINEAR),
    "blurred": lambda mask: mask.filter(ImageFilter.GaussianBlur(2)),
    "widely blurred": lambda mask: mask.filter(ImageFilter.GaussianBlur(25)),
    "tiny": lambda mask: mask.resize((3, 3), 0).resize((48, 48), Image.Resampling.BILINEAR),
    "dimmed": lambda mask: mask.filter(ImageFilter.GaussianBlur(2)).point(lambda value: value * 0.8),
    "jpeg": lambda mask: jpeg(mask, 75),
    "fine jpeg": lambda mask: jpeg(mask, 98),
}


@pytest.mark.parametrize("soften", SOFTENED.values(), ids=SOFTENED)
def test_soft_edges_stay_one_object(root, soften):
    mask = Image.new("L", (400, 400))
    ImageDraw.Draw(mask).ellipse((100, 120, 310, 290), fill=255)
    save_masks(root, mask := soften(mask))
    np.testing.assert_array_equal(folder_sequences(root).sequences[0].label_map(1), np.array(mask) > 127)


def test_two_greys_with_soft_edges_are_refused(root):
    save_masks(root, rectangles([100, 200]).resize((256, 256), 0).filter(ImageFilter.GaussianBlur(2)))
    with pytest.raises(ValueError, match="100, 200"):
        folder_sequences(root)


@pytest.mark.parametrize("ids", [np.uint16([[0, 1, 2]]), np.uint8([[[0] * 3, [1] * 3, [2] * 3]])], ids=["16", "RGB"])
def test_ids_in_other_formats_are_refused(root, ids):
    for file in (root / "Annotations/480p/binary").iterdir():
        Image.fromarray(ids).save(file)
    with pytest.raises(SampleError, match=r"00001\.png"):
        folder_sequences(root).sequences[0].label_map(1)


def test_propagation_records_keyframes(root):
    result = evaluate("propagation", root, "--dataset folder -m midway_pico -s size=48x64 --keyframes 3")
    assert (result["sequences"], result["settings"]["keyframes"]) == (2, 3)
    assert result["numbers"]["j"]["mean"] > 70


@pytest.mark.whole
def test_later_object_is_scored(root, monkeypatch):
    monkeypatch.chdir(root)
    for number in range(1, 4):
        path = root / f"Annotations/480p/indexed/{number:05}.png"
        with Image.open(path) as mask:
            mask.paste(1, (32, 0, 64, 24))
            mask.putpalette([0, 0, 0, 128, 0, 0, 0, 128, 0])
            mask.save(path)
    result = evaluate("propagation", root, "--dataset folder -m midway_pico -s size=48x64 -o out")
    assert result["numbers"]["objects"] == 3
    video = json.loads((root / "out/per_sequence.jsonl").read_text(encoding="utf-8").splitlines()[-1])
    later = video["objects"][-1]
    assert (later["id"], len(later["j"])) == (1, 1)
    assert later["j"][0] > 0.5


@pytest.mark.whole
def test_motion_takes_a_checkpoint(root):
    result = evaluate("segment-motion", root, "--dataset folder -m midway_pico_untrained --size 32")
    assert (result["videos"], result["settings"]["midway_pico_untrained"]["short_side"]) == (1, 32)


def test_tracks_come_from_a_folder(root):
    result = evaluate("tapvid", root, "--dataset tracks --trackers lk")
    assert result["results"][0]["scores"]["delta_avg"] > 70
