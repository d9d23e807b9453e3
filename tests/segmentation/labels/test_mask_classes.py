"""Masks are read as painting programs save them, with one decision per folder."""

import numpy as np
import pytest
from PIL import Image, ImageFilter

from midway_hub.segmentation.labels import open_label_folder

BANDS = np.repeat(np.uint8([1, 0, 2]), 32)[:, None].repeat(64, 1)
OBJECT = np.uint8(BANDS == 1)
COLOURS = np.uint8([(0, 0, 0), (70, 130, 180), (128, 64, 128)])
NAMED_COLOURS = "other #000000\nsky #4682b4\nroad #804080"
ORDER = np.uint8([0, 2, 1])
ROWS = np.r_[:26, 38:58, 70:96]  # away from the edges between bands


@pytest.fixture
def read(tmp_path):
    def read(masks, classes=None, suffix=".png"):
        for name in ("images", "labels"):
            (tmp_path / name).mkdir()
        for number, mask in enumerate(masks):
            Image.new("RGB", BANDS.shape[::-1]).save(tmp_path / f"images/{number}.png")
            image = mask if isinstance(mask, Image.Image) else Image.fromarray(mask)
            image.save(tmp_path / f"labels/{number}{suffix}")
        if classes is not None:
            (tmp_path / "classes.txt").write_text(classes)
        folder = open_label_folder(tmp_path)
        return folder.classes, [folder.read(index)[1] for index in range(len(masks))]

    return read


def indexed(labels, colours=COLOURS, **info):
    image = Image.fromarray(labels)
    image.putpalette(colours.tobytes())
    image.info.update(info)
    return image


def blurred(pixels, radius=1):
    return Image.fromarray(pixels).filter(ImageFilter.GaussianBlur(radius))


def changed(pixels, where, value):
    pixels = pixels.copy()
    pixels[where] = value
    return pixels


BLACK_AND_WHITE = {
    "stray pixel": [changed(255 * OBJECT, (5, 5), 254)],
    "dark stray pixel": [changed(255 * OBJECT, (50, 5), 7)],
    "off-white patch": [changed(255 * OBJECT, np.s_[:8], 250)],
    "grey row": [changed(255 * OBJECT, 32, 64)],
    "blur": [blurred(255 * OBJECT, 3)],
    "blur in RGB": [blurred(255 * OBJECT).convert("RGB")],
    "with a 1-bit file": [255 * OBJECT, OBJECT.astype(bool)],
    "with an indexed file": [255 * OBJECT, indexed(1 - OBJECT, np.uint8([[255] * 3, [0] * 3]))],
    "16 bits": [np.uint16(65535) * OBJECT],
    "blur in 16 bits": [np.uint16(257) * np.array(blurred(255 * OBJECT))],
    "black on a layer": [np.dstack([0 * OBJECT, 255 * OBJECT])],
    "translucent red": [np.dstack([255 + 0 * OBJECT, 0 * OBJECT, 0 * OBJECT, 100 * OBJECT])],
}


@pytest.mark.parametrize("masks", BLACK_AND_WHITE.values(), ids=BLACK_AND_WHITE)
@pytest.mark.parametrize("names", [None, ("wall", "crack")])
def test_one_object(read, masks, names, caplog):
    classes, labels = read(masks, names and "\n".join(names))
    assert classes == (names or ("background", "object"))
    assert all(np.array_equal(each, OBJECT) for each in labels)
    assert not caplog.records


THREE_CLASSES = {
    "greys": ([np.uint8([0, 128, 255])[BANDS]], "other\nsky\nroad"),
    "soft greys": ([blurred(np.uint8([0, 128, 255])[BANDS])], "other\nsky\nroad"),
    "listed values": ([np.uint8([9, 255, 3])[BANDS]], "9, other\n255, sky\n3, road"),
    "listed greys": ([np.uint8([0, 255, 128])[BANDS]], "other #000000\nsky #ffffff\nroad #808080"),
    "soft colours": ([blurred(COLOURS[BANDS])], NAMED_COLOURS),
    "two palettes": ([indexed(BANDS), indexed(ORDER[BANDS], COLOURS[ORDER])], NAMED_COLOURS),
    "indexed and RGB": ([indexed(ORDER[BANDS], COLOURS[ORDER]), COLOURS[BANDS]], NAMED_COLOURS),
    "indexed and grey": ([indexed(BANDS), BANDS], "other\nsky\nroad"),
    "transparent index": ([indexed(BANDS, transparency=0)], "other\nsky\nroad"),
    "transparent as black": ([np.dstack([COLOURS[BANDS], np.uint8(BANDS > 0) * 255])], NAMED_COLOURS),
    "colours for display": ([BANDS], "other #000000\nsky #ffffff\nroad #804080"),
}


@pytest.mark.parametrize(("masks", "text"), THREE_CLASSES.values(), ids=THREE_CLASSES)
def test_three_classes(read, masks, text, caplog):
    classes, labels = read(masks, text)
    assert classes == ("other", "sky", "road")
    assert all(np.array_equal(each[ROWS], BANDS[ROWS]) for each in labels)
    assert not caplog.records


@pytest.mark.parametrize(
    "masks",
    [
        [blurred(COLOURS[BANDS], 2)],
        [blurred(COLOURS[BANDS], 2).quantize(method=Image.Quantize.MEDIANCUT)],
        [indexed(BANDS), indexed(ORDER[BANDS], COLOURS[ORDER])],
    ],
)
def test_unnamed_colours(read, masks):
    classes, labels = read(masks)
    assert classes == ("#000000", "#4682b4", "#804080")
    assert all(np.array_equal(each[ROWS], BANDS[ROWS]) for each in labels)


QUANTISERS = {
    "default": lambda image: image.quantize(),
    "6 colours": lambda image: image.quantize(6),
    "6 colours by median cut": lambda image: image.quantize(6, method=Image.Quantize.MEDIANCUT),
    "6 colours in RGB": lambda image: image.quantize(6).convert("RGB"),
    "8 colours": lambda image: image.quantize(8),
    "16 colours": lambda image: image.quantize(16),
    "octree": lambda image: image.quantize(method=Image.Quantize.FASTOCTREE),
    "adaptive": lambda image: image.convert("P", palette=Image.Palette.ADAPTIVE, colors=16),
    "back in RGB": lambda image: image.quantize().convert("RGB"),
}


@pytest.mark.parametrize("quantise", QUANTISERS.values(), ids=QUANTISERS)
@pytest.mark.parametrize("radius", [0.6, 1, 2])
@pytest.mark.parametrize("text", [None, NAMED_COLOURS], ids=["unnamed", "named"])
def test_quantised_soft_colours(read, quantise, radius, text):
    classes, (labels,) = read([quantise(blurred(COLOURS[BANDS], radius))], text)
    assert len(classes) == 3
    np.testing.assert_array_equal(labels[ROWS], BANDS[ROWS])


def test_thin_classes_on_a_colour_ramp_stay_indices(read, caplog):
    labels = 4 * OBJECT
    labels[[40, 50, 60]] = np.uint8([[1], [2], [3]])
    ramp = np.uint8(np.outer(range(5), (60, 30, 0)))
    np.testing.assert_array_equal(read([indexed(labels, ramp)])[1][0], labels)
    assert not caplog.records


@pytest.mark.parametrize("dtype", ["uint16", "int32", "float32"])
def test_deep_tiff(read, dtype):
    np.testing.assert_array_equal(read([BANDS.astype(dtype)], suffix=".tif")[1][0], BANDS)


@pytest.mark.parametrize("dtype", ["int16", "uint32", "int64"])
def test_napari_tiff(read, tmp_path, dtype):
    tifffile = pytest.importorskip("tifffile")
    read([0 * BANDS], suffix=".tif")
    tifffile.imwrite(tmp_path / "labels/0.tif", BANDS.astype(dtype) * 1000, compression="zlib")
    folder = open_label_folder(tmp_path)
    assert folder.classes == ("class 0", "class 1000", "class 2000")
    np.testing.assert_array_equal(folder.read(0)[1], BANDS)


@pytest.mark.parametrize(
    ("mask", "text"),
    [
        (BANDS, "_unlabelled_\nsky\nroad"),
        (BANDS, "_unlabeled_"),
        (np.uint8([0, 128, 255])[BANDS], "_unlabelled_\nsky\nroad"),
        (COLOURS[BANDS], "_unlabelled_\nsky #4682b4\nroad #804080"),
        (COLOURS[BANDS], "_unlabelled_"),
        (np.dstack([COLOURS[BANDS], np.uint8(BANDS > 0) * 255]), None),
    ],
)
def test_scribbles(read, mask, text, caplog):
    classes, (labels,) = read([mask], text)
    assert len(classes) == 2
    np.testing.assert_array_equal(labels, BANDS - np.uint8(1))
    assert not caplog.records


def test_soft_stroke_keeps_its_class(read):
    mask = np.array(blurred(changed(0 * COLOURS[BANDS], np.s_[40:45, 8:56], COLOURS[1])))
    assert not (mask == COLOURS[1]).all(2).any()
    assert (read([mask], NAMED_COLOURS)[1][0][42, 12:52] == 1).all()


@pytest.mark.parametrize(
    "mask", [changed(np.uint8([0, 255, 255])[BANDS], 40, 1), np.uint8([55, 120, 255])[BANDS]], ids=["thin", "spaced"]
)
def test_ids_are_no_greys(read, mask):
    np.testing.assert_array_equal(read([mask])[1][0], mask)


def test_possible_scribbles_are_reported(read, caplog):
    read([changed(changed(0 * BANDS, 5, 1), 9, 2)])
    assert "_unlabelled_" in caplog.text


@pytest.mark.parametrize(
    "text",
    [
        "name,pixel values,color\nroad,2,#804080\nsky,1,#4682b4\nother,0,#000000",
        "name,number\nroad,2\nsky,1\nother,0",
        "class,IDs\nroad,2\nsky,1\nother,0",
        "Nr,name,color\n2,road,#804080\n1,sky,#4682b4\n0,other,#000000",
        "id,name,train_id\n0,other,9\n1,sky,0\n2,road,1",
        "id,name,pixel value\n1,other,0\n2,sky,1\n0,road,2",
        "name,color,pixels\nother,#111111,500\nsky,#222222,600\nroad,#333333,700",
    ],
)
def test_tables_name_their_values(read, text, caplog):
    classes, (labels,) = read([indexed(BANDS)], text)
    assert [classes[label] for label in labels[::32, 0]] == ["sky", "other", "road"]
    assert not caplog.records


def test_a_table_from_1_leaves_0_unlabelled(read):
    classes, (labels,) = read([BANDS], "1, sky\n2, road")
    assert classes == ("sky", "road")
    np.testing.assert_array_equal(labels, BANDS - np.uint8(1))


@pytest.mark.parametrize(
    ("mask", "text", "value"),
    [
        (BANDS, "id,name\n1,other\n2,sky\n3,road", "'id'.*from 0"),
        (BANDS, "1, other\n2, sky\n3, road", "from 0"),
        (BANDS + 1, "other\nsky\nroad", "from 0.*from 1"),
        (BANDS, "name,color,Wert\nroad,#804080,2\nsky,#4682b4,1\nother,#000000,0", "from 0.*'Wert'"),
        (BANDS, "id,name,value\n0,other,2\n1,sky,0\n2,road,1", "'value'.*'id'"),
        (BANDS, "id,name,train_id\n7,other,0\n8,sky,1\n11,road,2", "'id'.*'train_id'"),
    ],
)
def test_two_numberings_are_named(read, mask, text, value):
    with pytest.raises(ValueError, match=value):
        read([mask], text)


@pytest.mark.parametrize(
    ("masks", "text", "value"),
    [
        ([indexed(BANDS), indexed(ORDER[BANDS], COLOURS[ORDER])], "a\nb\nc", "#4682b4"),
        ([blurred(COLOURS[BANDS], 2).quantize()], "a\nb\nc", "classes.txt"),
        ([OBJECT, 255 * OBJECT], None, "1.png"),
        ([indexed(BANDS)], "a #111111\nb #804080\nc #333333", "#804080"),
        ([BANDS, COLOURS[BANDS]], None, "0.png"),
        ([np.random.default_rng(0).integers(256, size=(96, 64, 3), dtype=np.uint8)], None, "labels"),
    ],
)
def test_contradiction_raises(read, masks, text, value):
    with pytest.raises(ValueError, match=value):
        read(masks, text)
