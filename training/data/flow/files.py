"""The interface of flow datasets, and its implementation for pairs that are stored as files."""

import hashlib
import inspect
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.files.listing import entries
from midway_hub.media.flow import read_flow
from midway_hub.media.flow.formats import array_of
from midway_hub.media.picture_files import opened_picture, read_picture, upright_pixels
from midway_hub.training.data.clip import SampleError

MIN_INTERPOLATED = 0.75  # flow is sparse if interpolation would keep less than this fraction of its valid pixels


@dataclass(frozen=True)
class FlowSample:
    """A frame pair with ground-truth flow.

    Attributes:
        first: (H, W, 3) uint8 RGB, the source frame.
        second: (H, W, 3) uint8 RGB, the target frame.
        flow: (H, W, 2) float32 in pixels, from source to target, x to the right and y down; 0 where it is invalid.
        valid: (H, W) bool, where the flow is known.
        name: Name of the pair in result tables, such as `ambush_5/frame_0003`.
        sequence: Name of its group in result tables, such as `ambush_5`.
        occluded: (H, W) bool, source pixels that are not visible in the target; None if unknown.
        flow_scale: Resolution of `flow` and `valid` relative to the frames. It is 2 for Spring, where both are
            (2H, 2W); the flow is still in pixels of the frames.
        sparse: Whether the flow is known only at scattered pixels (KITTI, HD1K), so that resizing must not interpolate.
        sparse_by_detection: Whether its dataset does not declare that.
    """

    first: np.ndarray
    second: np.ndarray
    flow: np.ndarray
    valid: np.ndarray
    name: str
    sequence: str = ""
    occluded: np.ndarray | None = None
    flow_scale: int = 1
    sparse: bool = False
    sparse_by_detection: bool = False


class FlowDataset(Protocol):
    """A map-style dataset of `FlowSample`s; accessing one pair does not read any other."""

    name: str  # such as `sintel/subtrain/clean`
    sparse: bool  # as in `FlowSample`

    def __len__(self) -> int: ...

    def __getitem__(self, index: int) -> FlowSample:
        """Read a pair.

        Raises:
            SampleError: One of its files is missing, corrupt or of the wrong size; the error names the file.
        """
        ...

    def missing(self) -> list[str]:
        """Return the expected files that do not exist, without opening any."""
        ...

    def fingerprint(self) -> Mapping[str, Any]:
        """Return a JSON-serialisable identity of the data: its name, number of pairs and a hash of the file list."""
        ...


class PairFiles(NamedTuple):
    """The files of one pair, relative to the dataset's folder; "" for a file that the dataset does not have."""

    first: str
    second: str
    flow: str
    name: str  # as in `FlowSample`
    sequence: str = ""
    occlusion: str = ""  # the file from which the source frame's occlusion mask is read
    invalid: str = ""  # mask of the pixels whose flow is ignored

    def files(self) -> list[str]:
        """Return the paths that are not empty."""
        return [file for file in (self.first, self.second, self.flow, self.occlusion, self.invalid) if file]


@dataclass(frozen=True)
class FileForm:
    """How the files of a dataset are interpreted; by default, flow is dense and has the resolution of the frames.

    Attributes:
        sparse: As in `FlowSample`.
        flow_scale: As in `FlowSample`.
        largest: Flow that exceeds this many pixels along either axis is invalid.
        occluded: Reads an occlusion file, given its path and the flow's validity mask. None if the file is a mask.
        may_be_sparse: Whether each pair is searched for signs of sparse flow.
    """

    sparse: bool = False
    flow_scale: int = 1
    largest: float = math.inf
    occluded: Callable[[Path, np.ndarray], np.ndarray] | None = None
    may_be_sparse: bool = False


@dataclass(frozen=True)
class FlowSet:
    """The definition of a dataset or of one of its splits, independent of where it is stored.

    Attributes:
        description: One line for the list of datasets.
        layout: The expected paths of its files below the dataset's folder, for error messages.
        find: Lists the pairs in a folder. Its keyword-only parameters are the options for users, unless they are bound
            with `functools.partial`.
        form: How the files are interpreted.
        expected: Number of pairs in the published dataset, if known.
    """

    description: str
    layout: str
    find: Callable[..., Iterable[PairFiles]]
    form: FileForm = FileForm()
    expected: int | None = None

    def options(self) -> list[str]:
        """Return the names of the options for users."""
        bound = self.find.keywords if isinstance(self.find, partial) else {}
        parameters = inspect.signature(self.find).parameters.values()
        return [param.name for param in parameters if param.kind is param.KEYWORD_ONLY and param.name not in bound]


class PairList:
    """A `FlowDataset` that reads its pairs from a list of files.

    Args:
        root: The folder that the paths in `pairs` are relative to.
        occlusions: Whether to read occlusion masks, which training does not need.
        expected: Number of pairs in the published dataset, if known.
    """

    def __init__(
        self,
        name: str,
        root: Path,
        pairs: Iterable[PairFiles],
        *,
        form: FileForm = FileForm(),  # frozen, so safe as a default
        occlusions: bool = True,
        expected: int | None = None,
    ) -> None:
        self.name = name
        self.root = Path(root)
        self.form = form
        self.expected = expected
        self.sparse = form.sparse

        # Store all paths in one bytes object: a list would copy hundreds of thousands of objects into every worker
        records = (pair if occlusions else pair._replace(occlusion="") for pair in pairs)
        lines = ["\0".join(pair).encode("utf-8", "surrogateescape") for pair in records]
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
        files = self.files(index)
        form = self.form

        # Frames
        first = self._read(files.first, read_frame)
        second = self._read(files.second, read_frame)
        if first.shape != second.shape:
            raise self._error(
                files.second, f"{_format_size(second)} pixels, but {self.root / files.first} has {_format_size(first)}"
            )

        # Flow, and where it is valid
        field = self._read(files.flow, read_flow)
        self._check_size(files.flow, field.valid, first)
        valid = field.valid & (np.abs(field.flow) <= form.largest).all(axis=2)
        if files.invalid:
            invalid = self._read(files.invalid, read_mask)
            self._check_size(files.invalid, invalid, valid, scale=1)
            valid &= ~invalid
        if not valid.any():
            raise self._error(files.flow, "the flow has no valid pixel (all are NaN, infinite or marked invalid)")

        # Occlusion
        occluded = None
        if files.occlusion:
            read = form.occluded
            occluded = self._read(files.occlusion, read_mask if read is None else lambda path: read(path, field.valid))
            self._check_size(files.occlusion, occluded, first)

        is_scattered = form.may_be_sparse and _is_scattered(valid)
        return FlowSample(
            first=first,
            second=second,
            flow=np.where(valid[..., None], field.flow, np.float32(0)),
            valid=valid,
            name=files.name,
            sequence=files.sequence,
            occluded=occluded,
            flow_scale=form.flow_scale,
            sparse=form.sparse or is_scattered,
            sparse_by_detection=is_scattered,
        )

    def item_files(self, index: int) -> list[Path]:
        """Return the files that an item is read from."""
        return [self.root / file for file in self.files(index).files()]

    def missing(self) -> list[str]:
        # List each folder once instead of testing every file
        names_in = cache(lambda folder: frozenset(entry.name for entry in entries(self.root / folder)))
        required = dict.fromkeys(file for index in range(len(self)) for file in self.files(index).files())
        missing = []
        for file in required:
            folder, _, name = file.rpartition("/")
            if name not in names_in(folder):
                missing.append(str(self.root / file))
        return missing

    def fingerprint(self) -> Mapping[str, Any]:
        digest = hashlib.sha256(self._text + self._ends.tobytes()).hexdigest()
        return {"name": self.name, "pairs": len(self), "files": digest}

    def _check_size(self, file: str, mask: np.ndarray, reference: np.ndarray, scale: int | None = None) -> None:
        """Raise a `SampleError` unless `mask` is `scale` times as large as `reference` (default: `flow_scale`)."""
        scale = scale or self.form.flow_scale
        size = (scale * reference.shape[0], scale * reference.shape[1])
        if mask.shape != size:
            raise self._error(file, f"{_format_size(mask)} pixels, expected {size[0]}×{size[1]} (height×width)")

    def _read(self, file: str, reader: Callable[[Path], Any]) -> Any:
        """Read a file, converting failures to a `SampleError`."""
        path = self.root / file
        try:
            return reader(path)
        except FileNotFoundError:
            raise self._error(file, "file not found") from None
        except (OSError, EOFError, ValueError, SyntaxError) as error:  # Pillow raises SyntaxError for corrupt PNGs
            raise self._error(file, str(error).removeprefix(f"{path}: ")) from error

    def _error(self, file: str, reason: str) -> SampleError:
        return SampleError(str(self.root / file), reason, always=True)


def _is_scattered(valid: np.ndarray) -> bool:
    """Return whether the valid pixels (H, W) are too far apart to interpolate between them."""
    blocks = valid[:-1, :-1] & valid[1:, :-1] & valid[:-1, 1:] & valid[1:, 1:]
    return bool(blocks.sum() < MIN_INTERPOLATED * valid[:-1, :-1].sum())


def _format_size(array: np.ndarray) -> str:
    return f"{array.shape[0]}×{array.shape[1]}"


def read_frame(path: Path) -> np.ndarray:
    """Read a frame as (H, W, 3) uint8 RGB, rotated upright.

    Raises:
        ValueError: The file has more than 8 bits per channel, which would otherwise be truncated silently.
    """
    with opened_picture(path, "frame") as (image, _):
        # Pillow opens a 16-bit PNG in mode RGB; only the raw mode in `tile` reveals its bit depth
        raw_format = str(getattr(image, "tile", ""))
        if image.mode.startswith(("I", "F")) or ";16" in raw_format:
            raise ValueError("expected a frame with 8 bits per channel, got more; is it a flow file?")
    return read_picture(path, "frame")


def read_mask(path: Path) -> np.ndarray:
    """Read a mask (H, W) bool from an image or a .npy file; every pixel that is not 0 or black is True.

    Raises:
        ValueError: The array is not two-dimensional.
    """
    refuse_irregular(path)
    if path.suffix == ".npy":
        values = array_of(path.read_bytes())
    else:
        with opened_picture(path, "mask") as (image, title):
            pixels = upright_pixels(image, title, background=0)
        values = pixels.max(axis=2) if pixels.ndim == 3 else pixels
    if values.ndim != 2:
        raise ValueError(f"expected a mask of shape (height, width), got {values.shape}")
    return values != 0
