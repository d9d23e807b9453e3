"""Refuse a network that a plugin has changed in a way that its export would lose.

An export stores a configuration and weights, so loading it builds this package's own layers.
"""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from midway_hub import MidwayNetwork
from midway_hub._utils.messages import some_of
from midway_hub._utils.plugins import loaded_plugins
from midway_hub.models.encoders.external import ExternalEncoder
from midway_hub.models.heads.base import Head
from midway_hub.training.engine.protocol import Trainable

GRID = 4  # patches per side of the frames on which the two networks are compared
TOLERANCE = 1e-5  # both run the same operations on the same device


def check_exportable(trainable: Trainable) -> None:
    """Raise a ValueError if a method's export would compute something else than the network that it trains.

    Neither the network nor torch's random state is changed. Without a plugin, there is nothing to check.
    """
    plugins = {name for name in (*loaded_plugins(), type(trainable).__module__) if not _is_own(name)}
    trained = getattr(trainable, "readable", getattr(trainable.network, "model", None))
    if not plugins or trained is None or not isinstance(trainable, Trainable):  # a stored segmenter is none
        return

    if replaced := [*_parts_with_plugin_code(trained, plugins)]:
        raise _refusal(f"a plugin's code runs in {some_of(replaced)}")
    try:
        with torch.random.fork_rng(devices=()):
            exported = trainable.export()
    except RuntimeError as error:
        raise _refusal(f"its weights do not fit its configuration ({error})") from error

    expected = _outputs(trained)
    for name, output in _outputs(exported.to(next(trained.parameters()).device)).items():
        if not torch.allclose(output, expected[name], rtol=TOLERANCE, atol=TOLERANCE, equal_nan=True):
            raise _refusal(f"the network that its configuration builds gives other {name}")


def _is_own(module_name: str) -> bool:
    return module_name.partition(".")[0] == "midway_hub"


def _parts_with_plugin_code(network: nn.Module, plugins: set[str]) -> Iterator[str]:
    """Name the layers whose `forward` is a plugin's, or whose class it has patched. They may act only after training.

    A plugin's head, or its model in another library, is registered, so loading builds it again.
    """
    for prefix, part in network.named_children():
        for name, layer in () if isinstance(part, Head | ExternalEncoder) else part.named_modules(prefix=prefix):
            own_classes = [each for each in type(layer).__mro__ if _is_own(each.__module__)]
            functions = [layer.forward, *(value for each in own_classes for value in vars(each).values())]
            if any(getattr(function, "__globals__", {}).get("__name__") in plugins for function in functions):
                yield name


@torch.no_grad()
def _outputs(network: Any) -> dict[str, Tensor]:
    """Return what a network computes from two fixed frames in eval mode, by a name for messages."""
    side = GRID * network.config.patch_size
    frames = torch.randn(2, 3, side, side, generator=torch.Generator().manual_seed(0))
    frames = frames.to(next(network.parameters()).device)
    modes = {module: module.training for module in network.modules()}
    network.eval()

    outputs = {"features": network.encode(frames).last}
    if isinstance(network, MidwayNetwork):
        outputs["features of the student"] = network.encode(frames, network="student").last
        if network.config.dynamics:
            motion = network.infer_motion(frames, frames.flip(0))
            outputs["motion latents"] = torch.cat([latents.flatten() for latents in motion.latents])
            outputs["predictions"] = torch.cat([predicted.flatten() for predicted in motion.predicted])

    for module, mode in modes.items():
        module.training = mode
    return outputs


def _refusal(cause: str) -> ValueError:
    return ValueError(
        f"this run cannot be exported, because {cause}. An export stores only the configuration and the weights, so it "
        "would lose a plugin's change to the encoder or the dynamics. Choose their layers with the model.* settings, "
        "and keep your own layers beside the network or in a registered head; see docs/extending.md"
    )
