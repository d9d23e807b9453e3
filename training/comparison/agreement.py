"""Model-labelled frames of a run, for a comparison without a labelled dataset."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from midway_hub import MidwayNetwork
from midway_hub.hub.connection import WeightsError
from midway_hub.media.files import read_json
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.training.data.clip import ClipSource, SampleError, order_of
from midway_hub.training.data.sources import build_source
from midway_hub.training.data.sources.videos import VideoSource
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.probe_labels import ProbeLabels, check_examples, evenly_spaced, split_by_video
from midway_hub.training.report.record import RunRecord
from midway_hub.training.runs.cached_videos import FOOTAGE, decoded_sources, read_footage
from midway_hub.training.runs.pretraining import HELD_OUT_FRAMES
from midway_hub.training.runs.pretraining_config import RunConfig, parse_config

NUM_FRAMES = 70
FRAME_PIXELS = 168 * 294  # the area at which a frame is segmented


def label_frames(record: RunRecord, device: torch.device, progress: Callable[[str, int, int], None]) -> ProbeLabels:
    """Label frames of a pretraining run with the default segmenter. They are held-out frames if the run has any.

    Raises:
        OSError: The segmenter could not be loaded.
        ValueError: The frames cannot be read, or the segmenter finds too few classes in them.
    """
    try:
        source, kind = _open_frames(parse_config(record.config), record.directory)
        frames = _sample_frames(source)
    except (OSError, ValueError) as error:
        raise ValueError(f"cannot label frames of {record.directory}, so pass --labels FOLDER: {error}") from error
    try:
        segmenter = MidwayNetwork.from_pretrained(DEFAULT_CHECKPOINT, device=device)
    except WeightsError as error:
        raise OSError(f"cannot load {DEFAULT_CHECKPOINT} to label frames, so pass --labels FOLDER: {error}") from error

    examples = []
    for _, image in frames:
        pixels = normalise(torch.tensor(image).permute(2, 0, 1)[None], segmenter.image_processor.normalisation)
        with torch.no_grad():
            output = segmenter.segment(pixels.to(device))
        examples.append((image, output.labels[0].byte().cpu().numpy()))
        progress("labelling frames", len(examples), len(frames))

    train_indices, val_indices, rule = split_by_video([video for video, _ in frames])
    train = [partial(examples.__getitem__, index) for index in train_indices]
    val = [partial(examples.__getitem__, index) for index in val_indices]
    return ProbeLabels(
        train=train,
        val=val,
        classes=tuple(output.classes),
        palette=tuple(output.palette),
        description=(
            f"{kind} frames of {record.directory}, model-labelled by {DEFAULT_CHECKPOINT} and split {rule}: fitted to "
            f"{len(train)} images, and scored on {len(val)}"
        ),
        checksum=check_examples(train, val, f"the model-labelled footage of {record.directory}"),
    )


def _open_frames(config: RunConfig, run_dir: Path) -> tuple[ClipSource, str]:
    """Return a source of a run's frames, and whether they are `held-out` or `training` frames."""
    if config.data.source == "features":
        raise ValueError("it trained on cached features")
    if config.frame_cache is not None and (cached := decoded_sources(config, run_dir, {})[1]):
        return cached.source, "held-out"

    first_held_out = {}
    if (run_dir / FOOTAGE).is_file():
        first_held_out = {name: min(frames) for name, frames in read_footage(run_dir).held_out.items()}
    elif (run_dir / HELD_OUT_FRAMES).is_file():
        first_held_out = read_json(run_dir / HELD_OUT_FRAMES)

    source = build_source(config.data)
    if first_held_out and isinstance(source, VideoSource):
        return source.split(first_held_out)[1], "held-out"
    return source, "training"


def _sample_frames(source: ClipSource) -> list[tuple[str, np.ndarray]]:
    """Return up to `NUM_FRAMES` different frames in order, each with the name of its video."""
    generator = np.random.default_rng(0)
    indices = order_of(source, generator)[:NUM_FRAMES].tolist()
    frames = {}
    for index in (indices * NUM_FRAMES)[:NUM_FRAMES]:
        with suppress(SampleError):
            (clip,) = source.clips(index, 1, generator)
            for number, image in zip(clip.frames, (clip.first, clip.second), strict=True):
                height, width = image.shape[:2]
                scale = (FRAME_PIXELS / (height * width)) ** 0.5
                resized = Image.fromarray(image).resize((round(scale * width), round(scale * height)))
                frames[clip.name, number] = np.array(resized)
    if len(frames) < 2:
        raise ValueError("fewer than two of them can be read")
    return [(video, frames[video, number]) for video, number in evenly_spaced(sorted(frames), NUM_FRAMES)]
