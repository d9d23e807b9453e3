"""The `scale` of a segmentation head. It needs no torch, so that exported files can use it too."""


def short_side_at(scale: tuple[int, int], frame: tuple[int, int]) -> int:
    """Return the short side of the largest frame of this shape whose long and short side fit those of `scale`."""
    return max(1, round(min(min(scale), max(scale) * min(frame) / max(frame))))
