"""Pretraining methods, one per file. Importing a method here registers it.

Start with `midway.py`, the paper's method. `base.py` defines the interface that every method implements.
"""

from midway_hub.training.methods.base import METHODS, HubMethod, Method, make_method, method_class, register
from midway_hub.training.methods.baselines.cmp import Cmp
from midway_hub.training.methods.baselines.croco import Croco
from midway_hub.training.methods.baselines.densecl import Densecl
from midway_hub.training.methods.baselines.dora import Dora
from midway_hub.training.methods.baselines.dynamo import Dynamo, DynamoWindow
from midway_hub.training.methods.baselines.flowe import Flowe
from midway_hub.training.methods.baselines.poodle import Poodle
from midway_hub.training.methods.baselines.tcore import Tcore
from midway_hub.training.methods.baselines.tdv import Tdv
from midway_hub.training.methods.dino import Dino, DinoSettings
from midway_hub.training.methods.latent_dynamics import LatentDynamics
from midway_hub.training.methods.midway import Midway, MidwaySettings
from midway_hub.training.methods.optimization import MethodSettings
from midway_hub.training.methods.projected_dynamics import ProjectedDynamicsMethod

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
