"""Run exported parts of a network: NumPy in and out, without torch for ONNX Runtime and OpenVINO."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np

from midway_hub._utils.telemetry import disable_telemetry

KEY = "midway_hub"  # key of the record in a file's metadata
FORMATS = {"onnx": ".onnx", "openvino": ".xml", "torch-export": ".pt2"}

Run = Callable[[Sequence[np.ndarray]], Sequence[np.ndarray]]


@dataclass(frozen=True)
class About:
    """The metadata stored in an exported file."""

    part: str  # `encoder`, `motion`, `flow` or `segmentation`
    source: str
    frames: int  # number of frames it takes
    outputs: tuple[str, ...]  # names of its outputs, in order
    multiple: int  # height and width of its input are multiples of this
    mean: tuple[float, ...]  # normalisation of pixels in [0, 1], per RGB channel
    std: tuple[float, ...]  # normalisation of pixels in [0, 1], per RGB channel
    size: tuple[int, int] | None = None  # height and width of its input; None: dynamic
    classes: tuple[str, ...] = ()  # names of the classes of a segmentation
    origins: tuple[dict[str, Any], ...] = ()  # whose weights it derives from, as in a checkpoint's credits.json

    def to_json(self) -> str:
        """Serialise the metadata as JSON."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str | None, path: Path) -> Self:
        """Parse the metadata of an exported file.

        Args:
            text: The JSON in the file's metadata, if any.
            path: The file, for the error message.

        Raises:
            ValueError: The file has no valid metadata.
        """
        try:
            values: dict[str, Any] = json.loads(text or "")
            values = {name: tuple(value) if isinstance(value, list) else value for name, value in values.items()}
            return cls(**values)
        except (TypeError, ValueError) as error:
            raise ValueError(f"{path} has no midway_hub metadata; create the file with `midway-hub export`") from error


def format_of(path: Path) -> str:
    """Return the key of `FORMATS` for a file.

    Args:
        path: The file; its extension determines the format.

    Raises:
        ValueError: The extension is unknown.
    """
    if found := [name for name, ending in FORMATS.items() if path.suffix == ending]:
        return found[0]
    known = ", ".join(f"{ending} ({name})" for name, ending in FORMATS.items())
    raise ValueError(f"unsupported extension in {path.name}; use one of {known}")


class ExportedPart:
    """An exported part of a network, as `load` returns it.

    Args:
        about: The file's metadata.
        run: Computes the outputs from normalised frames (B, 3, H, W) float32.
    """

    def __init__(self, about: About, run: Run) -> None:
        self.about = about
        self.run = run

    def __call__(self, *frames: np.ndarray) -> dict[str, np.ndarray]:
        """Compute the outputs of the network for frames of any size.

        Frames are padded by repeating their edge and normalised, as by `MidwayImageProcessor`'s defaults.

        Args:
            *frames: (H, W, 3) or batches (B, H, W, 3), uint8 RGB: one for `encoder` and `segmentation`, source and
                target for `motion` and `flow`.

        Returns:
            Outputs by name, with a batch dimension. Flow (B, 2, H, W) has the frames' original size.

        Raises:
            ValueError: The frames have the wrong count, shape or dtype, or exceed a static input size.
        """
        if len(frames) != self.about.frames:
            raise ValueError(f"{self.about.part} takes {self.about.frames} frame(s) at a time, got {len(frames)}")
        batches = [frame[None] if np.ndim(frame) == 3 else frame for frame in frames]
        for batch in batches:
            if np.ndim(batch) != 4 or batch.shape[-1] != 3 or batch.dtype != np.uint8:
                raise ValueError(
                    f"frames must be uint8 arrays of shape (H, W, 3), got {np.shape(batch)[1:]} {batch.dtype}"
                )
        if len({batch.shape for batch in batches}) > 1:
            raise ValueError("source and target have different sizes; resize them to match")
        found = dict(zip(self.about.outputs, self.run([self._fit(batch) for batch in batches]), strict=True))
        if "flow" in found:
            height, width = batches[0].shape[1:3]
            found["flow"] = found["flow"][..., :height, :width]
        return found

    def _fit(self, batch: np.ndarray) -> np.ndarray:
        height, width = batch.shape[1:3]
        multiple = self.about.multiple
        wanted = self.about.size or (-(-height // multiple) * multiple, -(-width // multiple) * multiple)
        if height > wanted[0] or width > wanted[1]:
            raise ValueError(
                f"the frames are {height}x{width}, but this model was exported for {wanted[0]}x{wanted[1]}; downscale "
                "them, or export at a larger size"
            )
        whole = np.pad(batch, ((0, 0), (0, wanted[0] - height), (0, wanted[1] - width), (0, 0)), mode="edge")
        mean, std = (np.asarray(values, np.float32) for values in (self.about.mean, self.about.std))
        return np.ascontiguousarray(((whole.astype(np.float32) / 255 - mean) / std).transpose(0, 3, 1, 2))


def load(path: str | Path, *, exact: bool = True) -> ExportedPart:
    """Load a file that `midway-hub export` wrote; it runs on the CPU.

    Args:
        path: An .onnx, .xml or .pt2 file.
        exact: Compute in float32. Otherwise OpenVINO uses bfloat16 where the CPU supports it, nearly twice as fast.

    Returns:
        A callable on uint8 frames.

    Raises:
        FileNotFoundError: There is no such file.
        ValueError: The extension is unknown, or the file was not written by `midway-hub export`.
    """
    path = Path(path)
    name = format_of(path)
    if not path.is_file():
        raise FileNotFoundError(f"there is no file {path}")
    disable_telemetry()
    about, run = {"onnx": _onnx, "openvino": _openvino, "torch-export": _torch}[name](path, exact)
    return ExportedPart(About.from_json(about, path), run)


def _onnx(path: Path, exact: bool) -> tuple[str | None, Run]:
    import onnxruntime

    session = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
    names = [entry.name for entry in session.get_inputs()]
    about = session.get_modelmeta().custom_metadata_map.get(KEY)
    return about, lambda frames: session.run(None, dict(zip(names, frames, strict=True)))


def _openvino(path: Path, exact: bool) -> tuple[str | None, Run]:
    import openvino

    core = openvino.Core()
    model = core.read_model(path)
    about = str(model.get_rt_info(KEY).value) if model.has_rt_info(KEY) else None
    compiled = core.compile_model(model, "CPU", {"INFERENCE_PRECISION_HINT": "f32"} if exact else {})
    return about, lambda frames: list(compiled(list(frames)).values())


def _torch(path: Path, exact: bool) -> tuple[str | None, Run]:
    import torch

    extra = {KEY: ""}
    module = torch.export.load(path, extra_files=extra).module()

    def run(frames: Sequence[np.ndarray]) -> Sequence[np.ndarray]:
        with torch.no_grad():
            return [result.numpy() for result in module(*map(torch.from_numpy, frames))]

    return extra[KEY], run


__all__ = ["FORMATS", "KEY", "About", "ExportedPart", "format_of", "load"]
