import json

import numpy as np
import pytest
from commands import run_training
from PIL import Image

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
