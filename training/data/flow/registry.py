"""Flow datasets by name."""

from pathlib import Path
from typing import Any

from midway_hub.media.finding import (
    folders,
)
from midway_hub.training.configuration.settings import did_you_mean
from midway_hub.training.data.flow.files import FileForm, FlowSet, PairList
from midway_hub.training.data.flow.folders import FLOW, IMAGES, LIST, folder_pairs
from midway_hub.training.data.flow.published import SETS

_SETS: dict[str, FlowSet] = {
    **SETS,
    **{
        name: FlowSet(
            f"your own frames and flow, valid at {known} pixels",
            f"{IMAGES}/**/NAME.png and {FLOW}/**/NAME.flo (or another flow format), or a list {LIST}",
            folder_pairs,
            form,
        )
        for name, known, form in (
            ("folder", "all", FileForm()),
            ("folder/sparse", "scattered", FileForm(sparse=True)),
        )
    },
}

FLOW_DATASETS: dict[str, str] = {name: flow_set.description for name, flow_set in _SETS.items()}
"""Description of each dataset by name."""


def register_flow_dataset(name: str, flow_set: FlowSet) -> None:
    """Register a dataset for training, evaluation and the command `datasets`; a ValueError refuses a name in use."""
    if _SETS.get(name, flow_set) != flow_set:
        raise ValueError(f"a flow dataset named {name!r} is already registered; choose another name")
    _SETS[name] = flow_set
    FLOW_DATASETS[name] = flow_set.description


def check_flow_name(name: str) -> str:
    """Return the name of a dataset, or raise a ValueError that names similar ones."""
    if name not in _SETS:
        of_family = [known for known in _SETS if known.startswith(f"{name}/")]
        raise ValueError(f"unknown flow dataset {name!r}{did_you_mean(name, of_family or _SETS)}")
    return name


def build_flow_dataset(name: str, root: Path, *, occlusions: bool = True, **options: Any) -> PairList:
    """List the pairs of a dataset, such as `sintel/subtrain/clean`, without opening any.

    The folder `root` is the dataset's own and holds what its archives unpack to. Options are what the reader of the
    dataset takes, such as `cameras=("left", "right")` for FlyingThings3D. A ValueError says that there is no such data
    set or option, a FileNotFoundError that there is no folder, or no pair in it, and what was looked for.
    """
    flow_set = _SETS[check_flow_name(name)]
    known = ["occlusions", *flow_set.options()]
    for option in options:
        if option not in known:
            raise ValueError(f"{name} has no option {option!r}{did_you_mean(option, known)}")
    root = Path(root)
    if not root.is_dir():
        raise FileNotFoundError(f"{name}: folder {root} not found (resolved to {root.absolute()}); check the path")
    # A choice of cameras or directions changes the number; leaving out masked pixels does not.
    expected = flow_set.expected if set(options) <= {"exclude_masked"} else None
    pairs = flow_set.find(root, **options)
    made = PairList(name, root, pairs, form=flow_set.form, occlusions=occlusions, expected=expected)
    if not len(made):
        inside = folders(root)
        deeper = (folder for folder in inside if next(iter(flow_set.find(root / folder, **options)), None) is not None)
        there = f"{', '.join(inside[:6])}{', ...' * (len(inside) > 6)}" if inside else "no folders"
        found = next(deeper, None)
        hint = f"It contains {there}" if found is None else f"{root / found} contains pairs; use that folder instead"
        raise FileNotFoundError(f"{name}: no pairs found in {root}; expected {flow_set.layout}. {hint}")
    return made
