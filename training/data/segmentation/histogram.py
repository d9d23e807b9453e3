"""Count the values in a dataset's label maps, to detect a wrong encoding before training."""

import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from midway_hub._utils.console import text_table
from midway_hub._utils.messages import some_of
from midway_hub.media.labels import IGNORE
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.segmentation.classes import ADE20K, Encoding
from midway_hub.training.data.segmentation.datasets import ExportedFolder, LabelledFolder, SegmentationDataset

IGNORED = "(ignored)"  # shown instead of a class name
UNKNOWN = "(no class)"
MAX_IGNORED_FRACTION = 0.5  # of all pixels; more than this gives a warning
MAX_SEARCHED = 500  # label maps in which a run looks for its rare classes

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class ValueCount:
    """How often a value occurs in the label maps."""

    value: str  # as in the files: a number, or `#rrggbb`
    label: int | None  # class index; 255 if the value is ignored, None if it is invalid
    name: str  # class name, `IGNORED` or `UNKNOWN`
    pixels: int  # number of pixels with this value
    share: float  # their fraction of all counted pixels
    pictures: int  # number of images in which it occurs


@dataclass(frozen=True)
class LabelHistogram:
    """Counts of the values in a dataset's label maps, and the problems that they suggest."""

    dataset: str  # name of the dataset
    encoding: str  # name of the encoding with which the values were read
    looked_at: int  # number of label maps that were checked
    pictures: int  # number of images in the dataset
    values: tuple[ValueCount, ...]  # sorted by value; includes the classes that never occur
    all_ignored: tuple[str, ...]  # names of the images in which every pixel is ignored
    unreadable: tuple[str, ...]  # error messages of the label maps that could not be read
    warnings: tuple[str, ...]

    def table(self) -> str:
        """Return the report as text: a row per value."""
        rows = [(item.value, item.name, f"{item.pixels:,}", f"{item.share:.3%}", item.pictures) for item in self.values]
        title = f"{self.dataset}: labels of {self.looked_at} of {self.pictures} images, read as {self.encoding}"
        table = text_table(("value", "class", "pixels", "share", "images"), rows, title=title)
        return table if self.warnings else f"{table}\nno problems found"

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)


def label_histogram(
    dataset: SegmentationDataset,
    limit: int | None = None,
    *,
    by_number: bool = False,
    progress: Callable[[int, int], None] | None = None,
) -> LabelHistogram:
    """Count the values in a dataset's label maps. Invalid values and unreadable files are reported, not raised.

    For a `LabelledFolder`, the raw values in the files are counted; for other datasets, the class indices.

    Args:
        limit: Check at most this many evenly spaced images.
        by_number: Treat every value except 255 as a class named by its number, and report no class as absent. For
            data whose classes have not been named yet.
        progress: Called with the number of checked images and the total.
    """
    if limit is not None and limit < 1:
        raise ValueError(f"limit must be at least 1 image, got {limit}")
    count = len(dataset) if limit is None else min(limit, len(dataset))

    # Choose how to interpret the values
    folder = dataset if isinstance(dataset, LabelledFolder) else None
    classes = tuple(f"class {number}" for number in range(IGNORE)) if by_number else dataset.classes
    encoding = Encoding("train_ids", {value: value for value in (*range(len(classes)), IGNORE)}, len(classes))
    if folder is not None and not by_number:
        encoding = folder.encoding

    # Count the pixels and images with each value
    pixels = Counter[int]()
    images = Counter[int]()
    all_ignored = []
    unreadable = []
    indices = np.linspace(0, len(dataset) - 1, count).round().astype(int).tolist()
    for done, index in enumerate(indices, start=1):
        try:
            raw = dataset[index].labels if folder is None else folder.raw_labels(index)
        except SampleError as error:
            unreadable.append(str(error))
        else:
            counts = encoding.count(raw)
            pixels.update(counts)
            images.update(counts.keys())
            if all(encoding.meaning.get(value) == IGNORE for value in counts):
                all_ignored.append(dataset[index].name if folder is None else folder.files[index].name)
        if progress is not None:
            progress(done, count)

    # One row per value that occurs or belongs to a class
    expected = set() if by_number else {value for value, label in encoding.meaning.items() if label != IGNORE}
    values = []
    for value in sorted(expected | set(pixels)):
        label = encoding.meaning.get(value)
        if label is None:
            name = UNKNOWN
        elif label == IGNORE:
            name = IGNORED
        else:
            name = classes[label]
        values.append(
            ValueCount(
                value=encoding.show(value),
                label=label,
                name=name,
                pixels=pixels[value],
                share=pixels[value] / max(1, pixels.total()),
                pictures=images[value],
            )
        )

    # Warn of a wrong encoding, absent classes and unusable label maps
    absent = [item.name for item in values if item.label not in (None, IGNORE) and not item.pixels]
    scope = "the dataset" if count == len(dataset) else f"the {count} images checked"
    findings = (
        (absent, "class" if len(absent) == 1 else "classes", f"with no pixels in {scope}"),
        (all_ignored, f"image{'s' * (len(all_ignored) > 1)}", "in which every pixel is ignored"),
        (unreadable, f"label map{'s' * (len(unreadable) > 1)}", "that cannot be read"),
    )
    warnings = _diagnose_encoding(encoding, pixels, classes)
    ignored = sum(item.share for item in values if item.label == IGNORE)
    if ignored > MAX_IGNORED_FRACTION and not isinstance(dataset, ExportedFolder):  # which has no encoding to choose
        warnings.append(f"{ignored:.1%} of the pixels are ignored: is encoding={encoding.name} the right one?")
    warnings += [f"{len(names)} {noun} {problem}: {some_of(names)}" for names, noun, problem in findings if names]

    return LabelHistogram(
        dataset=dataset.name,
        encoding=encoding.name,
        looked_at=count,
        pictures=len(dataset),
        values=tuple(values),
        all_ignored=tuple(all_ignored),
        unreadable=tuple(unreadable),
        warnings=tuple(warnings),
    )


def check_class_pixels(dataset: SegmentationDataset) -> None:
    """Check that there is something to learn from a dataset, and warn of the classes that have no pixels.

    Raises:
        ValueError: Fewer than two classes have pixels.
        SampleError: A file is damaged, or contains invalid labels.
    """
    absent = dict(enumerate(dataset.classes))
    searched = 0
    for index in np.random.default_rng(0).permutation(len(dataset)).tolist():
        for label in np.unique(dataset[index].labels).tolist():
            absent.pop(label, None)
        searched += 1
        if not absent or (searched >= MAX_SEARCHED and len(dataset.classes) - len(absent) >= 2):
            break

    names = some_of([*absent.values()], 8)
    present = [name for label, name in enumerate(dataset.classes) if label not in absent]
    if len(present) < 2:
        raise ValueError(
            f"training needs pixels of at least two classes, but the labels contain only {present}"
            + (f" and none of {names}" if absent else "")
            + f". In label maps, {IGNORE} is unlabelled; `check-labels` counts their values"
        )
    if absent:
        logger.warning("these classes have no pixels (%d of %d label maps checked): %s", searched, len(dataset), names)


def _diagnose_encoding(encoding: Encoding, pixels: Mapping[int, int], classes: Sequence[str]) -> list[str]:
    """Return a warning for each sign of a wrong encoding, given the number of pixels with each value."""
    total = sum(pixels.values())
    present = set(pixels)
    if not total:
        return ["no label could be read"]

    # Invalid values
    unknown = sorted(present - set(encoding.meaning))
    warnings = []
    if unknown:
        share = sum(pixels[value] for value in unknown) / total
        listed = ", ".join(map(encoding.show, unknown[:8])) + ", ..." * (len(unknown) > 8)
        warnings.append(
            f"{share:.2%} of the pixels have invalid labels ({listed}), which would stop training: "
            + encoding.explain(unknown)
        )

    # Patterns of values that are typical of another encoding
    count = len(classes)
    numbers = present - {IGNORE}
    if encoding.name == "train_ids" and 0 not in present and count in numbers:
        warnings.append(
            f"labels seem to be off by one: {classes[0]!r} (0) never occurs, but the value {count} does; use "
            "encoding=zero_is_ignored"
        )
    if encoding.name == "train_ids" and 0 in present and tuple(classes) == ADE20K.names:
        warnings.append(
            "0 is read as 'wall', but in ADE20K's own files it is 'other' and 'wall' is 1; use "
            "encoding=zero_is_ignored unless these labels are already reduced"
        )
    if encoding.name == "zero_is_ignored" and IGNORE in present:
        warnings.append(
            "the value 255 occurs in addition to the ignored 0. If these labels are already reduced, 0 is "
            f"{classes[0]!r} and every class is off by one; in that case use encoding=train_ids"
        )
    if encoding.name == "cityscapes_label_ids" and IGNORE in present and numbers and max(numbers) < count:
        warnings.append(
            f"255 occurs, but no value from {count} to 33; these look like train ids, so use encoding=train_ids"
        )
    return warnings
