"""Class lists with their palettes, and the encodings that map the values in label files to classes."""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from midway_hub._utils.messages import some_of
from midway_hub.media.labels import IGNORE
from midway_hub.models.heads.class_names import coco_order
from midway_hub.segmentation.labels import cityscapes
from midway_hub.segmentation.labels.cityscapes import LAST_LABEL_ID
from midway_hub.training.configuration.settings import did_you_mean
from midway_hub.training.data.segmentation import coco_panoptic, coco_stuff
from midway_hub.training.data.synthetic.settings import CLASSES, PALETTE

Colour = tuple[int, int, int]


@dataclass(frozen=True)
class ClassList:
    """The classes of a dataset, in the order of their labels."""

    names: tuple[str, ...]  # one per class
    palette: tuple[Colour, ...]  # one RGB colour per class

    def __post_init__(self) -> None:
        if not 2 <= len(self.names) <= IGNORE:
            raise ValueError(
                f"segmentation needs 2 to {IGNORE} classes (the value {IGNORE} means ignored), got {len(self.names)}"
            )
        duplicates = sorted({name for name in self.names if self.names.count(name) > 1})
        if duplicates:
            raise ValueError(f"class names must be unique; duplicated: {', '.join(duplicates)}")
        if len(self.palette) != len(self.names):
            raise ValueError(f"{len(self.names)} classes need as many colours, got {len(self.palette)}")
        for colour in self.palette:
            if len(colour) != 3 or not all(isinstance(part, int) and 0 <= part <= 255 for part in colour):
                raise ValueError(f"a colour must be three RGB values from 0 to 255, got {colour!r}")

    def __len__(self) -> int:
        return len(self.names)

    @classmethod
    def parsed(cls, text: str) -> ClassList:
        """Parse a class list written as `NAME #RRGGBB, NAME #RRGGBB, ...`."""
        entries = re.findall(r"([^,#]+) #(\w{2})(\w{2})(\w{2})", " ".join(text.split()))
        colours = ((int(red, 16), int(green, 16), int(blue, 16)) for _, red, green, blue in entries)
        return cls(names=tuple(name.strip() for name, *_ in entries), palette=tuple(colours))


# The 150 classes of ADE20K's scene parsing benchmark (`ADEChallengeData2016`), named and coloured as in its tables and
# in mmsegmentation. Road and skyscraper share a colour.
ADE20K = ClassList.parsed("""
wall #787878, building #b47878, sky #06e6e6, floor #503232, tree #04c803, ceiling #787850, road #8c8c8c, bed #cc05ff,
windowpane #e6e6e6, grass #04fa07, cabinet #e005ff, sidewalk #ebff07, person #96053d, earth #787846, door #08ff33,
table #ff0652, mountain #8fff8c, plant #ccff04, curtain #ff3307, chair #cc4603, car #0066c8, water #3de6fa,
painting #ff0633, sofa #0b66ff, shelf #ff0747, house #ff09e0, sea #0907e6, mirror #dcdcdc, rug #ff095c, field #7009ff,
armchair #08ffd6, seat #07ffe0, fence #ffb806, desk #0aff47, rock #ff290a, wardrobe #07ffff, lamp #e0ff08,
bathtub #6608ff, railing #ff3d06, cushion #ffc207, base #ff7a08, box #00ff14, column #ff0829, signboard #ff0599,
chest of drawers #0633ff, counter #eb0cff, sand #a09614, sink #00a3ff, skyscraper #8c8c8c, fireplace #fa0a0f,
refrigerator #14ff00, grandstand #1fff00, path #ff1f00, stairs #ffe000, runway #99ff00, case #0000ff,
pool table #ff4700, pillow #00ebff, screen door #00adff, stairway #1f00ff, river #0bc8c8, bridge #ff5200,
bookcase #00fff5, blind #003dff, coffee table #00ff70, toilet #00ff85, flower #ff0000, book #ffa300, hill #ff6600,
bench #c2ff00, countertop #008fff, stove #33ff00, palm #0052ff, kitchen island #00ff29, computer #00ffad,
swivel chair #0a00ff, boat #adff00, bar #00ff99, arcade machine #ff5c00, hovel #ff00ff, bus #ff00f5, towel #ff0066,
light #ffad00, truck #ff0014, tower #ffb8b8, chandelier #001fff, awning #00ff3d, streetlight #0047ff, booth #ff00cc,
television receiver #00ffc2, airplane #00ff52, dirt track #000aff, apparel #0070ff, pole #3300ff, land #00c2ff,
bannister #007aff, escalator #00ffa3, ottoman #ff9900, bottle #00ff0a, buffet #ff7000, poster #8fff00, stage #5200ff,
van #a3ff00, ship #ffeb00, fountain #08b8aa, conveyer belt #8500ff, canopy #00ff5c, washer #b800ff, plaything #ff001f,
swimming pool #00b8ff, stool #00d6ff, barrel #ff0070, basket #5cff00, waterfall #00e0ff, tent #70e0ff, bag #46b8a0,
minibike #a300ff, cradle #9900ff, oven #47ff00, ball #ff00a3, food #ffcc00, step #ff008f, tank #00ffeb,
trade name #85ff00, microwave #ff00eb, pot #f500ff, animal #ff007a, bicycle #fff500, lake #0abed4, dishwasher #d6ff00,
screen #00ccff, blanket #1400ff, sculpture #ffff00, hood #0099ff, sconce #0029ff, vase #00ffcc, traffic light #2900ff,
tray #29ff00, ashcan #ad00ff, fan #00f5ff, pier #4700ff, crt screen #7a00ff, plate #00ffb8, monitor #005cff,
bulletin board #b8ff00, shower #0085ff, radiator #ffd600, glass #19c2c2, clock #66ff00, flag #5c00ff
""")

# The 19 train ids that Cityscapes and BDD100K share. BDD100K's own table swaps the colours of wall and fence.
CITYSCAPES = ClassList(
    names=tuple(entry.name for entry in cityscapes.CLASSES),
    palette=tuple(entry.colour for entry in cityscapes.CLASSES if entry.colour is not None),
)

CITYSCAPES_LABEL_IDS = tuple(entry.value for entry in cityscapes.CLASSES)
"""The label id of each train id, as in `*_gtFine_labelIds.png`; the other ids up to 33 are ignored."""

# In CamVid's label maps, 11 is void.
CAMVID = ClassList.parsed("""
sky #808080, building #800000, pole #c0c080, road #804080, pavement #0000c0, tree #808000, sign symbol #c08080,
fence #404080, car #400080, pedestrian #404000, bicyclist #0080c0
""")

COCO_STUFF = ClassList.parsed(", ".join(f"{name} #{colour}" for name, (colour, _) in coco_stuff.GROUPS.items()))
COCO_PANOPTIC = ClassList.parsed(", ".join(f"{name} #{colour}" for name, (colour, _) in coco_panoptic.CLASSES.items()))
COCO_OFFICIAL = ClassList.parsed(
    ", ".join(f"{name} #{coco_panoptic.CLASSES[name][0]}" for name in coco_order(COCO_PANOPTIC.names))
)

CLASS_LISTS: dict[str, ClassList] = {
    "ade20k": ADE20K,
    "bdd100k": CITYSCAPES,
    "camvid": CAMVID,
    "cityscapes": CITYSCAPES,
    "coco_official": COCO_OFFICIAL,
    "coco_panoptic": COCO_PANOPTIC,
    "coco_stuff": COCO_STUFF,
    "world": ClassList(CLASSES, PALETTE),
}


def class_list(classes: str | Sequence[str], palette: Sequence[Sequence[int]] | None = None) -> ClassList:
    """Look up a built-in class list, or create a custom one.

    Args:
        classes: A key of `CLASS_LISTS`, or the class names in label order.
        palette: One RGB colour per class. Defaults to the built-in list's palette, or to `distinct_colours`.

    Raises:
        ValueError: The key is unknown, or the names or colours are invalid.
    """
    colours = None if palette is None else tuple((int(r), int(g), int(b)) for r, g, b in palette)
    if not isinstance(classes, str):
        return ClassList(tuple(classes), distinct_colours(len(classes)) if colours is None else colours)
    if classes not in CLASS_LISTS:
        raise ValueError(f"unknown class list {classes!r}{did_you_mean(classes, CLASS_LISTS)}")
    built_in = CLASS_LISTS[classes]
    return built_in if colours is None else ClassList(built_in.names, colours)


def distinct_colours(count: int) -> tuple[Colour, ...]:
    """Return colours 1 to `count` of the PASCAL VOC colour map."""

    def level(number: int, channel: int) -> int:
        # Every third bit of the number goes to the same channel, which is filled from its highest bit down
        return sum(((number >> (3 * bit + channel)) & 1) << (7 - bit) for bit in range(3))

    return tuple((level(number, 0), level(number, 1), level(number, 2)) for number in range(1, count + 1))


# Encodings of label files


class LabelError(ValueError):
    """A label map contains values that are neither classes nor ignored."""


@dataclass(frozen=True)
class Encoding:
    """Maps the values in a label file to class indices. An RGB colour is treated as the value 0xRRGGBB."""

    name: str  # a key of `ENCODINGS`
    meaning: Mapping[int, int]  # every valid value -> its class index, or 255 if it is ignored
    classes: int  # number of classes
    coloured: bool = False  # whether label files are RGB images instead of one number per pixel

    def __call__(self, raw: np.ndarray) -> np.ndarray:
        """Convert a label map to class indices.

        Args:
            raw: (H, W) uint8, or (H, W, 3) uint8 if `coloured`.

        Returns:
            (H, W) uint8, with 255 for ignored pixels.

        Raises:
            LabelError: The map contains values that are not in `meaning`.
        """
        values = self.values(raw)
        valid_values = np.array(sorted(self.meaning))
        labels = np.array([self.meaning[value] for value in valid_values], dtype=np.uint8)

        # Colours are searched per pixel. For numbers, build a lookup table of all 256 values and index it.
        queries = values if self.coloured else np.arange(256)
        indices = np.searchsorted(valid_values, queries).clip(max=len(valid_values) - 1)
        result = labels[indices]
        is_invalid = valid_values[indices] != queries
        if not self.coloured:
            result = result[values]
            is_invalid = is_invalid[values]

        if is_invalid.any():
            invalid, counts = np.unique(values[is_invalid], return_counts=True)
            listed = [f"{self.show(value)} at {count:,} pixels" for value, count in zip(invalid, counts, strict=True)]
            raise LabelError(
                f"{len(invalid)} invalid label{'s' * (len(invalid) > 1)}: {some_of(listed)}; "
                + self.explain(invalid.tolist())
            )
        return result

    def count(self, raw: np.ndarray) -> dict[int, int]:
        """Return the number of pixels with each value in a label map, including invalid values."""
        values, counts = np.unique(self.values(raw), return_counts=True)
        return dict(zip(values.tolist(), counts.tolist(), strict=True))

    def show(self, value: int) -> str:
        """Format a value as a number, or as `#rrggbb` if it is a colour."""
        return f"#{value:06x}" if self.coloured else str(value)

    def values(self, raw: np.ndarray) -> np.ndarray:
        """Return one integer per pixel of a label map, (H, W). Colours are packed as 0xRRGGBB."""
        expected = "(H, W, 3) colours" if self.coloured else "(H, W) numbers"
        if raw.dtype != np.uint8 or raw.ndim != (3 if self.coloured else 2) or (self.coloured and raw.shape[2] != 3):
            raise ValueError(f"encoding {self.name} reads {expected} in uint8, got {raw.shape} {raw.dtype}")
        if not self.coloured:
            return raw
        red, green, blue = np.moveaxis(raw.astype(np.int32), 2, 0)
        return red << 16 | green << 8 | blue

    def explain(self, unknown: Collection[int]) -> str:
        """Return the likely cause of the invalid values `unknown`, and how to fix it."""
        if self.coloured:
            return "every colour must be in the palette; resizing, blending or saving as JPEG introduces others"
        if self.name == "cityscapes_label_ids":
            return "label ids are 0 to 33; is this an instance map (*_instanceIds.png)?"

        count = self.classes
        first = int(self.name == "zero_is_ignored")  # value of the first class
        if set(unknown) == {254}:
            return (
                "254 is probably 255 after 1 was subtracted from every label; set ignore=[254], or encode the labels "
                "again"
            )
        if first == 0 and set(unknown) == {count}:
            return (
                f"the {count} classes are 0 to {count - 1}; if {count} is void, set ignore=[{count}]; if the labels "
                "are off by one, because 0 means 'other', set encoding=zero_is_ignored"
            )
        if first == 0 and count == len(CITYSCAPES_LABEL_IDS) and max(unknown) <= LAST_LABEL_ID:
            return "these look like Cityscapes' label ids (*_labelIds.png); use encoding=cityscapes_label_ids"
        return (
            f"with {self.name} the {count} classes are {first} to {count - 1 + first}; check the class list, or "
            "exclude values with ignore=[...]"
        )


def _make_numeric_encoding(name: str, classes: ClassList, ignore: Collection[int] = ()) -> Encoding:
    """Create an encoding with one value per class. 255 and the values in `ignore` are ignored."""
    if not all(0 <= value <= 255 for value in ignore):
        raise ValueError(f"ignore must list values from 0 to 255, got {list(ignore)}")

    class_values: Sequence[int] = range(len(classes))
    void: dict[int, int] = {}
    if name == "zero_is_ignored":
        class_values = range(1, len(classes) + 1)
        void = {0: IGNORE}
    elif name == "cityscapes_label_ids":
        if len(classes) != len(CITYSCAPES_LABEL_IDS):
            raise ValueError(f"encoding {name} needs {len(CITYSCAPES_LABEL_IDS)} classes, got {len(classes)}")
        class_values = CITYSCAPES_LABEL_IDS
        void = dict.fromkeys(range(LAST_LABEL_ID + 1), IGNORE)

    meaning = void | {value: label for label, value in enumerate(class_values)}
    return Encoding(name, meaning | dict.fromkeys((IGNORE, *ignore), IGNORE), len(classes))


def _make_colour_encoding(classes: ClassList, ignore: Collection[int] = ()) -> Encoding:
    """Create an encoding from the palette. It ignores the colours in `ignore`, and black unless a class has it."""
    meaning: dict[int, int] = {}
    for label, (red, green, blue) in enumerate(classes.palette):
        value = red << 16 | green << 8 | blue
        if value in meaning:
            pair = f"{classes.names[meaning[value]]!r} and {classes.names[label]!r}"
            raise ValueError(
                f"classes {pair} share the colour #{value:06x}; give them different colours, or use another encoding"
            )
        meaning[value] = label
    meaning = {0: IGNORE} | meaning | dict.fromkeys(ignore, IGNORE)
    return Encoding("colours", meaning, len(classes), coloured=True)


def _make_coco_stuff_encoding(classes: ClassList, ignore: Collection[int] = ()) -> Encoding:
    """Create the encoding that merges the 171 classes of COCO-Stuff's label maps into its 27 groups."""
    if len(classes) != len(COCO_STUFF):
        raise ValueError(
            f"encoding coco_stuff has {len(COCO_STUFF)} classes, got {len(classes)}; set classes=coco_stuff"
        )
    meaning = dict.fromkeys(range(coco_stuff.LAST_VALUE + 1), IGNORE)
    for label, (_, values) in enumerate(coco_stuff.GROUPS.values()):
        meaning |= dict.fromkeys(values, label)
    return Encoding("coco_stuff", meaning | dict.fromkeys((IGNORE, *ignore), IGNORE), len(classes))


ENCODINGS: dict[str, Callable[..., Encoding]] = {
    "train_ids": partial(_make_numeric_encoding, "train_ids"),
    "zero_is_ignored": partial(_make_numeric_encoding, "zero_is_ignored"),
    "cityscapes_label_ids": partial(_make_numeric_encoding, "cityscapes_label_ids"),
    "coco_stuff": _make_coco_stuff_encoding,
    "colours": _make_colour_encoding,
}
"""Factories of `Encoding` by name. Each takes a `ClassList` and, optionally, additional values to `ignore`.

- `train_ids`: values 0 to K-1 are the K classes.
- `zero_is_ignored`: values 1 to K are the classes, 0 is ignored: mmsegmentation's `reduce_zero_label`.
- `cityscapes_label_ids`: Cityscapes' own ids, of which 19 are classes and the others up to 33 ignored.
- `coco_stuff`: COCO-Stuff's values 0 to 181, merged into its 27 groups.
- `colours`: RGB label maps in which each class has its palette colour.
"""
