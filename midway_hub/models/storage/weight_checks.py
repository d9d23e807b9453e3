"""Refusing weights that do not fit an architecture, before the network takes memory."""

import logging
from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from transformers import PreTrainedModel

from midway_hub._utils.messages import some_of
from midway_hub._utils.version import UPGRADE_ADVICE
from midway_hub.hub.weight_files import Shape, count_blocks
from midway_hub.models.config import MidwayConfig

logger = logging.getLogger("midway_hub")

SHOWN_KEYS = 12
NETWORK_PARTS = ("student", "teacher", "dynamics", "pair_decoder", "flow_head", "segmentation_head")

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
    encoder_follows: bool = False  # whether the network is handed its published encoder afterwards

    def check_depths(self, config: MidwayConfig) -> None:
        """Refuse another number of blocks before the network is built: building a thousand takes seconds."""
        for name, prefix in BLOCKS.items() if self.strict else ():
            stored = count_blocks(self.shapes, prefix)
            if stored not in (0, getattr(config, name)):
                raise _mismatch(self.source, [f"  {name} is {getattr(config, name)}, but the file has {stored} blocks"])

    def check(self, model: PreTrainedModel) -> None:
        """Refuse a network on the meta device that the weights do not fit. Layers that a subclass adds may be missing.

        Raises:
            WeightsMismatchError: Keys are missing or of another shape; they are listed, with the unexpected ones.
        """
        expected = {key: tuple(value.shape) for key, value in model.state_dict().items()}
        shared = () if self.any_shapes else self.shapes.keys() & expected.keys()
        other = [(key, self.shapes[key], expected[key]) for key in shared if self.shapes[key] != expected[key]]
        absent = self._without_separate_keys(expected.keys() - self.shapes.keys())
        missing = [key for key in absent if key.partition(".")[0] in NETWORK_PARTS]
        if missing or other:
            unexpected = self._without_separate_keys(self.shapes.keys() - expected.keys())
            check_keys(missing, unexpected, other, source=self.source, strict=self.strict)

    def checked_info(self, info: Mapping[str, Any], ignored: tuple[str, ...]) -> dict[str, Any]:
        """Return transformers' loading information without keys that have an `ignored` prefix, and log new weights.

        Raises:
            WeightsMismatchError: The file has unexpected keys.
        """
        if mismatched := sorted(key for key, *_ in info["mismatched_keys"]):
            logger.warning("newly initialised, because their stored shapes differ: %s", some_of(mismatched))
        missing, unexpected = (
            {key for key in self._without_separate_keys(info[kind]) if not key.startswith(ignored)}
            for kind in ("missing_keys", "unexpected_keys")
        )
        check_keys((), unexpected, (), source=self.source, strict=self.strict)
        if missing:
            logger.warning("newly initialised, because the checkpoint lacks them: %s", some_of(sorted(missing)))
        return {**info, "missing_keys": missing, "unexpected_keys": unexpected}

    def _without_separate_keys(self, keys: Iterable[str]) -> set[str]:
        """Leave out the keys that transformers does not load: those of a published encoder, and an encoder's `head`."""
        separate = "student." if self.encoder_follows else ("student.head.", "teacher.head.")
        return {key for key in keys if not key.startswith(separate)}


PENDING_WEIGHTS: ContextVar[Mapping[type, StoredWeights]] = ContextVar("pending_weights", default=MappingProxyType({}))
"""The weights that the model being built will get, by its class, until its `post_init` has checked them.

They are no argument of the constructor, because that of a subclass may take only the configuration.
"""


def check_keys(
    missing: Iterable[str], unexpected: Iterable[str], mismatched: Iterable[Any], *, source: str, strict: bool
) -> None:
    """Refuse weights that do not fit the architecture, given the keys of transformers' loading information."""
    shapes = [f"{key}: file {tuple(seen)}, network {tuple(want)}" for key, seen, want in mismatched]
    names = {"missing from the file": missing, "unexpected in the file": unexpected}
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
