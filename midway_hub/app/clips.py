"""The clips of the demo and the web app: a video or two images, and the uploads that they come from."""

import math
import re
import shlex
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from uuid import uuid4

import av
import numpy as np
from PIL import Image

from midway_hub._utils.files.deletion import delete_tree
from midway_hub._utils.progress import Progress
from midway_hub.media.finding import kind_of
from midway_hub.media.picture_files import read_picture
from midway_hub.media.tiff import is_tiff_stack
from midway_hub.media.video import VideoError, open_images, open_video
from midway_hub.media.video.container import open_container
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.media.video.images import ImageReader
from midway_hub.media.video.sound import Sound
from midway_hub.media.video.writer import SQUARE, write_video

SHORT_SIDE = 720  # larger frames are reduced to this short side in pixels
MAX_RATIO = 4  # of a frame's long side to its short side
PROBES = 12  # positions at which a video's motion is measured
PROBE_RATE = 10  # frames per second at which the motion is measured
THUMBNAIL = (48, 48)  # size in pixels of the frames in which the motion is measured
CUT_THRESHOLD = 40  # two thumbnails are from different shots if their mean difference, from 0 to 255, is larger
MOTION_QUANTILE = 0.75  # of the probes' motion, at which a part is chosen for display
PREVIEW_SIDE = 360  # short side in pixels of the copy of a video that browsers cannot play
BROWSER_CONTAINERS = {"h264": "mp4", "av1": "mp4", "libdav1d": "mp4", "vp8": "webm", "vp9": "webm"}
"""Codecs that browsers play, and their containers."""

INDEX_ADVICE = "If its recording was interrupted, the file lacks its index, which a tool such as untrunc can rebuild."


class DamagedVideoError(VideoError):
    """A video opens, but one of its frames cannot be decoded.

    Attributes:
        repair: A command line that writes a copy of the file `name`, in which FFmpeg has concealed the damage.
    """

    def __init__(self, message: str, name: str) -> None:
        super().__init__(message)
        # Without "./", FFmpeg could take a name for an option or a protocol.
        self.repair = shlex.join(["ffmpeg", "-i", f"./{name}", f"./{Path(name).stem}_repaired.mp4"])


@dataclass(frozen=True)
class Moment:
    """The frames and points of a clip that are shown first."""

    source: int = 0  # the first frame
    gap: int = 1  # frames from one to the next for optical flow
    target_gap: int = 1  # frames from the source to the target for correspondence
    queries: Sequence[tuple[float, float]] = ()  # points to track and match, as fractions of the width and height


SAMPLE_MOMENT = Moment(source=30, target_gap=4, queries=((0.455, 0.16), (0.48, 0.42), (0.36, 0.75), (0.15, 0.6)))
"""A shot of the sample clip in which a man cycles between cars. The points are his face, shoulder, jacket and a car."""


class Clip:
    """Frames in order.

    Attributes:
        files: The names of the files that it was read from.
        times: When each frame is shown, and when the last one ends, in seconds.
        original_size: Width and height of the frames in pixels.
        size: Width and height that they are reduced to.
        moment: What is shown first. Whoever opens the clip may replace it, as with that of `choose_moment`.
        stretched: Frames of more than 8 bits use a narrow range, which is stretched to show them.
        note: Where a damaged video ends; usually empty.
        pixel_aspect: Width over height at which players show a pixel.
    """

    def __init__(
        self,
        name: str,
        times: Sequence[float],
        original_size: tuple[int, int],
        *,
        files: Sequence[str] = (),
        stretched: bool = False,
        note: str = "",
        pixel_aspect: Fraction = SQUARE,
    ) -> None:
        self.name = name
        self.files = list(files) or [name]
        self.times = times
        self.original_size = original_size
        scale = min(1.0, SHORT_SIDE / min(original_size))
        self.size = (max(1, round(original_size[0] * scale)), max(1, round(original_size[1] * scale)))
        self.moment = Moment()
        self.stretched = stretched
        self.note = note
        self.pixel_aspect = pixel_aspect

    def times_of(self, numbers: range) -> list[float]:
        """Return when each of some frames is shown, and when the last one ends, in seconds."""
        return [self.times[min(number, len(self))] for number in (*numbers, numbers[-1] + numbers.step)]

    def sound(self, numbers: range) -> Sound | None:
        """Return the sound of the time that some frames span, if they are of a video."""
        return None

    @property
    def remark(self) -> str:
        """What to append to a description of the clip."""
        return ", contrast stretched" if self.stretched else ""

    def __len__(self) -> int:
        return len(self.times) - 1

    def originals(self, numbers: Sequence[int]) -> Iterator[Image.Image]:
        """Return frames at their `original_size`."""
        raise NotImplementedError

    def frames(self, numbers: Sequence[int]) -> Iterator[Image.Image]:
        """Return frames at the reduced `size`."""
        return map(self._reduced, self.originals(numbers))

    def _reduced(self, image: Image.Image) -> Image.Image:
        return image if image.size == self.size else image.resize(self.size, Image.Resampling.BICUBIC, reducing_gap=3)


class VideoClip(Clip):
    """A video, a folder of frames or a TIFF stack, which every call opens, since a reader belongs to one thread."""

    def __init__(self, path: Path, name: str) -> None:
        with open_video(path) as video:
            if len(video) < 2:
                raise ValueError(f"{name} has only {len(video)} frame; use a video with at least 2 frames")
            cut = video.index.cut
            super().__init__(
                name,
                times=[*map(float, video.timestamps), video.duration],
                original_size=(video.width, video.height),
                stretched=video.has_narrow_range(),
                note=f"{name}: only the first {len(video)} frames can be read: {cut}." if cut else "",
                pixel_aspect=video.index.pixel_aspect,
            )
            self.fps = video.fps
            self._start_time = None if isinstance(video, ImageReader) else video.start_time
        self.path = path

    def originals(self, numbers: Sequence[int]) -> Iterator[Image.Image]:
        with open_video(self.path, stretch=self.stretched) as video:
            if isinstance(numbers, range):
                batches = (batch for _, batch in video.iterate(numbers.start, numbers.stop, numbers.step, batch=4))
            else:
                batches = (video.get_frames([number]) for number in numbers)
            try:
                for frames in batches:
                    yield from map(Image.fromarray, frames)
            except VideoError as error:
                if isinstance(video, ImageReader):  # FFmpeg does not read a stack of images
                    raise
                raise DamagedVideoError(str(error), self.name) from error

    def sound(self, numbers: range) -> Sound | None:
        if self._start_time is None:
            return None
        start, *_, end = self.times_of(numbers)
        return Sound(self.path, start=self._start_time + start, duration=end - start)

    def find_motion(self, length: int, remaining: int = 0) -> int:
        """Return the start of a part of `length` frames with much motion, though not the most, and no cut inside.

        Args:
            remaining: Minimum number of frames from that start to the clip's end.
        """
        starts = evenly_spaced(max(1, len(self) - max(length, remaining) + 1), PROBES)
        ranked = sorted(starts, key=lambda start: self._motion(start, min(start + length, len(self)) - 1))
        return ranked[int(MOTION_QUANTILE * len(ranked))]

    def _motion(self, start: int, last: int) -> float:
        """Return the mean difference of two thumbnails in the middle of a part; 0 if the part contains a cut."""
        middle = (start + last) // 2
        after_middle = min(middle + max(1, round(self.fps / PROBE_RATE)), last)
        thumbnails = [frame.resize(THUMBNAIL) for frame in self.frames([start, middle, after_middle, last])]
        before, motion, after = np.abs(np.diff(np.array(thumbnails, float), axis=0)).mean(axis=(1, 2, 3))
        return 0.0 if max(before, after) > CUT_THRESHOLD else float(motion)


class SampleClip(VideoClip):
    """The sample clip, or a copy of it at `path`."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, path.name)
        self.moment = SAMPLE_MOMENT


class FramePair(Clip):
    """Two images as consecutive frames. They are kept in memory, so their files are not needed afterwards."""

    def __init__(self, paths: Sequence[Path], names: Sequence[str]) -> None:
        first, second = (Image.fromarray(read_picture(path, name)) for path, name in zip(paths, names, strict=True))
        if first.size != second.size:
            raise ValueError(
                f"The two images must have the same size, got {names[0]} {first.width}×{first.height} and "
                f"{names[1]} {second.width}×{second.height}. Resize one of them."
            )
        with open_images(paths) as pair:
            pair.stretch = pair.has_narrow_range()
            super().__init__(" → ".join(names), (0.0, 1.0, 2.0), first.size, files=names, stretched=pair.stretch)
            self._images = [Image.fromarray(frame) for frame in pair.get_frames([0, 1])]

    def originals(self, numbers: Sequence[int]) -> Iterator[Image.Image]:
        return (self._images[number] for number in numbers)


@dataclass(frozen=True)
class Limits:
    """Maximum size of uploads: megabytes of all files together, and seconds of a video."""

    megabytes: float = math.inf
    seconds: float = math.inf

    def __str__(self) -> str:
        limits = {"MB": self.megabytes, "s": self.seconds}
        return ", ".join(f"{limit:g} {unit}" for unit, limit in limits.items() if math.isfinite(limit))

    @property
    def max_bytes(self) -> int | None:
        return round(self.megabytes * 1e6) if math.isfinite(self.megabytes) else None

    def size_message(self, names: Sequence[str], size: float) -> str:
        """Return the reason for refusing files of `size` bytes in all."""
        return (
            f"{', '.join(names)}: {size / 1e6:.1f} MB is over the limit of {self.megabytes:g} MB. "
            "Upload a smaller file, or start the web app with a higher --max-mb."
        )


class Uploads:
    """The files of one user.

    Args:
        folder: Created when needed, and removed by `clear`; the page may serve its files.
    """

    def __init__(self, folder: Path, limits: Limits) -> None:
        self.folder = folder
        self.limits = limits
        self._names: dict[Path, str] = {}  # the original name of each upload, by its path here without extension

    def take(
        self, files: Sequence[str | Path], progress: Progress, names: Sequence[str] = ()
    ) -> tuple[Clip, Path | None]:
        """Move uploaded files here and open them as a clip; they are deleted if that fails.

        Args:
            names: What the files are called on their user's machine; default: as on this one. They are only shown.

        Returns:
            The clip, and a video of it that browsers play; None for two images.
        """
        names = list(names) or [Path(file).name for file in files]
        kept = self.folder / uuid4().hex
        try:
            kept.mkdir(parents=True)
            paths = []
            for number, (file, name) in enumerate(zip(map(Path, files), names, strict=True)):
                # The page serves this folder: with another extension, a file could run in the browser.
                suffix = file.suffix.lower() if kind_of(file.name) else ".bin"
                paths.append(Path(shutil.move(file, kept / f"upload_{number}{suffix}")))
                self._names[paths[-1].with_suffix("")] = name
            return self._clip(paths, names, progress)
        except BaseException:
            delete_tree(kept, own_root=self.folder)
            raise

    def discard(self, clip: Clip) -> None:
        """Delete the files of a clip that `take` returned. Those of two images were deleted once they were read."""
        if isinstance(clip, VideoClip):
            delete_tree(clip.path.parent, own_root=self.folder)

    def with_names(self, message: str) -> str:
        """Call the uploaded files in a message by the names that their user knows."""
        for path, name in [*self._names.items()]:
            # The extension may have changed. In a replacement, backslashes must be escaped.
            message = re.sub(rf"{re.escape(str(path))}\.\w+", name.replace("\\", r"\\"), message)
            message = message.replace(f"{name} ({name})", name)  # readers give an image's path after its name
        return message

    @contextmanager
    def result_folder(self, name: str) -> Iterator[Path]:
        """Create a folder for a result. On success it replaces earlier ones of that name; on failure it is deleted."""
        earlier = list(self.folder.glob(f"{name}_*"))
        folder = self.folder / f"{name}_{uuid4().hex}"  # a new URL, since browsers cache the old one
        folder.mkdir(parents=True)
        try:
            yield folder
        except BaseException:
            delete_tree(folder, own_root=self.folder)
            raise
        for old in earlier:
            delete_tree(old, own_root=self.folder)

    def clear(self, *, keep: Path | None = None) -> None:
        """Delete all files, except the folder of the clip at `keep`."""
        for folder in self.folder.glob("*"):
            if keep is None or folder not in keep.parents:
                delete_tree(folder, own_root=self.folder)
        if keep is None:
            delete_tree(self.folder, own_root=self.folder)

    def _clip(self, paths: list[Path], names: list[str], progress: Progress) -> tuple[Clip, Path | None]:
        size = sum(path.stat().st_size for path in paths)
        if size / 1e6 > self.limits.megabytes:
            raise ValueError(self.limits.size_message(names, size))
        pictures = [kind_of(path.name) == "image" and not is_tiff_stack(path) for path in paths]
        if len(paths) == 2 and all(pictures):
            pair = FramePair(paths, names)
            _check_ratio(pair)
            delete_tree(paths[0].parent, own_root=self.folder)
            return pair, None
        if len(paths) != 1 or any(pictures):
            raise ValueError(f"Upload one video, or select two images together; got {', '.join(names) or 'nothing'}.")
        (path,) = paths
        try:
            # Browsers play the upload itself if its codec suits them, but only under its container's extension.
            if extension := _browser_extension(path):
                path = path.rename(path.with_suffix(f".{extension}"))
            clip = VideoClip(path, names[0])
        except VideoError as error:
            advice = INDEX_ADVICE if _may_lack_index(path, error) else ""
            raise VideoError(f"{self.with_names(str(error))}. {advice}".strip()) from None
        if clip.times[-1] > self.limits.seconds:
            raise ValueError(
                f"{clip.name} is {clip.times[-1]:.1f} s long, and the limit is {self.limits.seconds:g} s. "
                "Upload a shorter video, or start the web app with a higher --max-seconds."
            )
        _check_ratio(clip)
        return clip, path if extension else _write_preview(clip, progress)


def _may_lack_index(path: Path, error: VideoError) -> bool:
    """Return whether a file begins as an MP4 or MOV file does, but FFmpeg could not open it."""
    with path.open("rb") as file:
        return isinstance(error.__cause__, av.FFmpegError) and file.read(8).endswith(b"ftyp")


def _check_ratio(clip: Clip) -> None:
    width, height = clip.original_size
    if max(width, height) > MAX_RATIO * min(width, height):
        raise ValueError(
            f"{clip.name} is {width}×{height} pixels, and the maximum aspect ratio is {MAX_RATIO}:1. "
            "Crop it and upload it again."
        )


def _write_preview(clip: VideoClip, progress: Progress) -> Path:
    """Write a small copy of a video beside it, in a format that browsers play."""
    scale = min(1.0, PREVIEW_SIDE / min(clip.size))
    size = (round(clip.size[0] * scale), round(clip.size[1] * scale))
    out = clip.path.with_name("plays.mp4")
    write_video(
        out,
        (np.asarray(frame.resize(size)) for frame in clip.frames(range(len(clip)))),
        fps=clip.fps,
        shown_at=clip.times,
        pixel_aspect=clip.pixel_aspect,
        progress=lambda done: progress("converting for playback", done, len(clip)),
    )
    return out


def _browser_extension(path: Path) -> str | None:
    """Return the extension under which browsers play a file as it is, if they do."""
    if is_tiff_stack(path):
        return None
    with open_container(path) as container:
        codec = container.streams.video[0].codec_context if container.streams.video else None
        if codec is None or codec.pix_fmt != "yuv420p":
            return None
        extension = BROWSER_CONTAINERS.get(codec.name)
        return extension if extension in container.format.name.split(",") else None
