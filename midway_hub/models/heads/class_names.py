"""Other names of classes: plurals, synonyms, and those of COCO's own files, Pascal VOC and Cityscapes."""

import re
from collections.abc import Sequence

COCO_STUFF_ORDER = (
    "banner blanket bridge cardboard counter curtain door floor-wood flower fruit gravel house light mirror net pillow "
    "platform playingfield railroad river road roof sand sea shelf snow stairs tent towel wall-brick wall-stone "
    "wall-tile wall-wood water window-blind window tree fence ceiling sky cabinet table floor pavement mountain grass "
    "dirt paper food building rock wall rug"
)
"""The stuff classes in the order of COCO's panoptic annotations, where they follow the 80 things."""

SYNONYMS = {
    "airplane": ("aeroplane", "plane", "aircraft"),
    "bicycle": ("bike",),
    "boat": ("ship",),
    "car": ("automobile",),
    "cell phone": ("phone", "mobile phone", "smartphone"),
    "couch": ("sofa",),
    "cow": ("cattle",),
    "cup": ("mug",),
    "donut": ("doughnut",),
    "fire hydrant": ("hydrant",),
    "grass": ("lawn",),
    "hair drier": ("hair dryer",),
    "knife": ("knives",),
    "motorcycle": ("motorbike",),
    "mouse": ("mice",),
    "pavement": ("sidewalk", "footpath"),
    "person": ("people", "pedestrian", "human"),
    "plant": ("vegetation",),
    "railroad": ("railway", "rail track"),
    "refrigerator": ("fridge",),
    "remote": ("remote control",),
    "road": ("street",),
    "rug": ("carpet",),
    "sea": ("ocean",),
    "shelf": ("shelves",),
    "sports ball": ("ball",),
    "truck": ("lorry",),
    "tv": ("television", "tv monitor", "monitor"),
}
COCO_SUFFIX = re.compile(r"(-(other|stuff|merged))+$")  # as in `sky-other-merged`
PLURAL_ENDINGS = {"": "", "s": "", "es": "", "ies": "y"}  # and what takes their place in the singular


def find_name(name: str, known: Sequence[str]) -> str | None:
    """Return which of a head's names a user means, whatever its case and spacing; None if there is none."""
    if name in known:
        return name
    meanings = {_folded(synonym): each for each in known for synonym in SYNONYMS.get(each, ())}
    meanings |= {_folded(each): each for each in known}
    folded = _folded(COCO_SUFFIX.sub("", name))
    singulars = (folded.removesuffix(old) + new for old, new in PLURAL_ENDINGS.items() if folded.endswith(old))
    return next((meanings[each] for each in singulars if each in meanings), None)


def coco_order(names: Sequence[str]) -> tuple[str, ...]:
    """Put COCO's 133 classes into the order of its annotations; empty for any other classes."""
    stuff = COCO_STUFF_ORDER.split()
    return (*(name for name in names if name not in stuff), *stuff) if set(stuff) < set(names) else ()


def _folded(name: str) -> str:
    return re.sub(r"[\s_-]", "", name.casefold())
