import numpy as np
import pytest
import torch
from huggingface_hub import constants
from PIL import Image

import midway_hub as mh
from midway_hub.inference.objects.prompts import read_prompts, schedule_prompts
from midway_hub.tracking.objects.prompts import SAM, sam_folder


def schedule(mask=None, box=None, points=None, prompts=None):
    return schedule_prompts(read_prompts(mask, box, points, prompts), 0)[0]


def ids(**prompts):
    return {frame: sorted(objects) for frame, objects in schedule(**prompts).items()}


@pytest.mark.parametrize("kind", [list, np.array, torch.tensor])
def test_every_box_is_an_object_and_all_clicks_are_one(kind):
    assert ids(box=kind([1, 2, 30, 40])) == {0: [1]}
    assert ids(box=kind([[1, 2, 30, 40], [5, 6, 70, 80]]), points=kind([[3, 4], [5, 6]])) == {0: [1, 2, 3]}


def test_later_prompts_refer_to_new_objects():
    assert ids(box=["1,2,30,40", "1=5,6,70,80@9", "1,2,30,40@12"]) == {0: [1], 9: [1], 12: [2]}
    assert ids(box="1,2,30,40", prompts=[{"points": (3, 4), "id": 1}]) == {0: [1, 2]}


def test_box_and_clicks_of_one_id_are_merged():
    prompt = schedule(box="4=1,2,30,40@2", points=["4=3,4; not 7,8 @2", "4=5,6@2"])[2][4]
    assert [each.tolist() for each in (prompt.box, prompt.points, prompt.exclude)] == [
        [1, 2, 30, 40],
        [[3, 4], [5, 6]],
        [[7, 8]],
    ]


def test_mask_files_keep_their_ids_and_odd_names(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a.png", "5=b.png"):
        Image.fromarray(np.uint8([[0, 1, 3]]).repeat(9, 0).repeat(9, 1)).save(name)
    assert ids(mask=["5=b.png", "a.png@4", "7=a.png@6"], points=(1, 1)) == {0: [1, 2, 3], 4: [1, 3], 6: [7]}


@pytest.mark.parametrize(
    ("prompts", "value"),
    [
        ({"box": (50, 60, 20, 30)}, "50"),
        ({"box": (1, 2, np.nan, 30)}, "nan"),
        ({"box": "1,2,3"}, "3"),
        ({"box": "1,2,30,40@-1"}, "@-1"),
        ({"box": "255=1,2,30,40"}, "255"),
        ({"box": ["7=1,2,30,40", "7=5,6,30,40"]}, "7"),
        ({"points": "not 3,4"}, "exclude"),
        ({"points": [(1, 2, 3)]}, "3"),
    ],
)
def test_malformed_prompts(prompts, value):
    with pytest.raises(ValueError, match=value):
        schedule(**prompts)


def test_mask_excludes_a_box():
    with pytest.raises(ValueError, match="box and mask"):
        mh.Prompt(box=(1, 2, 3, 4), mask=np.eye(4))


def test_missing_sam_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    with pytest.raises(OSError, match=SAM):
        sam_folder(offline=True)
