"""The registry of flow datasets."""

from pathlib import Path
from typing import Any

from midway_hub._utils.files.listing import folders
from midway_hub.media.splits import splits_of_folders, warn_of_splits, without_held_out
from midway_hub.training.configuration.settings import did_you_mean
from midway_hub.training.data.flow.files import FileForm, FlowSet, PairList
from midway_hub.training.data.flow.folders import FLOW_FOLDER, IMAGES_FOLDER, LIST_FILE, folder_pairs
from midway_hub.training.data.flow.published import PUBLISHED_DATASETS

_SETS: dict[str, FlowSet] = {
    **PUBLISHED_DATASETS,
    **{
        name: FlowSet(
            description=f"your own frames and flow, valid at {coverage} pixels",
            layout=f"{IMAGES_FOLDER}/**/NAME.png and {FLOW_FOLDER}/**/NAME.flo (or another flow format), "
            f"or a list {LIST_FILE}",
            find=folder_pairs,
            form=form,
        )
        for name, coverage, form in (
            ("folder", "any", FileForm(may_be_sparse=True)),
            ("folder/sparse", "scattered", FileForm(sparse=True)),
        )
    },
}

FLOW_DATASETS: dict[str, str] = {name: flow_set.description for name, flow_set in _SETS.items()}
"""Description of each dataset by name."""


def register_flow_dataset(name: str, flow_set: FlowSet) -> None:
    """Register a dataset for training, evaluation and the `datasets` command.

    Raises:
        ValueError: A different dataset is already registered under this name.
    """
    if _SETS.get(name, flow_set) != flow_set:
        raise ValueError(f"a flow dataset named {name!r} is already registered; choose another name")
    _SETS[name] = flow_set
    FLOW_DATASETS[name] = flow_set.description


def check_flow_name(name: str) -> str:
    """Return `name` if it is registered, otherwise raise a ValueError that suggests similar names."""
    if name not in _SETS:
        same_family = [known for known in _SETS if known.startswith(f"{name}/")]
        raise ValueError(f"unknown flow dataset {name!r}{did_you_mean(name, same_family or _SETS)}")
    return name


def build_flow_dataset(
    name: str, root: Path, *, occlusions: bool = True, for_training: bool = False, **options: Any
) -> PairList:
    """Build a registered dataset by listing its pairs, without reading any.

    Args:
        name: A key of `FLOW_DATASETS`, such as `sintel/subtrain/clean`.
        root: The dataset's own folder, which contains its unpacked archives.
        occlusions: Whether samples include occlusion masks, if the dataset has them.
        for_training: Leave out the held-out pairs of a custom dataset that has several splits.
        **options: Options of the dataset's reader, such as `cameras=("left", "right")` for FlyingThings3D.

    Raises:
        ValueError: The dataset or an option is unknown.
        FileNotFoundError: The folder does not exist or contains no pairs.
    """
    flow_set = _SETS[check_flow_name(name)]
    known_options = ["occlusions", *flow_set.options()]
    for option in options:
        if option not in known_options:
            raise ValueError(f"{name} has no option {option!r}{did_you_mean(option, known_options)}")
    root = Path(root)
    if not root.is_dir():
        raise FileNotFoundError(f"{name}: folder {root} not found (resolved to {root.absolute()}); check the path")

    # Selecting cameras or directions changes the number of pairs; excluding masked pixels does not
    expected = flow_set.expected if set(options) <= {"exclude_masked"} else None
    pairs = flow_set.find(root, **options)
    if for_training and name not in PUBLISHED_DATASETS:
        listed = [*pairs]
        pairs = iter(without_held_out(listed, splits_of_folders([Path(pair.first).parent for pair in listed]), root))
    elif name not in PUBLISHED_DATASETS and not (root / options.get("pairs", LIST_FILE)).is_file():
        images, flow = options.get("images", IMAGES_FOLDER), options.get("flow", FLOW_FOLDER)
        warn_of_splits(root / images, f"options images={images}/SPLIT and flow={flow}/SPLIT")
    dataset = PairList(name, root, pairs, form=flow_set.form, occlusions=occlusions, expected=expected)
    if not len(dataset):
        hint = _suggest_root(flow_set, root, options)
        raise FileNotFoundError(f"{name}: no pairs found in {root}; expected {flow_set.layout}. {hint}")
    return dataset


def _suggest_root(flow_set: FlowSet, root: Path, options: dict[str, Any]) -> str:
    """Return a hint for a folder without pairs: a subfolder that has some, or else what the folder contains."""
    subfolders = folders(root)
    for folder in subfolders:
        first_pair = next(iter(flow_set.find(root / folder, **options)), None)
        if first_pair is not None:
            return f"{root / folder} contains pairs; use that folder instead"
    contents = f"{', '.join(subfolders[:6])}{', ...' * (len(subfolders) > 6)}" if subfolders else "no folders"
    return f"It contains {contents}"
