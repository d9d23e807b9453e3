"""The animation that the demo and the web app open with: segmentation, optical flow and tracks side by side."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw

import midway_hub as mh
from midway_hub._utils.files.shared_paths import shown_name
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.app import capabilities, excerpts, figures
from midway_hub.app.clips import Clip
from midway_hub.inference.points.drawing import Colour, TrackStyle
from midway_hub.media.drawing import INK, PAPER, font_for, stacked, strip
from midway_hub.media.flow import flow_picture
from midway_hub.media.video.writer import write_video
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.heads.default_heads import with_default_head
from midway_hub.tracking.points.tracks import TrackedFrame

VIDEO_NAME = "overview.mp4"
GIF_NAME = "overview.gif"

FRAME_SIDE = 224  # maximum short side in pixels of the frames; the panels show no more detail
TRACKING_SIDE = 168  # the same for tracking, which is the slowest of the three
KEYFRAMES = 4  # frames from one pass of the segmentation to the next; flow fills in those between
GRID_POINTS = 200  # approximate number of tracked points
TRAIL = 8  # frames

PANEL_BOX = (432, 360)  # width and height in pixels that a frame is scaled to fit
MIN_PANEL_WIDTH = 280  # pixels that titles and legends need
FONT_SIZE = 14  # pixels
LINE_HEIGHT = 20  # pixels
MAX_CLASSES = 10  # in the legend
MIN_CLASS_SHARE = 0.001  # of all pixels, for a class to be in the legend

LegendEntry = tuple[str, Colour | None]  # text, and the colour of the box in front of it


@dataclass(frozen=True)
class Predictions:
    """What a network predicts for part of a clip; a result is None if the network lacks the part for it.

    Attributes:
        clip: The clip.
        numbers: The numbers of the frames in the clip.
        frames: These frames, downscaled; the results are in their pixels.
    """

    clip: Clip
    numbers: range
    frames: list[Image.Image]
    segmentation: mh.SegmentationResult | None
    flow: mh.FlowResult | None
    tracks: mh.TrackResult | None


def has_overview(net: MidwayNetwork) -> bool:
    """Return whether a network has a part for at least one of the panels."""
    return capabilities.has_real_classes(net) or capabilities.has_flow(net) or net.config.dynamics


def predict(net: MidwayNetwork, clip: Clip, numbers: range, progress: Progress = no_progress) -> Predictions:
    """Run segmentation, optical flow and tracking on the frames of a clip that have these numbers."""
    source = excerpts.excerpt(clip, numbers, FRAME_SIDE)
    frames = [Image.fromarray(frame.rgb) for frame in source]
    segmentation = None
    if capabilities.has_real_classes(net):
        classes = capabilities.finest_classes(net)
        batch = 1 if net.device.type == "cpu" else None  # so few keyframes would be one batch, on one thread
        segmentation = mh.segment(
            source, model=net, classes=classes, keyframes=KEYFRAMES, batch=batch, progress=progress
        )

    flow = None
    if capabilities.has_flow(net):
        iterations = with_default_head(net, "flow").flow_head.config.preview_updates
        flow = mh.flow(source, model=net, iterations=iterations, progress=progress)

    tracks = None
    if net.has_flow_head or net.config.dynamics:
        size = frames[0].size
        points = query_points(net, frames, size)
        tracks = mh.track(source, points, model=net, size=min(TRACKING_SIDE, *size), progress=progress)
    return Predictions(clip, numbers, frames, segmentation, flow, tracks)


def query_points(net: MidwayNetwork, frames: Sequence[Image.Image], size: tuple[int, int]) -> int | np.ndarray:
    """Return what to track in frames of a width and height: a grid's points per row, or coordinates (N, 2)."""
    width, height = size
    if net.has_flow_head:
        return min(width, math.ceil(math.sqrt(GRID_POINTS * width / height)))
    # The dynamics take a pass per point, so only a few corners are tracked.
    return excerpts.to_pixels(excerpts.corners(*frames[:2]), size)


def write_overview(predictions: Predictions, folder: Path, *, model: str) -> tuple[Path, Path]:
    """Draw the predictions side by side with their legends, and write the animation as an MP4 and as a GIF.

    Args:
        predictions: At least one of its results must be present.
        folder: An existing folder.
        model: The name that is written below the panels.

    Returns:
        The paths of the MP4 and the GIF.
    """
    # The last frame has no flow and is left out, unless there is only one pair: then both frames show its flow.
    frames = predictions.frames[: max(2, len(predictions.frames) - 1)]
    size = _panel_size(frames[0].size)
    width = max(size[0], MIN_PANEL_WIDTH)

    columns: dict[str, list[Image.Image]] = {}
    if predictions.segmentation is not None:
        columns["Segmentation"] = _segmentation_panels(predictions.segmentation, frames, size, width)
    if predictions.flow is not None:
        columns["Optical flow"] = _flow_panels(predictions.flow, frames, size, width)
    if predictions.tracks is not None:
        columns["Point tracks"] = _track_panels(predictions.tracks, frames, size, width)

    rows = [strip([*zip(columns, panels, strict=True)], width=width) for panels in zip(*columns.values(), strict=True)]
    footer = _legend([(f"Model: {shown_name(model)}", None)], rows[0].width)
    images = [np.asarray(stacked([row, footer], gap=0)) for row in rows]

    times = predictions.clip.times
    seconds = max(figures.MIN_SECONDS, times[predictions.numbers[-1]] - times[predictions.numbers[0]])
    paths = (folder / VIDEO_NAME, folder / GIF_NAME)
    for path in paths:
        write_video(path, images, fps=len(images) / seconds)
    return paths


def describe(predictions: Predictions) -> str:
    """Return sentences on which frames are shown, which panels are missing, and flow that is unreliable."""
    sentences = [excerpts.describe_frames(predictions.numbers)]
    if predictions.segmentation is None:
        sentences.append("This model has no segmentation head for real scenes.")
    if predictions.flow is None:
        sentences.append("This model has no flow head.")
    else:
        sentences.append(figures.unreliable_note(predictions.flow.reliable))
    return " ".join(sentences).strip()


# -- panels ------------------------------------------------------------------------------------------------------------
def _segmentation_panels(
    result: mh.SegmentationResult, frames: Sequence[Image.Image], size: tuple[int, int], width: int
) -> list[Image.Image]:
    labels = np.asarray(result.labels)
    shares = np.bincount(labels.ravel(), minlength=len(result.names))[: len(result.names)] / labels.size
    largest = np.argsort(-shares, kind="stable")[:MAX_CLASSES].tolist()
    entries = [(result.names[label], result.palette[label]) for label in largest if shares[label] >= MIN_CLASS_SHARE]
    legend = _legend(entries, width)
    return [_panel(result.plot(position, legend=False).resize(size), legend) for position in range(len(frames))]


def _flow_panels(
    result: mh.FlowResult, frames: Sequence[Image.Image], size: tuple[int, int], width: int
) -> list[Image.Image]:
    scale = figures.colour_scale(result)
    panels = []
    for position in range(len(frames)):
        pair = min(position, len(result.flow) - 1)
        speed = f"full colour: {scale:g} px or more" if result.reliable[pair] else "unreliable: cut or fast motion"
        image = result.plot(pair, max_flow=scale, legend=False).resize(size)
        panels.append(_panel(image, _flow_legend(["hue: direction of motion", speed], width)))
    return panels


def _flow_legend(lines: Sequence[str], width: int) -> Image.Image:
    """Draw a small colour wheel with lines of text beside it."""
    side = LINE_HEIGHT * len(lines)
    steps = np.linspace(-1, 1, side)
    vectors = np.stack(np.meshgrid(steps, steps), axis=-1)
    vectors[np.linalg.norm(vectors, axis=-1) > 1] = 0  # zero flow is white
    legend = Image.new("RGB", (width, side), PAPER)
    legend.paste(flow_picture(vectors, largest=1), (2, 0))
    legend.paste(stacked([_legend([(line, None)], width) for line in lines], gap=0), (side + 6, 0))
    return legend


def _track_panels(
    result: mh.TrackResult, frames: Sequence[Image.Image], size: tuple[int, int], width: int
) -> list[Image.Image]:
    style = TrackStyle(trail=TRAIL, numbers=False)
    points = (result.tracks + 0.5) * np.divide(size, frames[0].size) - 0.5
    steps: list[TrackedFrame] = []
    panels = []
    for position, frame in enumerate(frames):
        visible = result.visible[position]
        steps.append(TrackedFrame(position, points[position], result.confidence[position], ~visible))
        image = style.picture(np.asarray(frame.resize(size)), steps).crop((0, 0, *size))  # without its own caption
        legend = _legend([(f"{visible.sum()} of {len(visible)} points visible", None)], width)
        panels.append(_panel(image, legend))
    return panels


def _panel_size(frame: tuple[int, int]) -> tuple[int, int]:
    scale = min(PANEL_BOX[0] / frame[0], PANEL_BOX[1] / frame[1])
    return max(1, round(frame[0] * scale)), max(1, round(frame[1] * scale))


def _panel(image: Image.Image, legend: Image.Image) -> Image.Image:
    return stacked([image, legend], gap=4)


def _legend(entries: Sequence[LegendEntry], width: int) -> Image.Image:
    """Draw entries from left to right, in as many lines of `width` pixels as they need."""
    font = font_for((text for text, _ in entries), FONT_SIZE)
    legend = Image.new("RGB", (width, LINE_HEIGHT * max(1, len(entries))), PAPER)
    draw = ImageDraw.Draw(legend)
    left = 0.0
    top = 0
    for text, colour in entries:
        indent = 2 if colour is None else LINE_HEIGHT
        length = indent + font.getlength(text)
        if left and left + length > width:
            left = 0
            top += LINE_HEIGHT
        if colour is not None:
            draw.rectangle([left + 2, top + 3, left + LINE_HEIGHT - 5, top + LINE_HEIGHT - 4], tuple(colour), INK)
        draw.text((left + indent, top + LINE_HEIGHT / 2), text, fill=INK, font=font, anchor="lm")
        left += length + FONT_SIZE / 2
    return legend.crop((0, 0, width, top + LINE_HEIGHT))
