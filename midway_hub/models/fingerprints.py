"""Fingerprints, by which a file recognises the network that wrote it.

A fingerprint is a sorted sample of weights. It survives saving, renaming and half precision, but not training.
"""

import base64

import numpy as np
import torch
from torch import Tensor, nn

from midway_hub.models.layers.sampling import sample_weights

SAMPLES = 2  # values of each parameter
SHORT_LENGTH = 80  # values of a fingerprint in a file's metadata, where they take 428 bytes
UNDERFLOW = 1e-7  # more than float16 changes the smallest weights by


def fingerprint(*modules: nn.Module) -> Tensor:
    """Return the fingerprint of some modules, as a float32 vector on the CPU."""
    return torch.cat([sample_weights(module, SAMPLES) for module in modules]).sort().values


def is_same_fingerprint(first: Tensor, second: Tensor) -> bool:
    """Return whether two fingerprints are equal, apart from rounding to half precision."""
    if first.shape != second.shape:
        return False

    # A short training may move the weights by less than rounding does, but it leaves them in full precision.
    changed = first[~torch.isin(first, second)], second[~torch.isin(second, first)]
    return any(
        torch.allclose(first, second, rtol=torch.finfo(half).eps, atol=UNDERFLOW)
        for half in (torch.float16, torch.bfloat16)
        if any(torch.equal(values, values.to(half).float()) for values in changed)
    )


def short_fingerprint(module: nn.Module) -> str:
    """Return evenly spaced values of a module's fingerprint, as text for a file's metadata."""
    values = fingerprint(module).numpy()
    positions = np.arange(SHORT_LENGTH) * len(values) // SHORT_LENGTH
    return base64.b64encode(values[positions].astype("<f4").tobytes()).decode()


def has_short_fingerprint(module: nn.Module, stored: str) -> bool:
    """Return whether a module has a stored `short_fingerprint`."""
    texts = stored, short_fingerprint(module)
    return is_same_fingerprint(*(torch.tensor(np.frombuffer(base64.b64decode(text), "<f4")) for text in texts))
