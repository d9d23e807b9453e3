"""The networks of the top-level functions: loaded on first use, and kept for later calls."""

import os
from functools import lru_cache
from pathlib import Path
from typing import TypeAlias, cast

import torch

from midway_hub.apply.writing import fingerprint_files
from midway_hub.media.finding import files_below
from midway_hub.models.cache import ModelCache
from midway_hub.models.devices import choose_device
from midway_hub.models.flow_peers import FlowPeer, is_peer, make_peer
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import DEFAULT_MODEL, FLOW_MODEL, get_entry, is_name
from midway_hub.segmentation import fit_examples

CACHED_MODELS = 4

Model = str | os.PathLike[str] | MidwayNetwork | None
Device: TypeAlias = str | torch.device | None


def get_network(model: Model, device: Device, *, fallback: str = DEFAULT_MODEL) -> tuple[MidwayNetwork, str]:
    """Return the network for a call, and its name.

    Args:
        model: A name or path as for `from_pretrained`, a loaded network, or None for the default.
        device: Where to run; default: the fastest available, or where a loaded network is.
        fallback: The checkpoint to use, with a `FallbackWarning`, while the default cannot be downloaded.

    Raises:
        TypeError: `model` is of another type.
        ValueError: A loaded network is in training mode or on another device; and as `from_pretrained`.
    """
    if isinstance(model, MidwayNetwork):
        _check_loaded(model, device)
        return model, "built in memory" if model.load_report is None else model.load_report.source
    if model is not None and not isinstance(model, str | os.PathLike):
        raise TypeError(f"model must be a name, a path or a MidwayNetwork, got {type(model).__name__}")

    if model is None:
        return _networks.get_default(choose_device(device), fallback)
    if isinstance(model, str) and is_name(model):
        return _networks.get(model, choose_device(device)), get_entry(model).name
    name = os.path.expanduser(model)  # noqa: PTH111  # a Path would drop the ./ of ./name
    return _networks.get(name, choose_device(device)), name


def get_flow_estimator(model: Model | FlowPeer, device: Device) -> tuple[MidwayNetwork | FlowPeer, str]:
    """Do as `get_network` for flow, whose default is the fast head, and where baselines such as DIS count too."""
    if isinstance(model, str) and is_peer(model):
        return _load_peer(model, choose_device(device)), model
    if isinstance(model, MidwayNetwork | str | os.PathLike | None) or not hasattr(model, "settings"):
        return get_network(cast(Model, FLOW_MODEL if model is None else model), device)
    return model, model.name


def get_fitted_network(
    model: Model, device: Device, examples: str | os.PathLike[str], *, verbose: bool
) -> tuple[MidwayNetwork, str]:
    """Return `get_network`'s network with a segmentation head that was fitted to a folder of examples."""
    net, name = get_network(model, device)
    folder = Path(examples).expanduser()
    fit = _fit.__wrapped__ if net is model else _fit  # the caller may change their network between calls
    return fit(net, folder, _version(folder), verbose), name


@lru_cache(maxsize=1)
def _load_peer(name: str, device: torch.device) -> FlowPeer:
    return make_peer(name, device=device, download=True)


@lru_cache(maxsize=1)
def _fit(net: MidwayNetwork, examples: Path, version: str, verbose: bool) -> MidwayNetwork:
    return fit_examples(net, examples, verbose=verbose)


def _version(path: Path) -> str:
    """Return a cache key that changes when a file or folder does; empty if there is none."""
    if not path.exists():
        return ""
    return f"{path.resolve()} {fingerprint_files(files_below(path) if path.is_dir() else [path])}"


_networks = ModelCache(CACHED_MODELS, _version)


def _check_loaded(net: MidwayNetwork, device: Device) -> None:
    if net.training:
        raise ValueError("the network is in training mode, where results are random; call net.eval() first")
    if device is None:
        return
    wanted = choose_device(device)
    if wanted.type != net.device.type or wanted.index not in (None, net.device.index):
        raise ValueError(f"device is {str(wanted)!r}, but the network is on {net.device}; call net.to({str(wanted)!r})")
