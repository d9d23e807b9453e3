"""Options that several commands share, and the functions that parse their values and load their models."""

import csv
from collections.abc import Callable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from typer import Argument, BadParameter, CallbackParam, Context, Option

from midway_hub._utils import console
from midway_hub._utils.urls import is_url
from midway_hub.registry import (
    DEFAULT_CHECKPOINT,
    ENCODERS,
    RegisteredName,
    best_first,
    get_entry,
    list_models,
)

if TYPE_CHECKING:
    from midway_hub.inference.core.stored_models import StoredModel
    from midway_hub.media.clip import Reading
    from midway_hub.models.heads.flow import Tile

# Upper limits of numeric options. Larger values are refused before anything is loaded. The limits catch typing errors;
# whether a smaller value fits in memory depends on the machine.
MAX_SIDE = 8192  # pixels
MAX_BATCH = 4096  # frames
MAX_DRAWS = 1024  # random perturbations per heatmap
MAX_GRID = 256  # points per row
MAX_COUNT = 1_000_000  # frames, steps and other counts

ORIGINAL = "original"  # the value of --size that turns resizing off
MODEL_PANEL = "Model"
INPUT_PANEL = "Input"
OUTPUT_PANEL = "Output"
CHECKPOINT = "a name from `midway-hub list`, a Hub repository (OWNER/NAME or OWNER/NAME@REVISION), a folder or a file"


def complete_name(incomplete: str) -> list[str]:
    """Return the registry names that start with a prefix, for shell completion."""
    return [name for name in (*best_first(list_models()), *ENCODERS) if name.startswith(incomplete)]


def keep_default(value: str | None, context: Context, parameter: CallbackParam) -> str | None:
    """Make a default checkpoint mean the registered one, whatever folders the working directory has."""
    source = context.get_parameter_source(str(parameter.name))
    return RegisteredName(value) if value is not None and source is not None and source.name == "DEFAULT" else value


def model_option(more: str = "", *, default: str | bool = True) -> Any:
    """Return a --model option; `more` is added to its help, and `default` describes a default of None."""
    return Option(
        "--model",
        "-m",
        callback=keep_default,
        autocompletion=complete_name,
        help=f"Checkpoint: {CHECKPOINT}. {more}".strip(),
        metavar="NAME",
        show_default=default,
        rich_help_panel=MODEL_PANEL,
    )


def size_option(default: str | bool = True) -> Any:
    """Return a --size option, whose value `short_side` parses; `default` describes a default of None."""
    return Option(
        help=f"Resize frames to this short side in pixels, or '{ORIGINAL}' for no resizing.",
        metavar="PIXELS",
        callback=lambda text: checked_size(text, short_side),
        show_default=default,
        rich_help_panel=INPUT_PANEL,
    )


def checked_size(text: str | None, parse: Callable[[str | None], object]) -> str | None:
    """Report a --size that `parse` refuses as a usage error, like the invalid values of numeric options."""
    try:
        parse(text)
    except ValueError as error:
        raise BadParameter(str(error).removeprefix("--size ")) from None
    return text


def out_option(text: str, *, default: str | bool = True) -> Any:
    """Return an --out option with a help text; `default` describes a default of None."""
    return Option("--out", "-o", help=text, show_default=default, rich_help_panel=OUTPUT_PANEL)


def file_or_folder_option(text: str, *, default: str | bool = True) -> Any:
    """Do as `out_option` for a `str`, since a Path would drop the slash that marks a folder."""
    return Option("--out", "-o", help=text, show_default=default, metavar="PATH", rich_help_panel=OUTPUT_PANEL)


def _checked_shard(text: str | None) -> str | None:
    """Report an invalid --shard as a usage error."""
    if text is not None:
        index, _, count = text.partition("/")
        if not (index.isdecimal() and count.isdecimal() and int(index) < int(count)):
            raise BadParameter(f"must be I/N with I from 0 to N - 1, such as 0/8; got {text!r}")
    return text


ANY_ENCODER = "Also an external encoder: dinov2_small, timm:NAME or transformers:ID."
Name = Annotated[str, Argument(autocompletion=complete_name, help=f"Checkpoint: {CHECKPOINT}.")]
Model = Annotated[str, model_option()]
ClassNames = Annotated[
    str | None,
    Option(
        "--classes",
        help="'all' for every class of the head ('coco_official': with COCO's ids), or classes and groups such as "
        "road,car,animal; the rest is 'other'.",
        metavar="NAMES",
        show_default="the head's groups",
    ),
]
DefaultModel = Annotated[str | None, model_option(default=DEFAULT_CHECKPOINT)]
DefaultEncoder = Annotated[str | None, model_option(ANY_ENCODER, default=DEFAULT_CHECKPOINT)]
Device = Annotated[str | None, Option(help="cpu, cuda, cuda:1 or mps.", show_default="the fastest available")]
Offline = Annotated[bool, Option("--offline", help="Use cached files only; do not download anything.")]
CacheDir = Annotated[Path | None, Option(help="Folder for downloads.", show_default="the Hugging Face cache")]
Revision = Annotated[str | None, Option(help="Branch, tag or commit of the Hub repository.")]
Dtype = Annotated[
    str,
    Option(help="float32, bfloat16, float16, int8 (a faster encoder on a CPU), or best (the fastest on this device)."),
]
Compile = Annotated[bool, Option("--compile", help="Use torch.compile. Takes minutes; pays off in long runs on a GPU.")]
Batch = Annotated[
    int | None,
    Option(max=MAX_BATCH, help="Batch size in frames.", show_default="set by the device", rich_help_panel=MODEL_PANEL),
]
FlowEstimator = Annotated[
    str,
    Option(
        help="Flow estimator: a checkpoint, dis or raft_small.",
        metavar="NAME",
        callback=keep_default,
        rich_help_panel=MODEL_PANEL,
    ),
]
Seed = Annotated[int, Option(help="Random seed.")]

Inputs = Annotated[list[str], Argument(help="Images, videos, folders, .txt lists of paths, or http(s) URLs.")]
Video = Annotated[str, Argument(help="A video, a folder of frames, a multi-page TIFF, or an http(s) URL.")]
Shard = Annotated[
    str | None,
    Option(
        help="Process only shard I of N of the inputs, counted from 0, as a task of a job array does.",
        metavar="I/N",
        callback=_checked_shard,
        rich_help_panel=INPUT_PANEL,
    ),
]
Every = Annotated[int, Option(max=MAX_COUNT, help="Use every N-th frame.", rich_help_panel=INPUT_PANEL)]
SampleFps = Annotated[
    float | None,
    Option(
        help="Use this many frames per second, whatever the video's own rate; instead of --every.",
        metavar="RATE",
        rich_help_panel=INPUT_PANEL,
    ),
]
FrameRate = Annotated[
    float | None,
    Option(
        help="Frames per second of folders of frames and TIFF stacks, which have no times. Videos keep their own.",
        metavar="RATE",
        rich_help_panel=INPUT_PANEL,
    ),
]
Start = Annotated[int, Option(help="Number of the first frame, from 0.", rich_help_panel=INPUT_PANEL)]
End = Annotated[
    int | None, Option(help="Stop before this frame.", show_default="the video's end", rich_help_panel=INPUT_PANEL)
]
Reader = Annotated[str, Option(help="Video reader: auto, decord, pyav or torchcodec.", rich_help_panel=INPUT_PANEL)]
Stretch = Annotated[
    bool,
    Option(
        "--stretch",
        help="Stretch the contrast of each clip to the full range (for thermal or microscopy images).",
        rich_help_panel=INPUT_PANEL,
    ),
]

TileText = Annotated[
    str,
    Option(
        help="Process frames in tiles: HEIGHTxWIDTH in pixels, 'training' (the training crop) or 'whole'.",
        show_default="the head's setting",
    ),
]
Overlap = Annotated[float | None, Option(help="Overlap of neighbouring tiles, as a fraction of their size.")]
SlideText = Annotated[
    str, Option(help="Sliding window: SIDExSTRIDE in pixels, or 'whole' for none.", show_default="the head's setting")
]

Json = Annotated[bool, Option("--json", help="Print the result as JSON.")]
Legend = Annotated[
    bool, Option("--legend/--no-legend", help="Draw a legend, and the names of classes.", rich_help_panel=OUTPUT_PANEL)
]
Overwrite = Annotated[
    bool,
    Option("--overwrite", help="Replace results that were made with other options.", rich_help_panel=OUTPUT_PANEL),
]


# -- groups of options -------------------------------------------------------------------------------------------------
@dataclass(frozen=True)
class Runtime:
    """Where a network runs, and whether it may be downloaded."""

    panel: ClassVar[str] = MODEL_PANEL
    device: Device = None
    offline: Offline = False

    def load(self, name: str) -> Any:
        """Load a checkpoint."""
        return load_network(name, **vars(self))

    def estimator(self, name: str) -> Any:
        """Load a checkpoint, or another optical flow estimator."""
        return load_estimator(name, **vars(self))

    def flow_estimator(self, name: str) -> Any:
        """Do as `estimator`; a checkpoint without a flow head gets its default one."""
        return with_flow_head(self.estimator(name))

    def model_for(self, name: str | None, stored: StoredModel | None = None, **defaults: Any) -> tuple[str, Any]:
        """Return the name and the network that `loading.model_for` chooses, given its `default` and `fallback`."""
        if name is not None:
            return name, self.load(name)
        return _load(None, stored=stored, **defaults, **vars(self))


@dataclass(frozen=True)
class PrecisionRuntime(Runtime):
    """A `Runtime` with a choice of precision."""

    dtype: Dtype = "float32"


@dataclass(frozen=True)
class FastRuntime(PrecisionRuntime):
    """A `Runtime` with a choice of precision and compilation."""

    compiled: Compile = False


@dataclass(frozen=True)
class Frames:
    """Which frames of a video are read, and how."""

    every: Every = 1
    sample_fps: SampleFps = None
    frame_rate: FrameRate = None
    reader: Reader = "auto"
    stretch: Stretch = False


@dataclass(frozen=True)
class FrameRange(Frames):
    """`Frames` from a start to an end."""

    start: Start = 0
    end: End = None

    def reading(self) -> Reading:
        from midway_hub.media.clip import Reading

        return Reading(**vars(self))


# -- values ------------------------------------------------------------------------------------------------------------
def short_side(text: str | None, *, default: int | None = None) -> int | None:
    """Parse the value of --size to pixels; None means the original size."""
    if text is None:
        return default
    if text == ORIGINAL:
        return None
    if not text.isdecimal() or not 1 <= int(text) <= MAX_SIDE:
        raise ValueError(f"--size must be the short side in pixels (1 to {MAX_SIDE}) or '{ORIGINAL}'; got {text!r}")
    return int(text)


def size_value(text: str | None) -> int | Literal["original"] | None:
    """Parse the value of --size to that of the functions' `size`."""
    return None if text is None else short_side(text) or "original"


def keywords(options: Any) -> dict[str, Any]:
    """Return a task's dataclass of options as the keywords of its function, for a result that is streamed.

    A command fills the dataclass first, so that it refuses a wrong option before it loads a model.
    """
    return {field.name: getattr(options, field.name) for field in fields(options)} | {"stream": True}


def share_of(shard: str | None) -> dict[str, Any]:
    """Parse the value of --shard to a job's `rank` and `world_size`. Processes of torchrun or srun split the shard."""
    from midway_hub.jobs.runner import this_process

    if shard is None:
        return {}
    index, count = map(int, shard.split("/"))
    rank, processes = this_process()
    return {"rank": index + count * rank, "world_size": count * processes}


def original_side(path: str | Path, reader: str) -> int:
    """Return the short side in pixels of a clip or an image."""
    from midway_hub.media.video import open_video

    with open_video(path, reader=reader) as clip:
        return min(clip.height, clip.width)


def tile_of(text: str) -> Tile:
    """Parse the value of --tile."""
    if text in ("default", "training", "whole"):
        return None if text == "whole" else text  # type: ignore[return-value]  # the two are what the type says
    return size_of(text, "--tile must be HEIGHTxWIDTH in pixels, such as 320x384, 'training' or 'whole'")


def slide_of(text: str) -> tuple[int, int] | Literal["default"] | None:
    """Parse the value of --slide."""
    if text in ("default", "whole"):
        return "default" if text == "default" else None
    return size_of(text, "--slide must be SIDExSTRIDE in pixels, such as 512x341, or 'whole'")


def classes_of(text: str | None) -> str | tuple[str, ...] | None:
    """Parse the value of --classes. A name that contains a comma is quoted, as in a CSV file."""
    from midway_hub.models.heads.class_sets import WHOLE_SETS, checked_selection

    if text in (None, *WHOLE_SETS):
        return checked_selection(text)
    rows = csv.reader(str(text).splitlines(), skipinitialspace=True)
    return checked_selection([name.strip() for row in rows for name in row if name.strip()])


def size_of(text: str, wanted: str) -> tuple[int, int]:
    """Parse two integers separated by `x` or a comma; `wanted` begins the error message."""
    sides = text.lower().replace("x", ",").split(",")
    if len(sides) != 2 or not all(side.isdecimal() for side in sides):
        raise ValueError(f"{wanted}; got {text!r}")
    if max(map(int, sides)) > MAX_SIDE:
        raise ValueError(f"{wanted}, with at most {MAX_SIDE} pixels a side; got {text!r}")
    return int(sides[0]), int(sides[1])


def points_of(text: str) -> list[tuple[float, float]]:
    """Parse points that are written as X,Y;X,Y."""
    try:
        return [(float(x), float(y)) for x, y in (pair.split(",") for pair in text.split(";") if pair.strip())]
    except ValueError:
        raise ValueError(f"--points must be X,Y;X,Y in pixels, such as '120,80;300,95'; got {text!r}") from None


def check_last_input(inputs: list[str]) -> None:
    """Refuse a missing file after other inputs, which is usually an output that was given without -o."""
    last = inputs[-1]
    if len(inputs) > 1 and not is_url(last) and not Path(last).expanduser().exists():
        raise FileNotFoundError(f"there is no file {last}; check the path, or write -o {last} if it is the output")


def best_dtype(device: str | None, *, task: str | None = None) -> str:
    """Return the name of the precision that `--dtype best` stands for."""
    from midway_hub.models.running.devices import choose_device
    from midway_hub.models.running.precision import best_precision

    return str(best_precision(choose_device(device), task)).removeprefix("torch.")


# -- loading -----------------------------------------------------------------------------------------------------------
def load_network(model: str, **options: Any) -> Any:
    """Load a network, with a note if its weights are untrained; `options` are the fields of `FastRuntime`."""
    if model in list_models() and not get_entry(model).trained:
        console.warning(f"{model} has untrained weights; use it only to check that the code runs")
    return _load(model, **options)[1]


def _load(
    model: str | None, *, device: str | None, dtype: str = "float32", compiled: bool = False, **options: Any
) -> tuple[str, Any]:
    """Return the name and the network of a model, or for None of the default, and show the progress of downloads."""
    from midway_hub.inference.core.models import get_model, model_for
    from midway_hub.models.running.precision import checked_precision

    precision = checked_precision(dtype, "--dtype")
    load: Callable[..., tuple[Any, str]] = model_for if model is None else get_model
    with console.download_lines():
        net, name = load(model=model, device=device, dtype=precision, warn=console.warning, keep=False, **options)
    if compiled:
        net.compile()
    return name, net


def load_estimator(name: str, *, device: str | None, offline: bool, **precision: Any) -> Any:
    """Load a checkpoint, or another optical flow estimator such as `dis` or `raft_small`."""
    from midway_hub.inference.core.models import get_estimator
    from midway_hub.models.running.flow_baselines import is_peer

    if is_peer(name):
        return get_estimator(name, device, offline=offline)[0]
    return load_network(name, device=device, offline=offline, **precision)


def with_flow_head(estimator: Any) -> Any:
    """Return a checkpoint with its default flow head if it needs one, and any other estimator as it is."""
    from midway_hub.models.storage.heads.default_heads import with_default_head

    return with_default_head(estimator, "flow", warn=console.warning)


def fetched(inputs: list[str]) -> list[str]:
    """Replace http(s) URLs by their cached downloads."""
    from midway_hub.media.download_cache import cached_download

    with console.download_bars():
        return [str(cached_download(text)) if is_url(text) else text for text in inputs]
