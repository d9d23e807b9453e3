"""Moving objects in front of a fixed or shaking camera: what differs from the median of the aligned frames.

Frames are (3, H, W), uint8 or in [0, 1]. An alignment is an affine map (2, 3) from the coordinates of the background to
those of a frame, as for `F.affine_grid`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Self

import numpy as np
import torch
import torch.nn.functional as F
from scipy import ndimage
from torch import Tensor

from midway_hub.batching.workers import map_on_host
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.tracking.regions import resize_image

SAMPLES = 33  # frames that the median is taken of

# Alignment, on grey frames of unit variance
ALIGNMENT_SIDE = 96  # pixels
ALIGNMENT_STEPS = 4
OUTLIER = 0.25  # difference from which a pixel shows something else
MIN_IMPROVEMENT = 0.95  # factor by which moving a frame must lower its mean difference
MAX_SHAKE = 0.15  # of the frame's sides
MAX_OUTLIERS = 0.7  # share of a frame that still shows the same scene
MAX_TYPICAL_OUTLIERS = 0.3  # the same for the median frame

# Differences are in units of each pixel's tolerance
OPPONENT_COLOURS = ((1 / 3, 1 / 3, 1 / 3), (0.5, 0.0, -0.5), (-0.25, 0.5, -0.25))
MIN_TOLERANCE = (0.02, 0.01, 0.01)  # of these channels
DEVIATIONS = 1.5  # median absolute deviations that are added to it, as on water and leaves
WEAK = 2.75  # difference of all pixels of an object
STRONG = 4.5  # difference of some of them
MIN_STRONG_PIXELS = 8
MIN_STRONG_SHARE = 0.15
BLUR_SHARE = 0.5  # of the largest difference nearby, below which a pixel is in the blur of an outline
MIN_OUTLINE = 0.9  # contrast of an object's outline in the frame, relative to that in the background
MAX_CORRELATION = 0.8  # of its texture with the background's; more is a change of light
MAX_HOLE = 0.01  # share of the frame up to which holes are filled

# A large region needs no outline if it is passing: it differs from both an earlier and a later frame
PASSING_FRAMES = 8  # distance to these frames
MIN_PASSING_AREA = 0.01  # share of the frame
MIN_PASSING_SHARE = 0.5  # of the region's pixels


@dataclass(frozen=True)
class Background:
    """The empty scene, and how much each of its pixels varies."""

    colours: Tensor  # (1, 3, H, W), opponent colours
    tolerance: Tensor  # (1, 3, H, W)
    frames: Sequence[Tensor]  # that it was fitted to
    alignments: Sequence[Tensor]  # one for each frame

    @classmethod
    def fit(cls, frames: Sequence[Tensor], device: torch.device) -> Self | None:
        """Estimate the background of consecutive frames; None if the camera moves away, or there is a cut.

        It is computed on the CPU; `device` is as for `map_on_host`.
        """
        chosen = evenly_spaced(len(frames), SAMPLES)
        greys = [_grey(frames[position]) for position in chosen]
        shifts = torch.stack([*map_on_host(partial(_shift, greys[len(greys) // 2]), greys, device)])
        shifts[:, :, 2] -= shifts[:, :, 2].median(0).values
        reference = torch.stack([*map(_warp, greys, shifts, strict=True)]).median(0).values

        def align(frame: Tensor) -> tuple[Tensor, float]:
            grey = _grey(frame)
            alignment = _align(reference, grey)
            return alignment, float((_differences(reference, grey, alignment).abs() > OUTLIER).float().mean())

        alignments = []
        outliers = []
        for alignment, outlier_share in map_on_host(align, frames, device):
            if outlier_share > MAX_OUTLIERS or (alignment - _identity()).abs().max() > 2 * MAX_SHAKE:
                return None
            alignments.append(alignment)
            outliers.append(outlier_share)
        if np.median(outliers) > MAX_TYPICAL_OUTLIERS:
            return None

        samples = [*map_on_host(lambda each: _warp(_colours(frames[each]), alignments[each]), chosen, device)]
        rough = _median(torch.stack(samples))
        exposed = torch.stack([*map_on_host(lambda sample: match_exposure(sample, rough), samples, device)])
        colours = _median(exposed)
        deviation = _blur(_median((exposed - colours).abs_()), 5)
        return cls(
            colours,
            DEVIATIONS * deviation + deviation.new_tensor(MIN_TOLERANCE)[:, None, None],
            frames,
            alignments,
        )

    @property
    def camera_travels(self) -> bool:
        """Whether the frames drift more than they shake. Parallax then makes near edges differ from the median."""
        shifts = torch.stack(self.alignments)[:, :, 2].numpy() * ALIGNMENT_SIDE / 2  # about in pixels of the alignment
        times = np.arange(len(shifts))
        drift = times[:, None] * np.polyfit(times, shifts, 1)[0]
        return bool(np.abs(drift[-1] - drift[0]).max() > 1 and drift.var(0).sum() > (shifts - drift).var(0).sum())

    def subtract(self, position: int) -> np.ndarray:
        """Return the objects (H, W) bool in the frame that `fit` got at a position."""
        colours = _colours(self.frames[position])
        inverse = torch.linalg.inv(
            torch.cat([self.alignments[position], torch.eye(3, dtype=torch.float32, device="cpu")[2:]])
        )[:2]
        expected = match_exposure(_warp(self.colours, inverse), colours)
        is_known = _warp(torch.ones_like(colours[:, :1]), inverse, outside="zeros") > 0.5
        tolerance = _warp(self.tolerance, inverse)

        def difference_from(image: Tensor) -> np.ndarray:
            return np.linalg.norm(((colours - image) / tolerance * is_known)[0].numpy(), axis=0)

        def changed(offset: int) -> np.ndarray:
            other = min(max(position + offset, 0), len(self.frames) - 1)
            aligned = _warp(_warp(_colours(self.frames[other]), self.alignments[other]), inverse)
            return difference_from(match_exposure(aligned, colours)) > WEAK

        # Hysteresis: keep the regions of weak differences that have enough strong ones
        difference = difference_from(expected)
        is_weak = difference > np.maximum(WEAK, BLUR_SHARE * ndimage.maximum_filter(difference, 3))
        regions, count = ndimage.label(ndimage.uniform_filter(is_weak.astype(np.float32), 3) > 0.5)
        strong = np.bincount(regions[difference > STRONG], minlength=count + 1)
        is_kept = strong > np.maximum(MIN_STRONG_PIXELS, MIN_STRONG_SHARE * np.bincount(regions.ravel()))
        mask = is_kept[regions] & (regions > 0)
        if not mask.any():
            return mask

        holes, _ = ndimage.label(~ndimage.grey_closing(mask, 5))
        mask = (holes == 0) | (np.bincount(holes.ravel()) < MAX_HOLE * mask.size)[holes]
        return _without_ghosts(mask, colours, expected, changed)


def _without_ghosts(
    mask: np.ndarray, colours: Tensor, background: Tensor, changed: Callable[[int], np.ndarray]
) -> np.ndarray:
    """Remove the regions that are a change of light, or the gap that a part of the background has left.

    `changed` returns the pixels (H, W) that differ in the frame at an offset from this one.
    """
    regions, count = ndimage.label(mask)

    def total(values: np.ndarray, where: np.ndarray) -> np.ndarray:
        return np.bincount(regions[where], values[where], count + 1)

    now, before = (torch.cat(torch.gradient(image[0], dim=(1, 2))).numpy() for image in (colours, background))
    energy_now = np.square(now).sum(0)
    energy_before = np.square(before).sum(0)
    outline = mask & ~ndimage.minimum_filter(mask, 5)
    has_outline = total(np.sqrt(energy_now), outline) > MIN_OUTLINE * total(np.sqrt(energy_before), outline)

    inside = ndimage.minimum_filter(mask, 7)
    norms = np.sqrt(total(energy_now, inside) * total(energy_before, inside))
    has_own_texture = total((now * before).sum(0), inside) <= MAX_CORRELATION * norms
    is_object = has_outline & has_own_texture

    # A plain subject in front of much texture has as weak an outline as a gap, but a gap stays in place
    areas = total(mask, mask)
    is_doubtful = has_own_texture & ~has_outline & (areas > MIN_PASSING_AREA * mask.size)
    if is_doubtful.any():
        passing = total(changed(-PASSING_FRAMES) & changed(PASSING_FRAMES), mask)
        is_object |= is_doubtful & (passing > MIN_PASSING_SHARE * areas)
    return is_object[regions]


def _median(images: Tensor) -> Tensor:
    """Return `images.median(0).values`, for which NumPy's vectorised sort is faster."""
    return torch.from_numpy(np.sort(images.numpy(), axis=0)[(len(images) - 1) // 2].copy())


def _blur(image: Tensor, side: int) -> Tensor:
    return torch.from_numpy(ndimage.uniform_filter(image.numpy(), (1, 1, side, side)))


def _colours(frame: Tensor) -> Tensor:
    image = resize_image(frame, (frame.shape[1], frame.shape[2]))
    return _blur(torch.einsum("kc,bchw->bkhw", image.new_tensor(OPPONENT_COLOURS), image), 3)


def match_exposure(source: Tensor, target: Tensor) -> Tensor:
    """Map the colours (1, C, H, W) of an image to those of the same scene under other light, by a robust fit."""
    terms = torch.cat([source, source[:, :1].square(), torch.ones_like(source[:, :1])], 1)
    inputs = terms[0, :, ::4, ::4].flatten(1).T
    changes = (target - source)[0, :, ::4, ::4].flatten(1).T
    residuals = changes - changes.median(0).values
    for _ in range(ALIGNMENT_STEPS):
        weights = reweighted_fit(inputs, changes, residuals.square().sum(1).sqrt())  # `norm` is slow over this axis
        residuals = changes - inputs @ weights
    return source + torch.einsum("ck,bchw->bkhw", weights, terms)


def reweighted_fit(inputs: Tensor, targets: Tensor, errors: Tensor) -> Tensor:
    """Do one step of iteratively reweighted least squares: rows with errors far above the median hardly count."""
    weighted = inputs.T / (1 + (errors / (3 * errors.median() + 1e-3)).square()).square()
    ridge = 1e-5 * len(inputs) * torch.eye(inputs.shape[1], dtype=torch.float32, device="cpu")
    return torch.linalg.solve(weighted @ inputs + ridge, weighted @ targets)


# Alignment


def _grey(frame: Tensor) -> Tensor:
    height, width = (round(side * ALIGNMENT_SIDE / min(frame.shape[1:])) for side in frame.shape[1:])
    grey = resize_image(frame, (height, width)).mean(1, keepdim=True)
    return (grey - grey.median()) / (grey.std() + MIN_TOLERANCE[0])


def _warp(image: Tensor, alignment: Tensor, outside: str = "border") -> Tensor:
    if torch.equal(alignment, _identity()):
        return image
    grid = F.affine_grid(alignment[None], list(image.shape), align_corners=False)
    return F.grid_sample(image, grid, padding_mode=outside, align_corners=False)


def _differences(reference: Tensor, grey: Tensor, alignment: Tensor) -> Tensor:
    aligned = _warp(grey, alignment)
    return (match_exposure(reference, aligned) - aligned).flatten()


def _better(reference: Tensor, grey: Tensor, plain: Tensor, moved: Tensor) -> Tensor:
    """Return the alignment `moved` only if it clearly helps: on a plain background, it may follow an object."""
    if torch.equal(plain, moved):
        return plain
    before, after = (_differences(reference, grey, each).abs().clamp(max=OUTLIER).mean() for each in (plain, moved))
    return moved if after < MIN_IMPROVEMENT * before else plain


def _shift(reference: Tensor, grey: Tensor) -> Tensor:
    """Align a frame to whole pixels, by phase correlation."""
    height, width = grey.shape[2:]
    down, across = (torch.hann_window(side, dtype=grey.dtype, device=grey.device) for side in (height, width))
    window = (down[:, None] * across).sqrt()
    spectrum = torch.fft.rfft2(grey * window) * torch.fft.rfft2(reference * window).conj()
    correlation = torch.fft.irfft2(spectrum / (spectrum.abs() + 1e-6), (height, width))
    row, column = divmod(int(correlation.argmax()), width)
    shifted = _identity()
    shifted[:, 2] = (shifted.new_tensor([2 * column / width, 2 * row / height]) + 1) % 2 - 1
    return _better(reference, grey, _identity(), shifted)


def _align(reference: Tensor, grey: Tensor) -> Tensor:
    """Refine `_shift` by Gauss-Newton steps."""
    height, width = grey.shape[2:]
    coordinates = F.affine_grid(_identity()[None], list(grey.shape), align_corners=False).view(-1, 2)
    down, across = torch.gradient(reference[0, 0], spacing=(2 / height, 2 / width))
    terms = F.pad(coordinates, (0, 1), value=1.0)
    jacobian = torch.cat([across.reshape(-1, 1) * terms, down.reshape(-1, 1) * terms], 1)

    refined = shifted = _shift(reference, grey)
    for _ in range(ALIGNMENT_STEPS):
        differences = _differences(reference, grey, refined)
        refined = refined + reweighted_fit(jacobian, differences, differences.abs()).view(2, 3)
    return _better(reference, grey, shifted, refined)


def _identity() -> Tensor:
    """Return the alignment (2, 3) that leaves a frame where it is."""
    return torch.eye(2, 3, dtype=torch.float32, device="cpu")
