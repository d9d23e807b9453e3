"""The top-level functions on whole clips."""

import os
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, get_args

import numpy as np

from midway_hub._utils.progress import Progress
from midway_hub.inference.actions.classifier import ClipClassifier
from midway_hub.inference.actions.collection import read_collection
from midway_hub.inference.actions.embedding import ClipEncoder, Part, check_window, map_windows, open_video_clip
from midway_hub.inference.actions.examples import read_examples
from midway_hub.inference.actions.result import ClassificationResult
from midway_hub.inference.core.array_result import ArrayResult
from midway_hub.inference.core.collecting import reporter
from midway_hub.inference.core.file_guards import named_paths
from midway_hub.inference.core.models import Device, Dtype, Model, model_for
from midway_hub.inference.core.sizes import Size
from midway_hub.inference.core.stored_models import StoredModel
from midway_hub.media.clip import Reading
from midway_hub.media.sources import StrPath


def embed_clip(
    source: Any,
    *,
    window: float | None = None,
    part: Part = "both",
    model: Model = None,
    size: Size = None,
    batch: int | None = None,
    device: Device = None,
    dtype: Dtype = None,
    offline: bool = False,
    every: int = 1,
    sample_fps: float | None = None,
    frame_rate: float | None = None,
    start: int = 0,
    end: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    bgr: bool = False,
    skip_broken: bool = False,
    progress: bool | Progress = True,
) -> ArrayResult:
    """Compute one vector that says what is in a clip and how it moves. Further arguments are those of `flow`.

    It reads ten frames at equal intervals; of a clip longer than five seconds, ten per section, and takes the mean.

    Args:
        source: A clip, or several: a folder, a pattern, a list file, a table, a dict or any iterable of clips. An
            iterator's frames are kept in memory.
        window: Cut each video into windows of this many seconds. Frames that have no times need `frame_rate`.
        part: `"appearance"`, `"motion"`, or `"both"` in this order.
        model: A checkpoint with dynamics, or a loaded `MidwayNetwork`; default: as for `embed`.
        size: Side in pixels of the square that frames are resized to; default: 224.
        skip_broken: Leave out videos that are missing or cannot be read, with a warning that names each.

    Returns:
        (C,) float32 of unit length; (R, C) for several videos, in the order of the input, or with `window`. Its
        `origins` have the file and the start time of every row.

    Raises:
        ValueError: The source is a still image, or the model has no dynamics; and as `flow`.

    Note:
        Row i belongs to input i, also if a path is repeated. An item that is itself a collection, such as a folder of
        videos, gives one row for each of its clips. If a clip is left out, the later rows move up.

        In a table, the columns `time_start` and `time_end` select a part of each video, in seconds or as clock times
        such as `00:01:03.90`. A video that ends before `time_end` may already be trimmed to that part. It is read whole
        if it has the part's length, or if its name ends with the two times, as in `ID_000017_000027.mp4`. In a table
        of YouTube ids, so is any video that is no longer than its part. The commands `embed`, `features` and `motion`
        read tables in the same way. In a part, their `--every` and `--sample-fps` select the same frames as in the
        whole video, unless the part would then get fewer than two.

        A table with other columns of times is refused, such as `start_sec`, `from` with `to`, or one with cells like
        `[0.5, 2.0]`. So is a list without a header in which two numbers follow a video. If a table selects no parts, a
        warning names its unused numeric columns, in case they are times.

        A folder of frames may also contain a preview, or flow images, masks and depth maps with names such as
        `flow_x_00001.jpg`. Only its frames are read. A folder with two sequences, such as `left_1.png` and
        `right_1.png`, is skipped. So are images beside videos.

        A folder gives its videos in natural order, and then its folders of frames. Patterns are in natural order too,
        and a set is sorted. An array or a tensor with five axes is a batch of clips.

        With the authors' checkpoints, most of the motion part comes from matching features, because their latents have
        no coordinates.

    Examples:
        >>> mh.embed_clip("videos/", part="appearance").shape
        (12, 768)
    """
    if part not in get_args(Part):
        raise ValueError(f"part must be one of {', '.join(get_args(Part))}, got {part!r}")
    check_window(window)
    reading = Reading(every, start, end, reader, stretch, bgr, skip_broken, sample_fps, frame_rate)
    clips = read_collection(source, skip_missing=skip_broken)
    net, name = model_for(model, device=device, dtype=dtype, offline=offline)
    encoder = ClipEncoder(net, size, batch)

    origins = []
    rows = []
    with reporter(progress) as report:
        embedded = map_windows(encoder, clips.entries, reading, window, partial(report, "embed_clip"), part=part)
        for _, clip, row in embedded:
            origins.append(clip.origin(clip.numbers[0]))
            rows.append(row)
    vectors = rows[0] if clips.is_single and not window else np.stack(rows)
    return ArrayResult.of(vectors, origins, name, inputs=named_paths(source))


def classify(
    source: Any,
    *,
    examples: Any = None,
    save_classifier: StrPath | None = None,
    classifier: StrPath | ClipClassifier | None = None,
    window: float | None = None,
    model: Model = None,
    size: Size = None,
    batch: int | None = None,
    device: Device = None,
    dtype: Dtype = None,
    offline: bool = False,
    every: int = 1,
    sample_fps: float | None = None,
    frame_rate: float | None = None,
    start: int = 0,
    end: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    bgr: bool = False,
    progress: bool | Progress = True,
) -> ClassificationResult:
    """Recognise the action in a clip, from a few examples of each. Further arguments are those of `embed_clip`.

    Among the examples, or among several videos, one that is missing or unreadable is named in a warning and left out.

    Args:
        source: A clip, or several, as for `embed_clip`.
        examples: A folder with one subfolder of clips per class, a list file or a table with labels, a dict from
            classes to clips or from clips to classes, or pairs of a clip and its class. A path without a label has the
            class of its folder. The embeddings of files are cached on disk. With `progress=True`, the cross-validated
            accuracy is printed.
        save_classifier: A .safetensors file to save the classifier to.
        classifier: In place of `examples`: such a file, the `classifier` of an earlier result, or the folder of a
            trained `AutoModelForVideoClassification`.
        window: Classify windows of this many seconds, for a timeline. Use about the length of the examples.
        model: Default: that of `classifier`, or else that of `embed_clip`, whose vectors a classifier reads.

    Returns:
        A result with `label` and `probabilities`; for several videos or with `window`, one row for each.

    Raises:
        ValueError: There are fewer than two classes, a class has no readable clip, or the classifier was fitted on
            another model; and as `embed_clip`.

    Note:
        All classes weigh the same, however many examples they have. Copies of a clip count as one example, unless they
        were resized or strongly compressed.

        The column of paths may also be called `file`, `filename`, `video` or `video_id`, and that of labels `class`,
        `action` or `category`.

        If none of a labelled list's clips is found beside it, they are looked for in the subfolders of its folder, and
        then in its parent. If its folder has no subfolders, the folders beside that are searched too.

        If no installed font has the characters of a class name, charts and videos show `class 0`, `class 1` and so on.
        A warning lists the names.

        The classes are sorted by name. Of a dataset with `train/` and `test/`, pass the folder of one split. UCF101's
        lists take the names of the classes from `classInd.txt`. Kinetics' videos are named `ID_000017_000027.mp4` or
        `ID.mp4`, and an untrimmed one is cut to its times. A list's line for a folder of frames may have their number
        before the label, as in `clips/1 120 3`.

        The cross-validated accuracy is averaged over the classes, and needs three different examples of each. A second
        figure holds out similar-looking clips together, so it is closer to the accuracy in new scenes. The fit needs
        memory for every pair of examples, about 6 GB for 10,000.

    Examples:
        >>> mh.classify("clip.mp4", examples="gestures").label
        'wave'
    """
    # Check the inputs before the examples are encoded
    if (examples is None) == (classifier is None):
        raise ValueError("pass either --examples FOLDER (examples=) or --classifier FILE (classifier=)")
    check_window(window)
    if save_classifier is not None:
        ClipClassifier.check_path(save_classifier)
    clips = read_collection(source, skip_missing=True)
    reading = Reading(every, start, end, reader, stretch, bgr, not clips.is_single, sample_fps, frame_rate)
    first = clips.entries[0].source
    if clips.is_single and isinstance(first, str | os.PathLike) and not Path(first).expanduser().is_dir():
        open_video_clip(first, reading).close()
    labelled = None if examples is None else read_examples(examples)
    if classifier is not None and not isinstance(classifier, ClipClassifier):
        classifier = ClipClassifier.load(classifier, offline=offline)
    stored = None if classifier is None else StoredModel(classifier.model)
    net, name = model_for(model, stored, device=device, dtype=dtype, offline=offline)

    if labelled is not None:
        with reporter(progress) as report:
            classifier = ClipClassifier.from_examples(
                ClipEncoder(net, size, batch), labelled, reading, partial(report, "examples")
            )
        if progress is True:
            print(classifier.summary(), file=sys.stderr)  # noqa: T201
    assert classifier is not None
    encoder = replace(classifier.encoder(net, size), batch=batch)
    if save_classifier is not None:
        classifier.save(save_classifier)

    windows = []
    rows = []
    with reporter(progress) as report:
        for _, clip, embedding in map_windows(encoder, clips.entries, reading, window, partial(report, "classify")):
            windows.append(clip)
            rows.append(classifier.probabilities(embedding))
    return ClassificationResult(
        probabilities=rows[0] if clips.is_single and not window else np.stack(rows),
        classifier=classifier,
        model=name,
        _windows=windows,
        _is_one_video=len(clips.entries) == 1,
        _other_inputs=named_paths(source, None if labelled is None else [examples, *labelled.paths]),
    )
