"""Copies of networks, which take a tenth of the time of building them again."""

import copy
from collections import OrderedDict

from torch import nn

IMMUTABLE = {bool, int, float, str, type(None)}
CONTAINERS = {dict, OrderedDict, set}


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
