"""Image classification on frozen features, with a k-NN classifier and a linear probe."""

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, Literal, get_args

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub import MidwayImageProcessor, MidwayNetwork
from midway_hub._utils.files.listing import files_below, folders
from midway_hub._utils.files.reuse import IDENTITY, cached, without_identity
from midway_hub._utils.messages import some_of
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.media.finding import kind_of
from midway_hub.media.identity import files_identity
from midway_hub.media.splits import SPLITS, find_splits, split_folder, splits_of_folders
from midway_hub.models.processing import load_frame
from midway_hub.training.engine.run_directory import versions
from midway_hub.training.evaluation.loop import Rows, network_settings, plain, shown, write_results
from midway_hub.training.evaluation.probes.solvers import CrossEntropy, fit_linear, knn_predict

Pooling = Literal["cls", "mean", "both"]
POOLINGS: tuple[Pooling, ...] = get_args(Pooling)
CHUNK_SIZE = 256  # images per file of the feature cache
DECODE_THREADS = 4  # decoding releases the GIL
PENALTIES = tuple(10.0**power for power in range(-6, 1))  # candidate L2 penalties of the linear probe
LBFGS_ITERATIONS = 200
VALIDATION_ONE_IN = 5  # one in so many training images is held out to choose the penalty
VALIDATION_SEED = 0  # of that split
MAX_TABLE_CLASSES = 40  # with more classes, the per-class table is omitted

Samples = tuple[tuple[Path, int], ...]  # (image file, label)
FilesByClass = dict[str, list[Path]]


# -- images ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ClassificationDataset:
    """Image files with one label each, split into a training set and a test set."""

    root: Path
    classes: tuple[str, ...]  # labels are indices into this tuple
    train: Samples
    test: Samples
    split: str  # description of how the two sets were obtained


def read_dataset(root: Path, *, test_share: float = 0.2) -> ClassificationDataset:
    """List the images of a classification dataset.

    Three layouts are supported: `root/SPLIT/CLASS/*.jpg`, `root/CLASS/SPLIT/*.jpg` and `root/CLASS/*.jpg`. Splits may
    have any of the usual names, such as `train` and `val` (`midway_hub.media.splits.SPLITS`).

    Args:
        test_share: Fraction of every class that is held out if the dataset has no splits. Images are chosen by a hash
            of their relative path, so most of them stay in their split when more images are added.

    Raises:
        FileNotFoundError: The folder does not exist, or has no class folders with images.
        ValueError: `test_share` is not between 0 and 1, there is only one class, a test class is missing from the
            training split, no split is for training, the splits fit none of the layouts, or a class that must be split
            has only one image.
    """
    if not 0 < test_share < 1:
        raise ValueError(f"the test fraction must be between 0 and 1, got {test_share}")
    if not root.is_dir():
        raise FileNotFoundError(f"folder {root} not found; expected a folder with one subfolder of images per class")

    names = folders(root)
    outer_splits = find_splits(names)
    inner_splits = _shared_splits([root / name for name in names])
    only_splits = all(name.lower() in SPLITS for name in names)
    if "train" in outer_splits and len(outer_splits) > 1:
        # root/SPLIT/CLASS
        train_folder, test_folder, *_ = outer_splits.values()
        train = _list_classes(root / train_folder)
        test = _list_classes(root / test_folder)
        split = f"{train_folder}/ and {test_folder}/"
    elif only_splits and len(names) > 1:
        raise ValueError(
            f"{root} contains {' and '.join(names)}; expected a training split and a test split, or one folder per "
            "class"
        )
    elif "train" in inner_splits and len(inner_splits) > 1:
        # root/CLASS/SPLIT
        train_folder, test_folder, *_ = inner_splits.values()
        train = _list_classes(root, train_folder)
        test = _list_classes(root, test_folder)
        split = f"{train_folder}/ and {test_folder}/ of every class"
    else:
        # root/CLASS, or a single split: hold out a fraction of every class.
        class_root = root / names[0] if only_splits and names else root
        _refuse_unused_splits(class_root)
        files = _list_classes(class_root)
        held_out = {path for paths in files.values() for path in _hold_out(paths, root, test_share)}
        train = {name: [path for path in paths if path not in held_out] for name, paths in files.items()}
        test = {name: [path for path in paths if path in held_out] for name, paths in files.items()}
        split = f"{test_share:g} of every class by the files' names"

    unknown = sorted({*test} - {*train})
    if unknown:
        raise ValueError(
            f"{root}: test classes missing from the training split: {', '.join(unknown[:8])} ({split}); add training "
            "images for them or remove them"
        )
    return ClassificationDataset(
        root=root,
        classes=tuple(train),
        train=_label_files(train, [*train]),
        test=_label_files(test, [*train]),
        split=split,
    )


def _shared_splits(class_folders: list[Path]) -> dict[str, str]:
    """Do as `find_splits` for the splits that every class has, with the folder names of the first class."""
    by_class = [find_splits(folders(folder)) for folder in class_folders] or [{}]
    return {split: name for split, name in by_class[0].items() if all(split in splits for splits in by_class)}


def _refuse_unused_splits(root: Path) -> None:
    """Refuse class folders that are or contain splits, which would be scored as classes or mixed with each other."""
    classes = [root / name for name in folders(root)]
    for folder, split in zip(classes, splits_of_folders(classes), strict=True):
        # A class may be called `train`, but only a split has class folders of its own.
        if split and len(folders(folder)) > 1:
            raise ValueError(
                f"{folder} looks like a split, but {root} contains {some_of(folders(root))}; expected the splits "
                "train/ and val/. Pass the folder that contains the classes. If it is a class, rename it"
            )

    subfolders = [folder / name for folder in classes for name in folders(folder)]
    splits = {path: split for path, split in zip(subfolders, splits_of_folders(subfolders), strict=True) if split}
    if len(set(splits.values())) > 1:
        raise ValueError(
            f"{root} contains the splits {some_of([path.relative_to(root).as_posix() for path in splits])}; expected "
            f"train/ and val/ in each of the classes {some_of(folders(root))}, or no splits at all"
        )


def _list_classes(root: Path, split: str = "") -> FilesByClass:
    """List the images in every class folder, or only those in its subfolder `split`."""
    files = {}
    for name in folders(root):
        paths = (path for path in files_below(split_folder(root / name / split)) if kind_of(path) == "image")
        files[name] = sorted(paths, key=lambda path: (str(path.parent), path.name))

    if len(files) == 1:
        raise ValueError(
            f"{root} contains only the class {next(iter(files))!r}; add a folder of images for at least one more"
        )
    if not all(files.values()) or not files:
        empty_classes = ", ".join(name for name, paths in files.items() if not paths)
        raise FileNotFoundError(
            f"{root} contains no images for {empty_classes or 'any class'}; expected one folder of images per class"
        )
    return files


def _label_files(files: FilesByClass, classes: list[str]) -> Samples:
    return tuple((path, classes.index(name)) for name, paths in files.items() for path in paths)


def _hold_out(paths: list[Path], root: Path, fraction: float) -> list[Path]:
    """Choose the test images of one class: at least one, and never all."""
    if len(paths) < 2:
        raise ValueError(
            f"{paths[0].parent} contains only one image; each class needs at least two, for training and testing"
        )
    by_hash = sorted(paths, key=lambda path: hashlib.sha256(path.relative_to(root).as_posix().encode()).digest())
    return by_hash[: min(max(1, round(fraction * len(paths))), len(paths) - 1)]


# -- features ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ImageEncoder:
    """An encoder that gives one feature vector per image."""

    name: str  # in tables
    encode: Callable[[Sequence[Tensor]], Tensor]  # images (3, H, W) in [0, 1] to features (B, D), float32 on the CPU
    settings: Mapping[str, Any]  # everything that the features depend on; JSON-serialisable


def network_encoder(
    network: MidwayNetwork, processor: MidwayImageProcessor, *, name: str, kind: Pooling = "cls"
) -> ImageEncoder:
    """Wrap a network's encoder as an `ImageEncoder`.

    Args:
        kind: `cls` for the CLS token, `mean` for the mean of the patch tokens, or `both` for their concatenation.
    """
    if kind not in POOLINGS:
        raise ValueError(f"features must be one of {', '.join(POOLINGS)}, got {kind!r}")

    @torch.no_grad()
    def encode(images: Sequence[Tensor]) -> Tensor:
        output = network.encode(processor(list(images))["pixel_values"].to(network.device))
        patch_mean = output.last.float().flatten(2).mean(2)
        pooled = {"cls": [output.cls.float()], "mean": [patch_mean], "both": [output.cls.float(), patch_mean]}
        return torch.cat(pooled[kind], dim=1).cpu()

    settings = {"features": kind, "processor": processor.to_dict(), **network_settings(network)}
    return ImageEncoder(name=f"{name} {kind}", encode=encode, settings=settings)


def extract_features(
    encoder: ImageEncoder,
    files: Sequence[Path],
    *,
    cache: Path | None = None,
    batch: int = 16,
    progress: Progress = no_progress,
) -> Tensor:
    """Encode n image files.

    Args:
        cache: A folder. Features are saved there in chunks of 256 images, which later calls reuse.
        batch: Batch size in images.

    Returns:
        Features (n, D), float32.

    Raises:
        ValueError: An image cannot be read, or its features are not finite. The message names the file.
    """

    def encode_chunk(paths: Sequence[Path], start: int) -> np.ndarray:
        batches = []
        with ThreadPoolExecutor(DECODE_THREADS) as pool:
            for first in range(0, len(paths), batch):
                batches.append(_encode_files(encoder, paths[first : first + batch], pool))
                progress("images", start + sum(map(len, batches)), len(files))
        return torch.cat(batches).numpy()

    chunks = []
    for start in range(0, len(files), CHUNK_SIZE):
        paths = files[start : start + CHUNK_SIZE]
        compute = partial(encode_chunk, paths, start)
        if cache is None:
            chunks.append(compute())
        else:
            identity = {**encoder.settings.get(IDENTITY, {}), "files": files_identity(paths)}
            chunks.append(cached(cache / f"{_cache_key(encoder, paths)}.npy", identity, compute))
        progress("images", start + len(paths), len(files))
    return torch.from_numpy(np.concatenate(chunks))


def _encode_files(encoder: ImageEncoder, paths: Sequence[Path], pool: ThreadPoolExecutor) -> Tensor:
    """Decode a batch of images in parallel, and return their features (B, D)."""
    features = encoder.encode(list(pool.map(partial(load_frame, name="image"), paths)))
    for path, is_finite in zip(paths, features.isfinite().all(1), strict=True):
        if not is_finite:
            raise ValueError(f"features of {path} are not finite; use --dtype float32, or check the weights")
    return features


def _cache_key(encoder: ImageEncoder, paths: Sequence[Path]) -> str:
    """Hash the encoder's settings, except for the device, and each file's path, size and modification time."""
    files = [
        (str(path), status.st_size, status.st_mtime_ns)
        for path, status in zip(paths, map(Path.stat, paths), strict=True)
    ]
    settings = {key: value for key, value in without_identity(encoder.settings).items() if key != "device"}
    return hashlib.sha256(json.dumps([settings, files], sort_keys=True, default=str).encode()).hexdigest()[:32]


# -- classifiers -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ClassScores:
    """Top-1 accuracies in percent."""

    top1: float  # over all images
    mean_class: float  # mean of the per-class accuracies
    classes: dict[str, float]  # by name, for every class that occurs in the labels


def class_scores(predicted: Tensor, labels: Tensor, classes: tuple[str, ...]) -> ClassScores:
    """Compute the accuracies of predictions (m,) against labels (m,)."""
    correct = 100 * (predicted == labels).double()
    per_class = {classes[label]: correct[labels == label].mean().item() for label in labels.unique().tolist()}
    return ClassScores(top1=correct.mean().item(), mean_class=fmean(per_class.values()), classes=per_class)


def logistic_predict(train: Tensor, labels: Tensor, test: Tensor, *, classes: int) -> tuple[Tensor, float]:
    """Classify by multinomial logistic regression with an L2 penalty, which is chosen on a random fifth.

    Args:
        train: Training features (n, D).
        labels: Training labels (n,), int64.
        test: Test features (m, D).
        classes: Number of classes.

    Returns:
        Predicted labels (m,) int64, and the penalty that was chosen from `PENALTIES`.
    """
    order = torch.randperm(len(train), generator=torch.Generator().manual_seed(VALIDATION_SEED))
    held_out = order.argsort() < len(train) // VALIDATION_ONE_IN
    targets = F.one_hot(labels, classes)
    linear = fit_linear(CrossEntropy(LBFGS_ITERATIONS), train.double(), targets, PENALTIES, held_out=held_out)
    return linear(test).argmax(1), linear.penalty


# -- evaluation --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ClassificationEvaluation:
    """Results of `evaluate_classification`."""

    data: str  # root folder of the dataset
    classes: int
    train: int  # number of training images
    test: int  # number of test images
    split: str  # description of how the two sets were obtained
    encoder: str  # name in tables
    numbers: dict[str, ClassScores]  # by classifier, `knn` and `linear`; the name is a key of results.json
    chance: float  # top-1 accuracy of always predicting the most frequent training class, in percent
    settings: dict[str, Any]  # weights, features, processor, precision, neighbours, penalty


def evaluate_classification(
    encoder: ImageEncoder,
    dataset: ClassificationDataset,
    *,
    neighbors: int = 20,
    batch: int = 16,
    out: Path | None = None,
    progress: Progress = no_progress,
) -> ClassificationEvaluation:
    """Evaluate frozen features with a k-NN classifier and a linear probe.

    The k-NN classifier follows DINO's protocol: cosine similarity, votes weighted by exp(cosine / 0.07), and k = 20.
    The linear probe is a multinomial logistic regression whose penalty is chosen on a fifth of the training set.

    Args:
        neighbors: The k of k-NN; capped at the number of training images.
        batch: Batch size of the encoder.
        out: Folder for results.json and the cache features/, from which an interrupted evaluation resumes.

    Raises:
        ValueError: An image cannot be read, features are not finite, or `neighbors` is below 1.
    """
    if neighbors < 1:
        raise ValueError(f"neighbors must be at least 1, got {neighbors}")

    # Encode both splits in one pass.
    files, labels = zip(*dataset.train, *dataset.test, strict=True)
    cache = None if out is None else out / "features"
    features = extract_features(encoder, files, cache=cache, batch=batch, progress=progress)
    sizes = [len(dataset.train), len(dataset.test)]
    train_features, test_features = features.split(sizes)
    train_labels, test_labels = torch.tensor(labels).split(sizes)

    # Fit and score the two classifiers.
    num_classes = len(dataset.classes)
    linear_labels, penalty = logistic_predict(train_features, train_labels, test_features, classes=num_classes)
    knn_labels = knn_predict(train_features, train_labels, test_features, k=neighbors, classes=num_classes)
    scores = {
        "knn": class_scores(knn_labels, test_labels, dataset.classes),
        "linear": class_scores(linear_labels, test_labels, dataset.classes),
    }

    result = ClassificationEvaluation(
        data=str(dataset.root),
        classes=num_classes,
        train=len(train_features),
        test=len(test_features),
        split=dataset.split,
        encoder=encoder.name,
        numbers=scores,
        chance=(test_labels == train_labels.bincount().argmax()).double().mean().item() * 100,
        settings={**encoder.settings, "neighbours": neighbors, "penalty": penalty},
    )
    if out is not None:
        write_results(out, {**plain(result), "versions": versions()})
    return result


def classification_tables(result: ClassificationEvaluation) -> list[Rows]:
    """Return a table of the overall accuracies and, for up to 40 classes, one of the per-class accuracies."""
    title = (
        f"{result.data}: accuracy in percent, {result.train} training and {result.test} test images (split: "
        f"{result.split})"
    )
    scores = result.numbers.items()
    rows = [[result.encoder, name, shown(score.top1), shown(score.mean_class)] for name, score in scores]
    rows.append(["majority class", "-", shown(result.chance), "-"])
    tables = [Rows(title, ["features", "classifier", "top-1", "class mean"], rows)]

    if result.classes <= MAX_TABLE_CLASSES:
        test_classes = next(iter(result.numbers.values())).classes
        class_rows = [[name, *(shown(score.classes[name]) for _, score in scores)] for name in test_classes]
        tables.append(Rows("Accuracy by class", ["class", *result.numbers], class_rows))
    return tables
