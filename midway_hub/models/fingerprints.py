"""Fingerprints, by which a file recognises the network that wrote it.

A fingerprint is a sorted sample of weights. It survives saving, renaming and half precision, but not training.
A short training changes few weights by as much as bfloat16 resolves, so files also record digests of a larger sample.
"""

import base64
import zlib
from functools import reduce

import numpy as np
import torch
from torch import Tensor, nn

from midway_hub.models.layers.sampling import sample_weights

SAMPLES = 2  # values of each parameter
SHORT_LENGTH = 80  # values of a fingerprint in a file's metadata, where they take 428 bytes
UNDERFLOW = 1e-7  # more than float16 changes the smallest weights by

ROUNDINGS = {
    "none": (),
    "bfloat16": (torch.bfloat16,),
    "float16": (torch.float16,),
    "bfloat16, then float16": (torch.bfloat16, torch.float16),
    "float16, then bfloat16": (torch.float16, torch.bfloat16),
}
"""The ways in which a copy of a network may have been rounded, in the order in which files record their digests."""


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


def sample_digests(*modules: nn.Module) -> str:
    """Return the dtype of some modules, and a digest of their sorted sample for each of `ROUNDINGS`, as one text."""
    joined = nn.ModuleList(modules)
    sample = sample_weights(joined).sort().values
    words = [str(next(joined.parameters(), sample).dtype).removeprefix("torch.")]
    for dtypes in ROUNDINGS.values():
        rounded = reduce(Tensor.to, dtypes, sample).float() + 0.0  # -0.0 and 0.0 are sorted in any order
        words.append(f"{zlib.crc32(rounded.numpy().astype('<f4').tobytes()):08x}")
    return " ".join(words)


def are_same_digests(stored: str, present: str) -> bool:
    """Return whether two `sample_digests` can be of the same weights. A file that records none is not refused."""
    if not stored or not present:
        return True
    stored_dtype, *stored_digests = stored.split()
    digests = dict(zip(ROUNDINGS, present.split()[1:], strict=True))
    if not set(stored_digests).isdisjoint(digests.values()):
        return True

    # Neither of a float16 and a bfloat16 copy rounds to the other, so only their fingerprints can be compared.
    precision = next((half for half in ("bfloat16", "float16") if digests[half] == digests["none"]), None)
    return {stored_dtype, precision} == {"bfloat16", "float16"}


def short_fingerprint(module: nn.Module) -> str:
    """Return evenly spaced values of a module's fingerprint, and its `sample_digests`, as text for metadata."""
    values = fingerprint(module).numpy()
    positions = np.arange(SHORT_LENGTH) * len(values) // SHORT_LENGTH
    return f"{base64.b64encode(values[positions].astype('<f4').tobytes()).decode()} {sample_digests(module)}"


def has_short_fingerprint(module: nn.Module, stored: str) -> bool:
    """Return whether a module has a stored `short_fingerprint`."""
    stored_values, _, stored_digests = stored.partition(" ")
    values, _, digests = short_fingerprint(module).partition(" ")
    vectors = (torch.tensor(np.frombuffer(base64.b64decode(text), "<f4")) for text in (stored_values, values))
    return is_same_fingerprint(*vectors) and are_same_digests(stored_digests, digests)
