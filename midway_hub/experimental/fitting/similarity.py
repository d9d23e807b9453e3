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


def matches_field(field: TrackField, frames: Iterable[np.ndarray]) -> bool:
    """Compare all fitted frames (H, W, 3) with the reduced colours that a field keeps of them."""
    stored = []
    given = []
    for cues, frame in zip(field.cues, frames, strict=True):
        brightness = cues[..., -3:].float().mean(-1).cpu() / COLOUR_SCALE
        reduced = resized(_brightness(frame)[None, None], (cues.shape[0], cues.shape[1]))[0, 0]
        stored.append(_cell_means(brightness, frame.shape))
        given.append(_cell_means(reduced, frame.shape))
    return _are_alike(torch.stack(stored), torch.stack(given))


def _brightness(frame: np.ndarray) -> Tensor:
    return torch.from_numpy(frame.mean(-1, dtype=np.float32)) / (255 if frame.dtype == np.uint8 else 1)


def _cell_means(image: Tensor, frame_shape: tuple[int, ...]) -> Tensor:
    rows, columns = (max(2, min(CELLS, side // MIN_CELL_SIDE)) for side in frame_shape[:2])
    return F.adaptive_avg_pool2d(image[None], (rows, columns))[0]


def _are_alike(stored: Tensor, given: Tensor) -> bool:
    """Compare brightness after matching its mean and its spread, since the fit may have stretched the values."""
    gain = stored.std() / given.std().clamp_min(1e-6)
    errors = (gain * (given - given.mean()) - (stored - stored.mean())).abs()
    is_same_scene = errors.square().mean().sqrt() <= MAX_RELATIVE_ERROR * stored.std() + NOISE
    return bool(is_same_scene and errors.max() <= MAX_CELL_ERROR)
