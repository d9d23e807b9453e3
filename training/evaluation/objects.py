"""Evaluation of single-object tracking from a first box, by the overlap of boxes, as in OTB's one-pass evaluation."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Unpack

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageDraw

from midway_hub import MidwayNetwork, propagate
from midway_hub._utils.files.json import read_json
from midway_hub.inference.core.stored_models import DAMAGE, StoredModel, located_model, object_at, split_source, text_at
from midway_hub.inference.masks.spacing import PROPAGATION_INTERVAL
from midway_hub.media.clip import VideoClip
from midway_hub.media.csv_numbers import read_table
from midway_hub.media.drawing import strip
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.models.auto.global_state import quiet_loading
from midway_hub.tracking.objects.prompts import SAM, SAM_SIDE, load_sam, sam_folder, sam_input
from midway_hub.tracking.regions import as_image, box_extent, box_of
from midway_hub.training.data.sources.videos import hash_files
from midway_hub.training.evaluation.loop import (
    CONFIGURATION,
    Lines,
    Options,
    Rows,
    by_name,
    evaluate,
    network_settings,
    part,
)
from midway_hub.training.evaluation.propagation import flow_settings

VIDEO = "clip.mp4"
BOXES = "boxes.csv"
COLUMNS = ("x0", "y0", "x1", "y1")
TRACKERS = ("tracker", "dino", "csrt", "sam2")
PREVIEW_FRAMES = 5

Boxes = Iterator[np.ndarray | None]
"""A box for every frame, the first included; None where the object is absent."""


@dataclass(frozen=True)
class BoxVideo:
    """The frames (H, W, 3) uint8 of a video, and one object's boxes (T, 4)."""

    name: str
    frames: list[np.ndarray]
    boxes: np.ndarray


class BoxVideos:
    """A `Dataset` of folders, each with clip.mp4 and a boxes.csv that has x0, y0, x1, y1 for every frame."""

    name = "objects"

    def __init__(self, root: Path) -> None:
        self._folders = sorted(path.parent for path in root.glob(f"*/{BOXES}"))
        if not self._folders:
            raise FileNotFoundError(f"{root} has no folders with {VIDEO} and {BOXES}")

    def __len__(self) -> int:
        return len(self._folders)

    def __getitem__(self, index: int) -> BoxVideo:
        folder = self._folders[index]
        boxes = read_table(folder / BOXES, COLUMNS).numbers(COLUMNS)
        with VideoClip.open(folder / VIDEO) as clip:
            frames = [frame.rgb for frame in clip]
        if not 1 < len(frames) == len(boxes):
            raise ValueError(f"{folder} needs several frames with a box each, got {len(frames)} and {len(boxes)}")
        return BoxVideo(folder.name, frames, boxes)

    def item_files(self, index: int) -> list[Path]:
        """Return the files that an item is read from."""
        return [self._folders[index] / name for name in (VIDEO, BOXES)]

    def missing(self) -> list[str]:
        return [str(folder / VIDEO) for folder in self._folders if not (folder / VIDEO).is_file()]

    def fingerprint(self) -> dict[str, Any]:
        files = [(f"{folder.name}/{name}", str(folder / name)) for folder in self._folders for name in (VIDEO, BOXES)]
        return {"videos": len(self), "files": hash_files(files)}


# -- trackers ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class BoxTracker:
    """A tracker under evaluation. `track` gets the frames and the first box."""

    name: str
    settings: dict[str, Any]
    track: Callable[[list[np.ndarray], np.ndarray], Boxes]


def model_of_results(out: Path | None) -> StoredModel | None:
    """Return the model that a folder of results was started with."""
    if out is not None:
        with suppress(*DAMAGE):  # `evaluate` reports it
            for settings in object_at(read_json(out.expanduser() / CONFIGURATION), "measured").values():
                if name := split_source(text_at(settings, "weights")).get("name"):
                    return StoredModel(located_model(name, out.expanduser()))
    return None


def make_tracker(name: str, net: MidwayNetwork) -> BoxTracker:
    """Load one of `TRACKERS`, so that loading is not timed.

    Raises:
        ImportError: OpenCV lacks CSRT.
        ValueError: The name is unknown.
    """
    if name in ("tracker", "dino"):
        load_sam(net.device, False)
        track = _by_tracker if name == "tracker" else _by_protocol
        return BoxTracker(name, {"first_mask": SAM, **network_settings(net), **flow_settings(net)}, partial(track, net))
    if name == "csrt":
        try:
            from cv2 import TrackerCSRT, __version__, setNumThreads  # type: ignore[attr-defined]
        except ImportError as error:
            raise ImportError("csrt needs OpenCV's extras: pip install 'opencv-contrib-python-headless<5'") from error
        setNumThreads(torch.get_num_threads())
        return BoxTracker(name, {"version": __version__}, partial(_by_opencv, TrackerCSRT.create))
    if name == "sam2":
        from transformers import Sam2VideoModel

        with quiet_loading():
            model: Any = Sam2VideoModel.from_pretrained(sam_folder(), dtype=torch.float32)
        return BoxTracker(name, {"weights": SAM, "device": str(net.device)}, partial(_by_sam, model.to(net.device)))
    raise ValueError(f"unknown tracker {name!r}; choose from {', '.join(TRACKERS)}")


def _by_tracker(net: MidwayNetwork, frames: list[np.ndarray], box: np.ndarray) -> Boxes:
    results = propagate(frames, box=box, model=net, stream=True, progress=False)
    return (box_of(np.asarray(result.labels)) for result in results)


def _by_protocol(net: MidwayNetwork, frames: list[np.ndarray], box: np.ndarray) -> Boxes:
    mask = propagate(frames[:1], box=box, model=net, progress=False)
    results = propagate(frames, mask, model=net, keyframes=PROPAGATION_INTERVAL, stream=True, progress=False)
    return (box_of(np.asarray(result.labels)) for result in results)


def _by_opencv(create: Callable[[], Any], frames: list[np.ndarray], box: np.ndarray) -> Boxes:
    tracker = create()
    images = (np.ascontiguousarray(frame[..., ::-1]) for frame in frames)
    tracker.init(next(images), [int(value) for value in (*box[:2], *box_extent(box))])
    yield box
    for image in images:
        _, (x, y, width, height) = tracker.update(image)
        yield np.array([x, y, x + width, y + height])


def _by_sam(model: Any, frames: list[np.ndarray], box: np.ndarray) -> Boxes:
    from transformers import Sam2VideoInferenceSession

    height, width = frames[0].shape[:2]
    session = Sam2VideoInferenceSession(
        video_height=height, video_width=width, inference_device=model.device, dtype=model.dtype
    )
    corners = torch.tensor(box.reshape(1, 1, 2, 2) * SAM_SIDE / [width, height]).float()
    labels = torch.tensor([[[2, 3]]])  # of the corners of a box
    session.add_point_inputs(session.obj_id_to_idx(1), 0, {"point_coords": corners, "point_labels": labels})
    session.obj_with_new_inputs = [1]
    for frame in frames:
        logits = model(inference_session=session, frame=sam_input(as_image(frame))[0]).pred_masks
        yield box_of((F.interpolate(logits, (height, width), mode="bilinear")[0, 0] > 0).cpu().numpy())


# -- evaluation --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ObjectEvaluation:
    """Results of `evaluate_objects`, by tracker."""

    videos: list[str]
    of: int  # number of videos in the dataset
    overlaps: dict[str, list[float]]  # in percent, per video
    seconds: dict[str, float]  # CPU time per frame, averaged over the videos


def box_overlap(box: np.ndarray | None, truth: np.ndarray) -> float:
    """Return the intersection over union of two boxes; 0 if the object was reported absent."""
    if box is None:
        return 0.0
    common = (np.minimum(box[2:], truth[2:]) - np.maximum(box[:2], truth[:2])).clip(0).prod()
    return float(common and common / (box_extent(box).prod() + box_extent(truth).prod() - common))


def evaluate_objects(videos: BoxVideos, trackers: Sequence[BoxTracker], **options: Unpack[Options]) -> ObjectEvaluation:
    """Track every video's object from its first box, and score the later frames."""
    methods = by_name(trackers, "tracker")

    def measure(name: str, video: BoxVideo, draw: bool) -> tuple[dict[str, Any], Image.Image | None]:
        start = time.process_time()
        boxes = list(methods[name].track(video.frames, video.boxes[0]))
        seconds = (time.process_time() - start) / len(boxes)
        overlap = 100 * float(np.mean([*map(box_overlap, boxes[1:], video.boxes[1:], strict=True)]))
        return {"overlap": overlap, "seconds": seconds}, _preview(video, boxes) if draw else None

    def gather(lines: Lines) -> ObjectEvaluation:
        return ObjectEvaluation(
            videos=[line["name"] for line in lines[trackers[0].name]],
            of=len(videos),
            overlaps={name: [line["overlap"] for line in lines[name]] for name in lines},
            seconds={name: float(np.mean([line["seconds"] for line in lines[name]])) for name in lines},
        )

    settings = {name: tracker.settings for name, tracker in methods.items()}
    return evaluate("objects", videos, settings, measure, gather, **options)


def _preview(video: BoxVideo, boxes: Sequence[np.ndarray | None]) -> Image.Image:
    panels = []
    for number in evenly_spaced(len(boxes), PREVIEW_FRAMES):
        image = Image.fromarray(video.frames[number])
        for box, colour in ((video.boxes[number], "lime"), (boxes[number], "red")):
            if box is not None:
                ImageDraw.Draw(image).rectangle(box.tolist(), outline=colour, width=1 + image.width // 300)
        panels.append((f"frame {number}; the label is green", image))
    return strip(panels)


def objects_table(result: ObjectEvaluation) -> Rows:
    """Tabulate the overlaps, and the times relative to the fastest tracker."""
    fastest = min(result.seconds.values())
    rows = []
    for name, overlaps in result.overlaps.items():
        seconds = result.seconds[name]
        values = (*overlaps, np.mean(overlaps), 1000 * seconds, seconds / fastest)
        rows.append([name, *(f"{value:.1f}" for value in values)])
    header = ["tracker", *result.videos, "mean", "CPU ms per frame", "relative"]
    return Rows(f"Box overlap in %, {part(len(result.videos), result.of, 'videos')}", header, rows)
