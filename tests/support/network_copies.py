"""Copies of networks, which take a tenth of the time of building or loading them again."""

import contextlib
import copy
import functools
import hashlib
from collections import OrderedDict
from pathlib import Path
from unittest.mock import patch

import torch
from huggingface_hub import constants
from torch import nn

IMMUTABLE = {bool, int, float, str, type(None)}
CONTAINERS = {dict, OrderedDict, set}
MAX_BYTES = 20_000_000  # of the files of a network that is kept
USUAL_OPTIONS = {"variant": None, "use_safetensors": True, "output_loading_info": True, "ignore_mismatched_sizes": True}
PUBLISHED = ("vit_small_patch16_224.dino", "facebook/dinov2-small", "midway_pico")
"""Encoders that many tests load, and whose files no test changes."""

_loaded = {}


def copy_network(net):
    """Return what `copy.deepcopy` does, which spends most of its time on each module's empty tables of hooks."""
    modules = list(net.modules())
    memo = {id(module): object.__new__(type(module)) for module in modules}

    def copied(value):
        if isinstance(value, nn.Parameter) and id(value) not in memo:
            memo[id(value)] = nn.Parameter(value.data.clone(), value.requires_grad)
        return copy.deepcopy(value, memo)

    for module in modules:
        state = vars(memo[id(module)])
        for name, value in vars(module).items():
            kind = type(value)
            if kind in IMMUTABLE:
                state[name] = value
            elif kind in CONTAINERS and not value:
                state[name] = kind()
            elif name in ("_parameters", "_modules"):
                state[name] = {key: copied(each) for key, each in value.items()}
            else:
                state[name] = copied(value)
    return memo[id(net)]


@contextlib.contextmanager
def loading_once():
    """Have transformers and timm build each network and published encoder once, and then give copies.

    This package's part of loading still runs every time: it finds and checks the files, and attaches the heads.
    """
    from midway_hub.models.encoders import libraries

    names = ("_of_timm", "_of_transformers", "_of_midway")
    loaders = {name: functools.partial(_encoder_once, getattr(libraries, name)) for name in names}
    with _networks_once(), patch.multiple(libraries, **loaders):
        yield


def _encoder_once(load, config, access):
    if config.name not in PUBLISHED:
        return load(config, access)
    key = repr((config, access, constants.HF_HUB_CACHE, constants.HF_HUB_OFFLINE, constants.ENDPOINT))
    if key not in _loaded:
        with torch.random.fork_rng(devices=[]):  # a copy draws no random numbers, so the first load must not either
            _loaded[key] = load(config, access)
    return copy_network(_loaded[key])


def _networks_once():
    from transformers import PreTrainedModel

    from midway_hub import MidwayNetwork

    load = PreTrainedModel.from_pretrained.__func__

    def load_or_copy(cls, folder, *arguments, **options):
        key = _key(folder, **options) if cls is MidwayNetwork and not arguments else None
        if key is None:
            return load(cls, folder, *arguments, **options)
        if key not in _loaded:
            net, info = load(cls, folder, **options)
            if not any(info.values()):  # no weight is missing or unexpected
                _loaded[key] = copy_network(net), copy.deepcopy(info)
            return net, info

        net, info = _loaded[key]
        net = copy_network(net)
        net.name_or_path = net.config.name_or_path = folder
        return net, copy.deepcopy(info)

    return patch.object(PreTrainedModel, "from_pretrained", classmethod(load_or_copy))


def _key(folder, config, dtype, **options):
    """Return all that a network depends on, or None if it is large or loaded in an unusual way."""
    files = sorted(Path(folder).glob("model*"))
    if options != USUAL_OPTIONS or sum(file.stat().st_size for file in files) > MAX_BYTES:
        return None
    return *(hashlib.sha256(file.read_bytes()).digest() for file in files), repr(vars(config)), dtype
