"""`MidwayVideoProcessor`: samples and resizes the frames of videos as `midway_hub.classify` does."""

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from numbers import Real
from pathlib import Path
from typing import Any, TypedDict

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers.image_processing_utils import BatchFeature
from transformers.video_processing_utils import BaseVideoProcessor

from midway_hub import registry
from midway_hub._utils.files.addresses import SavedLocally
from midway_hub._utils.messages import shown
from midway_hub._utils.urls import is_url
from midway_hub._utils.validation import check_integer
from midway_hub.hub import repository  # noqa: F401  # bounds the timeouts of transformers' downloads
from midway_hub.media.clip import VideoClip
from midway_hub.media.download_cache import cached_download
from midway_hub.media.finding import kind_of
from midway_hub.media.frames import load_clips, nesting
from midway_hub.media.series import select_frames
from midway_hub.media.video.images import FOLDER_FPS
from midway_hub.media.video.timing import is_torchcodec_decoder, read_torchcodec_decoder
from midway_hub.models.processing.clip_sampling import NUM_FRAMES, sample_positions, section_slices, square_processor
from midway_hub.models.processing.normalisation import Normalisation
from midway_hub.models.processing.processor import MidwayImageProcessor, normalisation
from midway_hub.registry import DEFAULT_SIDE, IMAGENET_MEAN, IMAGENET_STD

_SHARED_SETTINGS = ("multiple", "image_mean", "image_std")  # with a checkpoint's image processor
_WRITTEN_BY_TRANSFORMERS = ("video_processor_type", "processor_class", "auto_map")
_LOADING_ARGUMENTS = ("cache_dir", "force_download", "local_files_only", "proxies", "revision", "subfolder", "token")


class MidwayVideoProcessorKwargs(TypedDict, total=False):
    """The arguments of `MidwayVideoProcessor`, which `from_pretrained` can override."""

    size: int
    num_frames: int
    do_sample_frames: bool
    multiple: int
    image_mean: Sequence[float]
    image_std: Sequence[float]
    problem_type: str


class MidwayVideoProcessor(SavedLocally, BaseVideoProcessor):
    """Turns videos of any length and size into the input of `MidwayForVideoClassification`.

    A video is cut into equal sections of at most five seconds. Of each, `num_frames` frames are read at equal intervals
    of time, or all if it has fewer. They are resized to a square and normalised. Frames in memory count as 24 per
    second, unless the call states their rate.

    Args:
        size: Side of the square in pixels; it is rounded to a multiple of `multiple`.
        num_frames: Frames per section.
        do_sample_frames: If False, all frames of a video are kept, as one section.
        multiple: The patch size.
        image_mean: Mean that is subtracted, per RGB channel.
        image_std: Standard deviation that is divided by, per RGB channel.
        problem_type: That of the classifier. It is only stored, for a PEFT adapter, which has no `config.json`.
        **kwargs: Only what transformers writes into `video_preprocessor_config.json` beside these.

    Raises:
        TypeError: An argument is unknown.
        ValueError: A value is out of range.
    """

    model_input_names = ["pixel_values", "section_lengths"]  # noqa: RUF012
    valid_kwargs = MidwayVideoProcessorKwargs

    def __init__(
        self,
        *,
        size: int = DEFAULT_SIDE,
        num_frames: int = NUM_FRAMES,
        do_sample_frames: bool = True,
        multiple: int = 16,
        image_mean: Sequence[float] = IMAGENET_MEAN,
        image_std: Sequence[float] = IMAGENET_STD,
        problem_type: str = "unknown",
        **kwargs: Any,
    ) -> None:
        _refuse_unknown([name for name in kwargs if name not in _WRITTEN_BY_TRANSFORMERS])
        check_integer("size", size, minimum=1)
        check_integer("num_frames", num_frames, minimum=2)
        check_integer("multiple", multiple, minimum=1)
        checked = normalisation(image_mean, image_std)

        super().__init__()
        self.size = int(size)
        self.num_frames = int(num_frames)
        self.do_sample_frames = do_sample_frames
        self.multiple = int(multiple)
        self.image_mean = list(checked.mean)
        self.image_std = list(checked.std)
        self.problem_type = problem_type

    @classmethod
    def from_pretrained(cls, pretrained_model_name_or_path: str | os.PathLike[str], **kwargs: Any) -> Any:  # type: ignore[override]
        """Load the video processor of a checkpoint. One without it gives its patch size and normalisation.

        Args:
            pretrained_model_name_or_path: A registry name, a Hub repo or a folder.
            **kwargs: Settings that override the checkpoint's (`size`, ...), and the arguments of transformers.

        Raises:
            OSError: The checkpoint does not exist or cannot be fetched.
            TypeError: A keyword is unknown.
        """
        name = pretrained_model_name_or_path
        if not (registry.is_name(name) or registry.is_completed_name(name) or registry.is_encoder(name)):
            return super().from_pretrained(name, **kwargs)
        access = {key: kwargs.pop(key) for key in _LOADING_ARGUMENTS if key in kwargs}
        return cls.from_dict(MidwayImageProcessor.from_pretrained(name, **access).to_dict(), **kwargs)

    @classmethod
    def from_dict(cls, video_processor_dict: dict[str, Any], **kwargs: Any) -> Any:
        """Make a processor from its settings, or from those of an image processor, which transformers falls back on."""
        # A pipeline passes the model's keywords too, and a caller who asks for the unused ones checks them.
        if "_from_pipeline" not in kwargs and not kwargs.get("return_unused_kwargs"):
            ignored = (*_LOADING_ARGUMENTS, "use_fast")
            _refuse_unknown([name for name in kwargs if name not in ignored and not name.startswith("_")])
        if video_processor_dict.keys() & {"fit", "image_processor_type"}:
            video_processor_dict = {key: each for key, each in video_processor_dict.items() if key in _SHARED_SETTINGS}
        return super().from_dict(video_processor_dict, **kwargs)

    @property
    def normalisation(self) -> Normalisation:
        """The mean and standard deviation, as a callable."""
        return normalisation(self.image_mean, self.image_std)

    def preprocess(  # type: ignore[override]
        self,
        videos: Any,
        *,
        num_frames: int | None = None,
        do_sample_frames: bool | None = None,
        fps: float | None = None,
        video_metadata: Any = None,
        return_tensors: str = "pt",
    ) -> BatchFeature:
        """Turn a video, or a list of videos, into one batch of model input. Calling the processor does the same.

        Args:
            videos: Each is a path, an http(s) URL, a folder of frames, a `VideoDecoder` of torchcodec, a list of
                frames, an array (T, H, W, C) or a tensor (T, C, H, W). An array or a tensor with five axes is a batch.
            num_frames: Overrides the processor's.
            do_sample_frames: Overrides the processor's.
            fps: The frame rate of videos that are given as frames. It is not a rate to sample at, so it is refused for
                a video file or a decoder, which has its own.
            video_metadata: In place of `fps`, a `VideoMetadata` or a dict for each video, or one for all. Its `fps` is
                read, and its `frames_indices` if the frames are a selection. Of torchcodec's metadata, `average_fps` is
                read. A video file or a decoder ignores it.
            return_tensors: Only "pt".

        Returns:
            `pixel_values` (B, T, 3, H, W), and the number of frames in each section as `section_lengths` (B, S).
            Shorter videos repeat their last frame, and have sections of length 0 at their end.

        Raises:
            OSError: A file or URL cannot be read.
            TypeError: A frame is of an unsupported type.
            ValueError: A video has only one frame, or an unsupported shape or range; or the rate is invalid.
        """
        if return_tensors != "pt":
            raise ValueError(f"return_tensors must be 'pt' (torch tensors), got {return_tensors!r}")
        num_frames = self.num_frames if num_frames is None else num_frames
        check_integer("num_frames", num_frames, minimum=2)
        is_sampled = self.do_sample_frames if do_sample_frames is None else do_sample_frames
        resize = square_processor(self.size, self.multiple, self.normalisation)

        videos = videos if _is_batch(videos) else [videos]
        if fps is not None and video_metadata is not None:
            raise ValueError(f"pass either fps or video_metadata, not both; got fps={fps!r}")
        metadata = video_metadata if isinstance(video_metadata, list | tuple) else [video_metadata] * len(videos)
        if len(metadata) != len(videos):
            raise ValueError(f"video_metadata has {len(metadata)} entries for {len(videos)} videos")

        clips = []
        lengths = []
        for video, about in zip(videos, metadata, strict=True):
            sampled = _sections(video, num_frames if is_sampled else None, fps, _as_mapping(about))
            sections = [resize(each)["pixel_values"] for each in sampled]
            clips.append(torch.cat(sections))
            lengths.append(torch.tensor([len(section) for section in sections]))

        positions = torch.arange(max(map(len, clips)))
        pixel_values = torch.stack([clip[positions.clamp(max=len(clip) - 1)] for clip in clips])
        return BatchFeature({"pixel_values": pixel_values, "section_lengths": pad_sequence(lengths, batch_first=True)})


def _is_batch(videos: Any) -> bool:
    """Tell a list of videos from one video, which may be a list of frames."""
    if nesting(videos, "videos") > 1:
        return True
    first = videos[0] if isinstance(videos, list | tuple) else None
    if not isinstance(first, str | os.PathLike):
        return is_torchcodec_decoder(first)
    return kind_of(Path(os.fspath(first).partition("?")[0] if is_url(first) else first)) != "image"


def _as_mapping(metadata: Any) -> Mapping[str, Any]:
    return {"fps": metadata.average_fps} if hasattr(metadata, "average_fps") else metadata or {}


def _refuse_rate(fps: float | None, name: object) -> None:
    if fps is not None:
        raise ValueError(
            f"fps={fps!r} states the rate of frames, but {name} has its own. To sample more or fewer frames, "
            "pass num_frames"
        )


def _sections(video: Any, num_frames: int | None, fps: float | None, metadata: Mapping[str, Any]) -> Iterator[Tensor]:
    """Yield the sampled frames (n, 3, H, W) of each section of a video; without `num_frames`, all frames."""
    if isinstance(video, str | os.PathLike):
        path = cached_download(video) if isinstance(video, str) and is_url(video) else Path(video).expanduser()
        if not path.is_dir():
            _refuse_rate(fps, path)
            with VideoClip.open(path) as clip:
                for positions in _positions(clip.times, num_frames, str(path)):
                    yield load_clips(clip.read(positions), name=str(path))[0]
            return
        video = select_frames(path)

    if is_torchcodec_decoder(video):
        _refuse_rate(fps, "the decoder")
        frames, timing = read_torchcodec_decoder(video)
        count = sum(1 for _ in frames)  # only decoding tells their times
        times = np.array([timing.time(number) for number in range(count + 1)])
    elif nesting(video, "the video") == 1:
        times = _times(len(video), fps, metadata)
    else:
        given = getattr(video, "shape", type(video).__name__)
        raise ValueError(f"expected a video as a path, a list of frames or a stack of frames, got {given}")
    for positions in _positions(times, num_frames, "the video"):
        yield load_clips([video[position] for position in positions], name="the video")[0]


def _times(count: int, fps: float | None, metadata: Mapping[str, Any]) -> np.ndarray:
    """Return the seconds (count + 1,) at which frames in memory are shown, and at which the last one ends."""
    rate = next(each for each in (fps, metadata.get("fps"), FOLDER_FPS) if each is not None)
    if not isinstance(rate, Real) or not 0 < float(rate) < math.inf:
        raise ValueError(f"fps must be a positive number of frames per second, got {rate!r}")
    indices = metadata.get("frames_indices")
    numbers = np.arange(count) if indices is None else np.asarray(indices)
    if numbers.shape != (count,) or (np.diff(numbers) < 0).any():
        raise ValueError(
            f"frames_indices must have an ascending number for each of {count} frames, got {shown(indices)}"
        )
    return np.append(numbers, numbers[-1:] + 1) / float(rate)


def _positions(times: np.ndarray, num_frames: int | None, name: str) -> list[list[int]]:
    """Return the positions of the frames that are read, for each section."""
    if len(times) < 3:
        raise ValueError(f"{name} has only one frame, but motion needs a video")
    if num_frames is None:
        return [[*range(len(times) - 1)]]
    return [
        [part.start + position for position in sample_positions(times[part.start : part.stop + 1], num_frames)]
        for part in section_slices(times)
    ]


def _refuse_unknown(keywords: Sequence[str]) -> None:
    known = MidwayVideoProcessorKwargs.__annotations__
    if unknown := [name for name in keywords if name not in known]:
        raise TypeError(f"MidwayVideoProcessor takes no argument {unknown[0]!r}; it takes {', '.join(known)}")
