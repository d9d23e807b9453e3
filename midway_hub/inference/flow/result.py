"""The result of `flow`."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np
from PIL import Image

from midway_hub.inference.core.result import Result
from midway_hub.inference.flow.drawing import FlowStyle, common_scale
from midway_hub.inference.flow.writer import backward_files, write_flow_files, write_flow_pair, write_flow_video
from midway_hub.media.clip import Clip
from midway_hub.media.flow import FLOW_SUFFIXES
from midway_hub.media.outputs import PICTURE_SUFFIXES, check_places


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class FlowResult(Result):
    """Optical flow of a pair of images, of a batch of pairs, or of a video.

    `save` writes the flow as .npy or .npz; that of a pair also as .flo, .pfm or .flo5; to a folder, one .flo per pair.
    Backward flow and occlusions go into an .npz, or beside a pair's file as NAME_backward and NAME_occluded.png.

    The drawing options are `max_flow` (pixels at which the colours saturate; default: follows the motion), `arrows`,
    `legend`, and `side_by_side` (show the frame too; default: in videos).

    Attributes:
        flow: (H, W, 2) or (T-1, H, W, 2) float32 in pixels of the input; x to the right, then y downwards.
        reliable: () or (T-1,) bool; False where the flow is probably wrong, as at a cut or for very large motion.
        backward: With `bidirectional=True`, the flow from the second frame of each pair to the first.
        occluded: With `bidirectional=True`, (H, W) or (T-1, H, W) bool, the pixels that the second frame hides.
        uncertainty: With `uncertainty=True`, (H, W) or (T-1, H, W) float32, the logarithm of the expected error in
            pixels. Use it to rank pixels; it is not calibrated.
        max_displacement: The largest motion in pixels that the model finds at this size; None for a baseline.
        model: The name of the model that ran.
    """

    flow: np.ndarray
    reliable: np.ndarray
    backward: np.ndarray | None = None
    occluded: np.ndarray | None = None
    max_displacement: float | None = None
    uncertainty: np.ndarray | None = None

    _ARRAYS = ("flow", "reliable", "backward", "occluded", "uncertainty")
    _FORMATS = (".npz", "")

    @staticmethod
    def _look(
        *, max_flow: float | None = None, arrows: bool = False, legend: bool = True, side_by_side: bool | None = None
    ) -> FlowStyle:
        return FlowStyle(largest=max_flow, arrows=arrows, legend=legend, beside=side_by_side)

    def _draw(self, position: int, look: FlowStyle) -> Image.Image:
        pair = self[position]
        return look.picture(pair.flow, look.largest or common_scale([pair.flow]), pair.frame)

    def _write_video(self, rows: Iterable[Self], clip: Clip, out: Path, look: FlowStyle) -> None:
        write_flow_video(rows, clip, out, look)

    def _header(self) -> dict[str, Any]:
        return {"max_displacement": None if self.max_displacement is None else float(self.max_displacement)}

    def _formats(self) -> Sequence[str]:
        return self._FORMATS if self._has_time_axis else (*FLOW_SUFFIXES, *PICTURE_SUFFIXES, "")

    def _save_arrays(self, out: Path, suffix: str, look: FlowStyle) -> None:
        bidirectional = self.backward is not None
        if suffix == ".npz":
            self._save_npz(out)
        elif suffix:
            write_flow_pair([self], self._source.files, out, look, bidirectional=bidirectional)
        else:
            files = self._files(out, ".flo", digits=5, companions=["_backward"] if bidirectional else [])
            if bidirectional:  # an occlusion mask is an image, as the inputs may be
                check_places(self._source.files, [path for file in files for path in backward_files(file)])
            for pair, file in zip(self, files, strict=True):
                write_flow_files(pair, {file: True}, backward_files(file), look=look, largest=0)
