import json

import numpy as np
import pytest
from commands import run_cli
from disc_clips import disc_frames
from PIL import Image

import midway_hub as mh
from midway_hub.inference.masks.drawing import Objects
from midway_hub.media.inputs import open_clip
from midway_hub.media.video.writer import write_video
from midway_hub.segmentation.labels.rle import coco_runs, decode_coco, encode_coco

FRAMES, LABELS = disc_frames([{1: (30, 30), 3: (100, 60)}, {3: (104, 60)}])
RESULT = mh.SegmentationResult(
    labels=LABELS, model="", _head=Objects.of([1, 3], {1: "=A1"}), _source=open_clip(FRAMES), _has_time_axis=True
)


def test_boxes_areas_and_visibility():
    assert RESULT.ids == [1, 3]
    assert RESULT.areas.tolist() == [[609, 609], [0, 609]]
    assert RESULT[1].visible.tolist() == [False, True]
    np.testing.assert_array_equal(RESULT.boxes[:, 0], [[17, 17, 44, 44], [np.nan] * 4])


def test_csv(tmp_path):
    rows = RESULT.save(tmp_path / "a.csv").read_text(encoding="utf-8").splitlines()
    assert rows[1::2] == ["0,0.0,1,'=A1,1,17,17,44,44,609", "1,0.041666667,1,'=A1,0,,,,,0"]


def test_mot_counts_from_one_and_skips_hidden_objects(tmp_path):
    assert RESULT[1:].save(tmp_path / "a.txt").read_text(encoding="utf-8") == "2,3,92,48,27,27,1,-1,-1,-1\n"


def test_coco_restores_the_labels(tmp_path):
    labels = np.zeros_like(LABELS)
    for each in json.loads(RESULT.save(tmp_path / "a.json").read_bytes())["annotations"]:
        mask = decode_coco(coco_runs(each["segmentation"]["counts"]), each["segmentation"]["size"][::-1])
        labels[each["image_id"] - 1, mask] = each["track_id"]
    np.testing.assert_array_equal(labels, LABELS)


@pytest.mark.parametrize("share", [0, 0.01, 0.5, 1])
def test_run_lengths_round_trip(share):
    mask = np.random.default_rng(0).random((40, 70)) < share
    np.testing.assert_array_equal(decode_coco(coco_runs(encode_coco(mask)), (70, 40)), mask)


@pytest.mark.whole
def test_command_writes_what_save_does(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_video("clip.mp4", FRAMES, fps=10)
    Image.fromarray(LABELS[1]).save("mask.png")
    command = ["propagate", "clip.mp4", "-m", "midway_pico", "--mask", "2=mask.png@1", "--backward", "-o", "out"]
    assert "a.xml" in run_cli(*command, "--tracks", "a.xml").stderr
    assert run_cli(*command, "--tracks", "out/a.csv", "--tracks", "out/a.json").exit_code == 0
    result = mh.propagate("clip.mp4", "2=mask.png@1", backward=True, model="midway_pico", progress=False)
    for name in ("a.csv", "a.json"):
        assert result.save(name).read_bytes() == (tmp_path / "out" / name).read_bytes()
