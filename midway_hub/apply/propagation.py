"""Objects followed through a clip by label propagation, written as an overlay and label maps."""

from collections.abc import Iterator
from itertools import tee
from pathlib import Path
from typing import Any

import numpy as np
import torch

from midway_hub.analysis.propagation import Encoder, propagate_labels
from midway_hub.analysis.propagation_protocols import (
    PropagationProtocol,
    object_legend_names,
    object_palette,
    overlay_objects,
)
from midway_hub.apply import writing
from midway_hub.apply.frames import open_frames
from midway_hub.apply.label_outputs import DEFAULT_LOOK, LabelLook, legend_layout
from midway_hub.media.drawing import inset
from midway_hub.media.files import no_empty_folder
from midway_hub.media.labels import class_legend, label_map, object_numbers, read_binary_mask, read_label_map
from midway_hub.media.video import as_uint8
from midway_hub.media.video.writer import write_video

OVERLAY = "overlay.mp4"
MAPS = "labels"


def write_propagated(
    encode: Encoder,
    source: str | Path,
    labels: str | Path,
    out: str | Path,
    *,
    protocol: PropagationProtocol,
    binary_masks: bool = False,
    start: int = 0,
    every: int = 1,
    fps: float | None = None,
    reader: str = "auto",
    stretch: bool = False,
    look: LabelLook = DEFAULT_LOOK,
    device: torch.device | str = "cpu",
    progress: writing.Progress = writing.no_progress,
) -> dict[str, Any]:
    """Follow the objects of one frame through a clip, and write them as colours over it.

    Args:
        encode: As for `propagate_labels`, such as `network_features(net)`.
        source: A video file, a folder of frames or a multi-page TIFF.
        labels: The objects in frame `start`: an indexed or grey .png of the frame's size whose pixels are object
            numbers; 0 is the background, 255 unknown.
        out: An .mp4; or a folder for overlay.mp4 and labels/, which gets an indexed .png per frame, named as in DAVIS.
        protocol: The settings of the propagation.
        binary_masks: `labels` is a mask of one object, white on black; soft edges are thresholded at half.
        start: Number of the labelled frame.
        every: Keep every k-th frame.
        fps: Frame rate of the output; default: each frame is shown when it is in the clip.
        reader: The video reader, as for `open_video`.
        stretch: Map the clip's range of values to the full scale, as for `open_video`.
        look: How the objects are drawn.
        device: Where labels are propagated.
        progress: Called with the name of the step, the frames that are done, and their total.

    Returns:
        What was written, and the share of the last frame that each object covers.

    Raises:
        ValueError: `out` is not an .mp4 or a folder, the labels differ in size from the frames, there is no frame
            `start`, or labels/ contains other .png files; and as `read_label_map` and `propagate_labels`.
    """
    first_labels = read_binary_mask(labels) if binary_masks else read_label_map(labels)
    ids = object_numbers(first_labels, labels)
    video, maps = _output_paths(Path(out))
    writing.check_places((source, labels), [out])

    font_size, lines = legend_layout(first_labels.shape)
    legend = class_legend(object_legend_names(ids), object_palette(), ids[: max(1, lines)], font_size=font_size)

    with (
        no_empty_folder(maps or video.parent),
        open_frames(source, start=start, every=every, reader=reader, stretch=stretch) as clip,
    ):
        if maps is not None:
            maps.parent.mkdir(exist_ok=True)
            writing.folder_of_one_run(maps, (f"{name}.png" for name in clip.names))
        encoded, shown = tee(clip.frames(full_depth=True))
        propagated = propagate_labels(encode, encoded, first_labels, protocol, device=device)
        last = first_labels

        def pictures() -> Iterator[np.ndarray]:
            nonlocal last
            for name, frame, last in zip(clip.names, shown, propagated, strict=True):
                if maps is not None:
                    writing.save_picture(label_map(last, object_palette()), maps / f"{name}.png")
                drawn = overlay_objects(as_uint8(frame), last, opacity=look.opacity)
                yield np.asarray(inset(drawn, legend) if look.legend else drawn)

        def tell(done: int) -> None:
            progress("frames", done, len(clip.names))

        if fps is None:
            done = clip.write(video, pictures(), tell)
        else:
            done = write_video(video, pictures(), fps=fps, progress=tell)
    return {
        "out": str(video),
        "labels": None if maps is None else str(maps),
        "frames": done,
        "fps": round(fps or clip.fps, 3),
        "protocol": protocol.name,
        "share_of_last_frame": {f"object {label}": round(float((last == label).mean()), 4) for label in ids},
    }


def _output_paths(out: Path) -> tuple[Path, Path | None]:
    """Return the overlay video, and the folder for label maps if `out` is a folder."""
    if out.suffix.lower() == ".mp4":
        return out, None
    if out.suffix and not out.is_dir():
        raise ValueError(f"-o must be an .mp4, or a folder for {OVERLAY} and {MAPS}/, got {out}")
    return out / OVERLAY, out / MAPS
