"""`migrate_optimizer_state`, which tells `migrations/` what it has to know of a network's encoder."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from midway_hub.migrations.optimizer_states import Encoder, upgrade_state
from midway_hub.models.encoders.libraries import load_external
from midway_hub.models.encoders.published import PublishedMixin
from midway_hub.models.encoders.vit import MidwayEncoder, timm_keys


def migrate_optimizer_state(
    state: Mapping[str, Any], optimizer: torch.optim.Optimizer, model: nn.Module
) -> dict[str, Any]:
    """Convert an optimizer's state dict that was saved before the encoder became a submodule of the network.

    At that time, `net.parameters()` began with the parameters of the library's model, and those of a model around the
    network left the encoder out. A state that fits already is returned with the same contents.

    Args:
        state: The stored result of `optimizer.state_dict()`.
        optimizer: A new optimizer, created as the old one was.
        model: The network, or the model that contains it. Load it by its original name and then load the trained
            weights into it, so that it knows its encoder's library.

    Returns:
        The state for `optimizer.load_state_dict`.

    Raises:
        ValueError: The state belongs to other parameters.

    Examples:
        >>> optimizer.load_state_dict(migrate_optimizer_state(torch.load("optimizer.pt"), optimizer, net))
    """
    encoder = next((part for part in model.modules() if isinstance(part, PublishedMixin) and part.published), None)

    def library_names() -> list[str]:
        return (
            list(dict(load_external(encoder.config).named_parameters())) if isinstance(encoder, MidwayEncoder) else []
        )

    names = {} if encoder is None else {id(parameter): name for name, parameter in encoder.named_parameters()}
    return upgrade_state(state, optimizer, Encoder(names, library_names, timm_keys))
