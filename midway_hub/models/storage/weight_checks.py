"""Refusing weights that do not fit an architecture, before the network takes memory."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any

from transformers import PreTrainedModel

from midway_hub._utils.version import UPGRADE_ADVICE
from midway_hub.hub.weight_files import Shape, count_blocks
from midway_hub.models.config import MidwayConfig

SHOWN_KEYS = 12

BLOCKS = {
    "depth": r"(?:student|teacher)\.blocks\.",
    "midway_depth": r"dynamics\.levels\.\d+\.midway\.",
    "predictor_depth": r"dynamics\.levels\.\d+\.predictor\.",
}
"""Numbers of blocks in a configuration, and what their tensors' names start with."""


class WeightsMismatchError(ValueError):
    """Weights and architecture do not fit; the message lists the keys."""


@dataclass(frozen=True)
class StoredWeights:
    """The shapes of the tensors that a network is about to be loaded from, and their `source` for error messages.

    Unless `strict`, missing and unexpected keys are fine; shapes have to agree unless `any_shapes`.
    """

    shapes: Mapping[str, Shape]
    source: str
    strict: bool
    any_shapes: bool = False
    has_external_encoder: bool = False  # its weights are loaded and checked separately

    @contextmanager
    def expected(self, config: MidwayConfig) -> Iterator[None]:
        """Check the network that is made in this block, which transformers first makes without memory.

        Another number of blocks is refused at once: making a thousand takes seconds.
        """
        for name, prefix in BLOCKS.items() if self.strict else ():
            stored = count_blocks(self.shapes, prefix)
            if stored not in (0, getattr(config, name)):
                raise _mismatch(self.source, [f"  {name} is {getattr(config, name)}, but the file has {stored} blocks"])
        before = _loading.set(replace(self, has_external_encoder=config.encoder is not None))
        try:
            yield
        finally:
            _loading.reset(before)

    def check(self, model: PreTrainedModel) -> None:
        """Refuse a network that the weights do not fit.

        Raises:
            WeightsMismatchError: Keys are missing, unexpected, or of another shape; they are listed.
        """
        wanted = {key: tuple(value.shape) for key, value in model.state_dict().items()}
        ignored = type(model)._keys_to_ignore_on_load_unexpected or ()
        if self.has_external_encoder:
            wanted = {key: shape for key, shape in wanted.items() if not key.startswith("student.")}
            ignored = [*ignored, r"^student\."]
        extra = {key for key in self.shapes.keys() - wanted.keys() if not any(re.search(each, key) for each in ignored)}
        shared = self.shapes.keys() & wanted.keys()
        compared = () if self.any_shapes else shared
        other = [(key, self.shapes[key], wanted[key]) for key in compared if self.shapes[key] != wanted[key]]
        info = {"missing_keys": wanted.keys() - shared, "unexpected_keys": extra, "mismatched_keys": other}
        check_keys(info, source=self.source, strict=self.strict)


_loading: ContextVar[StoredWeights | None] = ContextVar("weights that are being loaded", default=None)


def is_being_loaded() -> bool:
    """Return whether a network that is built now will be checked against stored weights, and filled with them."""
    return _loading.get() is not None


def stored_shape(key: str) -> Shape | None:
    """Return the shape of a tensor among the weights that are being loaded; None if there is none."""
    weights = _loading.get()
    return None if weights is None else weights.shapes.get(key)


def check_against_stored(model: PreTrainedModel) -> None:
    """Check a network against the weights that are being loaded into it, if there are any."""
    if (weights := _loading.get()) is not None:
        weights.check(model)


def check_keys(info: Mapping[str, Any], *, source: str, strict: bool) -> None:
    """Refuse weights that do not fit the architecture, by transformers' loading information; see `StoredWeights`."""
    shapes = [f"{key}: file {tuple(seen)}, network {tuple(want)}" for key, seen, want in info["mismatched_keys"]]
    names = {"missing from the file": info["missing_keys"], "unexpected in the file": info["unexpected_keys"]}
    wrong = {**(names if strict else {}), "with the wrong shape": shapes}
    if problems := [_listed(what, keys) for what, keys in wrong.items() if keys]:
        raise _mismatch(source, problems)


def _mismatch(source: str, problems: list[str]) -> WeightsMismatchError:
    return WeightsMismatchError(
        f"the weights from {source} do not fit the architecture in their config.json:\n" + "\n".join(problems) + "\n"
        f"{UPGRADE_ADVICE} Otherwise the weights and config.json may come from different models. Correct "
        "config.json or download both again; to ignore missing and unexpected keys, pass strict=False."
    )


def _listed(what: str, keys: Iterable[str]) -> str:
    keys = sorted(keys, key=lambda key: (key.count("."), key))  # the shortest names tell most
    more = f"\n    ... and {len(keys) - SHOWN_KEYS} more" if len(keys) > SHOWN_KEYS else ""
    return f"  {len(keys)} {what}:\n    " + "\n    ".join(keys[:SHOWN_KEYS]) + more
