"""What tells the compared runs apart, and which of them are seeds of one experiment."""

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

from midway_hub import MidwayConfig
from midway_hub._utils.files.changes import flatten
from midway_hub.training.comparison.candidates import Candidate
from midway_hub.training.data.settings import comparable
from midway_hub.training.engine.settings import MAY_CHANGE
from midway_hub.training.recipes.configuration import completed
from midway_hub.training.report.record import RunRecord
from midway_hub.training.runs.pretraining import Pretraining
from midway_hub.training.runs.run import kind

UNLISTED_SETTINGS = ("seed", "recipe", "description", "validation.labels", *Pretraining.changeable, *MAY_CHANGE)
"""The seed, and the keys and sections that do not affect what a run learns."""

FINGERPRINT = "data.fingerprint"  # listed among the settings, like the digests of plugins and of the starting weights
SAMPLING_KEYS = ("seed", "seeds", "gap", "pairs_per_visit")  # of a fingerprint; they do not say what the data are
DIGEST_LENGTH = 8  # characters

DYNAMICS_SETTINGS = tuple(
    f"model.{name}"
    for name in (
        *("levels", "num_motion_tokens", "motion_dim", "midway_depth", "midway_heads", "backward", "backward_heads"),
        *("predictor", "predictor_depth", "predictor_heads", "refinement", "gating", "projection_dim", "position_dim"),
    )
)


class RunSettings:
    """The settings of the candidates that are runs, by their dotted keys.

    Attributes:
        differing: The keys whose values differ: the method and the data first, then those that all runs have.
    """

    def __init__(self, candidates: Sequence[Candidate]) -> None:
        self._candidates = candidates
        self._settings = {each.name: _read_settings(each.record) for each in candidates if each.record}

        runs = list(self._settings.values())
        keys = dict.fromkeys(key for settings in runs for key in settings)
        differing = [key for key in keys if any(settings.get(key) != runs[0].get(key) for settings in runs)]
        self.differing = sorted(
            differing, key=lambda key: (key != "method.name", key != FINGERPRINT, any(key not in each for each in runs))
        )

    def group_seeds(self) -> list[list[Candidate]]:
        """Group the runs that differ only in their seed. Two with the same seed stay apart: their code may differ."""
        groups: list[list[Candidate]] = []
        for candidate in self._candidates:
            for group in groups:
                if all(self._differ_in_seed_only(candidate, other) for other in group):
                    group.append(candidate)
                    break
            else:
                groups.append([candidate])
        return groups

    def differing_values(self, candidate: Candidate, network: Any) -> dict[str, Any]:
        """Return a run's values of the keys that differ. Its network has those that its recipe left at a default."""
        if candidate.record is None:
            return {}
        architecture = network.config.to_dict()
        head = architecture.get(f"{candidate.record.kind}_head") or {}
        defaults = flatten({"model": architecture, "start.model": architecture, "task.head": head})
        if not architecture.get("dynamics"):
            defaults = {key: value for key, value in defaults.items() if key not in DYNAMICS_SETTINGS}
        values = defaults | self._settings[candidate.name]
        return {key: values[key] for key in self.differing if key in values}

    def redraws_encoder(self) -> bool:
        """Return whether runs from scratch differ in their dynamics, and therefore also in their encoder's start."""
        runs = [
            settings
            for settings in self._settings.values()
            if settings.get("method.name") == "midway" and settings.get("start.weights") is None
        ]
        dynamics_differ = any(run.get(key) != runs[0].get(key) for run in runs for key in DYNAMICS_SETTINGS)
        return dynamics_differ and not all(run.get("method.initial.independent_encoder") for run in runs)

    def _differ_in_seed_only(self, first: Candidate, second: Candidate) -> bool:
        if first.record is None or second.record is None:
            return False
        if first.record.config.get("seed") == second.record.config.get("seed") or first.step != second.step:
            return False
        settings = [dict(self._settings[each.name]) for each in (first, second)]
        for each in settings:
            if FINGERPRINT in each:  # the same data may have been moved between the runs
                each.pop("data.path", None)
        return settings[0] == settings[1]


def _read_settings(record: RunRecord) -> dict[str, Any]:
    """Return a run's settings without `UNLISTED_SETTINGS`, and with digests of what its paths led to."""
    values = flatten(completed(record.config, kind(record.kind).settings))
    digests = {f"plugins.{name}": digest for name, digest in record.run.get("plugins", {}).items()}
    digests["start.sha256"] = (record.run.get("start") or {}).get("sha256")
    if fingerprint := record.data.get("fingerprint"):
        text = json.dumps(_without_sampling(comparable(fingerprint)), sort_keys=True)
        digests[FINGERPRINT] = hashlib.sha256(text.encode()).hexdigest()
    values |= {key: str(digest)[:DIGEST_LENGTH] for key, digest in digests.items() if digest}

    # `model` has only the keys that a recipe sets, and one that is set to its default makes no difference
    defaults = flatten({"model": MidwayConfig().to_dict()})
    unlisted = tuple(f"{key}." for key in UNLISTED_SETTINGS)
    return {
        key: value
        for key, value in values.items()
        if not f"{key}.".startswith(unlisted) and (key not in defaults or value != defaults[key])
    }


def _without_sampling(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_sampling(item) for item in value]
    if isinstance(value, Mapping):
        return {key: _without_sampling(item) for key, item in value.items() if key not in SAMPLING_KEYS}
    return value
