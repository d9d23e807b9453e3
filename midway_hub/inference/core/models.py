"""Getting the model of a call, a command or the web app.

`MidwayNetwork` is imported on first use: that takes seconds, and the default flow does not need it.
"""

import copy
import os
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Union, cast

import torch

import midway_hub
from midway_hub._utils.files.hashes import fingerprint_files
from midway_hub._utils.files.listing import files_below
from midway_hub._utils.warnings import warn_user
from midway_hub.inference.core.model_cache import ModelCache, warn_caller
from midway_hub.inference.core.stored_models import StoredModel
from midway_hub.models.heads.staleness import refuse_stale_head
from midway_hub.models.running.devices import choose_device
from midway_hub.models.running.flow_baselines import FlowPeer, is_peer, make_peer
from midway_hub.models.running.pixel_flow import PixelFlow, pixel_flow
from midway_hub.models.running.precision import best_precision, checked_precision
from midway_hub.models.storage.heads.default_heads import name_with_default_heads, with_default_head
from midway_hub.registry import (
    DEFAULT_CHECKPOINT,
    FLOW_MODEL,
    RELEASES,
    TOYS,
    RegisteredName,
    UnknownModelError,
    best_first,
    get_entry,
    is_name,
    list_models,
)

if TYPE_CHECKING:
    from typing import TypeIs

    from midway_hub.models.network import MidwayNetwork

CACHED_MODELS = 4
FINETUNED = " (finetuned)"  # follows the name of a network whose weights have changed since it was loaded

Model = Union[str, os.PathLike[str], "midway_hub.MidwayNetwork", None]
FlowNetwork = Union["midway_hub.MidwayNetwork", PixelFlow]
Estimator = FlowNetwork | FlowPeer
type Device = str | torch.device | None
type Dtype = str | torch.dtype | None


def model_for(
    model: Model, stored: StoredModel | None = None, *, default: str = DEFAULT_CHECKPOINT, **options: Any
) -> tuple[MidwayNetwork, str]:
    """Return the network that a task runs, and its name.

    It is the first of: the model that was named, the stored name, a checkpoint with the stored digest, and the default.

    Args:
        model: What the user passed.
        stored: The model of the folder, head or classifier that the task continues.
        default: The task's default checkpoint.
        **options: For `get_model`, which also describes the errors.
    """
    if model is None and stored is not None and (match := _load_stored(stored, default, options)):
        warn_if_toy(match[1], options.get("warn", warn_user))
        return match
    return get_model(model, default=default, **options)


def warn_if_toy(name: str, warn: Callable[[str], None]) -> None:
    """Warn if the model that made some existing files, and that therefore continues them, is a toy."""
    if name in TOYS:
        warn(
            f"The existing files were made by {name}, a tiny model trained on synthetic scenes, so it runs again. "
            f"For real footage, start again with {DEFAULT_CHECKPOINT}."
        )


def _load_stored(stored: StoredModel, default: str, options: dict[str, Any]) -> tuple[MidwayNetwork, str] | None:
    """Return the model with the stored name or digest; None if there is no name, and no checkpoint has the digest."""
    if not stored.name:
        return _find_by_digest(stored, default, options)

    name = stored.name.removesuffix(FINETUNED)  # the caller checks the weights that it depends on
    try:
        return get_model(RegisteredName(name) if name in list_models() else name, **options)
    except (OSError, UnknownModelError) as error:
        if match := _find_by_digest(stored, default, options):
            return match
        if name not in list_models():
            error.args = (f"{error} This continues what {name} made; --model (model=) names its new location.",)
        raise


def _find_by_digest(stored: StoredModel, default: str, options: dict[str, Any]) -> tuple[MidwayNetwork, str] | None:
    """Return the registered checkpoint that has a stored digest, without any download."""
    if stored.matches is None:
        return None
    options = {**options, "offline": True, "keep": False}
    tasks = get_entry(default).task
    alike_first = sorted(best_first(list_models()), key=lambda name: get_entry(name).task != tasks)
    for name in dict.fromkeys([default, *alike_first]):
        with suppress(OSError, ValueError):  # it is not in the cache, or lacks this precision
            net, _ = get_model(RegisteredName(name), **options)
            if stored.matches(net):
                return net, name
    return None


def get_model(
    model: Model,
    device: Device = None,
    *,
    dtype: Dtype = None,
    offline: bool = False,
    precision_for: str | None = None,
    default: str = DEFAULT_CHECKPOINT,
    fallback: str | None = None,
    warn: Callable[[str], None] = warn_caller,
    keep: bool = True,
) -> tuple[MidwayNetwork, str]:
    """Return a network and its name.

    Args:
        model: A name or path as for `from_pretrained`, a loaded network (also inside a `PeftModel`), or None for the
            default.
        device: Where to run; default: the fastest available, or where a loaded network is.
        dtype: The precision, or `"best"`; default: float32, or that of a loaded network.
        offline: Use cached files only.
        precision_for: The task of `best_precision`.
        default: What None stands for.
        fallback: What None stands for while the default cannot be downloaded; default: that is an error.
        warn: Called with a message if the fallback is used; default: issues a `FallbackWarning`.
        keep: Share the network with later calls. Otherwise it is loaded anew, and the caller may change it.

    Raises:
        TypeError: `model` is of another type.
        ValueError: A loaded network is in training mode, on another device or in another precision; and as
            `from_pretrained`.
    """
    model = _without_peft(model)
    if isinstance(model, midway_hub.MidwayNetwork):
        _check_loaded(model, device, _precision(dtype, model.device, precision_for) if dtype else None)
        return model, model_name(model)
    if model is not None and not isinstance(model, str | os.PathLike):
        hint = "; pass the network inside it, model.module" if hasattr(model, "module") else ""
        raise TypeError(f"model must be a name, a path or a MidwayNetwork, got {type(model).__name__}{hint}")

    networks = _networks if keep else ModelCache(1, _version)
    device = choose_device(device)
    options: dict[str, Any] = {"dtype": _precision(dtype, device, precision_for), "local_files_only": offline}
    if model is None and fallback is not None:
        return networks.get_or_fall_back(default, fallback, device, warn, **options)
    if model is None:
        model = default
    if isinstance(model, str) and is_name(model):
        return networks.get(model, device, **options), get_entry(model).name
    name = os.path.expanduser(model)  # noqa: PTH111  # a Path would drop the ./ of ./name
    return networks.get(name, device, **options), name


def get_estimator(
    model: Model | Estimator,
    device: Device = None,
    *,
    dtype: Dtype = None,
    offline: bool = False,
    default: str = FLOW_MODEL,
) -> tuple[Estimator, str]:
    """Do as `get_model` for flow, whose default is the fast head, and where baselines such as DIS count too."""
    if isinstance(model, PixelFlow):
        return model, model.name
    if model is None and _precision(dtype, choose_device(device), "flow") == PixelFlow.dtype:
        for release in RELEASES.values():
            if release.flow_model == default:
                return pixel_flow(choose_device(device), release), default
    is_baseline = is_peer(model) if isinstance(model, str) else hasattr(model, "settings")
    if not is_baseline:
        named = cast(Model, default if model is None else model)
        net, name = get_model(named, device, dtype=dtype, offline=offline, precision_for="flow")
        refuse_stale_head(net, "flow")
        return prepared_for("flow", net, name)
    if dtype not in (None, "float32", torch.float32):
        raise ValueError(f"dtype={dtype!r} applies only to Midway checkpoints, not to baselines; leave it out")
    if isinstance(model, str):
        return _load_peer(model, choose_device(device), offline), model
    return cast(FlowPeer, model), cast(FlowPeer, model).name


def prepared_for(task: str, net: MidwayNetwork, name: str, **options: Any) -> tuple[MidwayNetwork, str]:
    """Return a network with its default head for a task if it needs one, and the name that results give it.

    The `options` and the errors are those of `with_default_head`.
    """
    view = with_default_head(net, task, **options)
    return view, name if view is net else name_with_default_heads(view, name)


def with_head(
    net: MidwayNetwork,
    *,
    head: str | os.PathLike[str] | None,
    examples: str | os.PathLike[str] | None,
    save_head: str | os.PathLike[str] | None = None,
    offline: bool = False,
    verbose: bool = True,
    progress: Callable[[int, int], None] | None = None,
    keep: bool = False,
) -> MidwayNetwork:
    """Return a network with a user's segmentation head; `midway_hub.segment` describes most arguments.

    Args:
        net: The network, which is not changed.
        verbose: As for `fit_examples`.
        progress: As for `fit_examples`.
        keep: Reuse the result while the head's files stay the same; only for a network that nobody changes.
    """
    check_head_options(head=head, examples=examples, save_head=save_head)
    source = head if examples is None else examples
    if source is None:
        return net
    path = os.path.expanduser(source)  # noqa: PTH111  # a Path would drop the ./ of ./name
    save = None if save_head is None else os.fspath(save_head)
    add = _add_head if keep and save is None else _add_head.__wrapped__
    return add(net, path, _version(Path(path)), examples is not None, save, offline, verbose, progress)


def check_head_options(*, head: object, examples: object, save_head: object) -> None:
    """Raise a ValueError if the options of `with_head` contradict each other."""
    if examples is not None and head is not None:
        raise ValueError(f"--examples (examples=) fits a head and --head loads one; remove {examples} or {head}")
    if save_head is not None and examples is None:
        raise ValueError(f"saving a head to {save_head} needs labelled images; add --examples FOLDER (examples=FOLDER)")


def is_network(net: Estimator) -> TypeIs[FlowNetwork]:
    """Tell our networks from baselines, which may be any callable, without importing `MidwayNetwork`."""
    return hasattr(net, "require_head")


def model_name(net: Estimator) -> str:
    """Return what to call a model that is already loaded. It reads from the device, so call it once per task."""
    if not is_network(net) or isinstance(net, PixelFlow):
        return net.name
    if net.load_report is None:
        return "built in memory"
    return name_with_default_heads(net, net.load_report.name + (FINETUNED if net.is_finetuned() else ""))


def _without_peft(model: Any) -> Any:
    """Return the network inside a `PeftModel`, whose layers have the adapters; anything else as it is."""
    return model.get_base_model() if hasattr(model, "get_base_model") else model


@lru_cache(maxsize=1)
def _add_head(
    net: MidwayNetwork,
    source: str,
    version: str,
    fit: bool,
    save: str | None,
    offline: bool,
    verbose: bool,
    progress: Callable[[int, int], None] | None,
) -> MidwayNetwork:
    if not fit:
        return copy.deepcopy(net).attach_head(source, task="segmentation", local_files_only=offline)
    from midway_hub.segmentation import fit_examples

    return fit_examples(net, source, save=save, verbose=verbose, progress=progress)


@lru_cache(maxsize=1)
def _load_peer(name: str, device: torch.device, offline: bool) -> FlowPeer:
    return make_peer(name, device=device, download=not offline)


def _precision(dtype: Dtype, device: torch.device, task: str | None) -> torch.dtype:
    name = checked_precision(str(dtype or "float32").removeprefix("torch."))
    return best_precision(device, task) if name == "best" else getattr(torch, name)


def _version(path: Path) -> str:
    """Return a cache key that changes when a file or folder does; empty if there is none."""
    if not path.exists():
        return ""
    return f"{path.resolve()} {fingerprint_files(files_below(path) if path.is_dir() else [path])}"


_networks = ModelCache(CACHED_MODELS, _version)


def _check_loaded(net: MidwayNetwork, device: Device, dtype: torch.dtype | None) -> None:
    if net.training:
        raise ValueError("the network is in training mode, where results are random; call net.eval() first")
    if dtype is not None and (dtype == torch.int8) != (net.precision == "int8"):
        raise ValueError(f"dtype is {dtype}, but the network is in {net.precision}; pass it to from_pretrained")
    if dtype not in (None, torch.int8, net.dtype):
        raise ValueError(f"dtype is {dtype}, but the network is in {net.dtype}; call net.to({dtype})")
    if device is None:
        return
    wanted = choose_device(device)
    if wanted.type != net.device.type or wanted.index not in (None, net.device.index):
        raise ValueError(f"device is {str(wanted)!r}, but the network is on {net.device}; call net.to({str(wanted)!r})")
