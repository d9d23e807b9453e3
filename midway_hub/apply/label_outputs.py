"""The segmentation of one image or one clip, written as an overlay and label maps."""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from midway_hub.apply import writing
from midway_hub.apply.frames import open_frames, queued, read_images
from midway_hub.apply.keyframes import clip_labels, keyframe_interval
from midway_hub.apply.labels import labels_of
from midway_hub.media.drawing import inset
from midway_hub.media.files import no_empty_folder
from midway_hub.media.labels import (
    LINE,
    Palette,
    are_of_worlds,
    class_legend,
    classes_note,
    label_map,
    most_common,
    overlay_labels,
)
from midway_hub.media.video import as_uint8
from midway_hub.models.heads.segmentation import SegmentationHeadConfig
from midway_hub.models.network import MidwayNetwork

LISTED = 16  # classes that a legend or a result lists at most
MIN_FONT_SIZE = 10  # pixels
LINES_PER_FRAME = 36  # the short side of a frame divided by the font size


@dataclass(frozen=True)
class LabelLook:
    """How classes are drawn.

    Attributes:
        opacity: Opacity of the class colours over the frame, 0 to 1.
        legend: List the largest classes in a corner.
        beside: Show the frame to the left of the overlay.
    """

    opacity: float = 0.6
    legend: bool = True
    beside: bool = False

    def picture(self, frame: np.ndarray, labels: np.ndarray, palette: Palette, legend: Image.Image) -> Image.Image:
        """Draw labels over a frame.

        Args:
            frame: (H, W, 3) uint8.
            labels: (H, W) class numbers.
            palette: The colour of each class.
            legend: The list of classes for the corner.

        Returns:
            An image of the frame's size, or with `beside` of twice its width.
        """
        drawn = overlay_labels(Image.fromarray(frame), labels, palette, opacity=self.opacity)
        drawn = inset(drawn, legend) if self.legend else drawn
        return Image.fromarray(np.concatenate([frame, np.asarray(drawn)], axis=1)) if self.beside else drawn


DEFAULT_LOOK = LabelLook()


def legend_layout(shape: Sequence[int]) -> tuple[int, int]:
    """Return the font size of a legend for frames of (height, width), and the lines that fit in half their height."""
    font_size = max(MIN_FONT_SIZE, min(shape) // LINES_PER_FRAME)
    return font_size, min(LISTED, int(0.5 * shape[0] / (LINE * font_size)))


def write_image_labels(
    net: MidwayNetwork,
    image: str | Path,
    out: str | Path,
    *,
    labels_out: str | Path | None = None,
    stretch: bool = False,
    look: LabelLook = DEFAULT_LOOK,
    **estimation: Any,
) -> dict[str, Any]:
    """Write the classes of an image as colours over it, and as a label map.

    Args:
        net: A network with a segmentation head.
        image: An image file.
        out: The overlay (.png .jpg .webp).
        labels_out: Where to write the label map: an indexed .png whose pixels are the class numbers.
        stretch: Map the image's range of values to the full scale, as for `open_video`.
        look: How the classes are drawn.
        **estimation: `size` and `slide`, as for `labels_of`.

    Returns:
        What was written, the share of every class, and any caveat about the classes (`meaning`).

    Raises:
        ValueError: An extension is unsupported, or an output would overwrite the input.
        MissingHeadError: The network has no segmentation head.
    """
    place = writing.checked_picture(out)
    if labels_out is not None and Path(labels_out).suffix.lower() != ".png":
        raise ValueError(f"unsupported extension of {labels_out}; label maps are written as .png")
    writing.check_places([image], (out, labels_out))
    (frame,) = read_images([image], stretch=stretch)
    labels = labels_of(net, frame, **estimation)
    head = net.segmentation_head.config
    writing.save_picture(look.picture(as_uint8(frame), labels, head.palette, legend_of(head, [labels])), place)
    if labels_out is not None:
        writing.save_picture(label_map(labels, head.palette), Path(labels_out))
    return {
        "out": str(out),
        "labels": None if labels_out is None else str(labels_out),
        "height": labels.shape[0],
        "width": labels.shape[1],
        "classes": {head.classes[n]: round(float((labels == n).mean()), 4) for n in most_common(labels, LISTED)},
        **_meaning(head),
    }


def write_video_labels(
    net: MidwayNetwork,
    video: str | Path,
    out: str | Path,
    *,
    labels_out: str | Path | None = None,
    every: int = 1,
    keyframes: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    look: LabelLook = DEFAULT_LOOK,
    progress: writing.Progress = writing.no_progress,
    **estimation: Any,
) -> dict[str, Any]:
    """Write the classes of a clip as colours over its frames, and as label maps.

    Args:
        net: A network with a segmentation head.
        video: A video file, a folder of frames or a multi-page TIFF.
        out: An .mp4, .webm or .gif.
        labels_out: A folder for the label maps: one .png per frame, named by its number.
        every: Keep every k-th frame.
        keyframes: Run the encoder on every N-th kept frame, as for `clip_labels`; default: automatic.
        reader: The video reader, as for `open_video`.
        stretch: Map the clip's range of values to the full scale, as for `open_video`.
        look: How the classes are drawn. The legend lists the largest classes of a few frames spread over the clip.
        progress: Called with the name of the step, the frames that are done, and their total.
        **estimation: `size` and `slide`, as for `labels_of`.

    Returns:
        What was written, the interval of the `keyframes`, and any caveat about the classes (`meaning`).

    Raises:
        ValueError: The extension is unsupported, or `labels_out` contains other .png files.
        MissingHeadError: The network has no segmentation head.
    """
    folder = None if labels_out is None else Path(labels_out)
    interval = keyframe_interval(net, keyframes, every=every)
    writing.check_places([video], (out, labels_out))
    with (
        no_empty_folder(folder or Path(out).parent),
        open_frames(video, every=every, reader=reader, stretch=stretch) as clip,
    ):
        if folder is not None:
            writing.folder_of_one_run(folder, (f"{number:06d}.png" for number in clip.indices))
        total = len(clip.indices)

        # A few frames decide the legend.
        known: dict[int, np.ndarray] = {}
        for number, frame in clip.sample_frames(writing.SAMPLES, full_depth=True):
            known[number] = labels_of(net, frame, **estimation)
            progress("legend", len(known), min(writing.SAMPLES, total))
        head = net.segmentation_head.config
        legend = legend_of(head, [*known.values()])

        def labelled_frames() -> Iterator[tuple[np.ndarray, np.ndarray]]:
            frames = clip.frames(full_depth=True)
            if interval == 1:
                for number, frame in zip(clip.indices, frames, strict=True):
                    yield frame, known.pop(number) if number in known else labels_of(net, frame, **estimation)
                return
            waiting = deque[np.ndarray]()
            for labels in clip_labels(net, queued(frames, waiting), keyframes=interval, **estimation):
                yield waiting.popleft(), labels

        def pictures() -> Iterator[np.ndarray]:
            for number, (frame, labels) in zip(clip.indices, labelled_frames(), strict=True):
                if folder is not None:
                    writing.save_picture(label_map(labels, head.palette), folder / f"{number:06d}.png")
                yield np.asarray(look.picture(as_uint8(frame), labels, head.palette, legend))

        done = clip.write(out, pictures(), lambda done: progress("classes", done, total))
    written = {"out": str(out), "labels": None if folder is None else str(folder)}
    return {**written, "frames": done, "fps": round(clip.fps, 3), "keyframes": interval, **clip.notes, **_meaning(head)}


def _meaning(head: SegmentationHeadConfig) -> dict[str, str]:
    note = classes_note(head.classes)
    return {"meaning": note} if note else {}


def legend_of(head: SegmentationHeadConfig, labels: Sequence[np.ndarray]) -> Image.Image:
    """Draw a legend of the classes with the largest area in some label maps, as many as fit."""
    font_size, lines = legend_layout(labels[0].shape)
    room = max(1, lines - are_of_worlds(head.classes))  # such a legend has a heading
    return class_legend(head.classes, head.palette, most_common(np.stack(labels), room), font_size=font_size)
