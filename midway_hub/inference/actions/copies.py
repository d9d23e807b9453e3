"""Copies among the examples. Each would validate the other, so they count as one example."""

import logging
from collections.abc import Sequence

import numpy as np

from midway_hub._utils.messages import some_of
from midway_hub.inference.actions.collection import MAX_NAMED, ClipEntry

MAX_DISTANCE = 0.04  # squared, between the embeddings of copies: a cosine of 0.98. Two takes can come close to it
MAX_RELATIVE_DISTANCE = 0.1  # the same, relative to the mean of all pairs, for examples that all look alike
ROUNDING = 1e-6

logger = logging.getLogger("midway_hub")


def find_originals(entries: Sequence[ClipEntry], embeddings: np.ndarray) -> list[int]:
    """Return the positions of the examples that do not copy an earlier one of their class, and name the others.

    Args:
        entries: The n labelled examples.
        embeddings: (n, C).
    """
    centred = embeddings - embeddings.mean(0, dtype=float)
    norms = np.square(centred).sum(1)
    limit = min(MAX_DISTANCE, MAX_RELATIVE_DISTANCE * 2 * norms.mean()) + ROUNDING
    is_close = norms[:, None] + norms - 2 * centred @ centred.T <= limit
    names = [str(entry.path or f"example {position}") for position, entry in enumerate(entries)]

    is_original = np.zeros(len(entries), bool)
    copies = []
    conflicts = []
    for position, entry in enumerate(entries):
        matches = np.flatnonzero(is_close[position] & is_original).tolist()
        same_class = [match for match in matches if entries[match].label == entry.label]
        is_original[position] = not same_class
        if same_class:
            copies.append(f"{names[position]} (of {names[same_class[0]]})")
        elif matches:
            conflicts.append(f"{names[matches[0]]} and {names[position]}")

    if copies:
        logger.warning("skipped, because they are copies of other examples: %s", some_of(copies, MAX_NAMED))
    if conflicts:
        logger.warning("these examples look identical, but have different labels: %s", some_of(conflicts, MAX_NAMED))
    return np.flatnonzero(is_original).tolist()
