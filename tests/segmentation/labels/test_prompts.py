"""Masks as prompts are read as a viewer shows them, in every form."""

import json

import numpy as np
import pytest
import torch
from PIL import Image, ImageFilter

from midway_hub.segmentation.labels.prompts import foreground_mask, read_objects

ROWS, COLUMNS = np.mgrid[:64, :96]
LEFT = np.hypot(ROWS - 32, COLUMNS - 24) < 16
RIGHT = np.hypot(ROWS - 32, COLUMNS - 70) < 12
IDS = np.uint8(LEFT + 2 * RIGHT)
COLOURS = np.uint8([(0, 0, 0), (0, 200, 90), (250, 50, 80)])
NOISE = np.random.default_rng(0).integers(0, 256, (64, 96, 3), dtype=np.uint8)
WHITE = np.uint8(255) * LEFT


def indexed(indices, colours):
    image = Image.fromarray(np.uint8(indices))
    image.putpalette(np.ravel(colours).tolist())
    return image


def forms(image, folder):
    image.save(folder / "mask.png")
    array = np.array(image.convert("RGB") if image.mode == "P" else image)
    np.save(folder / "mask.npy", array)
    tensor = torch.tensor(np.atleast_3d(array).astype(int)).movedim(2, 0)
    return image, folder / "mask.png", array, folder / "mask.npy", tensor


CLEAN = {
    "ids": (Image.fromarray(IDS), IDS),
    "ids in RGB": (Image.fromarray(IDS).convert("RGB"), IDS),
    "1 bit": (Image.fromarray(LEFT), LEFT),
    "white first": (indexed(~LEFT, [(255, 255, 255), (0, 0, 0)]), LEFT),
    "palette": (indexed(IDS, COLOURS), IDS),
    "black last": (indexed(2 - IDS, COLOURS[::-1]), IDS),
    "colours": (Image.fromarray(COLOURS[IDS]), IDS),
    "16-bit ids": (Image.fromarray(np.uint16(1000) * IDS), IDS),
    "16-bit white": (Image.fromarray(np.uint16(65535) * LEFT), LEFT),
    "alpha": (Image.fromarray(np.dstack([0 * NOISE, WHITE])), LEFT),
    "cut-out": (Image.fromarray(np.dstack([NOISE, WHITE])), LEFT),
}
AMBIGUOUS = {
    "greys": (Image.fromarray(np.uint8([0, 128, 255])[IDS]), np.uint8([0, 128, 254])[IDS]),
    "feathered": (Image.fromarray(WHITE).filter(ImageFilter.GaussianBlur(3)), LEFT),
    "enlarged": (Image.fromarray(WHITE // 2).reduce(2).resize((96, 64)), LEFT),
    "probabilities": (Image.fromarray(np.where(LEFT, 255 - NOISE[..., 0] // 4, NOISE[..., 0] // 4)), LEFT),
}


@pytest.mark.parametrize("name", CLEAN)
def test_clean_masks(name, tmp_path, caplog):
    image, expected = CLEAN[name]
    for form in forms(image, tmp_path):
        assert np.array_equal(read_objects(form).labels, expected)
        assert np.array_equal(read_objects(form, binary=True).labels, expected > 0)
        could_be_a_stack = getattr(form, "ndim", 0) > 2 and form.shape[-3] in (3, 4)
        assert could_be_a_stack or "WARNING" not in caplog.text
        caplog.clear()


@pytest.mark.parametrize("name", AMBIGUOUS)
def test_ambiguous_masks(name, tmp_path, caplog):
    image, expected = AMBIGUOUS[name]
    read_objects(image, binary=True)
    assert "WARNING" not in caplog.text
    for form in forms(image, tmp_path):
        assert (read_objects(form).labels != expected).mean() < 0.01
    assert caplog.text.count("binary_masks") == 5


def test_soft_colours():
    objects = read_objects(Image.fromarray(COLOURS[IDS]).filter(ImageFilter.GaussianBlur(1)))
    assert objects.ids == [1, 2]
    assert (objects.labels != IDS).mean() < 0.01


def test_many_objects():
    dots = np.zeros((40, 40), np.uint8)
    dots[::4, ::4] = np.arange(1, 101).reshape(10, 10)
    assert np.array_equal(read_objects(dots).labels, dots)

    tiles = np.kron(np.arange(400).reshape(20, 20), np.ones((5, 5), int))
    assert np.array_equal(foreground_mask(tiles), tiles > 0)
    with pytest.raises(ValueError, match="399"):
        read_objects(tiles)


@pytest.mark.parametrize("form", ["stack", "colours", "labelme"])
def test_too_many_objects_can_be_read_as_one(form, tmp_path):
    ids = np.zeros((16, 4800), int)
    ids[:12] = np.kron(np.arange(1, 301), [1] * 12 + [0] * 4)
    if form == "stack":
        mask = ids == np.arange(1, 301)[:, None, None]
    elif form == "colours":
        mask = np.uint8(40 * np.dstack(np.unravel_index(ids, (7, 7, 7))))
    else:
        shapes = [
            {"label": "dog", "group_id": x, "shape_type": "rectangle", "points": [[x, 0], [x + 11, 11]]}
            for x in range(0, 4800, 16)
        ]
        mask = tmp_path / "frame.json"
        mask.write_text(json.dumps({"shapes": shapes, "imagePath": "frame.png", "imageWidth": 4800, "imageHeight": 16}))

    with pytest.raises(ValueError, match=r"300.*binary_masks"):
        read_objects(mask)
    assert np.array_equal(read_objects(mask, binary=True).labels, ids > 0)
    assert np.array_equal(foreground_mask(mask), ids > 0)


def test_foreground_of_a_long_list():
    masks = np.eye(400, dtype=bool).reshape(400, 20, 20)[:300]
    assert np.array_equal(foreground_mask([*masks]), masks.any(axis=0))


def test_binary_merges_objects_but_not_lists():
    assert np.array_equal(read_objects(read_objects(IDS), binary=True).labels, IDS > 0)
    assert np.array_equal(read_objects([LEFT, RIGHT], binary=True).labels, IDS)


def test_one_object_per_mask():
    assert np.array_equal(read_objects([Image.fromarray(LEFT), 7 * RIGHT]).labels, IDS)
    assert np.array_equal(read_objects(IDS.tolist()).labels, IDS)
    with pytest.raises(ValueError, match=r"\(5, 96\)"):
        read_objects([LEFT, RIGHT[:5]])


@pytest.mark.parametrize(
    "colours",
    [
        [(0, 0, 0), (0, 1, 0), (1, 0, 0)],
        [(0, 0, 0), (0, 1, 1), (1, 1, 0)],
        [(0, 0, 0, 1), (0, 1, 0, 1), (1, 1, 0, 1)],
        [(0, 0, 0, 0), (0, 1, 0, 1), (1, 1, 0, 1)],
    ],
)
def test_pure_colours_with_channels_first(colours):
    assert np.array_equal(read_objects(torch.tensor(np.float32(colours)[IDS]).movedim(2, 0)).labels, IDS)


def test_four_overlapping_masks_are_not_rgba():
    assert read_objects(np.float32([LEFT, RIGHT, ROWS < 20, COLUMNS > 90])).ids == [1, 2, 3, 4]


def test_labelme(tmp_path):
    shapes = [
        {"label": "dog", "group_id": group, "shape_type": "rectangle", "points": [[x, 0], [x + 1, 1]]}
        for x, group in ((0, 1), (3, 2), (6, 1))
    ]
    file = tmp_path / "frame.json"
    file.write_text(json.dumps({"shapes": shapes, "imagePath": "frame.png", "imageWidth": 8, "imageHeight": 2}))
    objects = read_objects(file)
    assert objects.labels[0].tolist() == [1, 1, 0, 2, 2, 0, 1, 1]
    assert objects.names == {1: "dog 1", 2: "dog 2"}


@pytest.mark.parametrize("mask", [np.ones(7), np.ones((7, 7, 7)), np.full((7, 7), np.nan), np.ones((3, 7, 7), bool)])
def test_not_a_mask(mask):
    with pytest.raises(ValueError, match="7,"):
        read_objects(mask)
