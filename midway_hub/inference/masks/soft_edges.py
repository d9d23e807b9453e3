"""The uncertainty of labels, and the soft edges and scores that it gives their masks.

An *uncertainty* is (H, W) uint8: 255 times the probability that a pixel's label is wrong.
"""

import numpy as np

EDGE_SHARE = 0.008  # of a frame's short side: how far from a mask's outline its edge may be soft
MIN_EDGE = 2  # pixels
CONTRAST = 2.0  # opacity per unit of probability, so that 0.25 is transparent and 0.75 is opaque
BLUR_SHARE = 0.25  # of that distance, the standard deviation of the blur that removes steps from an outline


def object_uncertainty(foreground: np.ndarray) -> np.ndarray:
    """Return the uncertainty of objects on a background, given the `quantised` probability (H, W) of any object."""
    return np.minimum(foreground, 255 - foreground)


def mask_score(mask: np.ndarray, uncertainty: np.ndarray | None) -> float:
    """Return the mean probability of the pixels of a mask that is not empty; 1 without an uncertainty."""
    return 1.0 if uncertainty is None else round(1 - float(uncertainty[mask].mean()) / 255, 4)


def cut_out(frame: np.ndarray, mask: np.ndarray, uncertainty: np.ndarray | None) -> np.ndarray:
    """Return a mask (H, W) of a frame (H, W, 3) on a transparent background: (H, W, 4) uint8, with straight alpha.

    Near the outline, opacity follows the probability. Farther out, the colours are black, so that the file does not
    contain the background.
    """
    from scipy import ndimage  # every result imports this module, and flow starts without scipy

    reach = max(MIN_EDGE, round(EDGE_SHARE * min(mask.shape)))
    is_near = ndimage.maximum_filter(mask, 2 * reach + 1)
    is_edge = is_near & ~ndimage.minimum_filter(mask, 2 * reach + 1)

    opacity = mask.astype(np.float32)
    if uncertainty is not None:
        doubt = np.minimum(uncertainty[is_edge] / 255, 0.5)  # among many classes, the winner may have less than half
        probability = np.where(mask[is_edge], 1 - doubt, doubt)
        opacity[is_edge] = (0.5 + CONTRAST * (probability - 0.5)).clip(0, 1)
    alpha = np.rint(255 * ndimage.gaussian_filter(opacity, BLUR_SHARE * reach)).astype(np.uint8)
    return np.dstack([frame, alpha]) * is_near[..., None]
