"""Options that several commands share, singly and in groups, and how their values are read."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from typer import Argument, Option

from midway_hub import _console as console
from midway_hub.registry import DEFAULT_MODEL, FLOW_MODEL

if TYPE_CHECKING:
    from midway_hub.models.heads.flow import Tile


def complete_name(incomplete: str) -> list[str]:
    """Return the registry names that start with a prefix, for shell completion."""
    from midway_hub.registry import ENCODERS, list_models

    return [name for name in (*list_models(), *ENCODERS) if name.startswith(incomplete)]


# Upper limits of numeric options, for `Option(max=...)`: `--help` states them, and larger values are refused before
# anything is loaded. They catch slips of the keyboard; whether a smaller value fits in memory depends on the machine.
MAX_SIDE = 8192  # pixels, of an input or a drawing
MAX_BATCH = 4096  # frames
MAX_DRAWS = 1024  # random perturbations per heatmap
MAX_GRID = 256  # points across a frame
MAX_COUNT = 1_000_000  # anything else that is counted: frames, steps, results

CHECKPOINT = "registry name (see `midway-hub list`), Hub repo `owner/name[@revision]`, folder or .safetensors file"
Name = Annotated[str, Argument(autocompletion=complete_name, help=f"A checkpoint: {CHECKPOINT}.")]
ENCODER = "Features alone: also dinov2_small, timm:NAME, transformers:ID."
Model = Annotated[
    str, Option("--model", "-m", autocompletion=complete_name, help=f"The checkpoint: {CHECKPOINT}. {ENCODER}")
]
Json = Annotated[bool, Option("--json", help="Print one JSON document instead of tables.")]
Device = Annotated[str | None, Option(help="cpu, cuda, cuda:1, mps; default: the fastest available.")]
Offline = Annotated[bool, Option("--offline", help="Use cached files only; make no requests.")]
CacheDir = Annotated[Path | None, Option(help="Where downloads are kept; default: the Hugging Face cache.")]
Revision = Annotated[str | None, Option(help="Branch, tag or commit of the Hub repo.")]
Every = Annotated[int, Option(max=MAX_COUNT, help="Frame stride: take every k-th frame of a video.")]
Reader = Annotated[str, Option(help="Video reader: auto, decord, pyav or torchcodec.")]
Size = Annotated[
    int | None, Option(max=MAX_SIDE, help="Resize frames to this short side in pixels; default: no resizing.")
]
Stretch = Annotated[
    bool, Option("--stretch", help="Stretch each clip's range of values to the full scale (thermal, microscopy).")
]
Dtype = Annotated[
    str, Option(help="Precision of the weights: float32, bfloat16, float16, or best for the device's fastest.")
]
Compile = Annotated[bool, Option("--compile", help="Use torch.compile: takes minutes, pays off in long runs on a GPU.")]
TileText = Annotated[
    str, Option(help="Windows of HEIGHTxWIDTH pixels, 'training' for the training crop, or 'whole' frames.")
]
Overlap = Annotated[float | None, Option(help="Overlap of neighbouring windows, as a share of their size.")]
SlideText = Annotated[
    str, Option(help="Sliding window as SIDExSTRIDE in pixels, or 'whole' frames; default: the head's own.")
]
Legend = Annotated[bool, Option("--legend/--no-legend", help="Draw a legend of the colours in a corner.")]
Overwrite = Annotated[bool, Option("--overwrite", help="Replace results that were made with other options.")]
Batch = Annotated[int, Option(max=MAX_BATCH, help="Batch size in frames.")]

INPUT_SIDE = 224
BEST = ("best", "auto")  # spellings of --dtype for the fastest precision


@dataclass(frozen=True)
class Runtime:
    """Where a network runs."""

    panel: ClassVar[str] = "Network"
    device: Device = None
    offline: Offline = False

    def estimator(self, name: str) -> Any:
        """Load a checkpoint, or another estimator of optical flow."""
        return load_estimator(name, device=self.device, offline=self.offline)


@dataclass(frozen=True)
class Network:
    """A checkpoint in float32."""

    panel: ClassVar[str] = "Network"
    model: Model = DEFAULT_MODEL
    device: Device = None
    offline: Offline = False

    def load(self) -> Any:
        options = dict(vars(self))
        return load_network(options.pop("model"), **options)


@dataclass(frozen=True)
class FastNetwork(Network):
    """A checkpoint in any precision."""

    dtype: Dtype = "float32"
    compiled: Compile = False


@dataclass(frozen=True)
class FlowNetwork(Network):
    """A checkpoint in float32, by default the one with fast flow."""

    model: Model = FLOW_MODEL


@dataclass(frozen=True)
class FastFlowNetwork(FastNetwork):
    """A checkpoint in any precision, by default the one with fast flow."""

    model: Model = FLOW_MODEL

    def load(self) -> Any:
        dtype = best_dtype(self.device, task="flow") if self.dtype in BEST else self.dtype
        return FastNetwork.load(replace(self, dtype=dtype))


@dataclass(frozen=True)
class Frames:
    """Which frames of a video are read, and their size."""

    panel: ClassVar[str] = "Frames"
    every: Every = 1
    size: Size = None
    reader: Reader = "auto"
    stretch: Stretch = False


def tile_of(text: str) -> Tile:
    if text in ("default", "training", "whole"):
        return None if text == "whole" else text  # type: ignore[return-value]  # the two are what the type says
    return size_of(text, "--tile must be HEIGHTxWIDTH in pixels, such as 320x384, 'training' or 'whole'")


def slide_of(text: str) -> tuple[int, int] | Literal["default"] | None:
    if text in ("default", "whole"):
        return "default" if text == "default" else None
    return size_of(text, "--slide must be SIDExSTEP in pixels, such as 512x341, or 'whole'")


def size_of(text: str, wanted: str) -> tuple[int, int]:
    """Parse two integers separated by `x` or a comma; `wanted` begins the error message."""
    sides = text.lower().replace("x", ",").split(",")
    if len(sides) != 2 or not all(side.isdecimal() for side in sides):
        raise ValueError(f"{wanted}; got {text!r}")
    if max(map(int, sides)) > MAX_SIDE:
        raise ValueError(f"{wanted}, with at most {MAX_SIDE} pixels a side; got {text!r}")
    return int(sides[0]), int(sides[1])


def points_of(text: str) -> list[tuple[float, float]]:
    try:
        return [(float(x), float(y)) for x, y in (pair.split(",") for pair in text.split(";") if pair.strip())]
    except ValueError:
        raise ValueError(f"--points must be X,Y;X,Y in pixels, such as '120,80;300,95', got {text!r}") from None


def best_dtype(device: str | None, *, task: str | None = None) -> str:
    """Return the name of the precision that `--dtype best` stands for."""
    from midway_hub.models.devices import choose_device
    from midway_hub.models.precision import best_precision

    return str(best_precision(choose_device(device), task)).removeprefix("torch.")


def load_network(
    model: str, *, device: str | None, offline: bool, dtype: str = "float32", compiled: bool = False
) -> Any:
    """Load a network on its device, with a note if its weights are untrained."""
    from midway_hub.models.devices import choose_device
    from midway_hub.models.network import MidwayNetwork
    from midway_hub.models.precision import checked_precision
    from midway_hub.registry import get_entry, list_models

    precision = checked_precision(dtype, "--dtype")
    if model in list_models() and not get_entry(model).trained:
        console.warning(f"{model} holds untrained weights: the numbers show that everything runs, no more")
    with console.download_lines():
        net = MidwayNetwork.from_pretrained(
            model, dtype=precision, device=choose_device(device), local_files_only=offline
        )
    if compiled:
        net.compile()
    return net


def load_estimator(name: str, *, device: str | None, offline: bool, **precision: Any) -> Any:
    """Load a checkpoint, or another estimator of optical flow such as `dis` or `raft_small`."""
    from midway_hub.models.devices import choose_device
    from midway_hub.models.flow_peers import is_peer, make_peer

    if is_peer(name):
        return make_peer(name, device=choose_device(device), download=not offline)
    return load_network(name, device=device, offline=offline, **precision)


def fetched(inputs: list[str]) -> list[str]:
    """Replace http(s) URLs by their cached downloads."""
    from midway_hub.media.download import cached_download

    with console.download_bars():
        return [str(cached_download(text)) if text.startswith(("http://", "https://")) else text for text in inputs]
