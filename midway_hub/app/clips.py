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
from midway_hub.media.samples import sample_clip
from midway_hub.media.tiff import is_tiff_stack
from midway_hub.media.video import VideoError, open_images, open_video
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.media.video.images import ImageReader
from midway_hub.media.video.sound import Sound
from midway_hub.media.video.writer import write_video

SHORT_SIDE = 720  # larger frames are reduced to this short side in pixels
MAX_RATIO = 4
PROBES = 12  # positions at which a video's motion is measured
THUMBNAIL = (48, 48)  # size in pixels of the frames for that
CUT = 40  # mean difference of their grey levels that counts as a cut
PREVIEW_SIDE = 360  # short side in pixels of the copy of a video that browsers cannot play
PLAYED = {"h264": "mp4", "av1": "mp4", "libdav1d": "mp4", "vp8": "webm", "vp9": "webm"}
"""Codecs that browsers play, and their containers."""

# What the demo and the web app show of the sample clip: one shot, in which a man cycles between cars.
SAMPLE_START = 30
SAMPLE_TARGET_GAP = 4  # frames
SAMPLE_QUERIES = ((0.455, 0.16), (0.48, 0.42), (0.36, 0.75), (0.15, 0.6))  # face, shoulder, jacket and a car

UNREADABLE_ADVICE = (
    "If the file is damaged, get a new copy from the camera or program that made it. An MP4 or MOV file whose "
    "recording was interrupted lacks its index, which a tool such as untrunc can rebuild."
)


class DamagedVideoError(VideoError):
    """A video opens, but one of its frames cannot be decoded.

    Attributes:
        repair: A command line that writes a copy of the file `name`, in which FFmpeg has concealed the damage.
    """

    def __init__(self, message: str, name: str) -> None:
        super().__init__(message)
        # Without "./", FFmpeg could take a name for an option or a protocol.
        self.repair = shlex.join(["ffmpeg", "-i", f"./{name}", f"./{Path(name).stem}_repaired.mp4"])


class Clip:
    """Frames in order.

    Attributes:
        files: The names of the files that it was read from.
        times: When each frame is shown, and when the last one ends, in seconds.
        own_size: Width and height of the frames in pixels.
        size: Width and height that they are reduced to.
        source: First frame to show.
        gap: Frames from one to the next for optical flow.
        far: Frames to a target for correspondence.
        queries: Points of frame `source` to track and match, as fractions of the width and height; may be empty.
        stretched: Frames of more than 8 bits use a narrow range, which is stretched to show them.
        note: Where a damaged video ends; usually empty.
        pixel_aspect: Width over height at which players show a pixel.
    """

    source, gap, far = 0, 1, 1
    queries: Sequence[tuple[float, float]] = ()
    stretched = False
    note = ""
    pixel_aspect = Fraction(1)

    def __init__(self, name: str, times: Sequence[float], own_size: tuple[int, int]) -> None:
        self.name, self.times, self.own_size = name, times, own_size
        self.files = [name]
        scale = min(1.0, SHORT_SIDE / min(own_size))
        self.size = (max(1, round(own_size[0] * scale)), max(1, round(own_size[1] * scale)))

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
        """Return frames at their `own_size`."""
        raise NotImplementedError

    def frames(self, numbers: Sequence[int]) -> Iterator[Image.Image]:
        """Return frames at the reduced `size`."""
        return map(self._reduced, self.originals(numbers))

    def _reduced(self, image: Image.Image) -> Image.Image:
        return image if image.size == self.size else image.resize(self.size, Image.Resampling.BICUBIC, reducing_gap=3)


class VideoClip(Clip):
    """A video, a folder of frames or a TIFF stack, which every call opens, since a reader belongs to one thread."""

    is_sample = False

    def __init__(self, path: Path, name: str) -> None:
        with open_video(path) as video:
            if len(video) < 2:
                raise ValueError(f"{name} has only {len(video)} frame; use a video with at least 2 frames")
            times = [*map(float, video.timestamps), video.duration]
            super().__init__(name, times, (video.width, video.height))
            self.fps, self.stretched = video.fps, video.has_narrow_range()
            self.pixel_aspect = video.index.pixel_aspect
            self._start_time = None if isinstance(video, ImageReader) else video.start_time
            if video.index.cut:
                self.note = f"{name}: only the first {len(video)} frames can be read: {video.index.cut}."
        self.path = path

    def originals(self, numbers: Sequence[int]) -> Iterator[Image.Image]:
        with open_video(self.path, stretch=self.stretched) as video:
            if isinstance(numbers, range):
                batches = (some for _, some in video.iterate(numbers.start, numbers.stop, numbers.step, batch=4))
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

    def liveliest(self, length: int) -> int:
        """Return the start of a part of `length` frames with much motion, though not the most, and no cut inside."""
        starts = evenly_spaced(max(1, len(self) - length + 1), PROBES)
        step, found = max(1, round(self.fps / 10)), []
        for start in starts:
            inside = min(length, len(self)) - 1
            numbers = [start, start + inside // 2, start + min(inside, inside // 2 + step), start + inside]
            first, middle, after, last = (np.asarray(each.resize(THUMBNAIL), float) for each in self.frames(numbers))
            cut = max(np.abs(middle - first).mean(), np.abs(last - after).mean()) > CUT
            found.append((0.0 if cut else float(np.abs(after - middle).mean()), start))
        return sorted(found)[3 * len(found) // 4][1]


def open_sample(path: Path | None = None) -> VideoClip:
    """Open the sample clip, or a copy of it at `path`, at the shot that is shown first."""
    path = path or sample_clip()
    clip = VideoClip(path, path.name)
    clip.is_sample = True
    clip.source = SAMPLE_START
    clip.far = SAMPLE_TARGET_GAP
    clip.queries = SAMPLE_QUERIES
    return clip


class FramePair(Clip):
    """Two images as consecutive frames."""

    def __init__(self, paths: Sequence[Path], names: Sequence[str]) -> None:
        images = [Image.fromarray(read_picture(path, name)) for path, name in zip(paths, names, strict=True)]
        if images[0].size != images[1].size:
            seen = " and ".join(
                f"{name} {image.width}×{image.height}" for name, image in zip(names, images, strict=True)
            )
            raise ValueError(f"The two images must have the same size, got {seen}. Resize one of them.")
        super().__init__(" → ".join(names), (0.0, 1.0, 2.0), images[0].size)
        self.files = list(names)
        with open_images(paths) as pair:
            self.stretched = pair.stretch = pair.has_narrow_range()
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
        self._names: dict[Path, str] = {}  # of the uploaded files, by their paths here without the extension

    def take(self, files: Sequence[str | Path], progress: Progress) -> tuple[Clip, Path | None]:
        """Move uploaded files here and open them as a clip; they are deleted if that fails."""
        kept = self.folder / uuid4().hex
        try:
            kept.mkdir(parents=True)
            paths = []
            for number, file in enumerate(map(Path, files)):
                # The page serves this folder: with another extension, a file could run in the browser.
                suffix = file.suffix.lower() if kind_of(file.name) else ".bin"
                paths.append(Path(shutil.move(file, kept / f"upload_{number}{suffix}")))
                self._names[paths[-1].with_suffix("")] = file.name
            return self._clip(paths, [Path(file).name for file in files], progress)
        except BaseException:
            delete_tree(kept, own_root=self.folder)
            raise

    def discard(self, clip: Clip) -> None:
        """Delete the files of a clip that `take` returned."""
        if isinstance(clip, VideoClip):
            delete_tree(clip.path.parent, own_root=self.folder)

    def with_names(self, message: str) -> str:
        """Call the uploaded files in a message by the names that their user knows."""
        for path, name in [*self._names.items()]:
            message = name.join(re.split(re.escape(str(path)) + r"\.\w+", message))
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
        pictures = [
            kind_of(name) == "image" and not is_tiff_stack(path) for name, path in zip(names, paths, strict=True)
        ]
        if len(paths) == 2 and all(pictures):
            return _checked(FramePair(paths, names)), None
        if len(paths) != 1 or any(pictures):
            raise ValueError(f"Upload one video, or select two images together; got {', '.join(names) or 'nothing'}.")
        try:
            clip = VideoClip(paths[0], names[0])
        except VideoError as error:
            raise VideoError(f"{self.with_names(str(error))}. {UNREADABLE_ADVICE}") from None
        if clip.times[-1] > self.limits.seconds:
            raise ValueError(
                f"{clip.name} is {clip.times[-1]:.1f} s long, and the limit is {self.limits.seconds:g} s. "
                "Upload a shorter video, or start the web app with a higher --max-seconds."
            )
        return _checked(clip), playable(clip, progress)


def _checked(clip: Clip) -> Clip:
    width, height = clip.own_size
    if max(width, height) > MAX_RATIO * min(width, height):
        raise ValueError(
            f"{clip.name} is {width}×{height} pixels, and the maximum aspect ratio is {MAX_RATIO}:1. "
            "Crop it and upload it again."
        )
    return clip


def playable(clip: VideoClip, progress: Progress) -> Path:
    """Return a file that browsers play: the clip's own, renamed, or a small copy beside it."""
    if kind := _played_container(clip.path):
        clip.path = clip.path.rename(clip.path.with_suffix(f".{kind}"))
        return clip.path
    scale = min(1.0, PREVIEW_SIDE / min(clip.size))
    size, out = (round(clip.size[0] * scale), round(clip.size[1] * scale)), clip.path.with_name("plays.mp4")
    small = (np.asarray(frame.resize(size)) for frame in clip.frames(range(len(clip))))
    count = len(clip)
    write_video(
        out,
        small,
        fps=clip.fps,
        shown_at=clip.times,
        pixel_aspect=clip.pixel_aspect,
        progress=lambda done: progress("converting for playback", done, count),
    )
    return out


def _played_container(path: Path) -> str | None:
    """Return the extension under which browsers play a file as it is, if they do."""
    if is_tiff_stack(path):
        return None
    with av.open(str(path)) as container:
        stream = container.streams.video[0].codec_context
        kind = PLAYED.get(stream.name)
        return kind if stream.pix_fmt == "yuv420p" and kind in container.format.name.split(",") else None
