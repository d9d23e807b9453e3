"""Flow datasets of files: what they consist of, and how their pairs are read."""

import hashlib
import inspect
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np

from midway_hub.media.files import refuse_irregular
from midway_hub.media.finding import entries
from midway_hub.media.flow import read_flow
from midway_hub.media.flow.formats import array_of
from midway_hub.media.picture_files import opened_picture, read_picture, upright_pixels
from midway_hub.training.data.clip import SampleError


@dataclass(frozen=True)
class FlowSample:
    """A pair of frames with ground truth.

    Spring's flow is on a grid twice as fine as its frames, in pixels of the frames: there `flow_scale` is 2, and flow
    and valid are (2H, 2W).
    """

    first: np.ndarray  # (H, W, 3) uint8 RGB, the source
    second: np.ndarray  # (H, W, 3) uint8 RGB, the target
    flow: np.ndarray  # (H, W, 2) float32 in pixels, source to target, x to the right, y down; 0 where it is not valid
    valid: np.ndarray  # (H, W) bool, where the flow is known
    name: str  # what tables call the pair, such as `ambush_5/frame_0003`
    sequence: str = ""  # what it is grouped by in tables, such as `ambush_5`
    occluded: np.ndarray | None = None  # (H, W) bool, source pixels not visible in the target; None: that is unknown
    flow_scale: int = 1
    sparse: bool = False  # whether flow is known at scattered pixels only (KITTI, HD1K), which resizing has to respect


class FlowDataset(Protocol):
    """Pairs with ground truth, by number; opening one does not read another."""

    name: str  # such as `sintel/subtrain/clean`
    sparse: bool  # as in `FlowSample`

    def __len__(self) -> int: ...

    def __getitem__(self, index: int) -> FlowSample:
        """Read a pair; raises a `SampleError` that names the file if one is missing, broken or does not fit."""
        ...

    def missing(self) -> list[str]:
        """Return the expected files that do not exist, without opening any."""
        ...

    def fingerprint(self) -> Mapping[str, Any]:
        """Return what identifies the data, JSON-able: name, number of pairs, a hash of the list of files."""
        ...


class PairFiles(NamedTuple):
    """The files of a pair, relative to the folder of the dataset; "" for one that the dataset does not have."""

    first: str
    second: str
    flow: str
    name: str  # as in `FlowSample`
    sequence: str = ""
    occlusion: str = ""  # what tells the occluded pixels of the source
    invalid: str = ""  # mask of the pixels whose flow does not count

    def files(self) -> list[str]:
        return [file for file in (self.first, self.second, self.flow, self.occlusion, self.invalid) if file]


@dataclass(frozen=True)
class FileForm:
    """How to understand the files of a dataset; by default, flow is known at every pixel of the frames."""

    sparse: bool = False  # as in `FlowSample`
    flow_scale: int = 1
    largest: float = math.inf  # flow above it, in pixels along either axis, is unknown
    # Reads an occlusion file, given the pixels where the flow is known; None: it is a mask.
    occluded: Callable[[Path, np.ndarray], np.ndarray] | None = None


@dataclass(frozen=True)
class FlowSet:
    """A dataset, or a split of one, before its folder is looked at."""

    description: str
    layout: str  # where its files are expected below its folder
    find: Callable[..., Iterable[PairFiles]]  # lists the pairs of a folder; keywords with a default are users' options
    form: FileForm = FileForm()
    expected: int | None = None  # number of pairs of the published dataset, where that is known

    def options(self) -> list[str]:
        """Return the names of the options for users."""
        fixed = self.find.keywords if isinstance(self.find, partial) else {}
        parameters = inspect.signature(self.find).parameters.values()
        return [item.name for item in parameters if item.kind is item.KEYWORD_ONLY and item.name not in fixed]


class PairList:
    """A `FlowDataset` of listed files; training has no use for `occlusions`."""

    def __init__(
        self,
        name: str,
        root: Path,
        pairs: Iterable[PairFiles],
        *,
        form: FileForm = FileForm(),  # frozen
        occlusions: bool = True,
        expected: int | None = None,
    ) -> None:
        self.name, self.root, self.form, self.expected = name, Path(root), form, expected
        self.sparse = form.sparse
        # One text rather than a list: some hundred thousand objects would be copied into every reading process.
        listed = (pair if occlusions else pair._replace(occlusion="") for pair in pairs)
        lines = ["\0".join(pair).encode("utf-8", "surrogateescape") for pair in listed]
        self._ends = np.cumsum([len(line) for line in lines], dtype=np.int64)
        self._text = b"".join(lines)

    def __len__(self) -> int:
        return len(self._ends)

    def files(self, index: int) -> PairFiles:
        """Return the files of a pair without opening them."""
        if not 0 <= index < len(self):
            raise IndexError(f"index {index} is out of range for {len(self)} pairs")
        start = int(self._ends[index - 1]) if index else 0
        return PairFiles(*self._text[start : int(self._ends[index])].decode("utf-8", "surrogateescape").split("\0"))

    def __getitem__(self, index: int) -> FlowSample:
        files, form = self.files(index), self.form
        first, second = self._read(files.first, read_frame), self._read(files.second, read_frame)
        if first.shape != second.shape:
            raise self._error(files.second, f"{_by(second)} pixels, but {self.root / files.first} has {_by(first)}")
        field = self._read(files.flow, read_flow)
        self._check_size(files.flow, field.valid, first)
        valid = field.valid & (np.abs(field.flow) <= form.largest).all(axis=2)
        if files.invalid:
            invalid = self._read(files.invalid, read_mask)
            self._check_size(files.invalid, invalid, valid, scale=1)
            valid &= ~invalid
        if not valid.any():
            raise self._error(files.flow, "the flow has no valid pixel (all are NaN, infinite or marked invalid)")
        occluded = None
        if files.occlusion:
            read = form.occluded
            occluded = self._read(files.occlusion, read_mask if read is None else lambda path: read(path, field.valid))
            self._check_size(files.occlusion, occluded, first)
        return FlowSample(
            first=first,
            second=second,
            flow=np.where(valid[..., None], field.flow, np.float32(0)),
            valid=valid,
            name=files.name,
            sequence=files.sequence,
            occluded=occluded,
            flow_scale=form.flow_scale,
            sparse=form.sparse,
        )

    def missing(self) -> list[str]:
        names_in = cache(lambda folder: frozenset(entry.name for entry in entries(self.root / folder)))
        wanted = dict.fromkeys(file for index in range(len(self)) for file in self.files(index).files())
        places = ((file, *file.rpartition("/")[::2]) for file in wanted)
        return [str(self.root / file) for file, folder, name in places if name not in names_in(folder)]

    def fingerprint(self) -> Mapping[str, Any]:
        files = hashlib.sha256(self._text + self._ends.tobytes()).hexdigest()
        return {"name": self.name, "pairs": len(self), "files": files}

    def _check_size(self, file: str, got: np.ndarray, frame: np.ndarray, scale: int | None = None) -> None:
        scale = scale or self.form.flow_scale
        wanted = (scale * frame.shape[0], scale * frame.shape[1])
        if got.shape != wanted:
            raise self._error(file, f"{_by(got)} pixels, expected {wanted[0]}×{wanted[1]} (height×width)")

    def _read(self, file: str, reader: Callable[[Path], Any]) -> Any:
        path = self.root / file
        try:
            return reader(path)
        except FileNotFoundError:
            raise self._error(file, "file not found") from None
        except (OSError, EOFError, ValueError, SyntaxError) as error:  # the last is what Pillow makes of broken PNGs
            raise self._error(file, str(error).removeprefix(f"{path}: ")) from error

    def _error(self, file: str, reason: str) -> SampleError:
        return SampleError(str(self.root / file), reason, always=True)


def _by(array: np.ndarray) -> str:
    return f"{array.shape[0]}×{array.shape[1]}"


def read_frame(path: Path) -> np.ndarray:
    """Return a frame, (H, W, 3) uint8 RGB, turned upright; one of 16 bits per channel would silently lose 8 of them."""
    with opened_picture(path, "frame") as (picture, _):
        stored = str(getattr(picture, "tile", ""))  # Pillow reads a 16-bit PNG as RGB, and tells it here alone
        if picture.mode.startswith(("I", "F")) or ";16" in stored:
            raise ValueError("expected a frame with 8 bits per channel, got more; is it a flow file?")
    return read_picture(path, "frame")


def read_mask(path: Path) -> np.ndarray:
    """Return what a mask marks, (H, W) bool: every pixel that is not 0, or not black, in an image or a .npy."""
    refuse_irregular(path)
    if path.suffix == ".npy":
        marks = array_of(path.read_bytes())
    else:
        with opened_picture(path, "mask") as (picture, title):
            pixels = upright_pixels(picture, title)
        marks = pixels.max(axis=2) if pixels.ndim == 3 else pixels
    if marks.ndim != 2:
        raise ValueError(f"expected a mask of shape (height, width), got {marks.shape}")
    return marks != 0
