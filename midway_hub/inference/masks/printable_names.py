"""Class names in images, where no installed font may have their characters."""

import logging
from collections.abc import Sequence

from midway_hub.media.drawing import FONT_SIZE, font_for

logger = logging.getLogger("midway_hub")


def drawable_names(names: Sequence[str]) -> list[str]:
    """Replace the names that would be drawn as boxes by `class N`, counted from 0, with a warning that lists them."""
    if "".join(names).isascii():
        return [*names]
    from matplotlib import font_manager

    characters = font_manager.get_font(getattr(font_for(names, FONT_SIZE), "path", "")).get_charmap().keys()
    drawn = [name if characters >= set(map(ord, name)) else f"class {number}" for number, name in enumerate(names)]
    if legend := [f"{short} = {name}" for short, name in zip(drawn, names, strict=True) if short != name]:
        logger.warning(
            "No font here has the characters of these names, so they are drawn as numbers: %s. To draw them, install a "
            "font such as Noto Sans CJK, and delete matplotlib's font cache.",
            ", ".join(legend),
        )
    return drawn
