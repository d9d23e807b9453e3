"""What `midway-hub pca` writes: frames beside the plots of their features, and the attention of the CLS token."""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub._utils.progress import Progress
from midway_hub.analysis.pca import cls_attention
from midway_hub.inference.core.sizes import Size
from midway_hub.inference.core.writer import Facts, joined_notes
from midway_hub.inference.features.function import features
from midway_hub.inference.features.result import SAMPLES, FeatureResult
from midway_hub.inference.features.stages import feature_processor
from midway_hub.media import drawing
from midway_hub.media.clip import Clip
from midway_hub.media.outputs import save_picture
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import Geometry

PANEL_WIDTH = 360  # pixels
PANELS_IN_A_ROW = 3
BRIGHTEST = 0.995  # share of patches that stay below the top of the attention's scale


class FeatureSheets:
    """Draws the features of several frames in the same colours, and their attention on one scale.

    Args:
        layer: The encoder block, from 0; negatives count from the last.
        size: As for `midway_hub.features`.
        attention: Also draw the attention of the last block's CLS token.

    Raises:
        ValueError: There is no such layer.
    """

    def __init__(self, net: MidwayNetwork, *, layer: int, size: Size, attention: bool) -> None:
        if not -net.config.depth <= layer < net.config.depth:
            raise ValueError(f"layer {layer} does not exist: the encoder has blocks 0 to {net.config.depth - 1}")
        self._net = net
        self._layer = layer % net.config.depth
        self._options: dict[str, Any] = {"model": net, "layer": layer, "size": size}
        self._processor = feature_processor(net, size)
        self._has_attention = attention

    def write_images(self, images: Sequence[Any], names: Sequence[str], out: Path, progress: Progress) -> Facts:
        """Write one image with a row for each of some images, whose sizes may differ."""
        result = features(images, progress=progress, **self._options)
        facts = self._fit(result)
        rows = [self._panels(row, name) for row, name in zip(result, names, strict=True)]
        save_picture(self._with_legend(drawing.stacked(rows)), out)
        return {"out": str(out), "images": len(images), **facts}

    def write_video(self, clip: Clip, out: Path, progress: Progress) -> Facts:
        """Write a video. Its colours are fitted on a few frames first, so that the others can be streamed."""
        samples = [clip.frame(position).pixels for position in evenly_spaced(len(clip.numbers), SAMPLES)]
        facts = self._fit(features(samples, progress=lambda _, *counts: progress("colours", *counts), **self._options))
        decimals = max(2, math.ceil(math.log10(clip.fps)))  # enough to tell frames apart

        def draw(result: FeatureResult) -> np.ndarray:
            return np.asarray(self._with_legend(self._panels(result, f"frame at {result.origin.time:.{decimals}f} s")))

        done = clip.write_video(out, map(draw, features(clip, stream=True, progress=progress, **self._options)))
        return {"out": str(out), "frames": done, "fps": round(clip.fps, 3), **facts, **joined_notes(clip.note)}

    def _fit(self, samples: FeatureResult) -> Facts:
        """Take the colours of a result, scale the attention to its frames, and return statistics of both."""
        self._colours = samples._shared_colours
        facts: Facts = {
            "layer": self._layer,
            "explained": [round(each, 4) for each in self._colours.basis.explained.tolist()],
        }
        if self._has_attention:
            shares = torch.cat([self._attention(row)[0].flatten() for row in samples])
            self._top = float(np.quantile(shares.numpy(), BRIGHTEST))
            facts["attention_scale"] = float(f"{self._top:.3g}")
        return facts

    @torch.no_grad()
    def _attention(self, result: FeatureResult) -> tuple[Tensor, Geometry]:
        """Return a frame's attention (1, heads, h, w), and where the frame lies in it."""
        inputs = self._processor([result._frame(0).pixels])
        return cls_attention(self._net, inputs["pixel_values"].to(self._net.device)).float().cpu(), inputs.geometry

    def _panels(self, result: FeatureResult, caption: str) -> Image.Image:
        """Draw a frame, its features and its attention, head by head."""
        image = Image.fromarray(result.frame)
        colours = replace(result, _inherited_colours=self._colours).plot()
        panels = [(caption, image), (f"features of block {self._layer}", colours)]
        if self._has_attention:
            heads = np.asarray(self._processor.undo(*self._attention(result), mode="nearest", fill=0)[0])
            maps = {"attention, mean of heads": heads.mean(axis=0)}
            maps |= {f"head {number}": head for number, head in enumerate(heads, start=1)}
            panels += [(name, drawing.overlay_heat(image, heat, top=self._top)) for name, heat in maps.items()]
        rows = [panels[start : start + PANELS_IN_A_ROW] for start in range(0, len(panels), PANELS_IN_A_ROW)]
        return drawing.stacked([drawing.strip(row, width=PANEL_WIDTH) for row in rows])

    def _with_legend(self, image: Image.Image) -> Image.Image:
        text = ["Colours: the first three principal components as red, green, blue; one basis for all frames."]
        if not self._has_attention:
            return drawing.captioned_sheet(image, text)
        text.append("Heatmap: the CLS token's attention to each patch in the last block.")
        return drawing.captioned_sheet(image, text, legend=drawing.scale_bar(f"{self._top:.2g} and more"))
