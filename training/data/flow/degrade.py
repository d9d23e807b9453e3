"""Corruptions that make synthetic frame pairs as hard as real footage."""

import numpy as np
import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor
from torchvision.transforms.v2.functional import gaussian_blur

from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.supervised import Example, Examples

FOG_DENSITY = (0.3, 0.95)  # opacity of the densest fog
FOG_COLOUR = (60.0, 255.0)  # grey levels
FOG_CELLS = (2, 7)  # rows of the grid that the density is interpolated from
FOG_CHANGE = 0.12  # largest standard deviation of the density's change between the frames
DEFOCUS_SIGMA = (0.5, 2.0)  # pixels
DEFOCUS_KERNEL = 9  # pixels
DEFOCUS_CHANGE = (0.7, 1.3)  # factor on sigma in each frame
NOISE_SIGMA = (0.3, 4.0)  # grey levels
EXPOSURE_GAIN = (0.3, 2.0)  # above 1, highlights are clipped
EXPOSURE_GAMMA = (0.7, 2.2)
REFLECTION_STRENGTH = (0.01, 0.15)  # contrast of a reflection relative to the scene's
SHADOW_STRENGTH = (0.05, 0.5)  # standard deviation of the logarithm of brightness where it changes most
SHADOW_CELLS = (4, 24)  # rows of the grid that the change is interpolated from
BONNET_HEIGHT = (0.04, 0.22)  # fraction of the frame's height that a bonnet covers at its centre


class FlowDegradation(Settings):
    """Probability of each corruption of a labelled pair; none by default."""

    grey: float = Field(0.0, ge=0, le=1)
    """Probability of converting both frames to greyscale."""

    fog: float = Field(0.0, ge=0, le=1)
    """Probability of uneven fog that changes between the frames."""

    defocus: float = Field(0.0, ge=0, le=1)
    """Probability of blurring both frames, by slightly different amounts."""

    exposure: float = Field(0.0, ge=0, le=1)
    """Probability of under- or overexposing both frames."""

    reflection: float = Field(0.0, ge=0, le=1)
    """Probability of a faint static image over both frames, like a reflection in a windscreen; the flow ignores it."""

    shadows: float = Field(0.0, ge=0, le=1)
    """Probability of shadows and highlights that differ between the frames, as on shiny or turning objects."""

    bonnet: float = Field(0.0, ge=0, le=1)
    """Probability of a static surface, like the bonnet of a car, over the bottom of frames that show a road there."""

    noise: float = Field(0.0, ge=0, le=1)
    """Probability of sensor noise, added after the other corruptions."""

    still: float = Field(0.0, ge=0, le=1)
    """Probability of replacing the pair with two identical frames (blank half of the time) and zero flow."""


class DegradedExamples:
    """Labelled pairs with random corruptions, which are sampled anew on every access."""

    def __init__(self, examples: Examples, settings: FlowDegradation) -> None:
        self.examples = examples
        self.settings = settings
        self.fingerprint = examples.fingerprint

    def __len__(self) -> int:
        return len(self.examples)

    def example(self, index: int, generator: np.random.Generator, /) -> Example:
        settings = self.settings
        example = self.examples.example(index, generator)

        # Corruptions that also change the labels
        if generator.random() < settings.still:
            example = _still_pair(example, generator)
        if generator.random() < settings.bonnet and _shows_road(example["flow"]):
            example = _add_bonnet(example, generator)

        # Photometric corruptions, on frames (2, 3, H, W) in [0, 255]
        frames = torch.from_numpy(np.stack([example["source"], example["target"]])).float()
        if generator.random() < settings.defocus:
            frames = _defocus(frames, generator)
        if generator.random() < settings.shadows:
            frames = _add_shadows(frames, generator)
        if generator.random() < settings.fog:
            frames = _add_fog(frames, generator)
        if generator.random() < settings.reflection:
            frames = _add_reflection(frames, generator)
        if generator.random() < settings.exposure:
            frames = _expose(frames, generator)
        if generator.random() < settings.noise:
            noise = torch.from_numpy(generator.standard_normal(frames.shape, np.float32))
            frames = frames + generator.uniform(*NOISE_SIGMA) * noise
        if generator.random() < settings.grey:
            frames = frames.mean(1, keepdim=True).expand_as(frames)

        source, target = frames.round().clamp(0, 255).byte().numpy()
        return {**example, "source": source, "target": target}


def _still_pair(example: Example, generator: np.random.Generator) -> Example:
    """Replace both frames with the source frame or a blank one, and the flow with zeros."""
    frame = example["source"]
    if generator.random() < 0.5:
        frame = np.full_like(frame, generator.choice([0, 255, int(generator.integers(256))]))
    still = {"source": frame, "target": frame, "flow": np.zeros_like(example["flow"])}
    if "occluded" in example:
        still["occluded"] = np.zeros_like(example["occluded"])
    return {**example, **still}


def _shows_road(flow: np.ndarray) -> bool:
    """Return whether flow (2, H, W) looks like driving: vertical at the bottom, and much smaller at the horizon.

    If other scenes had bonnets too, a network would learn to treat any plain strip at the bottom of a frame as static.
    """
    _, _, middle, _, bottom = np.array_split(np.abs(flow), 5, axis=1)
    return bool(np.median(bottom[1]) > 2 * np.median(middle[1]) + 0.5 * np.median(middle[0]))


def _add_bonnet(example: Example, generator: np.random.Generator) -> Example:
    """Cover the bottom of both frames, up to a curved edge, with a part of the source frame turned upside down."""
    _, height, width = example["source"].shape
    y, x = np.mgrid[:height, :width]
    fraction = generator.uniform(*BONNET_HEIGHT) * (1 - generator.uniform(0, 3) * (x / width - 0.5) ** 2)
    edge = height * (1 - fraction)
    covered = y > edge

    contrast = generator.uniform(0.1, 0.8)
    surface = contrast * example["source"][:, ::-1] + generator.uniform(0, 255 * (1 - contrast))
    changed = {name: np.where(covered, surface.astype(np.uint8), example[name]) for name in ("source", "target")}
    changed["flow"] = np.where(covered, np.float32(0), example["flow"])
    if "occluded" in example:
        changed["occluded"] = ~covered & (example["occluded"] | (y + example["flow"][1] > edge))
    return {**example, **changed}


def _log_uniform(bounds: tuple[float, float], generator: np.random.Generator) -> float:
    return float(np.exp(generator.uniform(*np.log(bounds))))


def _add_reflection(frames: Tensor, generator: np.random.Generator) -> Tensor:
    """Add a faint copy of the source frame, rotated by 180 degrees, to both frames."""
    reflection = frames[0].flip(1, 2)
    return frames + _log_uniform(REFLECTION_STRENGTH, generator) * (reflection - reflection.mean())


def _add_shadows(frames: Tensor, generator: np.random.Generator) -> Tensor:
    """Multiply each frame by its own smooth noise, in a few regions."""
    rows = round(_log_uniform(SHADOW_CELLS, generator))
    noise = _upsample(generator.standard_normal((2, 1, rows, 2 * rows)), frames)
    regions = _upsample(generator.uniform(-1, 1.5, (1, 1, 3, 6)), frames).clamp(0, 1)
    return frames * (_log_uniform(SHADOW_STRENGTH, generator) * regions * noise).exp()


def _upsample(grid: np.ndarray, frames: Tensor) -> Tensor:
    """Resize a coarse grid (N, 1, h, w) to the size of the frames."""
    return F.interpolate(torch.from_numpy(grid).float(), frames.shape[-2:], mode="bicubic")


def _expose(frames: Tensor, generator: np.random.Generator) -> Tensor:
    """Apply the same random gamma and gain to both frames."""
    curved = (frames.clamp(0, 255) / 255) ** _log_uniform(EXPOSURE_GAMMA, generator)
    return (255 * _log_uniform(EXPOSURE_GAIN, generator) * curved).clamp(max=255)


def _defocus(frames: Tensor, generator: np.random.Generator) -> Tensor:
    """Blur the two frames by slightly different amounts."""
    sigmas = generator.uniform(*DEFOCUS_SIGMA) * generator.uniform(*DEFOCUS_CHANGE, 2)
    blurred = [gaussian_blur(frame, DEFOCUS_KERNEL, float(sigma)) for frame, sigma in zip(frames, sigmas, strict=True)]
    return torch.stack(blurred)


def _add_fog(frames: Tensor, generator: np.random.Generator) -> Tensor:
    """Blend the frames towards grey, with a smooth density that differs slightly between them."""
    rows = int(generator.integers(*FOG_CELLS))
    grid = generator.uniform(0.3, 1.0, (1, 1, rows, 2 * rows)) * generator.uniform(*FOG_DENSITY)
    grid = grid + generator.normal(0, generator.uniform(0, FOG_CHANGE), (2, 1, rows, 2 * rows))
    density = _upsample(grid, frames).clamp(0, FOG_DENSITY[1])
    return frames + density * (generator.uniform(*FOG_COLOUR) - frames)
