"""Pretraining methods, one per file. Importing a method here registers it.

Start with `midway.py`, the paper's method. `base.py` defines the interface that every method implements. The
compared methods in `baselines/` are imported when a recipe names one, or `all_methods` is called.
"""

from midway_hub.training.methods.base import HubMethod, Method, all_methods, make_method, method_class, register
from midway_hub.training.methods.dino import Dino, DinoSettings
from midway_hub.training.methods.extra_losses import MidwayStep, register_loss
from midway_hub.training.methods.latent_dynamics import LatentDynamics
from midway_hub.training.methods.midway import Midway, MidwaySettings
from midway_hub.training.methods.optimization import MethodSettings
from midway_hub.training.methods.projected_dynamics import ProjectedDynamicsMethod

__all__ = [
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
    "all_methods",
    "make_method",
    "method_class",
    "register",
    "register_loss",
]
