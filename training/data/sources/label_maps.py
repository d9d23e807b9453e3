"""Telling label maps from footage, for datasets that keep both below one root, such as DAVIS."""

import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from midway_hub.media.picture_files import opened_picture

MAX_VALUES = 256  # in one label map
MIN_UNIFORM_SHARE = 0.8  # of its pixels, which equal their left neighbour

_LABEL_WORD = re.compile(
    r"(label|mask|instance|occlusion|matte|seg|semantic)s?|(label|seg)(map|mask)s?|segmentation[a-z]*|panoptic"
    r"|anno|[a-z]*annot(ations?)?|gt(fine|coarse)?|(ground)?truth"
)


def is_named_as_labels(path: str) -> bool:
    """Return whether a relative path contains a word such as `masks` or `Annotations`."""
    return any(map(_LABEL_WORD.fullmatch, re.findall(r"[a-z]+", path.lower())))


def looks_like_labels(files: Sequence[Path]) -> bool:
    """Return whether the first, the middle and the last image of a video all consist of a few uniform regions."""
    return all(_has_uniform_regions(files[index]) for index in sorted({0, len(files) // 2, len(files) - 1}))


def _has_uniform_regions(file: Path) -> bool:
    try:
        with opened_picture(file, file.name) as (image, _):
            pixels = np.atleast_3d(np.asarray(image))
    except OSError, ValueError:  # training reports unreadable frames
        return False

    changes = (pixels[:, 1:] != pixels[:, :-1]).any(axis=2)
    if changes.sum() > (1 - MIN_UNIFORM_SHARE) * changes.size:
        return False
    return len(np.unique(pixels[:, 1:][changes], axis=0)) <= MAX_VALUES
