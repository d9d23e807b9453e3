"""Images as the frames of a clip: a single image, a folder of frames, the pages of a TIFF, or an animation."""

import logging
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import replace
from fractions import Fraction
from functools import cache
from pathlib import Path

import numpy as np
from PIL import Image, ImageSequence

from midway_hub._utils.messages import some_of
from midway_hub.media.finding import ANIMATION_FORMATS, files_in
from midway_hub.media.picture_files import check_pixel_count, opened_picture, upright_pixels, upright_size
from midway_hub.media.series import select_frames
from midway_hub.media.tiff import frame_pages, hyperstack_axes
from midway_hub.media.video.reader import IMAGES, STILL, FrameReader, FrameValueError, VideoIndex

FOLDER_FPS = 24.0  # frames per second of a folder of frames or a TIFF stack, as in DAVIS
STILL_FPS = 25.0  # of a single image, as in FFmpeg
DEFAULT_DURATION = 100  # milliseconds for which browsers show a frame of an animation that has no duration

logger = logging.getLogger("midway_hub")


class ImageReader(FrameReader):
    """Reads images with Pillow, exactly as `load_frame` does."""

    name = "pillow"
    package = "PIL"
    reports_damage = True

    @abstractmethod
    def _pixels(self, number: int) -> np.ndarray:
        """Decode a frame as `upright_pixels` does."""

    def _read(self, indices: Sequence[int]) -> Iterator[np.ndarray]:
        for number in indices:
            try:
                pixels = self._pixels(number)
            except ValueError as error:
                raise FrameValueError(f"{self.path}: frame {number} cannot be decoded: {error}") from error
            if pixels.shape[:2] != (self.height, self.width):
                raise FrameValueError(
                    f"{self.path}: frame {self.frame_name(number)} is {pixels.shape[0]}×{pixels.shape[1]} pixels "
                    f"(height×width), but the first frame is {self.height}×{self.width}; resize all frames to the "
                    "same size"
                )
            yield pixels


class ImageFilesReader(ImageReader):
    """Reads one frame from each file."""

    def __init__(self, index: VideoIndex, files: Sequence[Path]) -> None:
        self._describe(index, num_threads=1)
        self.files = tuple(files)

    def frame_name(self, number: int) -> str:
        return super().frame_name(number) if self.index.still else self.files[number].stem

    def _pixels(self, number: int) -> np.ndarray:
        with opened_picture(self.files[number], "frame") as (image, title):
            return upright_pixels(image, title)

    def _release(self) -> None:
        """No file stays open."""


class TiffStackReader(ImageReader):
    """Reads one frame from each page of a TIFF."""

    def __init__(self, path: Path) -> None:
        self._image = Image.open(path, formats=["TIFF"])
        try:
            check_pixel_count(self._image, str(path))
            self._pages, cut = self._list_pages()
            self._image.seek(0)
            if axes := hyperstack_axes(self._image, len(self._pages)):
                counts = " and ".join(f"{size} {axis}" for axis, size in axes.items())
                raise FrameValueError(
                    f"{path} has {counts} per frame, but a clip has one image per frame. In ImageJ, choose or combine "
                    "them with Split Channels, Stack to RGB or Z Project"
                )
            self._image.seek(self._pages[0])
            self._describe(index_images(path, self._image, len(self._pages), cut=cut), num_threads=1)

            # Measuring the page has decoded it, and Pillow keeps only 8 bits of colour
            self._image.close()
            self._image = Image.open(path, formats=["TIFF"])
        except BaseException:
            self._image.close()
            raise

    def _list_pages(self) -> tuple[list[int], str | None]:
        """Return the pages that are frames, and why further ones cannot be read, if so."""
        pages: list[int] = []
        try:
            for page in frame_pages(self._image):
                pages.append(page)
        except Exception as error:  # Pillow raises anything for a damaged file
            return pages, f"the header of the next page is damaged or missing ({error})"
        return pages, None

    def _pixels(self, number: int) -> np.ndarray:
        self._image.seek(self._pages[number])
        name = f"page {self._pages[number]}"
        check_pixel_count(self._image, name)
        return upright_pixels(self._image, name)

    def _release(self) -> None:
        self._image.close()


class AnimationReader(ImageReader):
    """Reads the frames of an animated PNG or WebP. They build on each other, so reading in order is fastest."""

    def __init__(self, path: Path) -> None:
        self._image = Image.open(path, formats=ANIMATION_FORMATS)
        try:
            check_pixel_count(self._image, str(path))
            durations = self._read_durations(path)
            ticks = np.cumsum([0, *durations])
            index = index_images(path, self._image, len(durations))
            self._describe(replace(index, time_base=Fraction(1, 1000), pts=ticks[:-1], end=int(ticks[-1])), 1)
        except BaseException:
            self._image.close()
            raise

    def _read_durations(self, path: Path) -> list[int]:
        """Return how long each frame is shown, in milliseconds."""
        durations: list[int] = []
        try:
            for frame in ImageSequence.Iterator(self._image):
                frame.load()  # WebP sets the duration when it decodes a frame
                durations.append(round(frame.info.get("duration", 0)) or DEFAULT_DURATION)
        except Exception as error:  # Pillow raises anything for a damaged file
            raise FrameValueError(f"{path}: frame {len(durations)} cannot be decoded: {error}") from error
        return durations

    def _pixels(self, number: int) -> np.ndarray:
        if number < self._image.tell():  # Pillow fails to rewind a PNG from the middle
            self._image.close()
            self._image = Image.open(self.path, formats=ANIMATION_FORMATS)
        self._image.seek(number)
        return upright_pixels(self._image, f"frame {number}")

    def _release(self) -> None:
        self._image.close()


def index_images(
    path: Path, first: Image.Image, frames: int, *, still: bool = False, cut: str | None = None
) -> VideoIndex:
    """Describe a clip of evenly spaced images by the first of them; `still` marks a file that is a single image."""
    width, height = upright_size(first)
    return VideoIndex(
        path=path,
        stream=0,
        is_default_stream=True,
        format=STILL if still else IMAGES,
        codec=(first.format or "").lower(),
        pixel_format=first.mode,
        width=width,
        height=height,
        matrix=(1, 0, 0, 1),
        time_base=1 / Fraction(STILL_FPS if still else FOLDER_FPS),
        pts=np.arange(frames, dtype=np.int64),
        end=frames,
        packets=None,
        only_idr=True,
        announced=None,
        cut=cut,
    )


def index_still(path: Path, packets: int) -> VideoIndex | None:
    """Describe a file in which FFmpeg counts `packets` images; None unless Pillow reads it as a single image."""
    try:
        with opened_picture(path, "picture") as (image, _):
            if packets > 1 and image.format != "MPO":  # a photograph followed by previews
                return None
            return index_images(path, image, 1, still=True)
    except ValueError:
        return None


def open_files(path: Path, files: Sequence[Path]) -> ImageFilesReader:
    """Open image files as the frames of a clip that messages call `path`."""
    try:
        with opened_picture(files[0], "frame") as (image, _):
            return ImageFilesReader(index_images(path, image, len(files)), files)
    except ValueError as error:
        raise FrameValueError(str(error)) from error


def numbered_pictures(folder: Path) -> list[Path]:
    """Return the frames in a folder in order. A warning names its other images, such as a preview or optical flow.

    Raises:
        ValueError: There are no images, or they are not the frames of one video.
    """
    images = files_in(folder)
    if not images:
        raise FrameValueError(f"folder {folder} contains no images; expected frames such as 00000.jpg, 00001.jpg")
    try:
        frames = select_frames(folder)
    except ValueError as error:
        raise FrameValueError(f"the images in folder {folder} are not the frames of one video: {error}") from None
    if others := sorted(path.name for path in set(images) - set(frames)):
        _warn_of_other_images(folder.absolute(), some_of(others))
    return frames


@cache
def _warn_of_other_images(folder: Path, names: str) -> None:
    """Warn only once, although a folder is opened again whenever a result is drawn."""
    logger.warning("%s: skipped the images that are not its frames: %s", folder, names)
