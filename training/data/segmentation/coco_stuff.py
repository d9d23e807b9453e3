"""COCO-Stuff's 27 groups of classes (Caesar, Uijlings and Ferrari, 2018), some with more descriptive names."""

from collections.abc import Sequence

# Group name -> (hex colour, values in the dataset's label maps). A comment gives the original name where it differs.
GROUPS: dict[str, tuple[str, Sequence[int]]] = {
    "person": ("dc143c", (0,)),
    "vehicle": ("1e46dc", range(1, 9)),
    "street furniture": ("faaa1e", (9, 10, 12, 13, 14)),  # outdoor
    "animal": ("ff6e14", range(15, 25)),
    "accessory": ("f078c8", (26, 27, 30, 31, 32)),
    "sports equipment": ("00e6c8", range(33, 43)),  # sports
    "tableware": ("96dcff", (43, 45, 46, 47, 48, 49, 50)),  # kitchen
    "food": ("ffdc00", range(51, 61)),
    "furniture": ("a0522d", (61, 62, 63, 64, 66, 69)),
    "electronics": ("00a0a0", range(71, 77)),  # electronic
    "appliance": ("c8c8f0", range(77, 82)),
    "household item": ("b450ff", range(83, 90)),  # indoor
    "textile": ("ffb4b4", (91, 92, 103, 104, 108, 130, 136, 140, 151, 166, 167)),
    "plant": ("46a028", (93, 96, 118, 123, 128, 133, 141, 162, 168)),
    "building": ("8c6450", (94, 95, 127, 150, 157, 165)),
    "fixture": ("d2a064", (97, 106, 107, 109, 111, 122, 129, 132, 155, 160, 164)),  # furniture-stuff
    "fence": ("be9999", (98, 112, 137, 145, 163)),  # structural
    "raw material": ("8c963c", (99, 131, 138, 142)),  # raw-material
    "floor": ("643c78", (100, 113, 114, 115, 116, 117)),
    "ceiling": ("e6e6b4", (101, 102)),
    "sky": ("6eb4f0", (105, 156)),
    "ground": ("964b96", (110, 124, 125, 135, 139, 143, 144, 146, 148, 153, 158)),
    "water": ("0078be", (119, 147, 154, 177, 178)),
    "other food": ("bee650", (120, 121, 152, 169)),  # food-stuff
    "rock": ("5a5a5a", (126, 134, 149, 159, 161, 181)),  # solid
    "wall": ("a0a0aa", (170, 171, 172, 173, 174, 175, 176)),
    "window": ("78f0dc", (179, 180)),
}

LAST_VALUE = 181  # smaller values that are in no group are classes that COCO does not annotate
