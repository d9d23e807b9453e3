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


def square(column, value, dtype=np.uint8):
    mask = np.zeros((40, 90, *np.shape(value)), dtype)
    mask[10:30, 30 * column + 5 : 30 * column + 25] = value
    return mask


def later(*masks):
    return [mh.Prompt(mask=mask, frame=frame) for frame, mask in enumerate(masks)]


@pytest.mark.parametrize(("value", "dtype"), [(255, np.uint8), (1, np.uint8), (1, bool), (0.9, np.float32)])
def test_later_binary_mask_is_new(value, dtype):
    first, second = square(0, value, dtype), square(1, value, dtype)
    assert ids(prompts=later(first, second)) == {0: [1], 1: [2]}
    assert ids(prompts=later(first, second)[::-1], box="1,2,30,40@3") == {0: [1], 1: [2], 3: [3]}
    assert ids(prompts=later(first, second)[1:], box="1,2,30,40") == {0: [1], 1: [2]}
    assert ids(mask=first, prompts=mh.Prompt(mask=second, frame=1, id=1)) == {0: [1], 1: [1]}


def test_later_label_map_keeps_its_ids():
    both = square(0, 1) + square(1, 2)
    assert ids(prompts=later(both, square(0, 1), square(2, 1, bool))) == {0: [1, 2], 1: [1], 2: [3]}


def test_later_colour_finds_its_object():
    red, green, blue = (square(column, colour) for column, colour in enumerate(255 * np.eye(3)))
    planned, objects = schedule_prompts(later(red + green, red, blue), 0)
    assert [[objects.palette[key] for key in planned[frame]] for frame in (1, 2)] == [[(255, 0, 0)], [(0, 0, 255)]]
    assert objects.ids == [1, 2, 3]


def test_prompts_name_their_objects():
    prompts = [
        mh.Prompt(points=(3, 4), name="dog"),
        mh.Prompt(box=(1, 2, 30, 40)),
        {"points": (5, 6), "id": 1, "frame": 4},
    ]
    names = schedule_prompts(read_prompts(None, None, None, prompts), 0)[1].names
    assert names == {0: "background", 1: "dog", 2: "object 2"}
    with pytest.raises(ValueError, match="17"):
        mh.Prompt(points=(3, 4), name=17)


def test_mask_excludes_a_box():
    with pytest.raises(ValueError, match="box and mask"):
        mh.Prompt(box=(1, 2, 3, 4), mask=np.eye(4))


def test_missing_sam_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    with pytest.raises(OSError, match=SAM):
        sam_folder(offline=True)
