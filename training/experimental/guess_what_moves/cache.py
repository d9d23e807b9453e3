"""The features and the flow of sampled frames: computed once, and kept in one file per frame."""

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from safetensors import SafetensorError
from safetensors.numpy import load_file, save_file

from midway_hub import MidwayNetwork
from midway_hub._utils.files.atomic import whole_file
from midway_hub.media.bars import Bars, find_bars, sample_frames
from midway_hub.media.video import FrameReader
from midway_hub.models.running.segmentation import segmentation_features
from midway_hub.models.storage.heads.parts import Trunk
from midway_hub.training.data.flow_provider import FlowProvider
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.experimental.guess_what_moves.sampling import OFFSETS, Sample, Selection, Videos

CELLS = 2  # of the flow, per patch side


@dataclass(frozen=True)
class CachedFrame:
    """A sampled frame.

    Attributes:
        image: (H, W, 3) uint8, at the size at which it was encoded.
        features: (D, h, w) float16.
        flow: (8, 2h, 2w) float32 in pixels of `image`: x and y towards each of four neighbours. If the frame has fewer
            neighbours, they are repeated.
    """

    image: np.ndarray
    features: np.ndarray
    flow: np.ndarray

    @classmethod
    def load(cls, file: Path) -> CachedFrame:
        return cls(**load_file(file))


class FrameCache:
    """Computes `CachedFrame`s. A file is named by a hash of all that it depends on, so it is never stale.

    Args:
        folder: Where the files are kept. Nothing in it is deleted.
        net: A network with a segmentation head, which says what features to read.
        flow: Estimates the flow.
        size: Short and long side of the frames in pixels, which are rounded to whole patches.
    """

    def __init__(self, folder: Path, net: MidwayNetwork, flow: FlowProvider, size: tuple[int, int]) -> None:
        self._folder = folder
        self._net = net
        self._flow = flow
        self._sides = sorted(max(1, round(side / net.patch_size)) * net.patch_size for side in size)

        head = net.segmentation_head.config
        encoder = Trunk.of_network(net).signature("segmentation", head.requires)
        normalisation = net.image_processor.normalisation.to_dict()
        self._models = json.dumps([encoder, head.layers, normalisation, flow.fingerprint()], sort_keys=True)

    def fill(self, videos: Videos, selection: Selection) -> Iterator[tuple[Sample, Path]]:
        """Yield every sample with its file, which is computed first if it is missing or damaged."""
        self._folder.mkdir(parents=True, exist_ok=True)
        samples = sorted([*selection.training, *selection.held_out], key=attrgetter("video", "frame"))
        for name, of_video in groupby(samples, attrgetter("video")):
            with videos.open(name, selection.footage) as video:
                # Bars would be taken for the background, since they never move
                bars = find_bars(sample_frames(range(len(video)), video.get_frames))

                # Samples overlap. Keeping the last one's frames avoids seeking backwards, which is slow.
                images: dict[int, np.ndarray] = {}
                for sample in of_video:
                    numbers = (sample.frame, *sample.neighbours)
                    images = {n: images[n] if n in images else self._read(video, n, bars) for n in sorted(numbers)}
                    yield sample, self._file_of(np.stack([images[number] for number in numbers]))

    def _read(self, video: FrameReader, number: int, bars: Bars) -> np.ndarray:
        short, long = self._sides
        (frame,) = video.get_frames([number])
        picture = Image.fromarray(frame[bars.slices((video.height, video.width))])
        size = (long, short) if picture.width >= picture.height else (short, long)
        return np.asarray(picture.resize(size, reducing_gap=2))

    def _file_of(self, images: np.ndarray) -> Path:
        """Return the file of a frame and its neighbours, (1 + N, H, W, 3) uint8."""
        key = hashlib.sha256(f"{self._models} {images.shape}".encode())
        key.update(images.tobytes())
        file = self._folder / f"{key.hexdigest()}.safetensors"
        with suppress(OSError, SafetensorError):
            CachedFrame.load(file)
            return file

        frame = self._compute(images)
        with whole_file(file) as partial:
            save_file(vars(frame), partial)
        return file

    @torch.no_grad()
    def _compute(self, images: np.ndarray) -> CachedFrame:
        pixels = torch.from_numpy(images).permute(0, 3, 1, 2).contiguous().to(self._net.device)
        frame = pixels[:1]
        neighbours = pixels[1:]
        (features,) = segmentation_features(self._net, normalise(frame, self._net.image_processor.normalisation))

        # Averaging the flow within a cell would invent motions at the outlines of objects
        flow = self._flow(frame.expand_as(neighbours), neighbours)
        flow = F.interpolate(flow, [CELLS * side for side in features.shape[-2:]], mode="nearest-exact")
        flow = flow[torch.arange(len(OFFSETS)) % len(neighbours)].flatten(0, 1)
        return CachedFrame(
            image=images[0],
            features=features[0].half().contiguous().cpu().numpy(),
            flow=flow.contiguous().cpu().numpy(),
        )


class CachedExamples:
    """Training `Examples` that are read from the files of a `FrameCache`, with the fingerprint of their videos."""

    def __init__(self, files: Sequence[Path], fingerprint: Mapping[str, Any]) -> None:
        self._files = files
        self._fingerprint = fingerprint

    def __len__(self) -> int:
        return len(self._files)

    def example(self, index: int, generator: np.random.Generator) -> dict[str, np.ndarray]:
        """Return `features` and `flow`. Upright maps are transposed to fit the batch, which leaves their loss as is."""
        frame = CachedFrame.load(self._files[index])
        maps = {"features": frame.features, "flow": frame.flow}
        is_upright = frame.image.shape[0] > frame.image.shape[1]
        return {name: values.swapaxes(1, 2) if is_upright else values for name, values in maps.items()}

    def mean_square(self) -> float:
        """Return the mean square of all features."""
        return fmean(np.square(CachedFrame.load(file).features, dtype=np.float32).mean() for file in self._files)

    def fingerprint(self) -> Mapping[str, Any]:
        return self._fingerprint
