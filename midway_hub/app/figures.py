"""The images and videos of flow and features that the web app and the demo show."""

import math
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import numpy as np
import torch
from PIL import Image

import midway_hub as mh
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.analysis.coarse_flow import coarse_flow
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.app.clips import Clip
from midway_hub.app.excerpts import excerpt
from midway_hub.inference.flow.drawing import MIN_WHEEL, WHEEL_SHARE, ColourScale, FlowStyle
from midway_hub.media.image_clips import ImageClip
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.media.video.writer import write_video

MIN_SECONDS = 2.0  # shorter videos play in slow motion
INPUT_SIDE = 224  # short side in pixels of the network's input for correspondence and features
DRAWS = 6  # random perturbations per patch
OCCLUSION_COLOUR = (255, 60, 60)
GRID_CAPTION = "Each cell is one motion latent. Its arrow shows its motion, and similar latents have a similar tint."
PATH_CAPTION = "Each dot is the motion between two frames. Dots that lie close together stand for similar motion."


def draw_flow(result: mh.FlowResult) -> tuple[list[np.ndarray], str]:
    """Plot every pair of a clip's flow on one scale, with any occlusions in red on its frame.

    Frames that are too small for a colour wheel are enlarged.

    Returns:
        The images, and sentences on their colour scale and on unreliable flow.
    """
    scale = colour_scale(result)
    height, width = result.flow.shape[1:3]
    zoom = math.ceil(MIN_WHEEL / WHEEL_SHARE / min(height, width))
    images = []
    for pair in result:
        occluded = False if pair.occluded is None else pair.occluded[..., None]
        frame = np.where(occluded, np.array(OCCLUSION_COLOUR, np.uint8), pair.frame)
        flow, frame = (array.repeat(zoom, axis=0).repeat(zoom, axis=1) for array in (pair.flow, frame))
        images.append(np.asarray(FlowStyle(arrows=True, beside=True).picture(flow, scale, frame)))
    words = f"Full colour means {scale:g} px of motion or more, at {width}×{height} pixels."
    return images, f"{words} {unreliable_note(result.reliable)}".strip()


def colour_scale(result: mh.FlowResult) -> float:
    """Return one scale in pixels for a few pairs: that which the command's video of them ends with."""
    scale = ColourScale()
    return [scale.of(pair.flow, reliable=bool(pair.reliable)) for pair in result][-1]


def unreliable_note(reliable: np.ndarray) -> str:
    """Return a sentence on the pairs of frames whose flow is unreliable, or an empty string."""
    which = "" if len(reliable) == 1 else f" for {(~reliable).sum()} of {len(reliable)} frame pairs"
    return "" if reliable.all() else f"The flow is probably wrong{which}: there is a cut, or the motion is too large."


def write_result_video(out: Path, images: Iterable[Image.Image | np.ndarray], clip: Clip, numbers: range) -> None:
    """Write a video of one image per frame or per pair, in slow motion if it is shorter than `MIN_SECONDS`."""
    times = np.take(clip.times, numbers) - clip.times[numbers[0]]
    times = (times * max(1.0, MIN_SECONDS / times[-1])).tolist()
    times.append(2 * times[-1] - times[-2])  # the last frame lasts as long as the one before
    write_video(
        out, map(np.asarray, images), fps=len(numbers) / times[-1], shown_at=times, pixel_aspect=clip.pixel_aspect
    )


@torch.no_grad()
def flow_from_heatmaps(net: mh.MidwayNetwork, pair: ImageClip, progress: Progress, *, draws: int = 4) -> mh.FlowResult:
    """Return the flow between two frames from the peaks of all heatmaps. It is constant in each patch.

    Args:
        draws: Random perturbations per patch; fewer than `DRAWS`, since all patches are perturbed.
    """
    processor = net.image_processor.with_short_side(INPUT_SIDE, multiple=net.config.patch_size, pad=True)
    inputs = processor([frame.pixels for frame in pair])
    motion = net.infer_motion(*inputs["pixel_values"].to(net.device).split(1))
    heatmaps = perturbation_heatmaps(
        net, motion, level=net.config.levels[-1], draws=draws, progress=partial(progress, "heatmaps")
    )
    flow = coarse_flow(heatmaps.cpu(), patch_size=net.config.patch_size, rule="soft")
    flows = processor.undo_flow(flow[None], inputs.geometry[:1], mode="nearest")[0][None].movedim(1, -1).numpy()
    return mh.FlowResult(
        flow=flows, reliable=np.ones(1, bool), model="", _source=pair.part(slice(1)), _has_time_axis=True
    )


def features(
    net: mh.MidwayNetwork, clip: Clip, part: range, count: int, progress: Progress = no_progress
) -> list[list[tuple[str, Image.Image]]]:
    """Return `count` captioned frames, each with the three principal components of its features as colours.

    The frames are spread over the `part` of the clip that the videos show. Across several shots, the components would
    tell the shots apart instead of the objects in them.
    """
    numbers = [part[position] for position in evenly_spaced(len(part), count)]
    return [
        [(f"{row.origin.time:.2f} s", Image.fromarray(row.frame)), (f"{row.origin.time:.2f} s, features", row.plot())]
        for row in mh.features(excerpt(clip, numbers), model=net, size=INPUT_SIDE, progress=progress)
    ]
