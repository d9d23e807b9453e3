"""Tell whether frames are those of a fit, allowing for compression and for a stretched range of values."""

from collections.abc import Iterable

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.experimental.fitting.field import COLOUR_SCALE, TrackField
from midway_hub.models.layers.flow import resized

CELLS = 16  # along each side of a frame; their mean brightness is compared
MIN_CELL_SIDE = 8  # pixels; smaller cells would show the noise of compression
MAX_CELL_ERROR = 0.12  # brightness from 0 to 1; H.264 at a CRF of 40 changes a cell by up to 0.08
MAX_RELATIVE_ERROR = 0.5  # root mean square over the cells, in standard deviations; another scene has about 1.4
NOISE = 0.01  # brightness; a further allowance, for frames that are nearly blank
MIN_UNCOVERED = 0.25  # fraction of a cell of a preview that has to be free of markers


def matches_field(field: TrackField, frames: Iterable[np.ndarray]) -> bool:
    """Compare all fitted frames (H, W, 3) with the reduced colours that a field keeps of them."""
    stored = []
    given = []
    for cues, frame in zip(field.cues, frames, strict=True):
        brightness = cues[..., -3:].float().mean(-1).cpu() / COLOUR_SCALE
        reduced = resized(_brightness(frame)[None, None], (cues.shape[0], cues.shape[1]))[0, 0]
        stored.append(_cell_means(brightness, frame.shape))
        given.append(_cell_means(reduced, frame.shape))
    return _are_alike(torch.stack(stored), torch.stack(given), MAX_CELL_ERROR)


def matches_preview(preview: np.ndarray, frame: np.ndarray, uncovered: np.ndarray) -> bool:
    """Compare a frame (H, W, 3) with its preview of the same size, where `uncovered` (H, W) says that has no marker."""
    weights = torch.from_numpy(uncovered).float()
    fractions = _cell_means(weights, frame.shape)
    cells = fractions > MIN_UNCOVERED
    if cells.sum() < 2:
        return True
    stored, given = (_cell_means(_brightness(image) * weights, frame.shape) / fractions for image in (preview, frame))
    return _are_alike(stored[cells], given[cells], max_cell_error=1.0)  # markers may have looked different


def _brightness(frame: np.ndarray) -> Tensor:
    return torch.from_numpy(frame.mean(-1, dtype=np.float32)) / (255 if frame.dtype == np.uint8 else 1)


def _cell_means(image: Tensor, frame_shape: tuple[int, ...]) -> Tensor:
    rows, columns = (max(2, min(CELLS, side // MIN_CELL_SIDE)) for side in frame_shape[:2])
    return F.adaptive_avg_pool2d(image[None], (rows, columns))[0]


def _are_alike(stored: Tensor, given: Tensor, max_cell_error: float) -> bool:
    """Compare brightness after matching its mean and its spread, since the fit may have stretched the values."""
    gain = stored.std() / given.std().clamp_min(1e-6)
    errors = (gain * (given - given.mean()) - (stored - stored.mean())).abs()
    is_same_scene = errors.square().mean().sqrt() <= MAX_RELATIVE_ERROR * stored.std() + NOISE
    return bool(is_same_scene and errors.max() <= max_cell_error)
