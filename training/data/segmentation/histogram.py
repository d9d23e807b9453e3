"""Counting what label files hold, to catch a wrong encoding before training on it."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from midway_hub._console import text_table
from midway_hub.media.files import some_of
from midway_hub.models.heads import IGNORE
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.segmentation.classes import ADE20K, Encoding
from midway_hub.training.data.segmentation.datasets import LabelledFolder, SegmentationDataset

IGNORED, UNKNOWN = "(ignored)", "(no class)"
MUCH_IGNORED = 0.5


@dataclass(frozen=True)
class ValueCount:
    """How often a value occurs in the label maps."""

    value: str  # as in the files: a number, or `#rrggbb`
    label: int | None  # class number, 255 if the value is ignored, None if it is not a class
    name: str  # of the class
    pixels: int  # how many have it
    share: float  # of all pixels
    pictures: int  # how many have such pixels


@dataclass(frozen=True)
class LabelHistogram:
    """What the label maps of a dataset hold."""

    dataset: str  # its name
    encoding: str  # how values were read
    looked_at: int  # label maps that were opened
    pictures: int  # all label maps
    values: tuple[ValueCount, ...]  # one per value that occurs, and one per class that does not; by value
    all_ignored: tuple[str, ...]  # pictures in which every pixel is ignored
    unreadable: tuple[str, ...]  # label maps that could not be read, with the reason
    warnings: tuple[str, ...]  # what looks wrong

    def table(self) -> str:
        """Return the report as text: a row per value, then the warnings."""
        rows = [(item.value, item.name, f"{item.pixels:,}", f"{item.share:.3%}", item.pictures) for item in self.values]
        title = f"{self.dataset}: labels of {self.looked_at} of {self.pictures} images, read as {self.encoding}"
        table = text_table(("value", "class", "pixels", "share", "pictures"), rows, title=title)
        return "\n".join([table, *([f"! {warning}" for warning in self.warnings] or ["no problems found"])])

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)


def label_histogram(
    dataset: SegmentationDataset,
    limit: int | None = None,
    *,
    by_number: bool = False,
    progress: Callable[[int, int], None] | None = None,
) -> LabelHistogram:
    """Count the values of label maps and say what looks wrong; unknown values and broken files are counted as well.

    Files are counted as they are, other datasets by their class numbers; of many, `limit` pictures, spread over the
    dataset. With `by_number`, every number but 255 is a class named by itself, as before classes are named, and none
    is reported missing. `progress` is called with the number of pictures done and to do.
    """
    if limit is not None and limit < 1:
        raise ValueError(f"limit must be at least 1 image, got {limit}")
    count = len(dataset) if limit is None else min(limit, len(dataset))
    files = dataset if isinstance(dataset, LabelledFolder) else None
    classes = tuple(f"class {number}" for number in range(IGNORE)) if by_number else dataset.classes
    encoding = Encoding("train_ids", {value: value for value in (*range(len(classes)), IGNORE)}, len(classes))
    if files is not None and not by_number:
        encoding = files.encoding
    pixels, seen_in = Counter[int](), Counter[int]()
    all_ignored, unreadable = [], []
    for done, index in enumerate(np.linspace(0, len(dataset) - 1, count).round().astype(int).tolist(), start=1):
        try:
            raw = dataset[index].labels if files is None else files.raw_labels(index)
        except SampleError as error:
            unreadable.append(str(error))
        else:
            found = encoding.count(raw)
            pixels.update(found)
            seen_in.update(found.keys())
            if all(encoding.meaning.get(value) == IGNORE for value in found):
                all_ignored.append(dataset[index].name if files is None else files.files[index].name)
        if progress is not None:
            progress(done, count)

    expected = set() if by_number else {value for value, label in encoding.meaning.items() if label != IGNORE}
    values = []
    for value in sorted(expected | set(pixels)):
        label = encoding.meaning.get(value)
        name = UNKNOWN if label is None else IGNORED if label == IGNORE else classes[label]
        share = pixels[value] / max(1, pixels.total())
        values.append(ValueCount(encoding.show(value), label, name, pixels[value], share, seen_in[value]))
    absent = [item.name for item in values if item.label not in (None, IGNORE) and not item.pixels]
    where = "the dataset" if count == len(dataset) else f"the {count} images checked"
    lists = (
        (absent, "class" if len(absent) == 1 else "classes", f"with no pixels in {where}"),
        (all_ignored, f"image{'s' * (len(all_ignored) > 1)}", "in which every pixel is ignored"),
        (unreadable, f"label map{'s' * (len(unreadable) > 1)}", "that cannot be read"),
    )
    warnings = _suspicions(encoding, pixels, classes)
    warnings += [f"{len(names)} {what} {which}: {some_of(names)}" for names, what, which in lists if names]
    seen = (tuple(values), tuple(all_ignored), tuple(unreadable), tuple(warnings))
    return LabelHistogram(dataset.name, encoding.name, count, len(dataset), *seen)


def _suspicions(encoding: Encoding, pixels: Mapping[int, int], classes: Sequence[str]) -> list[str]:
    """Say what looks wrong about how many pixels of a dataset have each value."""
    total, present = sum(pixels.values()), set(pixels)
    if not total:
        return ["no label could be read"]
    unknown = sorted(present - set(encoding.meaning))
    ignored = sum(count for value, count in pixels.items() if encoding.meaning.get(value) == IGNORE)
    found = []
    if unknown:
        share = sum(pixels[value] for value in unknown) / total
        shown = ", ".join(map(encoding.show, unknown[:8])) + ", ..." * (len(unknown) > 8)
        found.append(
            f"{share:.2%} of the pixels have invalid labels ({shown}), which would stop training: "
            + encoding.explain(unknown)
        )
    if ignored > MUCH_IGNORED * total:
        found.append(f"{ignored / total:.1%} of the pixels are ignored: is encoding={encoding.name} the right one?")

    # Values that can all be read, but seem to mean something else.
    count, numbers = len(classes), present - {IGNORE}
    if encoding.name == "train_ids" and 0 not in present and count in numbers:
        found.append(
            f"labels seem to be off by one: {classes[0]!r} (0) never occurs, but the value {count} does; use "
            "encoding=zero_is_ignored"
        )
    if encoding.name == "train_ids" and 0 in present and tuple(classes) == ADE20K.names:
        found.append(
            "0 is read as 'wall', but in ADE20K's own files it is 'other' and 'wall' is 1; use "
            "encoding=zero_is_ignored unless these labels are already reduced"
        )
    if encoding.name == "zero_is_ignored" and IGNORE in present:
        found.append(
            "the value 255 occurs in addition to the ignored 0. If these labels are already reduced, 0 is "
            f"{classes[0]!r} and every class is off by one; in that case use encoding=train_ids"
        )
    if encoding.name == "cityscapes_label_ids" and IGNORE in present and numbers and max(numbers) < count:
        found.append(
            f"255 occurs, but no value from {count} to 33; these look like train ids, so use encoding=train_ids"
        )
    return found
