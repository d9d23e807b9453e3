"""File layouts and splits of the published flow datasets."""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import product
from pathlib import Path

import numpy as np

from midway_hub._utils.files.listing import entries, folders
from midway_hub.media.flow import read_flow
from midway_hub.media.splits import split_folder
from midway_hub.training.data.flow.files import FileForm, FlowSet, PairFiles

CAMERAS = ("left", "right")

# Step from a frame's number to its partner's, for each direction of the flow
THINGS_DIRECTIONS = {"into_future": 1, "into_past": -1}
SPRING_DIRECTIONS = {"FW": 1, "BW": -1}


def find_numbered(folder: Path, pattern: str) -> dict[int, str]:
    """Return the file names in `folder` that fully match `pattern`, keyed by the number in its first group."""
    regex = re.compile(pattern)
    matches = (regex.fullmatch(entry.name) for entry in entries(folder))
    return {int(match[1]): match.string for match in matches if match}


def sequence_pairs(
    root: Path,
    image: str,
    flow: str,
    *,
    name: str,
    sequence: str = "",
    occlusion: str = "",
    invalid: str = "",
    towards: int = 1,
    last_has_flow: bool = False,
    without_flow: bool = True,
) -> Iterator[PairFiles]:
    """List the pairs of one sequence from templates of their paths, relative to `root`.

    `flow`, `name`, `sequence`, `occlusion` and `invalid` are templates for the fields of `PairFiles`. In them,
    `{n:04d}` stands for the number of the pair's first frame and `{m:04d}` for that of the second.

    Args:
        image: Template for both frames, in which `{n:04d}` is the frame's own number.
        towards: Step from a frame to its partner: 1 for the next frame, -1 for the previous one.
        last_has_flow: Whether the final frame, which has no partner, has a flow file anyway. That file is skipped.
        without_flow: Whether to list adjacent frames whose flow file is absent, so that it is reported as missing.
    """
    images, flows = (_find_frame_numbers(root, template) for template in (image, flow))
    numbers = images | flows
    frame_range = range(min(numbers), max(numbers) + 1) if numbers else range(0)

    # A pair starts at each flow file, and optionally at each frame whose partner exists
    starts = {number for number in flows if not last_has_flow or number + towards in frame_range}
    starts |= {number for number in images if without_flow and number + towards in images}

    for start in sorted(starts):
        end = start + towards
        fields = (template.format(n=start, m=end) for template in (flow, name, sequence, occlusion, invalid))
        yield PairFiles(image.format(n=start), image.format(n=end), *fields)


def _find_frame_numbers(root: Path, template: str) -> set[int]:
    """Return the values of `n` for which a file matches the template."""
    folder, _, file = template.rpartition("/")
    pattern = re.sub(r"\\\{n:0\dd\\\}", r"(\\d+)", re.escape(file))
    return set(find_numbered(root / folder, re.sub(r"\\\{m:0\dd\\\}", r"\\d+", pattern)))


def _select_split(names: Sequence[str], split: str, held_out: Sequence[str]) -> list[str]:
    """Return all names for `train`, the held-out ones for `subval`, and the others for `subtrain`."""
    return [name for name in names if split == "train" or (name in held_out) == (split == "subval")]


def check_choices(option: str, chosen: Sequence[str], known: Iterable[str]) -> tuple[str, ...]:
    """Return the value of an option, a single name or several, as a tuple.

    Raises:
        ValueError: It is empty or has a name that is not in `known`.
    """
    chosen = (chosen,) if isinstance(chosen, str) else tuple(chosen)
    if not chosen or not set(chosen) <= set(known):
        raise ValueError(
            f"{option} must be one or more of {', '.join(known)}, got {', '.join(map(str, chosen)) or 'none'}"
        )
    return chosen


# FlyingChairs (Dosovitskiy et al., 2015)

CHAIRS_SPLIT_FILES = ("FlyingChairs_train_val.txt", "chairs_split.txt")


def chairs_pairs(root: Path, *, part: str) -> Iterator[PairFiles]:
    """List the pairs whose line in the split file is `part`: "1" for training, "2" for validation.

    Raises:
        FileNotFoundError: There are pairs but no split file.
        ValueError: The split file is too short or contains other values.
    """
    suffixes = ("img1.ppm", "img2.ppm", "flow.flo")
    numbers = sorted({number for suffix in suffixes for number in find_numbered(root / "data", rf"(\d+)_{suffix}")})
    if not numbers:
        return

    # Line i of the split file belongs to pair i
    file = next((root / name for name in CHAIRS_SPLIT_FILES if (root / name).is_file()), None)
    if file is None:
        raise FileNotFoundError(
            f"{root} has pairs, but neither {' nor '.join(CHAIRS_SPLIT_FILES)}; download one from the dataset's "
            "website into that folder"
        )
    split = file.read_text(encoding="utf-8", errors="replace").split()
    if len(split) < numbers[-1] or set(split) - {"1", "2"}:
        raise ValueError(
            f"{file} has {len(split)} lines ({', '.join(sorted(set(split))[:4])}); expected 1 (training) or 2 "
            f"(validation) for each of the pairs 1 to {numbers[-1]}"
        )

    for number in numbers:
        if split[number - 1] == part:
            first, second, flow = (f"data/{number:05d}_{suffix}" for suffix in suffixes)
            yield PairFiles(first, second, flow, name=f"{number:05d}")


# FlyingThings3D (Mayer et al., 2016): the full dataset, and its subset, which has a different layout

THINGS_TEST_PAIRS = 1024


def things_pairs(
    root: Path,
    *,
    folder: str,
    look: str,
    cameras: Sequence[str] = ("left",),
    directions: Sequence[str] = tuple(THINGS_DIRECTIONS),
) -> Iterator[PairFiles]:
    """List pairs by direction, then sequence, then frame; `folder` is TRAIN or TEST, `look` is clean or final."""
    trees = (root / f"frames_{look}pass", root / "optical_flow")
    images, flows = (split_folder(tree / folder).relative_to(root).as_posix() for tree in trees)
    parts = product((images, flows), "ABC")
    sequences = sorted({f"{part}/{number}" for tree, part in parts for number in folders(root / tree / part)})
    directions = check_choices("directions", directions, THINGS_DIRECTIONS)
    cameras = check_choices("cameras", cameras, CAMERAS)

    for direction, camera, sequence in product(directions, cameras, sequences):
        label = "IntoFuture" if direction == "into_future" else "IntoPast"
        yield from sequence_pairs(
            root,
            f"{images}/{sequence}/{camera}/{{n:04d}}.png",
            f"{flows}/{sequence}/{direction}/{camera}/OpticalFlow{label}_{{n:04d}}_{camera[0].upper()}.pfm",
            name=f"{sequence}/{camera}/{direction}/{{n:04d}}",
            sequence=sequence,
            towards=THINGS_DIRECTIONS[direction],
            last_has_flow=True,
        )


def test1024_pairs(root: Path, *, look: str) -> list[PairFiles]:
    """List CroCo's subset of 1024 test pairs, which is spread evenly over the sequences.

    The pairs are sorted by sequence, truncated to a multiple of 1024 and subsampled with a constant stride, which is 7
    for the full test set. If there are fewer than 1024 pairs, all are returned.
    """
    pairs = sorted(things_pairs(root, folder="TEST", look=look), key=lambda pair: pair.sequence)
    stride, remainder = divmod(len(pairs), THINGS_TEST_PAIRS)
    return pairs[: len(pairs) - remainder : stride] if stride else pairs


def subset_pairs(
    root: Path,
    *,
    split: str,
    look: str,
    cameras: Sequence[str] = ("left",),
    directions: Sequence[str] = tuple(THINGS_DIRECTIONS),
) -> Iterator[PairFiles]:
    """List one pair per flow file of the FlyingThings3D subset.

    Frame numbers continue across sequences, so only the flow files show where a sequence ends. Some of the published
    flow contains NaN; those pixels are invalid, and the pairs are kept.
    """
    split = split_folder(root / split).name
    cameras = check_choices("cameras", cameras, CAMERAS)
    directions = check_choices("directions", directions, THINGS_DIRECTIONS)

    for camera, direction in product(cameras, directions):
        occlusions = f"{split}/flow_occlusions/{camera}/{direction}"
        yield from sequence_pairs(
            root,
            f"{split}/image_{look}/{camera}/{{n:07d}}.png",
            f"{split}/flow/{camera}/{direction}/{{n:07d}}.flo",
            name=f"{camera}/{direction}/{{n:07d}}",
            occlusion=f"{occlusions}/{{n:07d}}.png" if (root / occlusions).is_dir() else "",
            towards=THINGS_DIRECTIONS[direction],
            without_flow=False,
        )


# MPI-Sintel (Butler et al., 2012), with CroCo v2's split into training and validation scenes

SINTEL_SUBVAL = ("temple_2", "temple_3")


def sintel_pairs(root: Path, *, split: str, look: str, exclude_masked: bool = False) -> Iterator[PairFiles]:
    """List pairs by scene.

    Args:
        look: The render pass, clean or final.
        exclude_masked: Ignore the pixels in the `invalid` masks. Published results include them.
    """
    training = split_folder(root / "training")
    scenes = sorted({*folders(training / look), *folders(training / "flow")})
    has_occlusions = (training / "occlusions").is_dir()
    for scene in _select_split(scenes, split, SINTEL_SUBVAL):
        frame = f"{scene}/frame_{{n:04d}}"
        yield from sequence_pairs(
            root,
            f"{training.name}/{look}/{frame}.png",
            f"{training.name}/flow/{frame}.flo",
            name=frame,
            sequence=scene,
            occlusion=f"{training.name}/occlusions/{frame}.png" if has_occlusions else "",
            invalid=f"{training.name}/invalid/{frame}.png" if exclude_masked else "",
        )


# KITTI 2012 (Geiger et al., 2012) and 2015 (Menze and Geiger, 2015)

KITTI_SUBVAL = slice(-10, None)


def kitti_pairs(root: Path, *, images: str, part: slice = slice(None)) -> Iterator[PairFiles]:
    """List frames 10 and 11 of each scene; `images` is the folder of frames, `part` selects a range of scenes."""
    training = split_folder(root / "training")
    subfolders = (training / images, training / "flow_occ")
    numbers = sorted({number for folder in subfolders for number in find_numbered(folder, r"(\d+)_10\.png")})
    has_flow_noc = (training / "flow_noc").is_dir()
    for number in numbers[part]:
        name = f"{number:06d}_10"
        first, second = (f"{training.name}/{images}/{number:06d}_{frame}.png" for frame in (10, 11))
        flow_noc = f"{training.name}/flow_noc/{name}.png" if has_flow_noc else ""
        yield PairFiles(first, second, f"{training.name}/flow_occ/{name}.png", name=name, occlusion=flow_noc)


def _read_kitti_occlusion(path: Path, valid: np.ndarray) -> np.ndarray:
    """Return the occluded pixels: those that are `valid` in `flow_occ` but not in the `flow_noc` file at `path`."""
    return valid & ~read_flow(path).valid


def _define_kitti(year: int, description: str, expected: int, part: slice = slice(None)) -> FlowSet:
    images = "colored_0" if year == 2012 else "image_2"
    return FlowSet(
        description=f"KITTI {year}, {description}",
        layout=f"training/{images}/NNNNNN_{{10,11}}.png and training/flow_occ/NNNNNN_10.png",
        find=partial(kitti_pairs, images=images, part=part),
        form=FileForm(sparse=True, occluded=_read_kitti_occlusion),
        expected=expected,
    )


# HD1K (Kondermann et al., 2016)

HD1K_IMAGES = "hd1k_input/image_2"
HD1K_FLOWS = "hd1k_flow_gt/flow_occ"


def hd1k_pairs(root: Path) -> Iterator[PairFiles]:
    """List pairs by sequence; the last frame of a sequence has no partner."""
    listings = (find_numbered(root / folder, r"(\d{6})_\d{4}\.png") for folder in (HD1K_IMAGES, HD1K_FLOWS))
    for number in sorted({number for listing in listings for number in listing}):
        name = f"{number:06d}_{{n:04d}}"
        image = f"{HD1K_IMAGES}/{name}.png"
        flow = f"{HD1K_FLOWS}/{name}.png"
        yield from sequence_pairs(root, image, flow, name=name, sequence=f"{number:06d}", last_has_flow=True)


# Spring (Mehl et al., 2023), whose flow has twice the resolution of its frames

SPRING_SUBVAL = ("0041",)


def spring_pairs(
    root: Path,
    *,
    split: str,
    cameras: Sequence[str] = CAMERAS,
    directions: Sequence[str] = tuple(SPRING_DIRECTIONS),
) -> Iterator[PairFiles]:
    """List pairs by scene, camera, direction and frame."""
    train = split_folder(root / "train")
    scenes = _select_split(folders(train), split, SPRING_SUBVAL)
    cameras = check_choices("cameras", cameras, CAMERAS)
    directions = check_choices("directions", directions, SPRING_DIRECTIONS)

    for scene, camera, direction in product(scenes, cameras, directions):
        flow = f"flow_{direction}_{camera}"
        yield from sequence_pairs(
            root,
            f"{train.name}/{scene}/frame_{camera}/frame_{camera}_{{n:04d}}.png",
            f"{train.name}/{scene}/{flow}/{flow}_{{n:04d}}.flo5",
            name=f"{scene}/{camera}/{direction}/{{n:04d}}",
            sequence=scene,
            towards=SPRING_DIRECTIONS[direction],
        )


# TartanAir (Wang et al., 2020)

TARTANAIR_LEVELS = ("Easy", "Hard")


def tartanair_pairs(
    root: Path, *, levels: Sequence[str] = TARTANAIR_LEVELS, exclude_masked: bool = False
) -> Iterator[PairFiles]:
    """List pairs by environment and trajectory.

    An environment may be in `ENV/ENV`, as the archives unpack, or in `ENV`.

    Args:
        levels: The difficulty levels to include.
        exclude_masked: Ignore the pixels in the dataset's masks (dynamic objects and occlusions).
    """
    levels = check_choices("levels", levels, TARTANAIR_LEVELS)
    for environment, level in product(folders(root), levels):
        nested = f"{environment}/{environment}"
        level_folder = f"{nested if (root / nested).is_dir() else environment}/{level}"
        for trajectory in folders(root / level_folder):
            folder = f"{level_folder}/{trajectory}"
            name = f"{environment}/{level}/{trajectory}"
            mask = f"{folder}/flow/{{n:06d}}_{{m:06d}}_mask.npy"
            yield from sequence_pairs(
                root,
                f"{folder}/image_left/{{n:06d}}_left.png",
                f"{folder}/flow/{{n:06d}}_{{m:06d}}_flow.npy",
                name=f"{name}/{{n:06d}}",
                sequence=name,
                occlusion=mask if _find_frame_numbers(root, mask) else "",
                invalid=mask if exclude_masked else "",
            )


# Middlebury (Baker et al., 2011): the sequences with public ground truth


def middlebury_pairs(root: Path) -> Iterator[PairFiles]:
    """List frames 10 and 11 of each sequence with flow."""
    for sequence in folders(root / "other-gt-flow"):
        first, second = (f"other-data/{sequence}/frame{number}.png" for number in (10, 11))
        yield PairFiles(first, second, f"other-gt-flow/{sequence}/flow10.flo", name=sequence, sequence=sequence)


# VIPER (Richter et al., 2017)

VIPER_MAX_FLOW = 512.0  # pixels; larger values mark unknown flow


def viper_pairs(root: Path, *, split: str) -> Iterator[PairFiles]:
    """List one pair per flow file, except for that of each sequence's last frame."""
    split = split_folder(root / split).name
    for sequence in folders(root / split / "flow"):
        images = f"{split}/img/{sequence}"
        frame_files = find_numbered(root / images, rf"{re.escape(sequence)}_(\d+)\.(?:jpg|png)")
        extension = next(iter(frame_files.values()), ".jpg")[-4:]
        yield from sequence_pairs(
            root,
            f"{images}/{sequence}_{{n:05d}}{extension}",
            f"{split}/flow/{sequence}/{sequence}_{{n:05d}}.npz",
            name=f"{sequence}_{{n:05d}}",
            sequence=sequence,
            last_has_flow=True,
            without_flow=False,
        )


# The table of datasets

PASSES = ("clean", "final")
PUBLISHED_DATASETS: dict[str, FlowSet] = {
    **{
        f"chairs/{split}": FlowSet(
            description=f"FlyingChairs, {description}",
            layout=f"data/NNNNN_img1.ppm, data/NNNNN_img2.ppm, data/NNNNN_flow.flo and "
            f"{' or '.join(CHAIRS_SPLIT_FILES)}",
            find=partial(chairs_pairs, part=part),
            expected=expected,
        )
        for split, description, part, expected in (("train", "training", "1", 22232), ("val", "validation", "2", 640))
    },
    **{
        f"things/{split}/{look}": FlowSet(
            description=f"FlyingThings3D, {description}, {look} pass",
            layout=f"frames_{look}pass/{folder}/{{A,B,C}}/NNNN/left/NNNN.png and "
            f"optical_flow/{folder}/{{A,B,C}}/NNNN/into_{{future,past}}/left/OpticalFlowInto{{Future,Past}}_NNNN_L.pfm",
            find=partial(find, look=look),
            expected=expected,
        )
        for look in PASSES
        for split, description, folder, find, expected in (
            ("train", "training", "TRAIN", partial(things_pairs, folder="TRAIN"), 40302),
            ("test", "test", "TEST", partial(things_pairs, folder="TEST"), 7866),
            ("test1024", "1024 pairs of the test set", "TEST", test1024_pairs, THINGS_TEST_PAIRS),
        )
    },
    **{
        f"things_subset/{split}/{look}": FlowSet(
            description=f"FlyingThings3D subset, {description}, {look} pass",
            layout=f"{split}/image_{look}/left/NNNNNNN.png and {split}/flow/left/into_{{future,past}}/NNNNNNN.flo",
            find=partial(subset_pairs, split=split, look=look),
        )
        for (split, description), look in product((("train", "training"), ("val", "validation")), PASSES)
    },
    **{
        f"sintel/{split}/{look}": FlowSet(
            description=f"MPI-Sintel, {description}, {look} pass",
            layout=f"training/{look}/SCENE/frame_NNNN.png and training/flow/SCENE/frame_NNNN.flo"
            + (f" (scenes {' and '.join(SINTEL_SUBVAL)})" if split == "subval" else ""),
            find=partial(sintel_pairs, split=split, look=look),
            expected=expected,
        )
        for split, description, expected in (
            ("train", "training", 1041),
            ("subtrain", "training set minus two scenes", 943),
            ("subval", "two scenes", 98),
        )
        for look in PASSES
    },
    "kitti2012/train": _define_kitti(2012, "training", 194),
    "kitti2015/train": _define_kitti(2015, "training", 200),
    "kitti2015/subtrain": _define_kitti(2015, "training set minus the last 10", 190, slice(KITTI_SUBVAL.start)),
    "kitti2015/subval": _define_kitti(2015, "last 10 of the training set", 10, KITTI_SUBVAL),
    "hd1k/train": FlowSet(
        description="HD1K, training",
        layout=f"{HD1K_IMAGES}/SSSSSS_NNNN.png and {HD1K_FLOWS}/SSSSSS_NNNN.png",
        find=hd1k_pairs,
        form=FileForm(sparse=True),
        expected=1047,
    ),
    **{
        f"spring/{split}": FlowSet(
            description=f"Spring, {description}",
            layout="train/SSSS/frame_{left,right}/frame_{left,right}_NNNN.png and "
            "train/SSSS/flow_{FW,BW}_{left,right}/flow_{FW,BW}_{left,right}_NNNN.flo5"
            + (f" (scene {SPRING_SUBVAL[0]})" if split == "subval" else ""),
            find=partial(spring_pairs, split=split),
            form=FileForm(flow_scale=2),
            expected=expected,
        )
        for split, description, expected in (
            ("train", "training", 19852),
            ("subtrain", "training set minus one scene", 19472),
            ("subval", "one scene", 380),
        )
    },
    "tartanair/train": FlowSet(
        description="TartanAir, all environments",
        layout="ENV/ENV/{Easy,Hard}/PNNN/image_left/NNNNNN_left.png and .../flow/NNNNNN_NNNNNN_flow.npy",
        find=tartanair_pairs,
        expected=306268,
    ),
    "middlebury/train": FlowSet(
        description="Middlebury, the sequences with public ground truth",
        layout="other-data/SEQUENCE/frame{10,11}.png and other-gt-flow/SEQUENCE/flow10.flo",
        find=middlebury_pairs,
        expected=8,
    ),
    **{
        f"viper/{split}": FlowSet(
            description=f"VIPER, {description}",
            layout=f"{split}/img/SSS/SSS_NNNNN.{{jpg,png}} and {split}/flow/SSS/SSS_NNNNN.npz",
            find=partial(viper_pairs, split=split),
            form=FileForm(largest=VIPER_MAX_FLOW),
        )
        for split, description in (("train", "training"), ("val", "validation"))
    },
}
"""The published datasets by name, such as `sintel/subtrain/clean`."""
