"""The `scale` of a segmentation head. It needs no torch, so that exported files can use it too."""


def rescaled_size(height: int, width: int, scale: tuple[int, int]) -> tuple[int, int]:
    """Return the height and width of an image resized to the maximum long and short side in `scale`, as in mmcv."""
    factor = min(max(scale) / max(height, width), min(scale) / min(height, width))
    return max(1, int(height * factor + 0.5)), max(1, int(width * factor + 0.5))
