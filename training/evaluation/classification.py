"""Image classification from frozen features: k nearest neighbours and a linear classifier."""

import hashlib
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, get_args

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub import MidwayImageProcessor, MidwayNetwork
from midway_hub.hub.verify import describe_network
from midway_hub.media.files import whole_file, write_json
from midway_hub.media.finding import SPLITS, files_below, find_splits, folders, kind_of, split_folder
from midway_hub.processing import load_frame
from midway_hub.training.engine.run_directory import versions
from midway_hub.training.evaluation.loop import RESULTS, Progress, Rows, plain, shown
from midway_hub.training.evaluation.pretraining import knn_predict

Kind = Literal["cls", "mean", "both"]
KINDS: tuple[Kind, ...] = get_args(Kind)
PART = 256  # pictures whose features are one file
READERS = 4  # threads: decoding lets go of the interpreter
PENALTIES = tuple(10.0**power for power in range(-6, 1))  # of the mean squared weight, tried on a part of the training
STEPS = 200
SEED = 0
SHOWN_CLASSES = 40

Labelled = tuple[tuple[Path, int], ...]
Classes = dict[str, list[Path]]


# -- pictures ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class LabelledPictures:
    """Pictures of one label each."""

    root: Path
    classes: tuple[str, ...]  # a label is a number in this list
    train: Labelled  # what classifiers learn from
    test: Labelled  # what they are measured on
    split: str  # where the two come from, in words


def read_pictures(root: Path, *, test_share: float = 0.2) -> LabelledPictures:
    """Read `root/train/CLASS/*.jpg` and `root/val/CLASS/*.jpg`, or `root/CLASS/*.jpg`, which is split.

    Splits may have any of their usual names (`midway_hub.media.finding.SPLITS`), and may lie in each class. Where there
    are none, `test_share` of every class is chosen by the files' names: more pictures later leave the others where they
    are.

    Raises:
        FileNotFoundError: There is no such folder, or no folders of classes with pictures in it.
        ValueError: A share that is not between 0 and 1, one class alone, classes of the test that training lacks,
            splits without one for training, or a class with a single picture where a share has to be split off.
    """
    if not 0 < test_share < 1:
        raise ValueError(f"the test fraction must be between 0 and 1, got {test_share}")
    if not root.is_dir():
        raise FileNotFoundError(f"folder {root} not found; expected a folder with one subfolder of images per class")
    names = folders(root)
    splits, inner = find_splits(names), find_splits(folders(root / names[0])) if names else {}
    are_splits = all(name.lower() in SPLITS for name in names)
    if "train" in splits and len(splits) > 1:
        learnt, asked = splits.pop("train"), next(iter(splits.values()))
        train, test, split = _classes(root / learnt), _classes(root / asked), f"{learnt}/ and {asked}/"
    elif are_splits and len(names) > 1:
        raise ValueError(
            f"{root} contains {' and '.join(names)}; expected a training split and a test split, or one folder per "
            "class"
        )
    elif "train" in inner and len(inner) > 1:
        learnt, asked = inner.pop("train"), next(iter(inner.values()))
        train, test, split = _classes(root, learnt), _classes(root, asked), f"{learnt}/ and {asked}/ of every class"
    else:
        found = _classes(root / names[0] if are_splits and names else root)
        chosen = {path for pictures in found.values() for path in _share(pictures, root, test_share)}
        train = {name: [path for path in pictures if path not in chosen] for name, pictures in found.items()}
        test = {name: [path for path in pictures if path in chosen] for name, pictures in found.items()}
        split = f"{test_share:g} of every class by the files' names"
    if unknown := sorted({*test} - {*train}):
        raise ValueError(
            f"{root}: test classes missing from the training split: {', '.join(unknown[:8])} ({split}); add training "
            "images for them or remove them"
        )
    return LabelledPictures(root, tuple(train), _labelled(train, [*train]), _labelled(test, [*train]), split)


def _classes(root: Path, split: str = "") -> Classes:
    """Return the pictures of every class, or those in a split of it."""
    found = {}
    for name in folders(root):
        pictures = (path for path in files_below(split_folder(root / name / split)) if kind_of(path) == "image")
        found[name] = sorted(pictures, key=lambda path: (str(path.parent), path.name))
    if len(found) == 1:
        raise ValueError(
            f"{root} contains only the class {next(iter(found))!r}; add a folder of images for at least one more"
        )
    if not all(found.values()) or not found:
        without = ", ".join(name for name, pictures in found.items() if not pictures)
        raise FileNotFoundError(
            f"{root} contains no images for {without or 'any class'}; expected one folder of images per class"
        )
    return found


def _labelled(pictures: Classes, classes: list[str]) -> Labelled:
    return tuple((path, classes.index(name)) for name, paths in pictures.items() for path in paths)


def _share(pictures: list[Path], root: Path, share: float) -> list[Path]:
    if len(pictures) < 2:
        raise ValueError(
            f"{pictures[0].parent} contains only one image; each class needs at least two, for training and testing"
        )
    by_name = sorted(pictures, key=lambda path: hashlib.sha256(path.relative_to(root).as_posix().encode()).digest())
    return by_name[: min(max(1, round(share * len(pictures))), len(pictures) - 1)]


# -- features ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PictureEncoder:
    """An image encoder."""

    name: str  # what tables call it
    encode: Callable[[Sequence[Tensor]], Tensor]  # frames (3, H, W) in [0, 1] to features (B, D), float32 on the CPU
    settings: Mapping[str, Any]  # all that the features depend on; JSON-able


def network_encoder(
    network: MidwayNetwork, processor: MidwayImageProcessor, *, name: str, kind: Kind = "cls"
) -> PictureEncoder:
    """Take the CLS token of a network, the mean of its patches, or both, one after the other."""
    if kind not in KINDS:
        raise ValueError(f"features must be one of {', '.join(KINDS)}, got {kind!r}")

    @torch.no_grad()
    def encode(pictures: Sequence[Tensor]) -> Tensor:
        found = network.encode(processor(list(pictures))["pixel_values"].to(network.device))
        patches = found.last.float().flatten(2).mean(2)
        kinds = {"cls": [found.cls.float()], "mean": [patches], "both": [found.cls.float(), patches]}
        return torch.cat(kinds[kind], dim=1).cpu()

    settings = {"features": kind, "processor": processor.to_dict(), **describe_network(network)}
    return PictureEncoder(f"{name} {kind}", encode, settings)


def picture_features(
    encoder: PictureEncoder,
    pictures: Sequence[Path],
    *,
    keep: Path | None = None,
    batch: int = 16,
    progress: Progress = lambda what, done, total: None,
) -> Tensor:
    """Encode n pictures, `batch` at a time; finished parts of 256 are kept in a folder and not computed again.

    Returns:
        (n, D) float32.

    Raises:
        ValueError: A picture cannot be read, or its features are not finite; it is named.
    """
    parts: list[Tensor] = []
    for start in range(0, len(pictures), PART):
        some = pictures[start : start + PART]
        file = None if keep is None else keep / f"{_fingerprint(encoder, some)}.npy"
        if file is not None and file.is_file():
            parts.append(torch.from_numpy(np.load(file, allow_pickle=False)))
        else:
            found = []
            for features in _encoded(encoder, some, batch):
                found.append(features)
                progress("pictures", start + sum(map(len, found)), len(pictures))
            parts.append(torch.cat(found))
            if file is not None:
                file.parent.mkdir(parents=True, exist_ok=True)
                with whole_file(file) as partial:
                    np.save(partial, parts[-1].numpy(), allow_pickle=False)
        progress("pictures", start + len(some), len(pictures))
    return torch.cat(parts)


def _encoded(encoder: PictureEncoder, pictures: Sequence[Path], batch: int) -> Iterator[Tensor]:
    with ThreadPoolExecutor(READERS) as readers:
        for start in range(0, len(pictures), batch):
            some = pictures[start : start + batch]
            features = encoder.encode(list(readers.map(lambda path: load_frame(path, name="picture"), some)))
            finite = features.isfinite().all(1)
            if not finite.all():
                first = some[int(finite.int().argmin())]
                raise ValueError(f"features of {first} are not finite; use --dtype float32, or check the weights")
            yield features


def _fingerprint(encoder: PictureEncoder, pictures: Sequence[Path]) -> str:
    stats = [(str(path), stat.st_size, stat.st_mtime_ns) for path, stat in ((path, path.stat()) for path in pictures)]
    settings = {key: value for key, value in encoder.settings.items() if key != "device"}
    return hashlib.sha256(json.dumps([settings, stats], sort_keys=True, default=str).encode()).hexdigest()[:32]


# -- classifiers -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ClassScores:
    """Accuracy in percent."""

    top1: float  # of all pictures, those whose class was named
    mean_class: float  # the mean over classes of the same
    classes: dict[str, float]  # the same for every class that occurs, by name


def class_scores(predicted: Tensor, labels: Tensor, classes: tuple[str, ...]) -> ClassScores:
    """Score predictions (m,) against labels (m,)."""
    right = (predicted == labels).double()
    each = {name: right[labels == number].mean().item() * 100 for number, name in enumerate(classes)}
    each = {name: value for number, (name, value) in enumerate(each.items()) if (labels == number).any()}
    return ClassScores(right.mean().item() * 100, sum(each.values()) / len(each), each)


def logistic_predict(train: Tensor, labels: Tensor, test: Tensor, *, classes: int) -> tuple[Tensor, float]:
    """Classify by multinomial logistic regression, over features standardised by the training set.

    The penalty is the one of `PENALTIES` that does best on a fifth of the training set; the classifier then learns from
    all of it. Shapes are those of `knn_predict`.

    Returns:
        Predictions (m,) int64, and the penalty.
    """
    mean, std = train.double().mean(0), train.double().std(0, correction=0).clamp_min(1e-8)
    inputs, queries = (train.double() - mean) / std, (test.double() - mean) / std
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(SEED))
    held, kept = order[: len(order) // 5], order[len(order) // 5 :]
    best, penalty = -1.0, PENALTIES[-1]
    for candidate in PENALTIES:
        weight, bias = _fit(inputs[kept], labels[kept], classes, candidate)
        right = ((inputs[held] @ weight + bias).argmax(1) == labels[held]).double().mean().item() if len(held) else 0.0
        if right >= best:  # of equals the simpler one
            best, penalty = right, candidate
    weight, bias = _fit(inputs, labels, classes, penalty)
    return (queries @ weight + bias).argmax(1), penalty


def _fit(inputs: Tensor, labels: Tensor, classes: int, penalty: float) -> tuple[Tensor, Tensor]:
    weight = torch.zeros(inputs.shape[1], classes, dtype=inputs.dtype, requires_grad=True)
    bias = torch.zeros(classes, dtype=inputs.dtype, requires_grad=True)
    optimizer = torch.optim.LBFGS([weight, bias], max_iter=STEPS, line_search_fn="strong_wolfe")

    def loss() -> Tensor:
        optimizer.zero_grad()
        value = F.cross_entropy(inputs @ weight + bias, labels) + penalty * weight.square().sum()
        value.backward()
        return value

    with torch.enable_grad():
        optimizer.step(loss)
    return weight.detach(), bias.detach()


# -- evaluations -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ClassificationEvaluation:
    """Results of an evaluation of image features."""

    data: str  # the pictures' folder
    classes: int
    train: int  # pictures that were learned from
    test: int  # that were measured on
    split: str  # where the two come from
    encoder: str  # what tables call it
    numbers: dict[str, ClassScores]  # of each read-out: `knn` and `linear`
    chance: float  # top-1 accuracy of naming the commonest class of the training set, in percent
    settings: dict[str, Any]  # what the numbers depend on: weights, features, processor, precision, neighbours, penalty


def evaluate_classification(
    encoder: PictureEncoder,
    pictures: LabelledPictures,
    *,
    neighbors: int = 20,
    batch: int = 16,
    out: Path | None = None,
    progress: Progress = lambda what, done, total: None,
) -> ClassificationEvaluation:
    """Classify frozen features.

    k-NN votes as in DINO's protocol (cosine, weight exp(cosine / 0.07), k = 20); the linear classifier is a multinomial
    logistic regression whose penalty is chosen on a fifth of the training set.

    Args:
        neighbors: k; at most the number of training pictures counts.
        out: Folder for results.json and features/, from which an interrupted evaluation resumes.

    Raises:
        ValueError: A picture cannot be read, features are not finite, or fewer than one neighbour.
    """
    if neighbors < 1:
        raise ValueError(f"neighbors must be at least 1, got {neighbors}")
    files, numbers = zip(*pictures.train, *pictures.test, strict=True)
    keep = None if out is None else out / "features"
    features = picture_features(encoder, files, keep=keep, batch=batch, progress=progress)
    counts = [len(pictures.train), len(pictures.test)]
    (learnt, asked), (known, truth) = features.split(counts), torch.tensor(numbers).split(counts)
    count = len(pictures.classes)
    linear, penalty = logistic_predict(learnt, known, asked, classes=count)
    voted = knn_predict(learnt, known, asked, k=neighbors, classes=count)
    scores = {name: class_scores(said, truth, pictures.classes) for name, said in (("knn", voted), ("linear", linear))}
    result = ClassificationEvaluation(
        data=str(pictures.root),
        classes=count,
        train=len(learnt),
        test=len(asked),
        split=pictures.split,
        encoder=encoder.name,
        numbers=scores,
        chance=(truth == known.bincount().argmax()).double().mean().item() * 100,
        settings={**encoder.settings, "neighbours": neighbors, "penalty": penalty},
    )
    if out is not None:
        write_json(out / RESULTS, {**plain(result), "versions": versions()})
    return result


def classification_tables(result: ClassificationEvaluation) -> list[Rows]:
    """Return the scores, and those of every class where there are not too many to look at."""
    title = (
        f"{result.data}: accuracy in percent, {result.train} training and {result.test} test images (split: "
        f"{result.split})"
    )
    numbers = result.numbers.items()
    rows = [[result.encoder, name, shown(score.top1), shown(score.mean_class)] for name, score in numbers]
    rows.append(["majority class", "-", shown(result.chance), "-"])
    tables = [Rows(title, ["features", "classifier", "top-1", "class mean"], rows)]
    if result.classes <= SHOWN_CLASSES:
        occurring = next(iter(result.numbers.values())).classes
        each = [[name, *(shown(score.classes[name]) for _, score in numbers)] for name in occurring]
        tables.append(Rows("Accuracy by class", ["class", *result.numbers], each))
    return tables
