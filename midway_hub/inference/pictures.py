"""Visualisations of a network's features and motion: `midway-hub perturb`, `pca` and `trajectories`."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub._utils.progress import Progress, no_progress
from midway_hub.analysis.pca import MotionPath, PcaBasis, cls_attention, motion_path
from midway_hub.analysis.perturbation import jacobian_heatmaps, perturbation_heatmaps
from midway_hub.inference.drawing.latents import MOST_MOMENTS, plot_trajectories, similar_moments
from midway_hub.inference.inputs import SingleImage
from midway_hub.inference.streaming import FramePairs
from midway_hub.inference.writers import joined_notes
from midway_hub.media import drawing
from midway_hub.media.clip import Reading, VideoClip, as_pixels
from midway_hub.media.edits import without_blank
from midway_hub.media.outputs import check_places, checked_picture, save_picture
from midway_hub.media.video import as_uint8, open_images, open_video
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import load_frame
from midway_hub.models.processing.geometry import Geometry
from midway_hub.tracking.patch_tracker import PatchPlaces
from midway_hub.tracking.points import checked_points

PANEL_WIDTH, PANELS_IN_A_ROW = 360, 3

# -- correspondence by forward feature perturbation --------------------------------------------------------------------

Point = tuple[float, float]


@dataclass(frozen=True)
class Response:
    """Where one level responds to a perturbed patch."""

    level: int  # the encoder block whose features are predicted
    heatmap: np.ndarray  # (H, W) at the original size; alignment, at most 1
    score: float  # the heatmap's highest value on the patch grid
    peak: Point  # centre of the patch with that value, x and y in pixels
    displacement: Point  # from the centre of the query's patch to the peak, in pixels
    confidence: float  # 1 if the response to the peak is where the query was, falling with the distance


@dataclass(frozen=True)
class Query:
    """A point of the source frame and the response to it."""

    at: Point  # x and y in pixels of the source frame
    box: tuple[float, float, float, float]  # left, top, right and bottom of the patch there, in pixels
    answers: tuple[Response, ...]  # A response per level that was asked, coarse to fine


@torch.no_grad()
def query_points(
    net: MidwayNetwork,
    frames: Sequence[Any],
    points: Sequence[Point],
    *,
    level: int | None = None,
    draws: int = 16,
    exact: bool = False,
    size: int | None = None,
    progress: Progress = no_progress,
) -> list[Query]:
    """Perturb patches of the first frame and find where every level responds in the second (paper section 4.4).

    Args:
        net: A network with dynamics.
        frames: Source and target of one size, each as for `MidwayImageProcessor`.
        points: x and y in pixels of the source frame, counted from 0.
        level: Use only this level; default: all.
        draws: Random directions per point.
        exact: Use the full Jacobian instead of random directions.
        size: Short side in pixels of the network's input; default: the original size.
        progress: Called with the step, the chunks that are done, and their total; an exception from it cancels.

    Raises:
        ValueError: Not two frames, a point outside the frame, a level that does not exist, or no dynamics.
    """
    if len(frames) != 2:
        raise ValueError(f"a query needs two frames, got {len(frames)}")
    processor = net.image_processor.with_short_side(size, multiple=net.config.patch_size, pad=True)
    inputs = processor(list(frames))
    places = PatchPlaces.of(inputs.geometry, net.config.patch_size)
    tokens = places.tokens(places.of_points(checked_points(points))).tolist()
    source, target = inputs["pixel_values"].to(net.device).split(1)
    there, back = net.infer_motion(source, target), net.infer_motion(target, source)
    if level is not None and level not in there.levels:
        raise ValueError(f"level {level} is not one of the network's levels; use {' or '.join(map(str, there.levels))}")
    levels = there.levels if level is None else (level,)
    heatmaps = partial(jacobian_heatmaps if exact else partial(perturbation_heatmaps, draws=draws), net)
    calls = 2 * len(levels)  # of equal length: every level is asked there and back

    def told(call: int) -> Callable[[int, int], None]:
        return lambda done, total: progress("directions", call * total + done, calls * total)

    by_point: list[list[Response]] = [[] for _ in points]
    for number, asked in enumerate(levels):
        heat = heatmaps(there, tokens, level=asked, progress=told(2 * number)).float()
        peaks = heat.flatten(1).argmax(dim=1).tolist()
        again = heatmaps(back, peaks, level=asked, progress=told(2 * number + 1))
        returned = again.flatten(1).argmax(dim=1).tolist()
        large = processor.undo(heat.cpu()[None].expand(2, -1, -1, -1), inputs.geometry)[0]
        for answers, token, peak, end, grid, pixels in zip(by_point, tokens, peaks, returned, heat, large, strict=True):
            (x, y), (peak_x, peak_y) = places.to_points(
                places.centres(torch.tensor([token, peak], device="cpu"))
            ).tolist()
            start, stop = places.centres(torch.tensor([token, end], device="cpu"))
            confidence = math.exp(-float(torch.linalg.vector_norm(stop - start)))  # the distance is in patches
            shift = (peak_x - x, peak_y - y)
            answers.append(Response(asked, pixels.numpy(), float(grid.max()), (peak_x, peak_y), shift, confidence))
    return [
        Query((float(point[0]), float(point[1])), box, tuple(answers))
        for point, box, answers in zip(points, places.boxes(tokens), by_point, strict=True)
    ]


def read_pair(
    paths: Sequence[str | Path], *, pair: tuple[int, int] | None = None, reader: str = "auto", stretch: bool = False
) -> list[Image.Image]:
    """Read source and target, of one size: two image files, or two frames of a clip.

    Args:
        paths: Two images, or one video, folder of frames or multi-page TIFF.
        pair: Frame numbers within a clip; default: the first two.
        reader: As for `open_video`.
        stretch: As for `open_video`.

    Returns:
        RGB images; grey frames of more than 8 bits as floats in [0, 1] (mode "F").

    Raises:
        ValueError: Images of two sizes, `pair` together with two images, or a frame that the clip does not have.
    """
    if len(paths) == 1:
        wanted = pair or (0, 1)
        with open_video(paths[0], reader=reader, stretch=stretch) as clip:
            if not all(0 <= number < len(clip) for number in wanted):
                raise ValueError(f"{paths[0]} has frames 0 to {len(clip) - 1}, got the pair {wanted}")
            return [_as_image(frame) for frame in clip.get_frames(wanted, full_depth=True)]
    if pair is not None:
        raise ValueError(f"frame numbers apply only to a video, but {len(paths)} images were given")
    with open_images(paths, stretch=stretch) as images:
        return [_as_image(frame) for frame in images.get_frames(range(len(images)), full_depth=True)]


def _as_image(frame: np.ndarray) -> Image.Image:
    """Turn a frame (H, W, 3) into an image without losing precision; only grey frames have more than 8 bits."""
    grey = frame.dtype != np.uint8 and not np.ptp(frame, axis=2).any()
    return Image.fromarray(frame[..., 0] if grey else as_uint8(frame))


def write_perturbation(
    net: MidwayNetwork,
    frames: Sequence[Image.Image],
    points: Sequence[Point],
    out: str | Path,
    *,
    names: Sequence[str] = ("source", "target"),
    level: int | None = None,
    draws: int = 16,
    exact: bool = False,
    size: int | None = None,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Write where every level responds in one frame to patches of another; other arguments are as for `query_points`.

    Args:
        frames: Source and target of one size.
        out: An image (.png .jpg .webp): a row per point, the heatmaps of all levels side by side on one scale.
        names: What captions call the frames.

    Returns:
        What was written, and per point and level the peak, the displacement in pixels, score and confidence.
    """
    destination = checked_picture(out)
    check_places([], [out])
    queries = query_points(net, frames, points, level=level, draws=draws, exact=exact, size=size, progress=progress)
    how = "full Jacobian" if exact else f"{draws} random directions"
    score = f"cosine alignment, {how}"
    if net.config.has_warp_dynamics:
        how = score = "share of the patch warped there"
    elif net.config.projection_dim is not None and not exact:
        score = f"share of the perturbation that arrives, {how}"
    shown = [Image.fromarray(as_pixels(load_frame(frame))) for frame in frames]
    save_picture(perturbation_picture(shown, queries, names=names, how=score), destination)
    summaries = [
        {
            "at": list(query.at),
            "patch": [round(side, 2) for side in query.box],
            "levels": [
                {
                    "level": answer.level,
                    "peak": [round(value, 2) for value in answer.peak],
                    "displacement": [round(value, 2) for value in answer.displacement],
                    "score": round(answer.score, 5),
                    "confidence": round(answer.confidence, 4),
                }
                for answer in query.answers
            ],
        }
        for query in queries
    ]
    width, height = frames[0].size
    return {"out": str(out), "width": width, "height": height, "measured_by": how, "points": summaries}


def perturbation_picture(
    frames: Sequence[Image.Image], queries: Sequence[Query], *, names: Sequence[str], how: str
) -> Image.Image:
    """Draw a row per query: its patch, then the heatmap of every level over the target, all on one scale."""
    top = max(answer.score for query in queries for answer in query.answers)
    rows = []
    for query in queries:
        x, y = query.at
        panels = [(f"{names[0]}: query at {x:g}, {y:g}", drawing.mark_box(frames[0], query.box))]
        radius = (query.box[2] - query.box[0] + query.box[3] - query.box[1]) / 3
        for answer in query.answers:
            response = drawing.mark_ring(drawing.overlay_heat(frames[1], answer.heatmap, top=top), answer.peak, radius)
            moved = "moved {:+.0f}, {:+.0f} px".format(*answer.displacement)
            panels.append((f"level {answer.level}: {moved}, confidence {answer.confidence:.2f}", response))
        rows.append(drawing.strip(panels, width=PANEL_WIDTH))
    text = [
        f"Response of {names[1]} to the marked patch (by {how}); the ring is at the peak.",
        "Confidence: 1 if the response to the peak leads back to the patch, 0.37 if it misses by a patch.",
    ]
    return drawing.captioned_sheet(drawing.stacked(rows), text, legend=drawing.scale_bar(f"{top:.2f}"))


# -- principal components of features ----------------------------------------------------------------------------------

BRIGHTEST = 0.995  # share of patches that stay below the top of the attention's scale
SAMPLES = 12  # frames of a video that the colours are found on


@dataclass(frozen=True)
class FrameFeatures:
    """Features (D, h, w), attention of the CLS token (heads, h, w) if asked for, and where the frame lies in them."""

    grid: Tensor
    attention: Tensor | None
    geometry: Geometry


class FeatureLook:
    """Reads frames' features, and draws them in colours that are fixed once.

    Args:
        layer: Encoder block whose features are coloured, from 0; negatives count from the last.
        attention: Whether the last block's CLS attention is drawn as well.
        size: Short side in pixels of the network's input; default: the original size.
    """

    def __init__(
        self, net: MidwayNetwork, *, layer: int = -1, attention: bool = False, size: int | None = None
    ) -> None:
        if not -net.config.depth <= layer < net.config.depth:
            raise ValueError(f"layer {layer} does not exist: the encoder has blocks 0 to {net.config.depth - 1}")
        self._net, self._attention, self.layer = net, attention, layer % net.config.depth
        self._processor = net.image_processor.with_short_side(size, multiple=net.config.patch_size)
        self._basis: PcaBasis | None = None
        self._top = 1.0

    @torch.no_grad()
    def read(self, frame: Any) -> FrameFeatures:
        """Run the network on a frame, which is as for `MidwayImageProcessor`."""
        inputs = self._processor([frame])
        pixels = inputs["pixel_values"].to(self._net.device)
        grid = self._net.encode(pixels, layers=[self.layer]).layers[0][0]
        attention = cls_attention(self._net, pixels)[0].float().cpu() if self._attention else None
        return FrameFeatures(grid.float().cpu(), attention, inputs.geometry)

    def settle(self, frames: Sequence[FrameFeatures]) -> dict[str, Any]:
        """Fit the colours and the heatmap's scale to some frames, and return statistics of the fit."""
        self._basis = PcaBasis.fit(frame.grid for frame in frames)
        facts: dict[str, Any] = {
            "layer": self.layer,
            "explained": [round(float(share), 4) for share in self._basis.explained],
        }
        shares = [frame.attention.flatten() for frame in frames if frame.attention is not None]
        if shares:
            self._top = float(np.quantile(torch.cat(shares).numpy(), BRIGHTEST))
            facts["attention_scale"] = float(f"{self._top:.3g}")
        return facts

    def colours(self, found: FrameFeatures) -> Image.Image:
        """Draw features in colours at the original size; `settle` comes first."""
        if self._basis is None:
            raise RuntimeError("the colours are not fixed yet; call settle() first")
        colours = self._basis.colours(found.grid).movedim(-1, 0)
        return Image.fromarray(as_pixels(self._own_size(colours, found.geometry)))

    def panels(self, image: Image.Image, found: FrameFeatures, caption: str) -> Image.Image:
        """Draw a frame, its features' colours and its attention, head by head, side by side."""
        shown = [(caption, image), (f"features of block {self.layer}", self.colours(found))]
        if found.attention is not None:
            heads = self._own_size(found.attention, found.geometry).numpy()
            shown.append(("attention, mean of heads", drawing.overlay_heat(image, heads.mean(axis=0), top=self._top)))
            shown += [
                (f"head {n}", drawing.overlay_heat(image, head, top=self._top)) for n, head in enumerate(heads, start=1)
            ]
        rows = [shown[start : start + PANELS_IN_A_ROW] for start in range(0, len(shown), PANELS_IN_A_ROW)]
        return drawing.stacked([drawing.strip(row, width=PANEL_WIDTH) for row in rows])

    def explained(self, picture: Image.Image) -> Image.Image:
        """Write below a picture what its colours mean."""
        text = ["Colours: the first three principal components as red, green, blue; one basis for all frames."]
        if not self._attention:
            return drawing.captioned_sheet(picture, text)
        text.append("Heatmap: the CLS token's attention to each patch in the last block.")
        return drawing.captioned_sheet(picture, text, legend=drawing.scale_bar(f"{self._top:.2g} and more"))

    def _own_size(self, maps: Tensor, geometry: Geometry) -> Tensor:
        """Bring maps (C, h, w) to the frame's size, (C, H, W), patches staying visible."""
        return self._processor.undo(maps[None], geometry, mode="nearest", fill=0)[0]


def write_image_features(
    net: MidwayNetwork,
    images: Sequence[str | Path],
    out: str | Path,
    *,
    stretch: bool = False,
    progress: Progress = no_progress,
    **look: Any,
) -> dict[str, Any]:
    """Write the features of images, whose sizes may differ, as colours that mean the same in all of them.

    `out` is an image (.png .jpg .webp), a row per image; `layer`, `attention` and `size` are those of `FeatureLook`.
    `stretch` maps each image's range of values to the full scale.
    """
    if not images:
        raise ValueError("no images were given; pass at least one")
    destination, shown = checked_picture(out), FeatureLook(net, **look)
    check_places(images, [out])
    pictures, feature_maps = [], []
    for done, path in enumerate(images):
        progress("features", done, len(images))
        frame = load_frame(SingleImage(path, Reading(stretch=stretch)).frame(0).pixels)
        pictures.append(Image.fromarray(as_pixels(frame)))
        feature_maps.append(shown.read(frame))
    progress("features", len(images), len(images))
    facts = shown.settle(feature_maps)
    named = zip(pictures, feature_maps, (Path(path).name for path in images), strict=True)
    save_picture(shown.explained(drawing.stacked([shown.panels(*each) for each in named])), destination)
    return {"out": str(out), "images": len(images), **facts}


def write_video_features(
    net: MidwayNetwork,
    video: str | Path,
    out: str | Path,
    *,
    every: int = 1,
    reader: str = "auto",
    stretch: bool = False,
    progress: Progress = no_progress,
    **look: Any,
) -> dict[str, Any]:
    """Write the features of every k-th frame of a clip as a video (.mp4 .webm .gif); see `write_image_features`."""
    check_places([video], [out])
    shown = FeatureLook(net, **look)
    with VideoClip.open(video, Reading(every, reader=reader, stretch=stretch)) as clip:
        total, sampled = len(clip.numbers), []
        samples = [clip.frame(position) for position in evenly_spaced(total, SAMPLES)]
        positions = without_blank(samples)
        for position in positions:
            sampled.append(shown.read(samples[position].pixels))
            progress("colours", len(sampled), len(positions))
        facts = shown.settle(sampled)
        decimals = max(2, math.ceil(math.log10(clip.fps)))  # enough to tell frames apart

        def pictures() -> Iterator[np.ndarray]:
            for frame in clip:
                image, caption = Image.fromarray(frame.rgb), f"frame at {frame.origin.time:.{decimals}f} s"
                yield np.asarray(shown.explained(shown.panels(image, shown.read(frame.pixels), caption)))

        done = clip.write_video(out, pictures(), lambda done: progress("features", done, total))
    return {"out": str(out), "frames": done, "fps": round(clip.fps, 3), **facts, **joined_notes(clip.note)}


# -- trajectories of motion latents ------------------------------------------------------------------------------------


@torch.no_grad()
def write_trajectories(
    net: MidwayNetwork,
    video: str | Path,
    out: str | Path,
    *,
    every: int = 1,
    size: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Plot the path of a video's motion latents, level by level, and which of its steps have similar motion.

    A moment is the step from one kept frame to the next. `out` is an image (.png .jpg .webp), a row per level; `size`
    is the short side of the network's input in pixels; default: the original size.

    Returns:
        Per moment its frames and seconds; per level the moments' coordinates, each component's share of the variance,
        the nearest moment at least 0.25 s away with its distance, and the distance to the next moment.

    Raises:
        ValueError: An unknown extension, fewer than three frames, too many of them, or no dynamics.
    """
    destination = checked_picture(out)
    check_places([video], [out])
    processor = net.image_processor.with_short_side(size, multiple=net.config.patch_size)
    with VideoClip.open(video, Reading(every, reader=reader, stretch=stretch)) as clip:
        total = len(clip.numbers) - 1
        if total < 2:
            raise ValueError(f"{video} gives {total + 1} frames; a trajectory needs at least 3")
        if total > MOST_MOMENTS:
            raise ValueError(f"{video} has {total} frame pairs, more than {MOST_MOMENTS}; use fewer with --every")
        pairs, parts = FramePairs(net, latents_only=True), list[list[Tensor]]()
        for frame in clip:
            motion = pairs.push(processor(frame.pixels)["pixel_values"].to(net.device))[1]
            if motion is not None:  # the first frame has none
                parts.append([level.float().cpu() for level in motion.latents])
                progress("motion", len(parts), total)
    seconds = clip.times[:-1].tolist()
    paths = {
        level: motion_path(torch.cat(latents))
        for level, latents in zip(net.config.levels, zip(*parts, strict=True), strict=True)
    }
    save_picture(plot_trajectories(paths, seconds, clip.fps), destination)
    moments = [
        {"frames": list(pair), "seconds": [round(seconds[number], 9), round(seconds[number + 1], 9)]}
        for number, pair in enumerate(pairwise(clip.numbers))
    ]
    levels = [_path_facts(level, path, similar_moments(path, clip.fps).tolist()) for level, path in paths.items()]
    return {"out": str(out), "moments": moments, "levels": levels, **joined_notes(clip.note)}


def _path_facts(level: int, path: MotionPath, nearest: list[int]) -> dict[str, Any]:
    return {
        "level": level,
        "explained": [round(share, 4) for share in path.explained.tolist()],
        "points": [[round(value, 5) for value in point] for point in path.points.tolist()],
        "nearest": [
            None if other < 0 else {"moment": other, "distance": round(float(path.distances[moment, other]), 5)}
            for moment, other in enumerate(nearest)
        ],
        "to_next": [round(value, 5) for value in path.distances.diagonal(1).tolist()],
    }
