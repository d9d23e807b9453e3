"""Pretraining methods, one per file. Importing a method here registers it.

Start with `midway.py`, the paper's method. `base.py` defines the interface that every method implements. The
compared methods in `baselines/` are imported when one of them, or `METHODS`, is first asked for.
"""

from typing import Any

from midway_hub._utils.moved import moved_names
from midway_hub.training.methods.base import HubMethod, Method, all_methods, make_method, method_class, register
from midway_hub.training.methods.dino import Dino, DinoSettings
from midway_hub.training.methods.extra_losses import MidwayStep, register_loss
from midway_hub.training.methods.latent_dynamics import LatentDynamics
from midway_hub.training.methods.midway import Midway, MidwaySettings
from midway_hub.training.methods.optimization import MethodSettings
from midway_hub.training.methods.projected_dynamics import ProjectedDynamicsMethod

METHODS: dict[str, type[Method]]
"""The registered methods by name, including those of plugins."""


def __getattr__(name: str) -> Any:
    return all_methods() if name == "METHODS" else moved_names(__name__)(name)


__all__ = [
    "METHODS",
    "Cmp",
    "Croco",
    "Densecl",
    "Dino",
    "DinoSettings",
    "Dora",
    "Dynamo",
    "DynamoWindow",
    "Flowe",
    "HubMethod",
    "LatentDynamics",
    "Method",
    "MethodSettings",
    "Midway",
    "MidwaySettings",
    "MidwayStep",
    "Poodle",
    "ProjectedDynamicsMethod",
    "Tcore",
    "Tdv",
    "make_method",
    "method_class",
    "register",
    "register_loss",
]
