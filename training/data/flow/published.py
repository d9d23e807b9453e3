"""The published flow datasets: where their files are, which make a pair, and what their splits are."""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import product
from pathlib import Path

import numpy as np

from midway_hub.media.finding import entries, folders, split_folder
from midway_hub.media.flow import read_flow
from midway_hub.training.data.flow.files import FileForm, FlowSet, PairFiles

CAMERAS = ("left", "right")
BOTH_WAYS = {"into_future": 1, "into_past": -1}
SPRING_DIRECTIONS = {"FW": 1, "BW": -1}  # to the next frame, and to the one before


def numbered(folder: Path, pattern: str) -> dict[int, str]:
    """Return the files of a folder whose whole name matches, by the number that is the pattern's first group."""
    form = re.compile(pattern)
    matches = (form.fullmatch(entry.name) for entry in entries(folder))
    return {int(match[1]): match.string for match in matches if match}


def pairs_of(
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
    """List the pairs of one sequence by templates of their files' names, relative to the root.

    `{n:04d}` stands for the number of a pair's first frame, `{m:04d}` for that of the second; in `image`, `{n:04d}` is
    the frame's own number. Other arguments are as in `PairFiles`.

    Args:
        towards: From a frame to its partner: 1 for the next, -1 for the one before.
        last_has_flow: Whether the frame without partner has a flow file as well.
        without_flow: Whether two frames without their flow count as well, so that the missing file can be named.
    """
    images, flows = (_numbers(root, template) for template in (image, flow))
    known = images | flows
    within = range(min(known), max(known) + 1) if known else range(0)
    starts = {number for number in flows if not last_has_flow or number + towards in within}
    starts |= {number for number in images if without_flow and number + towards in images}
    for start in sorted(starts):
        end = start + towards
        filled = (template.format(n=start, m=end) for template in (flow, name, sequence, occlusion, invalid))
        yield PairFiles(image.format(n=start), image.format(n=end), *filled)


def _numbers(root: Path, template: str) -> set[int]:
    folder, _, file = template.rpartition("/")
    pattern = re.sub(r"\\\{n:0\dd\\\}", r"(\\d+)", re.escape(file))
    return set(numbered(root / folder, re.sub(r"\\\{m:0\dd\\\}", r"\\d+", pattern)))


def _of_split(names: Sequence[str], split: str, held_out: Sequence[str]) -> list[str]:
    """Return all names for `train`, those held out for `subval`, and the others for `subtrain`."""
    return [name for name in names if split == "train" or (name in held_out) == (split == "subval")]


def chosen_of(option: str, chosen: Sequence[str], known: Iterable[str]) -> tuple[str, ...]:
    """Return a user's choice, which may be a single name; raises a ValueError for unknown ones, or none."""
    chosen = (chosen,) if isinstance(chosen, str) else tuple(chosen)
    if not chosen or not set(chosen) <= set(known):
        raise ValueError(
            f"{option} must be one or more of {', '.join(known)}, got {', '.join(map(str, chosen)) or 'none'}"
        )
    return chosen


# FlyingChairs (Dosovitskiy et al., 2015)

SPLIT_FILES = ("FlyingChairs_train_val.txt", "chairs_split.txt")


def chairs_pairs(root: Path, *, part: str) -> Iterator[PairFiles]:
    """List the pairs whose line in the split file is `part`: 1 for training, 2 for validation."""
    kinds = ("img1.ppm", "img2.ppm", "flow.flo")
    numbers = sorted({number for kind in kinds for number in numbered(root / "data", rf"(\d+)_{kind}")})
    if not numbers:
        return
    file = next((root / name for name in SPLIT_FILES if (root / name).is_file()), None)
    if file is None:
        raise FileNotFoundError(
            f"{root} has pairs, but neither {' nor '.join(SPLIT_FILES)}; download one from the dataset's website into "
            "that folder"
        )
    split = file.read_text(encoding="utf-8", errors="replace").split()
    if len(split) < numbers[-1] or set(split) - {"1", "2"}:
        raise ValueError(
            f"{file} has {len(split)} lines ({', '.join(sorted(set(split))[:4])}); expected 1 (training) or 2 "
            f"(validation) for each of the pairs 1 to {numbers[-1]}"
        )
    for number in numbers:
        if split[number - 1] == part:
            first, second, flow = (f"data/{number:05d}_{kind}" for kind in kinds)
            yield PairFiles(first, second, flow, name=f"{number:05d}")


# FlyingThings3D (Mayer et al., 2016): the full dataset, and its subset, whose layout is another

TEST_PAIRS = 1024


def things_pairs(
    root: Path,
    *,
    folder: str,
    look: str,
    cameras: Sequence[str] = ("left",),
    directions: Sequence[str] = tuple(BOTH_WAYS),
) -> Iterator[PairFiles]:
    """List pairs by direction, then sequence, then frame; `folder` is TRAIN or TEST, `look` the pass."""
    trees = (root / f"frames_{look}pass", root / "optical_flow")
    pictures, flows = (split_folder(tree / folder).relative_to(root).as_posix() for tree in trees)
    parts = product((pictures, flows), "ABC")
    sequences = sorted({f"{part}/{number}" for tree, part in parts for number in folders(root / tree / part)})
    chosen = chosen_of("directions", directions, BOTH_WAYS), chosen_of("cameras", cameras, CAMERAS)
    for direction, camera, sequence in product(*chosen, sequences):
        towards = "IntoFuture" if direction == "into_future" else "IntoPast"
        yield from pairs_of(
            root,
            f"{pictures}/{sequence}/{camera}/{{n:04d}}.png",
            f"{flows}/{sequence}/{direction}/{camera}/OpticalFlow{towards}_{{n:04d}}_{camera[0].upper()}.pfm",
            name=f"{sequence}/{camera}/{direction}/{{n:04d}}",
            sequence=sequence,
            towards=BOTH_WAYS[direction],
            last_has_flow=True,
        )


def test1024_pairs(root: Path, *, look: str) -> list[PairFiles]:
    """List CroCo's 1024 of the test pairs, evenly spread over the sequences; fewer are all taken.

    Pairs are in the order of their sequences; as many as do not fit are left off the end, then every 7th is taken.
    """
    pairs = sorted(things_pairs(root, folder="TEST", look=look), key=lambda pair: pair.sequence)
    stride, rest = divmod(len(pairs), TEST_PAIRS)
    return pairs[: len(pairs) - rest : stride] if stride else pairs


def subset_pairs(
    root: Path,
    *,
    split: str,
    look: str,
    cameras: Sequence[str] = ("left",),
    directions: Sequence[str] = tuple(BOTH_WAYS),
) -> Iterator[PairFiles]:
    """List a pair for each flow file: frames are numbered on across sequences, and only flows tell them apart.

    Some published flow holds NaN; those pixels are not valid, and the pairs stay.
    """
    split = split_folder(root / split).name
    chosen = chosen_of("cameras", cameras, CAMERAS), chosen_of("directions", directions, BOTH_WAYS)
    for camera, direction in product(*chosen):
        hidden = f"{split}/flow_occlusions/{camera}/{direction}"
        yield from pairs_of(
            root,
            f"{split}/image_{look}/{camera}/{{n:07d}}.png",
            f"{split}/flow/{camera}/{direction}/{{n:07d}}.flo",
            name=f"{camera}/{direction}/{{n:07d}}",
            occlusion=f"{hidden}/{{n:07d}}.png" if (root / hidden).is_dir() else "",
            towards=BOTH_WAYS[direction],
            without_flow=False,
        )


# MPI-Sintel (Butler et al., 2012), with the split of CroCo v2 into training and validation scenes

SINTEL_SUBVAL = ("temple_2", "temple_3")


def sintel_pairs(root: Path, *, split: str, look: str, exclude_masked: bool = False) -> Iterator[PairFiles]:
    """List pairs by scene; `exclude_masked` leaves out the pixels of the `invalid` masks, unlike published numbers."""
    training = split_folder(root / "training")
    scenes = sorted({*folders(training / look), *folders(training / "flow")})
    hides = (training / "occlusions").is_dir()
    for scene in _of_split(scenes, split, SINTEL_SUBVAL):
        frame = f"{scene}/frame_{{n:04d}}"
        yield from pairs_of(
            root,
            f"{training.name}/{look}/{frame}.png",
            f"{training.name}/flow/{frame}.flo",
            name=frame,
            sequence=scene,
            occlusion=f"{training.name}/occlusions/{frame}.png" if hides else "",
            invalid=f"{training.name}/invalid/{frame}.png" if exclude_masked else "",
        )


# KITTI 2012 (Geiger et al., 2012) and 2015 (Menze and Geiger, 2015)

KITTI_SUBVAL = slice(-10, None)


def kitti_pairs(root: Path, *, images: str, part: slice = slice(None)) -> Iterator[PairFiles]:
    """List the pairs of frames 10 and 11, of which a part is taken."""
    training = split_folder(root / "training")
    parts = (training / images, training / "flow_occ")
    numbers = sorted({number for folder in parts for number in numbered(folder, r"(\d+)_10\.png")})
    with_visible = (training / "flow_noc").is_dir()
    for number in numbers[part]:
        name = f"{number:06d}_10"
        first, second = (f"{training.name}/{images}/{number:06d}_{frame}.png" for frame in (10, 11))
        visible = f"{training.name}/flow_noc/{name}.png" if with_visible else ""
        yield PairFiles(first, second, f"{training.name}/flow_occ/{name}.png", name=name, occlusion=visible)


def _kitti_occluded(path: Path, valid: np.ndarray) -> np.ndarray:
    """Return the pixels whose flow is known with occluded ones (`flow_occ`), but not without (`flow_noc`)."""
    return valid & ~read_flow(path).valid


def _kitti(year: int, description: str, expected: int, part: slice = slice(None)) -> FlowSet:
    images = "colored_0" if year == 2012 else "image_2"
    return FlowSet(
        f"KITTI {year}, {description}",
        f"training/{images}/NNNNNN_{{10,11}}.png and training/flow_occ/NNNNNN_10.png",
        partial(kitti_pairs, images=images, part=part),
        FileForm(sparse=True, occluded=_kitti_occluded),
        expected,
    )


# HD1K (Kondermann et al., 2016)

HD1K_IMAGES, HD1K_FLOWS = "hd1k_input/image_2", "hd1k_flow_gt/flow_occ"


def hd1k_pairs(root: Path) -> Iterator[PairFiles]:
    """List pairs within a sequence; the last frame of a sequence has no partner."""
    both = (numbered(root / folder, r"(\d{6})_\d{4}\.png") for folder in (HD1K_IMAGES, HD1K_FLOWS))
    for number in sorted({number for found in both for number in found}):
        name = f"{number:06d}_{{n:04d}}"
        image, flow = f"{HD1K_IMAGES}/{name}.png", f"{HD1K_FLOWS}/{name}.png"
        yield from pairs_of(root, image, flow, name=name, sequence=f"{number:06d}", last_has_flow=True)


# Spring (Mehl et al., 2023), whose flow is on a grid twice as fine as its frames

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
    scenes = _of_split(folders(train), split, SPRING_SUBVAL)
    chosen = chosen_of("cameras", cameras, CAMERAS), chosen_of("directions", directions, SPRING_DIRECTIONS)
    for scene, camera, direction in product(scenes, *chosen):
        flow = f"flow_{direction}_{camera}"
        yield from pairs_of(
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

    An environment lies in a folder of its name twice (as the archives unpack) or once. `exclude_masked` leaves out the
    pixels of the dataset's masks (dynamic objects, occlusions).
    """
    levels = chosen_of("levels", levels, TARTANAIR_LEVELS)
    for environment, level in product(folders(root), levels):
        twice = f"{environment}/{environment}"
        below = f"{twice if (root / twice).is_dir() else environment}/{level}"
        for trajectory in folders(root / below):
            folder, name = f"{below}/{trajectory}", f"{environment}/{level}/{trajectory}"
            mask = f"{folder}/flow/{{n:06d}}_{{m:06d}}_mask.npy"
            yield from pairs_of(
                root,
                f"{folder}/image_left/{{n:06d}}_left.png",
                f"{folder}/flow/{{n:06d}}_{{m:06d}}_flow.npy",
                name=f"{name}/{{n:06d}}",
                sequence=name,
                occlusion=mask if _numbers(root, mask) else "",
                invalid=mask if exclude_masked else "",
            )


# Middlebury (Baker et al., 2011): the sequences with public ground truth


def middlebury_pairs(root: Path) -> Iterator[PairFiles]:
    """List frames 10 and 11 of each sequence with flow."""
    for sequence in folders(root / "other-gt-flow"):
        first, second = (f"other-data/{sequence}/frame{number}.png" for number in (10, 11))
        yield PairFiles(first, second, f"other-gt-flow/{sequence}/flow10.flo", name=sequence, sequence=sequence)


# VIPER (Richter et al., 2017)

VIPER_LARGEST = 512.0  # pixels; larger flow marks pixels where it is unknown


def viper_pairs(root: Path, *, split: str) -> Iterator[PairFiles]:
    """List a pair for each flow file that is not of the last frame."""
    split = split_folder(root / split).name
    for sequence in folders(root / split / "flow"):
        images = f"{split}/img/{sequence}"
        pictures = numbered(root / images, rf"{re.escape(sequence)}_(\d+)\.(?:jpg|png)")
        yield from pairs_of(
            root,
            f"{images}/{sequence}_{{n:05d}}{next(iter(pictures.values()), '.jpg')[-4:]}",
            f"{split}/flow/{sequence}/{sequence}_{{n:05d}}.npz",
            name=f"{sequence}_{{n:05d}}",
            sequence=sequence,
            last_has_flow=True,
            without_flow=False,
        )


LOOKS = ("clean", "final")
SETS: dict[str, FlowSet] = {
    **{
        f"chairs/{split}": FlowSet(
            f"FlyingChairs, {meaning}",
            f"data/NNNNN_img1.ppm, data/NNNNN_img2.ppm, data/NNNNN_flow.flo and {' or '.join(SPLIT_FILES)}",
            partial(chairs_pairs, part=part),
            expected=expected,
        )
        for split, meaning, part, expected in (("train", "training", "1", 22232), ("val", "validation", "2", 640))
    },
    **{
        f"things/{split}/{look}": FlowSet(
            f"FlyingThings3D, {meaning}, {look} pass",
            f"frames_{look}pass/{folder}/{{A,B,C}}/NNNN/left/NNNN.png and "
            f"optical_flow/{folder}/{{A,B,C}}/NNNN/into_{{future,past}}/left/OpticalFlowInto{{Future,Past}}_NNNN_L.pfm",
            partial(find, look=look),
            expected=expected,
        )
        for look in LOOKS
        for split, meaning, folder, find, expected in (
            ("train", "training", "TRAIN", partial(things_pairs, folder="TRAIN"), 40302),
            ("test", "test", "TEST", partial(things_pairs, folder="TEST"), 7866),
            ("test1024", "1024 pairs of the test set", "TEST", test1024_pairs, TEST_PAIRS),
        )
    },
    **{
        f"things_subset/{split}/{look}": FlowSet(
            f"FlyingThings3D subset, {meaning}, {look} pass",
            f"{split}/image_{look}/left/NNNNNNN.png and {split}/flow/left/into_{{future,past}}/NNNNNNN.flo",
            partial(subset_pairs, split=split, look=look),
        )
        for (split, meaning), look in product((("train", "training"), ("val", "validation")), LOOKS)
    },
    **{
        f"sintel/{split}/{look}": FlowSet(
            f"MPI-Sintel, {meaning}, {look} pass",
            f"training/{look}/SCENE/frame_NNNN.png and training/flow/SCENE/frame_NNNN.flo"
            + (f" (scenes {' and '.join(SINTEL_SUBVAL)})" if split == "subval" else ""),
            partial(sintel_pairs, split=split, look=look),
            expected=expected,
        )
        for split, meaning, expected in (
            ("train", "training", 1041),
            ("subtrain", "training set minus two scenes", 943),
            ("subval", "two scenes", 98),
        )
        for look in LOOKS
    },
    "kitti2012/train": _kitti(2012, "training", 194),
    "kitti2015/train": _kitti(2015, "training", 200),
    "kitti2015/subtrain": _kitti(2015, "training set minus the last 10", 190, slice(KITTI_SUBVAL.start)),
    "kitti2015/subval": _kitti(2015, "last 10 of the training set", 10, KITTI_SUBVAL),
    "hd1k/train": FlowSet(
        "HD1K, training",
        f"{HD1K_IMAGES}/SSSSSS_NNNN.png and {HD1K_FLOWS}/SSSSSS_NNNN.png",
        hd1k_pairs,
        FileForm(sparse=True),
        expected=1047,
    ),
    **{
        f"spring/{split}": FlowSet(
            f"Spring, {meaning}",
            "train/SSSS/frame_{left,right}/frame_{left,right}_NNNN.png and "
            "train/SSSS/flow_{FW,BW}_{left,right}/flow_{FW,BW}_{left,right}_NNNN.flo5"
            + (f" (scene {SPRING_SUBVAL[0]})" if split == "subval" else ""),
            partial(spring_pairs, split=split),
            FileForm(flow_scale=2),
            expected,
        )
        for split, meaning, expected in (
            ("train", "training", 19852),
            ("subtrain", "training set minus one scene", 19472),
            ("subval", "one scene", 380),
        )
    },
    "tartanair/train": FlowSet(
        "TartanAir, all environments",
        "ENV/ENV/{Easy,Hard}/PNNN/image_left/NNNNNN_left.png and .../flow/NNNNNN_NNNNNN_flow.npy",
        tartanair_pairs,
        expected=306268,
    ),
    "middlebury/train": FlowSet(
        "Middlebury, the sequences with public ground truth",
        "other-data/SEQUENCE/frame{10,11}.png and other-gt-flow/SEQUENCE/flow10.flo",
        middlebury_pairs,
        expected=8,
    ),
    **{
        f"viper/{split}": FlowSet(
            f"VIPER, {meaning}",
            f"{split}/img/SSS/SSS_NNNNN.{{jpg,png}} and {split}/flow/SSS/SSS_NNNNN.npz",
            partial(viper_pairs, split=split),
            FileForm(largest=VIPER_LARGEST),
        )
        for split, meaning in (("train", "training"), ("val", "validation"))
    },
}
"""By name, such as `sintel/subtrain/clean`."""
