"""Pretraining methods, one per file. Importing a method here registers it.

Start with `midway.py`, the paper's method. `base.py` defines the interface that every method implements. The
compared methods in `baselines/` are imported when a recipe names one, or `METHODS` is first asked for.
"""

from typing import Any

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
    if name == "METHODS":
        return all_methods()
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "METHODS",
    "Dino",
    "DinoSettings",
    "HubMethod",
    "LatentDynamics",
    "Method",
    "MethodSettings",
    "Midway",
    "MidwaySettings",
    "MidwayStep",
    "ProjectedDynamicsMethod",
    "make_method",
    "method_class",
    "register",
    "register_loss",
]
