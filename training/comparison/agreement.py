"""Model-labelled frames of a run, for a comparison without a labelled dataset."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import numpy as np
import torch
from PIL import Image

from midway_hub import MidwayNetwork
from midway_hub.hub.errors import WeightsError
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.training.comparison.footage import open_footage
from midway_hub.training.data.clip import ClipSource, SampleError, order_of
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.probes.labels import ProbeLabels, check_examples, evenly_spaced, split_by_video
from midway_hub.training.report.record import RunRecord

NUM_FRAMES = 70
FRAME_PIXELS = 168 * 294  # the area at which a frame is segmented


def label_frames(record: RunRecord, device: torch.device, progress: Callable[[str, int, int], None]) -> ProbeLabels:
    """Label frames of a pretraining run with the default segmenter. They are held-out frames if the run has any.

    Raises:
        OSError: The segmenter could not be loaded.
        ValueError: The frames cannot be read, or the segmenter finds too few classes in them.
    """
    try:
        footage = open_footage(record)
        frames = _sample_frames(footage.training if footage.held_out is None else footage.held_out)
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

    kind = "training" if footage.held_out is None else "held-out"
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
