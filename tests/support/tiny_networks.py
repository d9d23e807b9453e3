"""Random networks that are small enough for any test."""

import functools
import pickle

import torch
from network_copies import copy_network

TINY = {
    "embed_dim": 48,
    "depth": 4,
    "levels": (2, 1, 0),
    "num_heads": 4,
    "motion_dim": 24,
    "midway_depth": 1,
    "midway_heads": 3,
    "backward_heads": 4,
    "predictor_depth": 2,
    "predictor_heads": 4,
    "image_size": 64,
}
MINIMAL = {"depth": 2, "levels": (0,), "predictor_depth": 1}
"""The fewest blocks with all parts, for tests of files, commands and other code around the network."""
DEEP = {"depth": 12, "levels": (8, 5, 2)}
"""The paper's blocks, for tests of layers and levels. Making, saving and loading take longer with them."""

WARPING = {
    "encoder": "midway:midway_pico",
    "image_size": 64,
    "patch_size": 8,
    "embed_dim": 64,
    "depth": 3,
    "num_heads": 4,
    "levels": (1,),
    "predictor": "subpatch_warp",
    "num_motion_tokens": 16,
    "motion_dim": 4,
    "midway_heads": 1,
    "backward_heads": 4,
    "predictor_heads": 4,
    "gating": False,
    "target_network": "shared",
}
"""Warping dynamics on a bundled toy encoder."""


def make_minimal_net(**changes):
    return make_tiny_net(**MINIMAL | changes)


def make_net_with_heads():
    """Build a minimal network with small heads for flow and for two classes."""
    flow_head = {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4}
    classes = {"classes": ["road", "sky"], "palette": [[128, 64, 128], [70, 130, 180]]}
    return make_minimal_net(target_network="shared", flow_head=flow_head, segmentation_head=classes)


def make_deep_net(**changes):
    return make_tiny_net(**DEEP | changes)


def make_tiny_net(**changes):
    """Build a tiny network whose every weight is random, zero-initialised ones and EMA copies included."""
    net, generator = _tiny_net(pickle.dumps(changes))
    torch.set_rng_state(generator)
    return copy_network(net)


@functools.cache
def _tiny_net(changes: bytes):
    from midway_hub import MidwayConfig, MidwayNetwork

    torch.manual_seed(0)
    net = MidwayNetwork(MidwayConfig(**TINY | pickle.loads(changes)))
    with torch.no_grad():
        for parameter in net.parameters():
            parameter.add_(0.05 * torch.randn_like(parameter))
    return net.eval(), torch.get_rng_state()


PROJECTED = {
    "encoder": "midway:midway_pico",
    **{"embed_dim": 64, "depth": 3, "patch_size": 8, "image_size": 32, "levels": [1, 0], "mlp_ratio": 2},
    **{"projection_dim": 10, "position_dim": 6, "motion_dim": 16, "num_motion_tokens": 4},
    **dict.fromkeys(("midway_depth", "predictor_depth"), 2),
    **dict.fromkeys(("num_heads", "midway_heads", "backward_heads", "predictor_heads"), 1),
}


def make_projected_net():
    """Random projected dynamics on the bundled toy encoder."""
    from midway_hub import MidwayConfig, MidwayNetwork

    torch.manual_seed(0)
    net = MidwayNetwork(MidwayConfig(**PROJECTED)).eval()
    for tensor in net.dynamics.state_dict().values():
        tensor.add_(0.1 * torch.randn_like(tensor))
    return net
