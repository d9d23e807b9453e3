"""Pretraining methods, one per file. Importing a method here registers it.

Start with `midway.py`, the paper's method. `base.py` defines the interface that every method implements. The
compared methods in `baselines/` are imported when `METHODS` is first asked for one of them.
"""

from midway_hub._utils.moved import moved_names
from midway_hub.training.methods.base import METHODS, HubMethod, Method, make_method, method_class, register
from midway_hub.training.methods.dino import Dino, DinoSettings
from midway_hub.training.methods.latent_dynamics import LatentDynamics
from midway_hub.training.methods.midway import Midway, MidwaySettings
from midway_hub.training.methods.optimization import MethodSettings
from midway_hub.training.methods.projected_dynamics import ProjectedDynamicsMethod

__getattr__ = moved_names(__name__)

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
    "Poodle",
    "ProjectedDynamicsMethod",
    "Tcore",
    "Tdv",
    "make_method",
    "method_class",
    "register",
]
