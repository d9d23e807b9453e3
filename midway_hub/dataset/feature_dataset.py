"""`FeatureDataset`: a folder of features or motion latents as a torch `Dataset`."""

import operator
import os
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from functools import cached_property
from itertools import accumulate, repeat
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import Dataset

from midway_hub._utils.files.json import load_json
from midway_hub._utils.validation import check_integer
from midway_hub.dataset import batches
from midway_hub.dataset.arrays import ItemArrays
from midway_hub.dataset.tables import MatchedTable
from midway_hub.dataset.timelines import Timeline, warn_of_uneven_steps
from midway_hub.dataset.videos import ClassOption, Video, long_enough, of_sources, videos_of_folder, videos_of_table
from midway_hub.inference.features.folders import WHOLE_VIDEO, ExtractedFile, index_folder

if TYPE_CHECKING:
    from midway_hub.dataset.extractor import FeatureExtractor
    from midway_hub.models.network import MidwayNetwork


class FeatureDataset(Dataset[dict[str, Any]]):
    """Windows of the features and latents that `midway-hub features` or `motion` stored in a folder.

    An item is a window of T consecutive rows of one video, as a dict that a `DataLoader` can collate:

    - `source`: the name of the video below the input folder, as in `load_features`;
    - `frame_indices` (T,) int64, and `timestamps` (T,) float64 in seconds since the video's first frame;
    - `cls` (T, D); `last` and `layer_N` (T, D, h, w), or (T, 1+N, D) if they were stored as tokens;
    - `latents` (T-1, M, Dm), of the finest level. Row i is the motion from the window's frame i to its frame i+1;
    - `grid` (2,) int64, the patch grid (h, w), if the item has patch features;
    - `part` (2,) float64, if the folder or the table has parts of videos: the part's start and end in seconds. A whole
      video has 0 and infinity;
    - `row`, with a table: the position of the video's row, as `pandas.read_csv(table).iloc` takes it. In a list
      without a header, it counts the lines that are not blank, as `pandas.read_csv(table, header=None)` does;
    - `label`, if there are classes: an index into `classes`, or -100 for a row whose label is empty or -1.

    In a folder of `motion`, a row is a pair of frames. An item then has `latents` (T, M, Dm), and the frame numbers
    and the times of these pairs as `pairs` and `timestamps` (T, 2).

    Values keep the precision that they were stored in. The dataset reads each file's header once, and then only the
    rows of an item. It keeps no file open, so it works with any workers. Of .npz and .parquet files, it has to read
    whole arrays for each item; extract long videos as safetensors, which is the default.

    **Which file a row gets.** With a table, the items follow its rows, and files that no row names are left out. The
    videos need not exist any more. A row that was extracted gets its own file. Any other row gets the file whose
    video's path ends with the row's, or the reverse; the row may lack the extension. If it omits a folder that mentions
    a split, such as `train/` or `videos_val/`, it must be of that split: by its cell, else by the table's name, else by
    the table's folder. Otherwise write that folder in the paths. Files of releases up to 0.9 do not record their input
    folder, so a warning says if a split cannot be confirmed. If only one of two videos of the same name was extracted,
    the other's row still gets that file where:

    - the tables have one name and lie in folders that name no split, as `day1/metadata.csv` and `day2/metadata.csv`;
    - the split's folder is two or more levels above the input folder, as after `features train/videos/wave`. The input
      folder of a list of absolute paths is the last one that they share;
    - the row omits the split's folder, and has that of a class whose name mentions a split.

    **Intervals.** A row with `time_start` and `time_end` gets the file of that part, or else the rows of the whole
    video's file that lie in the interval. An end beyond the video's is clipped, and a video that is trimmed already is
    used whole, as `help(midway_hub.embed_clip)` describes. An interval with one stored frame has no latents.

    **Labels.** If several columns could be the label and group the rows differently, one must be called `label`. An
    empty cell, -1, and cells such as `NA` mean no label; among numbers, so do `None` and `NULL`. Without `classes`,
    these are refused: a list such as `[0, 2]` or `run;jump`, a word among numbers, the two classes -1 and 1, and names
    in a table that has only rows for validation or testing.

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
        skip_missing: Leave out the rows that have no file, and the intervals that have no stored frame.
        drop_last: Leave out the end of a video that no full window reaches, and with a warning the videos that are
            shorter than a window. Otherwise these give one shorter window, which `collate` pads.

    Attributes:
        keys: The arrays that an item has.
        classes: What `label` indexes; None if the items have no labels.

    Raises:
        FileNotFoundError: There is no such folder or table, or a row of the split has no file.
        ValueError: A file is damaged, or lacks a key. Two files differ in their model, settings or patch grid. The
            latents are not those of consecutive rows. A source is not in the folder, or no video is long enough.
            A row is ambiguous, its interval is not stored, or its class or the split is unknown.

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
        if table is None:
            videos, self.classes = videos_of_folder(files, classes)
        else:
            matched = MatchedTable(table, files, Path(folder))
            videos, self.classes = videos_of_table(matched, classes, split, skip_missing=skip_missing)
        self._has_parts = any(file.part for file in files) or any(video.part for video in videos)
        if sources is not None:
            videos = of_sources(videos, dict.fromkeys(sources), folder)
        self._videos = long_enough(videos, length) if length is not None and drop_last else videos
        self._ends = [*accumulate(map(self._count, self._videos))]

        # Their arrays
        files = [*{id(video.file): video.file for video in self._videos}.values()]
        self._stamps = {file.path: _stamp(file.path) for file in files}
        self._file_per_settings: list[ExtractedFile] = [*{id(file.settings): file for file in files}.values()]
        self._arrays = ItemArrays.of(files, keys)
        self.keys = self._arrays.keys

        # Their time steps, where these matter
        timelines = [*map(Timeline.of_file, files)] if self._arrays.has_latents or (length or 0) > 1 else []
        warn_of_uneven_steps(timelines, load_json(files[0].settings.get("sample_fps", "null")))
        self._steps = next((each.summary() for each in timelines if each.has_steps), None)

    def __len__(self) -> int:
        return self._ends[-1]

    def __getitem__(self, index: int) -> dict[str, Any]:
        position = operator.index(index)
        if not -len(self) <= position < len(self):
            raise IndexError(f"the dataset has {len(self)} items, got the index {position}")
        position %= len(self)

        # The video, and the window in it
        number = bisect_right(self._ends, position)
        file, rows, part, row, label = self._videos[number]
        window = rows[(position - (self._ends[number - 1] if number else 0)) * self.stride :][: self.length]
        if _stamp(file.path) != self._stamps[file.path]:
            raise ValueError(f"{file.path} has changed since this dataset was created; create the dataset again")

        stored = file.read(self._arrays.rows(window.start, window.stop))
        item = {"source": file.source, **self._arrays.tensors(stored), **self._part_entry(part)}
        if row is not None:
            item["row"] = row
        if label is not None:
            item["label"] = label
        return item

    def __repr__(self) -> str:
        items = "items" if self.length is None else f"windows of length {self.length}"
        classes = "" if self.classes is None else f", {len(self.classes)} classes"
        return f"FeatureDataset({len(self)} {items} from {len(self._stamps)} files{classes}, keys={[*self.keys]})"

    @cached_property
    def sources(self) -> tuple[str, ...]:
        """The `source` of every item, for samplers. No file is read."""
        return tuple(video.file.source for video in self._video_of_each_item())

    @cached_property
    def parts(self) -> tuple[tuple[float, float], ...]:
        """The `part` of every item, likewise."""
        return tuple(video.part or WHOLE_VIDEO for video in self._video_of_each_item())

    @cached_property
    def labels(self) -> tuple[int | None, ...]:
        """The `label` of every item, likewise."""
        return tuple(video.label for video in self._video_of_each_item())

    @property
    def extractor(self) -> FeatureExtractor:
        """The `FeatureExtractor` with the model, the options, the keys and the classes of this dataset.

        Raises:
            ValueError: The files differ in a setting such as `--every`, or a key is that of an array of your own.
        """
        from midway_hub.dataset.extractor import FeatureExtractor

        return FeatureExtractor.of_files(self._file_per_settings, self._arrays, self.classes, self._steps)

    def extract(
        self, video: Any, *, net: MidwayNetwork | None = None, frame_rate: float | None = None
    ) -> dict[str, Any]:
        """Compute the item of a new video with the `extractor`, whose call describes the arguments and the errors.

        Returns:
            The whole video as one item, without `row` and `label`. `collate([item])` makes it a batch.
        """
        return self.extractor(video, net=net, frame_rate=frame_rate) | self._part_entry(None)

    def check(self, net: MidwayNetwork) -> None:
        """Check that a network computed these files. With patch features, also check that they can start its rollouts.

        A batch has plain tensors, which `rollout` cannot compare with its network. So call this once, before training.

        Raises:
            ValueError: The files came from other weights, or lack what a rollout needs. The message names the options
                of the command, or the `keys`, that are missing.
        """
        from midway_hub.dataset.networks import check_network

        check_network(self._file_per_settings, self._arrays, net)

    def _part_entry(self, part: tuple[float, float] | None) -> dict[str, torch.Tensor]:
        return {"part": torch.tensor(part or WHOLE_VIDEO, dtype=torch.float64, device="cpu")} if self._has_parts else {}

    def _count(self, video: Video) -> int:
        """Return the number of a video's items."""
        if self.length is None or len(video.rows) <= self.length:
            return 1
        full, remainder = divmod(len(video.rows) - self.length, self.stride)
        has_shorter = not self.drop_last and remainder > 0 and (full + 1) * self.stride < len(video.rows)
        return full + 1 + has_shorter

    def _video_of_each_item(self) -> Iterator[Video]:
        for video in self._videos:
            yield from repeat(video, self._count(video))


def _stamp(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_size, status.st_mtime_ns
