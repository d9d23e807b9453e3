"""Pretraining methods on a tiny encoder."""

import torch

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.methods import all_methods, make_method

VIT = {"embed_dim": 48, "depth": 3, "num_heads": 4, "image_size": 32, "patch_size": 8}
LINE = RunLength(steps=20, steps_per_epoch=10, batch_size=4, visits_per_step=4)
HEAD = {"hidden": 24, "bottleneck": 16, "prototypes": 32}

TINY_RUN = (
    "model.levels=[1]",
    "model.motion_dim=16",
    "model.midway_depth=1",
    "data.workers=0",
    "data.visits_per_step=2",
    "data.pairs_per_visit=2",
    "data.world.size=[48,64]",
    "data.world.objects=[1,1]",
    "data.world.effects.blur_probability=0",
    "data.world.textures.tiles=4",
    "data.world.textures.tile_size=64",
    "engine.log_every=1",
    "engine.progress=false",
)
TINY_ENCODER = ("model.embed_dim=48", "model.depth=3", "model.num_heads=4")
OWN_OVERRIDES = {
    "densecl": (*TINY_ENCODER, "method.queue=64"),
    "latent_dynamics": (),  # this and the next train no encoder
    "projected_dynamics": ("model.projection_dim=6", "model.midway_depth=2"),
}


def tiny_overrides(name):
    """Return the overrides with which a step of the recipe `small/NAME` takes a moment."""
    return (*TINY_RUN, *OWN_OVERRIDES.get(name, TINY_ENCODER))


def frozen_for_three_steps(name):
    """Return the overrides with which the last layer of a head, if it starts frozen, is so for three steps."""
    if "freeze_last_layer_epochs" not in all_methods()[name].settings.model_fields:
        return []
    return ["method.freeze_last_layer_epochs=3", "data.epoch_pairs=4"]  # an epoch is one step


def make(name, *, compat=None, run_length=LINE, model=None, views=None, **settings):
    torch.manual_seed(0)
    return make_method(name, settings, {**VIT, **(model or {})}, run_length, compat, views=views)


def double(*shape, seed=0):
    return torch.randn(*shape, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))


def encoder(**options):
    torch.manual_seed(0)
    return MidwayNetwork(MidwayConfig(**VIT, dynamics=False, target_network="shared", **options)).eval().student
