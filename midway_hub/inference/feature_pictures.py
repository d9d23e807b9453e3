"""Patch features in the colours of their principal components: `midway-hub pca`."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub._utils.progress import Progress, no_progress
from midway_hub.analysis.pca import PcaBasis, cls_attention
from midway_hub.inference.inputs import SingleImage
from midway_hub.inference.writers import joined_notes
from midway_hub.media import drawing
from midway_hub.media.clip import Reading, VideoClip, as_pixels
from midway_hub.media.edits import without_blank
from midway_hub.media.outputs import check_places, checked_picture, save_picture
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import load_frame
from midway_hub.models.processing.geometry import Geometry

PANEL_WIDTH = 360  # pixels
PANELS_IN_A_ROW = 3

BRIGHTEST = 0.995  # share of patches that stay below the top of the attention's scale
SAMPLES = 12  # frames of a video that the colours are found on


@dataclass(frozen=True)
class FeatureMaps:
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
    def read(self, frame: Any) -> FeatureMaps:
        """Run the network on a frame, which is as for `MidwayImageProcessor`."""
        inputs = self._processor([frame])
        pixels = inputs["pixel_values"].to(self._net.device)
        grid = self._net.encode(pixels, layers=[self.layer]).layers[0][0]
        attention = cls_attention(self._net, pixels)[0].float().cpu() if self._attention else None
        return FeatureMaps(grid.float().cpu(), attention, inputs.geometry)

    def settle(self, frames: Sequence[FeatureMaps]) -> dict[str, Any]:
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

    def colours(self, found: FeatureMaps) -> Image.Image:
        """Draw features in colours at the original size; `settle` comes first."""
        if self._basis is None:
            raise RuntimeError("the colours are not fixed yet; call settle() first")
        colours = self._basis.colours(found.grid).movedim(-1, 0)
        return Image.fromarray(as_pixels(self._own_size(colours, found.geometry)))

    def panels(self, image: Image.Image, found: FeatureMaps, caption: str) -> Image.Image:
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
