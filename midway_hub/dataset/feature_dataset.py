"""`FeatureDataset`: a folder of features or motion latents as a torch `Dataset`."""

import operator
import os
from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from functools import cached_property
from itertools import accumulate, repeat
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
import torch
from torch.utils.data import Dataset

from midway_hub._utils.messages import some_of
from midway_hub._utils.validation import check_integer
from midway_hub._utils.warnings import warn_user
from midway_hub.dataset import batches
from midway_hub.dataset.arrays import ItemArrays
from midway_hub.dataset.labels import Classes
from midway_hub.dataset.tables import MatchedTable
from midway_hub.dataset.timelines import Timeline, warn_of_uneven_steps
from midway_hub.inference.features.folders import WHOLE_VIDEO, ExtractedFile, index_folder

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork

type ClassOption = Sequence[Any] | Literal["folders"] | None


class _Video(NamedTuple):
    """A video or part in a dataset, with its row in the table and the index of its class, if it has them."""

    file: ExtractedFile
    row: int | None = None
    label: int | None = None


class FeatureDataset(Dataset[dict[str, Any]]):
    """Windows of the features and latents that `midway-hub features` or `motion` stored in a folder.

    An item is a window of T consecutive rows of one video, as a dict that a `DataLoader` can collate:

    - `source`: the name of the video below the input folder, as in `load_features`;
    - `frame_indices` (T,) int64, and `timestamps` (T,) float64 in seconds since the video's first frame;
    - `cls` (T, D); `last` and `layer_N` (T, D, h, w), or (T, 1+N, D) if they were stored as tokens;
    - `latents` (T-1, M, Dm), of the finest level. Row i is the motion from the window's frame i to its frame i+1;
    - `grid` (2,) int64, the patch grid (h, w), if the item has patch features;
    - `part` (2,) float64, if the folder has parts of videos: the part's start and end in seconds. A whole video has 0
      and infinity;
    - `row`, with a table: the position of the video's row, as `pandas.read_csv(table).iloc` takes it;
    - `label`, if there are classes: an index into `classes`, or -100 for a row whose label is empty or -1.

    In a folder of `motion`, a row is a pair of frames. An item then has `latents` (T, M, Dm), and the frame numbers
    and the times of these pairs as `pairs` and `timestamps` (T, 2).

    Values keep the precision that they were stored in. The dataset reads each file's header once, and then only the
    rows of an item. It keeps no file open, so it works with any workers. Of .npz and .parquet files, it has to read
    whole arrays for each item; extract long videos as safetensors, which is the default.

    With a table, the items follow its rows, and files that no row names are left out. A row belongs to the file with
    its path and its times. If no path is equal, one must end with the other, and the row may lack the extension. The
    videos need not exist any more. If the videos of different splits share names such as `001.mp4`, write the split's
    folder in each path, or keep each table in that folder. A `train.csv` also means the clips in `train/`, as long as
    they exist.

    Args:
        folder: The command's output folder, or one of its files.
        length: Rows in a window; default: each item is a whole video or part. A window never crosses two of them.
        stride: Rows from the start of one window to the start of the next.
        keys: The arrays to read: `latents`, or their names in the files, such as `cls`, `last`, `layer_2` and
            `latents_level_5`. Default: the features that all files have, and `latents` if all have them.
        sources: Use only these videos, with all their parts; default: all. Their order does not matter.
        table: Any list or table that `midway-hub features` takes, or a data frame with the same columns.
        split: Use only the rows with this value in the table's column of splits. Spellings such as `val`, `Val` and
            `validation` are one split.
        classes: The classes in the order of their indices. The default is the table's labels of all splits in natural
            order, or `range(max + 1)` if they are whole numbers. If there are no labels, a video's class is the name
            of the folder that contains it. `"folders"` takes the classes from these folders.
        skip_missing: Leave out the rows that have no file.
        drop_last: Leave out the end of a video that no full window reaches, and with a warning the videos that are
            shorter than a window. Otherwise these give one shorter window, which `collate` pads.

    Attributes:
        keys: The arrays that an item has.
        classes: What `label` indexes; None if the items have no labels.

    Raises:
        FileNotFoundError: There is no such folder or table, or a row of the split has no file.
        ValueError: A file is damaged, or lacks a key. Two files differ in their model, settings or patch grid. The
            latents are not those of consecutive rows. A source is not in the folder, or no video is long enough.
            A row is ambiguous, or its class or the split is unknown.

    Examples:
        >>> data = mh.FeatureDataset("features", length=8, table="labels.csv", split="train", drop_last=False)
        >>> batch = next(iter(DataLoader(data, batch_size=64, shuffle=True, collate_fn=data.collate)))
        >>> batch["cls"].shape, batch["latents"].shape, batch["mask"].shape, batch["label"].shape
        (torch.Size([64, 8, 384]), torch.Size([64, 7, 256, 4]), torch.Size([64, 8]), torch.Size([64]))
    """

    collate = staticmethod(batches.collate)

    def __init__(
        self,
        folder: str | os.PathLike[str],
        length: int | None = None,
        *,
        stride: int = 1,
        keys: Sequence[str] | None = None,
        sources: Iterable[str] | None = None,
        table: Any = None,
        split: str | None = None,
        classes: ClassOption = None,
        skip_missing: bool = False,
        drop_last: bool = True,
    ) -> None:
        if length is not None:
            check_integer("length", length, minimum=1)
        check_integer("stride", stride, minimum=1)
        for name, value in {"keys": keys, "sources": sources}.items():
            if isinstance(value, str):
                raise ValueError(f"{name} must be a list of names, got {value!r}; write {name}=[{value!r}]")
        if isinstance(classes, Set | Mapping) or (isinstance(classes, str) and classes != "folders"):
            raise ValueError(f"classes must be 'folders' or a list of classes in their order, got {classes!r}")
        if table is None and (split is not None or skip_missing):
            raise ValueError(f"split={split!r} and skip_missing={skip_missing} select rows of a table; pass table=")
        self.length = length
        self.stride = stride
        self.drop_last = drop_last

        # The videos
        files = index_folder(Path(folder).expanduser().absolute())
        self._has_parts = any(file.part for file in files)
        if table is None:
            videos, self.classes = _videos_of_folder(files, classes)
        else:
            matched = MatchedTable(table, files, Path(folder))
            videos, self.classes = _videos_of_table(matched, classes, split, skip_missing=skip_missing)
        if sources is not None:
            videos = _of_sources(videos, dict.fromkeys(sources), folder)
        self._videos = _long_enough(videos, length) if length is not None and drop_last else videos
        self._ends = [*accumulate(self._count(video.file) for video in self._videos)]

        # Their arrays
        files = self._files
        self._stamps = [_stamp(file.path) for file in files]
        self._arrays = ItemArrays.of(files, keys)
        self.keys = self._arrays.keys
        self._has_steps = self._arrays.has_latents or (length or 0) > 1
        if self._has_steps:
            warn_of_uneven_steps(map(Timeline.of_file, files), files[0].settings)

    def __len__(self) -> int:
        return self._ends[-1]

    def __getitem__(self, index: int) -> dict[str, Any]:
        position = operator.index(index)
        if not -len(self) <= position < len(self):
            raise IndexError(f"the dataset has {len(self)} items, got the index {position}")
        position %= len(self)

        # The video, and the window in it
        number = bisect_right(self._ends, position)
        file, row, label = self._videos[number]
        start = (position - (self._ends[number - 1] if number else 0)) * self.stride
        stop = min(start + self.length, len(file)) if self.length else len(file)
        if _stamp(file.path) != self._stamps[number]:
            raise ValueError(f"{file.path} has changed since this dataset was created; create the dataset again")

        item = self._item(file.source, file.read(self._arrays.rows(start, stop)), file.part)
        if row is not None:
            item["row"] = row
        if label is not None:
            item["label"] = label
        return item

    def __repr__(self) -> str:
        items = "items" if self.length is None else f"windows of length {self.length}"
        classes = "" if self.classes is None else f", {len(self.classes)} classes"
        return f"FeatureDataset({len(self)} {items} from {len(self._videos)} files{classes}, keys={[*self.keys]})"

    @cached_property
    def sources(self) -> tuple[str, ...]:
        """The `source` of every item, for samplers. No file is read."""
        return tuple(video.file.source for video in self._video_of_each_item())

    @cached_property
    def parts(self) -> tuple[tuple[float, float], ...]:
        """The `part` of every item, likewise."""
        return tuple(video.file.part or WHOLE_VIDEO for video in self._video_of_each_item())

    @cached_property
    def labels(self) -> tuple[int | None, ...]:
        """The `label` of every item, likewise."""
        return tuple(video.label for video in self._video_of_each_item())

    def extract(
        self, video: Any, *, net: MidwayNetwork | None = None, frame_rate: float | None = None
    ) -> dict[str, Any]:
        """Compute the item of a new video, as if the command had stored it with this dataset's files.

        Args:
            video: A video, a folder of frames, or frames in memory, as for `midway_hub.features`.
            net: The network that computed the files; default: the one that they name, on the fastest device.
            frame_rate: Frames per second of frames that have no times; default: the files' `--frame-rate`.

        Returns:
            The whole video as one item, without `row` and `label`. `collate([item])` makes it a batch.

        Raises:
            ValueError: The files differ in a setting such as `--every`, or the network has other weights. The video
                cannot be read, or its patch grid is not that of the files.
        """
        from midway_hub.dataset.networks import extract_arrays

        source, arrays = extract_arrays(self._files, self._arrays, video, net, frame_rate)
        if self._has_steps:
            first = self._videos[0].file
            new = Timeline.of_arrays(source or "the new video", arrays)
            warn_of_uneven_steps([Timeline.of_file(first), new], first.settings)
        rows = self._arrays.rows(0, len(arrays["timestamps"]))
        return self._item(source, {name: arrays[name][each] for name, each in rows.items()}, None)

    def check(self, net: MidwayNetwork) -> None:
        """Check that a network computed these files. With patch features, also check that they can start its rollouts.

        A batch has plain tensors, which `rollout` cannot compare with its network. So call this once, before training.

        Raises:
            ValueError: The files came from other weights, or lack what a rollout needs. The message names the options
                of the command, or the `keys`, that are missing.
        """
        from midway_hub.dataset.networks import check_rollouts, check_weights

        check_weights(self._files, self._arrays, net)
        if self._arrays.grid is not None:
            check_rollouts(self._files, self._arrays, net)

    @property
    def _files(self) -> list[ExtractedFile]:
        return [video.file for video in self._videos]

    def _item(self, source: str, stored: Mapping[str, np.ndarray], part: tuple[float, float] | None) -> dict[str, Any]:
        item = {"source": source, **self._arrays.tensors(stored)}
        if self._has_parts:
            item["part"] = torch.tensor(part or WHOLE_VIDEO, dtype=torch.float64, device="cpu")
        return item

    def _count(self, file: ExtractedFile) -> int:
        """Return the number of a file's items."""
        if self.length is None or len(file) <= self.length:
            return 1
        full, remainder = divmod(len(file) - self.length, self.stride)
        has_shorter = not self.drop_last and remainder > 0 and (full + 1) * self.stride < len(file)
        return full + 1 + has_shorter

    def _video_of_each_item(self) -> Iterator[_Video]:
        for video in self._videos:
            yield from repeat(video, self._count(video.file))


def _videos_of_folder(
    files: Sequence[ExtractedFile], classes: ClassOption
) -> tuple[list[_Video], Sequence[Any] | None]:
    """Return the videos of all files, and their classes."""
    if classes is None:
        return [*map(_Video, files)], None
    numbering = Classes.of_folders([file.source for file in files], classes, lambda position: str(files[position].path))
    return [_Video(file, label=numbering.index(position)) for position, file in enumerate(files)], numbering.names


def _videos_of_table(
    table: MatchedTable, classes: ClassOption, split: str | None, *, skip_missing: bool
) -> tuple[list[_Video], Sequence[Any] | None]:
    """Return the videos of a table's split, and the classes of all its rows."""
    selected = table.select(split, skip_missing=skip_missing)
    if table.has_labels and not isinstance(classes, str):
        numbering = Classes([row.label or "" for row in table.rows], classes, table.place_of)
    elif classes is not None:
        numbering = Classes.of_folders(table.paths, classes, table.place_of)
    else:
        return [_Video(file, table.rows[position].row) for position, file in selected], None
    videos = [_Video(file, table.rows[position].row, numbering.index(position)) for position, file in selected]
    return videos, numbering.names


def _of_sources(videos: Sequence[_Video], sources: Collection[str], folder: object) -> list[_Video]:
    known = {video.file.source for video in videos}
    unknown = [repr(source) for source in sources if source not in known]
    if unknown or not sources:
        raise ValueError(
            f"sources must name videos of this dataset in {folder}, such as {videos[0].file.source!r}; got "
            f"{some_of(unknown) or 'none'}"
        )
    return [video for video in videos if video.file.source in sources]


def _long_enough(videos: Sequence[_Video], length: int) -> list[_Video]:
    short = [video.file.source for video in videos if len(video.file) < length]
    if len(short) == len(videos):
        longest = max((video.file for video in videos), key=len)
        raise ValueError(f"no video has length={length} rows; the longest, {longest.path}, has {len(longest)}")
    if short:
        warn_user(
            f"left out {len(short)} of {len(videos)} videos, too short for length={length}: {some_of(short)}; "
            "drop_last=False keeps them"
        )
    return [video for video in videos if len(video.file) >= length]


def _stamp(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_size, status.st_mtime_ns
