"""The heads that answer `flow` and `segment` for registered checkpoints that have none, such as the authors'.

Attaching them would change what a released name means: its state dict, its parameters and its digest. So a call runs
on a *view*, a shallow copy of the network that shares all its modules and has the frozen head as well. Passing the
head alone would not do: its configuration, normalisation and source enter the digest and the credits that outputs
record, and every task and job reads these from the network.

`has_flow_head` stays False, and results name the head, as in `midway_vits_bdd100k + all_pairs_flow_head_v3`. `evaluate`
never uses a default head, and `track` does only with `method="flow"`. Exports, `classes=` of `from_pretrained` and
transformers' pipeline attach the head that they need. The segmentation head no longer fits once the encoder is
finetuned.
"""

import copy
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary

import torch

from midway_hub import registry
from midway_hub._utils.warnings import warn_user
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.heads.staleness import IncompatibleHeadError
from midway_hub.models.layers.regions import compilers
from midway_hub.models.provenance import network_name
from midway_hub.models.storage.heads.head_hint import default_head_name

if TYPE_CHECKING:
    from midway_hub.hub.sources import Resolved
    from midway_hub.models.heads.base import Head
    from midway_hub.models.network import MidwayNetwork


CHANGED_BY_ATTACHING = ("config", "load_report", "origins", "loaded_state", "head_histories")


@dataclass(frozen=True)
class _LoadedHead:
    """A default head, as it was checked against a network and placed beside it."""

    head: Head
    files: Resolved
    attributes: dict[str, Any]  # of the view
    network_state: tuple[Any, ...]
    replicas: dict[torch.device, Head] = field(default_factory=dict)  # copies for `nn.DataParallel`


@dataclass
class _HeadCache:
    """The default heads of one network, by the tasks of the view that each completes."""

    heads: dict[tuple[str, ...], _LoadedHead] = field(default_factory=dict)
    has_warned: bool = False
    lock: threading.Lock = field(default_factory=threading.Lock)


_caches: WeakKeyDictionary[Any, _HeadCache] = WeakKeyDictionary()
"""By the encoder, which a network shares with its views, and with none of its deep copies or pickles."""


def with_default_head[N](
    net: N, task: str, *, offline: bool | None = None, warn: Callable[[str], None] = warn_user
) -> N:
    """Return a view of a network with its checkpoint's default head for a task.

    Args:
        net: A network, or another flow estimator. It is returned as it is if it has such a head, or has no default.
        task: `flow` or `segmentation`.
        offline: Download nothing; default: the `local_files_only` that the network was loaded with.
        warn: Is told once per network that the flow head is not the paper's.

    Raises:
        MissingHeadError: The default head has not been made or published, or does not fit the network's encoder.
        CorruptWeightsError: Its files are damaged.
    """
    name = default_head_name(net, task)
    if name is None:
        return net

    network = cast("MidwayNetwork", net)
    original = network._replica_of or network  # a replica has no parameters to check a head against
    cache = _caches.setdefault(original.student, _HeadCache())
    key = (*network.loaded_state.default_heads, task)
    with cache.lock:
        loaded = cache.heads.get(key)
        if loaded is None or loaded.network_state != _network_state(original, loaded.head):
            loaded = cache.heads[key] = _load(original, task, name, loaded, offline=offline)
        head = loaded.head
        if original is not network and network.device != original.device:
            if network.device not in loaded.replicas:
                loaded.replicas[network.device] = copy.deepcopy(head).to(network.device)
            head = loaded.replicas[network.device]
        should_warn = task == "flow" and not cache.has_warned
        cache.has_warned |= should_warn

    if network.student in compilers:
        compilers[head] = compilers[network.student]
    view = _view(network)
    view._modules[f"{task}_head"] = head
    view.__dict__.update(loaded.attributes)
    if should_warn:
        warn(
            f"{network_name(network)} has no flow head, so {name} estimates the flow. This is not the paper's "
            "head: it reads only pixels, and its flow says nothing about the encoder or the dynamics."
        )
    return cast(N, view)


def attach_default_head(net: MidwayNetwork, task: str, *, warn: Callable[[str], None] = warn_user) -> None:
    """Make a checkpoint's default head a part of the network, if it needs one; errors are as in `with_default_head`."""
    view = with_default_head(net, task, warn=warn)
    if view is not net:
        net.add_module(f"{task}_head", view.heads[task].requires_grad_(True))
        view.loaded_state = replace(view.loaded_state, default_heads=net.loaded_state.default_heads)
        net.__dict__.update({attribute: getattr(view, attribute) for attribute in CHANGED_BY_ATTACHING})


def name_with_default_heads(net: Any, name: str) -> str:
    """Return what results call a network of some name: a view also names the heads that it adds."""
    heads = net.loaded_state.default_heads.values() if hasattr(net, "loaded_state") else ()
    return " + ".join([name, *heads])


def _view(net: MidwayNetwork) -> MidwayNetwork:
    view = copy.copy(net)
    view._modules = dict(net._modules)
    return view


def _network_state(net: MidwayNetwork, head: Head) -> tuple[Any, ...]:
    """Return a value that changes when a head has to be checked and placed again, without reading from the device."""
    tensors = chain(net.encoder().parameters(), net.encoder().buffers()) if head.config.requires else ()
    versions = [(tensor.data_ptr(), 0 if tensor.is_inference() else tensor._version) for tensor in tensors]
    return net.config, net.load_report, net.image_processor.normalisation, net.device, net.dtype, versions


@torch.inference_mode(False)
def _load(
    net: MidwayNetwork, task: str, name: str, earlier: _LoadedHead | None, *, offline: bool | None
) -> _LoadedHead:
    """Attach the first of a name's sources that fits to a view of the network."""
    from midway_hub.models.storage.heads.attaching import attach_heads

    reasons: list[str] = []
    for files in chain([earlier.files] if earlier else [], _sources(net, name, reasons, offline=offline)):
        view = _view(net)
        try:
            attach_heads(view, registry.HeadSource(name, task), files)
        except IncompatibleHeadError:
            reasons.append(f"The head in {files.source} was trained on other weights than this encoder's.")
            continue
        head = view.heads[task].eval().requires_grad_(False)
        view.loaded_state = replace(view.loaded_state, default_heads={**net.loaded_state.default_heads, task: name})
        attributes = {attribute: getattr(view, attribute) for attribute in CHANGED_BY_ATTACHING}
        return _LoadedHead(head=head, files=files, attributes=attributes, network_state=_network_state(net, head))

    checkpoint = registry.COMPLETED.get(name, network_name(net))
    advice = f"`{registry.COMPLETE_COMMAND} {checkpoint}` trains one, on a CPU."
    if net.is_finetuned():
        advice = f"Save this finetuned network, and train one with `{registry.COMPLETE_COMMAND} FOLDER`."
    raise MissingHeadError(" ".join([f"{network_name(net)} has no {task} head.", *dict.fromkeys(reasons), advice]))


def _sources(net: MidwayNetwork, name: str, reasons: list[str], *, offline: bool | None) -> Iterator[Resolved]:
    """Yield the files that may contain a head, the local ones first; add to `reasons` why others are unavailable."""
    from midway_hub.hub.completed import completed_folder, own_repository
    from midway_hub.hub.errors import CorruptWeightsError, WeightsError
    from midway_hub.models.storage.resolving import resolve_part, resolve_published_head

    cache_dir = net.loaded_state.cache_dir
    if offline is None:
        offline = net.loaded_state.local_files_only
    if name not in registry.COMPLETED:
        yield resolve_part(registry.RegisteredName(name), cache_dir=cache_dir, local_files_only=offline)
        return

    for folder in dict.fromkeys([completed_folder(name, cache_dir), completed_folder(name)]):
        if folder.is_dir():
            yield resolve_part(folder, cache_dir=cache_dir)
    try:
        files = resolve_published_head(name, cache_dir=cache_dir, local_files_only=offline)
    except CorruptWeightsError:
        raise
    except WeightsError as error:
        reasons.append(f"That of {own_repository(name)} could not be loaded: {error}")
        return
    if files is not None:
        yield files
