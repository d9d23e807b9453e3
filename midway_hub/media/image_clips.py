"""Clips of separate images, which may be files, URLs, bytes, PIL images, arrays or tensors."""

import io
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub._utils.urls import is_url, without_secrets
from midway_hub.media.arrays import colour_values, is_uint16, pixels_from_array
from midway_hub.media.clip import (
    ALL_FRAMES,
    DECODED_TOGETHER,
    Clip,
    Frame,
    FrameOrigin,
    Pixels,
    Reading,
    size_of,
)
from midway_hub.media.finding import kind_of
from midway_hub.media.frames import decode_frame
from midway_hub.media.sampling import EvenSamples
from midway_hub.media.series import one_series
from midway_hub.media.sources import missing_file
from midway_hub.media.video.depth import (
    RANGE_SAMPLES,
    Range,
    StreamScale,
    default_range,
    evenly_spaced,
    to_unit_range,
    value_range,
    whole_range,
)
from midway_hub.media.video.timing import (
    IMAGE_TIMING,
    Timing,
)

logger = logging.getLogger("midway_hub")


class ImageClip(Clip):
    """Images in memory or in files, each anything that `load_frame` takes. Their sizes may differ.

    Args:
        images: The selected images, by their numbers.
        reading: How they are read. With `stretch`, all share one range of values.
        timing: When they are shown, as `Reading.timing` returns it.
        are_unrelated: Each file is scaled by its own values, unless the files are numbered frames of one size, or
            `stretch` is asked for.
        scale: The values that become black and white, if they are known already.
        stream_scale: The scale of the stream to which the images belong, if any.
    """

    def __init__(
        self,
        images: Mapping[int, Any],
        reading: Reading = ALL_FRAMES,
        timing: Timing = IMAGE_TIMING,
        *,
        are_unrelated: bool = False,
        scale: Range | None = None,
        stream_scale: StreamScale | None = None,
    ) -> None:
        self._timing = timing
        self.has_times = not timing.is_assumed
        self._images = {number: _local_image(image) for number, image in images.items()}
        self._reading = reading
        self._range = scale
        self._are_unrelated = are_unrelated
        self._stream_scale = stream_scale
        self.files = tuple(image for image in self._images.values() if isinstance(image, Path))
        self._has_stems = len({file.stem.casefold() for file in self.files}) == len(self._images)
        self.numbers = [number for number in self._images if not reading.skip_broken or self._is_readable(number)]
        if images and not self.numbers:
            raise ValueError(f"none of the {len(images)} images can be read")
        if reading.sample_fps is not None:
            self._samples = self.numbers
        self.every = round(reading.stride(timing.fps))
        self.fps = timing.fps / reading.stride(timing.fps)

    def read(self, numbers: Sequence[int]) -> list[Pixels]:
        return [self._load(self._images[number], number) for number in numbers]

    def origin(self, number: int) -> FrameOrigin:
        image = self._images.get(number)
        return FrameOrigin(image if isinstance(image, Path) else None, number, round(self.time(number), 9))

    def time(self, number: int) -> float:
        return self._timing.time(number)

    def stem(self, number: int) -> str | None:
        return self._images[number].stem if self._has_stems and self.files else None

    def _frame(self, number: int, content: Pixels | Callable[[], Pixels]) -> Frame:
        image = self._images.get(number)
        if isinstance(image, bytes):
            with suppress(OSError):  # reading its pixels reports that
                image = Image.open(io.BytesIO(image))
        frame = super()._frame(number, content)
        return replace(frame, profile=image.info.get("icc_profile")) if isinstance(image, Image.Image) else frame

    def _is_readable(self, number: int) -> bool:
        try:
            decode_frame(self._images[number], f"frame {number}")
        except ValueError as error:
            logger.warning("skipped: %s", error)
            return False
        return True

    def _load(self, image: Any, number: int) -> Pixels:
        pixels, name = decode_frame(image, "the image" if self.count == 1 else f"frame {number}")
        is_array = pixels is image
        flip = is_array and self._reading.bgr
        is_plain = pixels.dtype == np.uint8 and pixels.shape[2:] == (3,) and 0 not in pixels.shape
        if is_plain and not self._reading.stretch:
            return np.array(pixels[..., ::-1] if flip else pixels, order="C")

        stretch = None
        if self._reading.stretch:
            stretch = self._measure_range(colour_values(pixels, name))
        elif not is_array or is_uint16(pixels):
            stretch = self._default_range(colour_values(pixels, name), name)

        # Files and stretched arrays may contain any type of number
        if not is_array or (stretch and colour_values(pixels, name).dtype.kind == "i"):
            try:
                values = to_unit_range(pixels.numpy(force=True) if isinstance(pixels, Tensor) else pixels, stretch)
            except ValueError as error:
                raise ValueError(f"{name} cannot be read: {error}") from None
            pixels = torch.from_numpy(values) if isinstance(pixels, Tensor) else values
            stretch = None

        frame = pixels_from_array(pixels, name, stretch).detach()
        return frame.flip(0) if flip else frame

    def _default_range(self, colours: np.ndarray, name: str) -> Range | None:
        if self._stream_scale is not None:
            return self._stream_scale.range_for(colours, name)
        return default_range(colours, partial(self._measure_range, colours) if self._has_one_scale else None)

    @cached_property
    def _has_one_scale(self) -> bool:
        if not (self._are_unrelated and self.files):
            return True
        try:
            numbers = one_series(file.name for file in self.files).numbers or ()
        except ValueError:
            return False
        are_counted = len(numbers) > 2 or np.diff(numbers).tolist() == [1]  # two numbers may be anything
        is_one_folder = len({file.parent for file in self.files}) == 1
        return are_counted and is_one_folder and len({each.shape for each in self._colours(RANGE_SAMPLES)}) == 1

    def shared_scale(self) -> Range | None:
        """Return the values that become black and white in all images; None if they have 8 bits, or no one scale."""
        first = next(self._colours(1), None)
        if first is None or first.dtype == np.uint8 or not self._has_one_scale:
            return None
        measured = self._measure_range(first)
        if self._reading.stretch:
            return measured
        return default_range(np.zeros(1, first.dtype), lambda: measured) or (0.0, 1.0)

    def _measure_range(self, current: np.ndarray) -> Range:
        """Return the range of values of the clip, whose frame `current` is being read."""
        if self._range is None:
            sampled = value_range(self._colours(RANGE_SAMPLES))
            self._range = sampled if self._reading.stretch else whole_range(sampled, self._colours(len(self._images)))
        return self._range

    def _colours(self, count: int) -> Iterator[np.ndarray]:
        """Yield the colours of images that are spread over the whole clip, also if this is only a part of it."""
        images = [*self._images.values()]
        for position in evenly_spaced(len(images), count):
            with suppress(ValueError):  # reported when that frame is read
                yield colour_values(*decode_frame(images[position], "frame"))


class SingleImage(ImageClip):
    """One image, whose result has no time axis."""

    def __init__(self, image: Any, reading: Reading = ALL_FRAMES) -> None:
        reading.select(1, "the image")
        super().__init__({0: image}, reading)


class ImageStream(ImageClip):
    """The images of an iterator, which may be endless and is read once.

    The first frame sets its range of values. Without `stretch`, a frame that outgrows it raises a ValueError.
    If frames are selected by times that are not known yet, `numbers` is a list of those that have been read.
    """

    def __init__(self, images: Iterator[tuple[int, Any]], reading: Reading, timing: Timing = IMAGE_TIMING) -> None:
        super().__init__({}, reading, timing, stream_scale=StreamScale())
        self._stream = images
        self.numbers = range(reading.start, reading.end or sys.maxsize, reading.every)
        if reading.sample_fps is not None and timing.is_growing:
            self.numbers = [reading.start]
        elif reading.sample_fps is not None and reading.sample_fps < timing.fps:
            self.numbers = EvenSamples(self.numbers, reading.stride(timing.fps))

    @property
    def count(self) -> None:
        return None

    @property
    def size(self) -> tuple[int, int]:
        first = next(self._stream, None)
        if first is None:
            raise ValueError("expected at least one frame, got an empty iterator")
        self._stream = chain([first], self._stream)
        return size_of(self._load(first[1], first[0]))

    def iterate(self, batch: int = DECODED_TOGETHER) -> Iterator[Frame]:
        for number, image in self._stream:
            self._images = {number: _local_image(image)}  # only the current one is kept
            if isinstance(self.numbers, list) and number > self.numbers[-1]:
                self.numbers.append(number)
            if not self._reading.skip_broken or self._is_readable(number):
                yield self._frame(number, self._read_one(number))

    def _measure_range(self, current: np.ndarray) -> Range:
        if self._range is None:
            self._range = value_range([current])
        return self._range


def read_frame(image: Any, number: int, scale: StreamScale, *, bgr: bool = False) -> Frame:
    """Read one image as a frame of a stream. The caller may reuse its buffer afterwards."""
    reading = Reading(bgr=bgr)
    (frame,) = ImageClip({number: snapshot(image, reading)}, reading, stream_scale=scale)
    return frame


def file_content(source: Any) -> Any:
    """Return the bytes of a file object or a buffer, or the path of a file on disk; other sources as they are."""
    if isinstance(source, bytearray | memoryview):
        return bytes(source)
    if not hasattr(source, "read"):
        return source
    name = getattr(source, "name", None)
    is_on_disk = isinstance(getattr(source, "raw", None), io.FileIO) and isinstance(name, str) and kind_of(name)
    if is_on_disk and Path(source.name).is_file():
        return Path(source.name)
    if isinstance(source, io.TextIOBase):
        raise TypeError(f"expected a file that is open for bytes, got a {type(source).__name__}; open it with 'rb'")
    if getattr(source, "seekable", bool)():  # as Pillow does: a buffer that was just written is at its end
        source.seek(0)
    return bytes(source.read())


def local_path(source: str | os.PathLike[str]) -> Path:
    """Return the path of a file or folder. A URL is downloaded to the cache first."""
    if isinstance(source, str) and is_url(source):
        from midway_hub.media.download_cache import cached_download

        return cached_download(source)
    return Path(source).expanduser()


class _SecretUrl(str):
    """An image's URL that may have credentials. A pickled result contains the image instead."""

    __slots__ = ()

    def __reduce__(self) -> tuple[type[bytes], tuple[bytes]]:
        from midway_hub.media.download import fetch

        return bytes, (fetch(self),)


def _local_image(image: Any) -> Any:
    """Make a path absolute, so that a result finds it later, and refuse one that is not an image file."""
    image = file_content(image)
    if isinstance(image, str) and is_url(image):
        return image if without_secrets(image) == image else _SecretUrl(image)
    if not isinstance(image, str | os.PathLike):
        return image
    path = local_path(image)
    if not path.exists():
        raise missing_file(path)
    if path.is_dir() or (kind_of(path) == "video" and path.suffix.lower() != ".gif"):  # a GIF may be a still image
        raise ValueError(f"expected an image, got the clip {path}; pass videos and folders alone, one per call")
    return path.absolute()


def snapshot(image: Any, reading: Reading) -> Any:
    """Copy the pixels of an image in memory, so that the iterator that yielded it may overwrite them."""
    if isinstance(image, Image.Image):
        pixels = decode_frame(image, "frame")[0]
        is_flipped = reading.bgr and pixels.ndim == 3  # an array counts as BGR
        return pixels[..., [2, 1, 0, 3][: pixels.shape[-1]]] if is_flipped else pixels
    if isinstance(image, Tensor):
        return image.detach().clone()
    if hasattr(image, "asnumpy"):  # decord's
        return image.asnumpy()
    return image.copy() if isinstance(image, np.ndarray) else file_content(image)
