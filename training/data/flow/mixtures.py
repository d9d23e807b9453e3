"""Mixtures of flow datasets, and a check for missing files."""

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from pydantic import AfterValidator, Field, field_validator

from midway_hub._utils.messages import some_of
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.flow.files import FlowDataset, FlowSample
from midway_hub.training.data.flow.registry import FLOW_DATASETS, build_flow_dataset, check_flow_name

logger = logging.getLogger("midway_hub")


class FlowPart(Settings):
    """One dataset in a mixture."""

    name: Annotated[str, AfterValidator(check_flow_name)]
    """Dataset name, e.g. `sintel/subtrain/clean`; the `datasets` command lists them."""

    repeat: int = Field(default=1, ge=1)
    """Number of times each of its pairs is repeated in the mixture."""

    root: Path | None = None
    """The dataset's folder; defaults to its entry in `roots`."""

    options: dict[str, Any] = Field(default_factory=dict)
    """Options for the dataset's reader, e.g. `cameras`."""


PAPER_MIX = tuple(
    FlowPart(name=name, repeat=repeat)
    for name, repeat in (
        ("sintel/subtrain/clean", 40),
        ("sintel/subtrain/final", 40),
        ("things/train/clean", 4),
        ("things/train/final", 4),
        ("chairs/train", 4),
        ("tartanair/train", 1),
    )
)
"""The mixture of the paper's main tables (CroCo v2's): 793,052 entries."""


class FlowMixSettings(Settings):
    """A mixture of flow datasets."""

    parts: tuple[FlowPart, ...] = Field(default=PAPER_MIX, min_length=1)
    """The datasets and their repeat counts."""

    roots: dict[str, Path] = Field(default_factory=dict)
    """Folder of each dataset, keyed by the first part of its name: chairs, things, sintel, tartanair, ..."""

    @field_validator("roots")
    @classmethod
    def _check_roots(cls, value: dict[str, Path]) -> dict[str, Path]:
        known = list(dict.fromkeys(name.split("/")[0] for name in FLOW_DATASETS))
        unknown = sorted(set(value) - set(known))
        if unknown:
            raise ValueError(f"unknown datasets in roots: {', '.join(unknown)}; choose from: {', '.join(known)}")
        return value

    def root_of(self, part: FlowPart) -> Path:
        """Return the folder of a part, or raise a ValueError if none is set."""
        family = part.name.split("/")[0]
        root = part.root or self.roots.get(family)
        if root is None:
            raise ValueError(f"{part.name} has no folder; set roots.{family}=FOLDER")
        return root


class MixedFlow:
    """A `FlowDataset` that concatenates several datasets, each repeated a number of times.

    Args:
        parts: Each dataset with its repeat count.
    """

    name = "mixture"

    def __init__(self, parts: Sequence[tuple[FlowDataset, int]]) -> None:
        self.parts = tuple(parts)
        self.sparse = any(dataset.sparse for dataset, _ in self.parts)  # each sample also has its own flag
        self._ends = np.cumsum([len(dataset) * repeat for dataset, repeat in self.parts])

    def __len__(self) -> int:
        return int(self._ends[-1])

    def locate(self, index: int) -> tuple[FlowDataset, int]:
        """Return the dataset that an entry belongs to, and the index of its pair in that dataset."""
        if not 0 <= index < len(self):
            raise IndexError(f"index {index} is out of range for {len(self)} entries")
        part = int(np.searchsorted(self._ends, index, side="right"))
        dataset = self.parts[part][0]
        # The offset from the end of the part is negative; the modulo maps it into the dataset
        return dataset, (index - int(self._ends[part])) % len(dataset)

    def __getitem__(self, index: int) -> FlowSample:
        dataset, pair_index = self.locate(index)
        return dataset[pair_index]

    def item_files(self, index: int) -> list[Path]:
        """Return the files that an item is read from."""
        dataset, pair_index = self.locate(index)
        return dataset.item_files(pair_index) if hasattr(dataset, "item_files") else []

    def missing(self) -> list[str]:
        return list(dict.fromkeys(file for dataset, _ in self.parts for file in dataset.missing()))

    def fingerprint(self) -> Mapping[str, Any]:
        parts = [{**dataset.fingerprint(), "repeat": repeat} for dataset, repeat in self.parts]
        return {"name": self.name, "pairs": len(self), "parts": parts}


def build_flow_mix(settings: FlowMixSettings) -> MixedFlow:
    """Build a mixture for training, without occlusion masks. Raises the errors of `build_flow_dataset`."""
    parts = []
    for part in settings.parts:
        options = {"occlusions": False, **part.options}
        parts.append((build_flow_dataset(part.name, settings.root_of(part), for_training=True, **options), part.repeat))
    return MixedFlow(parts)


@dataclass(frozen=True)
class FlowCheck:
    """The result of checking one dataset for missing files."""

    name: str
    pairs: int  # including those with missing files
    missing: tuple[str, ...]
    expected: int | None = None  # number of pairs in the published dataset, if known

    def __str__(self) -> str:
        if not self.missing:
            return f"{self.name}: {self.pairs} pairs, no files missing"
        return f"{self.name}: {self.pairs} pairs, {len(self.missing)} files are missing: {some_of(self.missing, 3)}"


def check_flow_datasets(datasets: Iterable[FlowDataset], *, allowed: float = 0.0) -> list[FlowCheck]:
    """Check datasets for missing files and log the results.

    Also warns if a dataset has a different number of pairs than the published one.

    Args:
        datasets: The parts of a mixture are checked separately.
        allowed: Tolerated number of missing files per pair. Reading an affected pair raises a `SampleError`.

    Raises:
        FileNotFoundError: A dataset has more missing files than allowed.
    """
    checks = []
    for dataset in datasets:
        parts = [part for part, _ in dataset.parts] if isinstance(dataset, MixedFlow) else [dataset]
        for part in parts:
            check = FlowCheck(
                name=part.name, pairs=len(part), missing=tuple(part.missing()), expected=getattr(part, "expected", None)
            )
            checks.append(check)

    for check in checks:
        logger.log(logging.WARNING if check.missing else logging.INFO, "%s", check)
        if check.expected not in (None, check.pairs) and not check.missing:
            mismatch = f"found {check.pairs} complete pairs, but the published dataset has {check.expected}"
            logger.warning("%s: %s; results will not be comparable with published ones", check.name, mismatch)

    if any(len(check.missing) > allowed * check.pairs for check in checks):
        details = "\n".join(f"  {check}" for check in checks if check.missing)
        raise FileNotFoundError(
            f"flow datasets are incomplete (the limit is {allowed:g} missing files per pair):\n{details}\nunpack their "
            "archives again, or raise data.max_missing"
        )
    return checks
