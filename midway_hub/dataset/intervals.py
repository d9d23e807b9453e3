"""Which stored rows of a whole video belong to an interval of it."""

import math

from midway_hub.inference.features.folders import ExtractedFile
from midway_hub.media.parts import TIME_ROUNDING, frame_bounds, is_trimmed


class StoredTimes:
    """The times of the rows of a file, which has a whole video but for what `--start` and `--end` left out.

    Args:
        file: The file.
        may_be_trimmed: As for a `Source`.
    """

    def __init__(self, file: ExtractedFile, *, may_be_trimmed: bool) -> None:
        self._file = file
        self._may_be_trimmed = may_be_trimmed
        times = file.read({"timestamps": slice(None)})["timestamps"]
        self._starts = times if file.is_of_frames else times[:, 0]
        self._ends = times if file.is_of_frames else times[:, 1]

        # The seconds of the video that the file covers. The last frame lasts until the one that would follow it.
        step = self._starts[-1] - self._starts[-2] if len(times) > 1 else 0
        last = float(self._ends[-1] + step)
        has_end = "end" in file.settings
        self._duration = file.duration or (math.inf if has_end else last)
        self._first = float(self._starts[0]) if "start" in file.settings else 0.0
        self._last = min(last, self._duration) if has_end else self._duration

    def rows(self, seconds: tuple[float, float], place: str) -> range:
        """Return the rows that lie in an interval, or all of them if the video `is_trimmed` to it. There may be none.

        Args:
            seconds: The start and the end of the interval.
            place: What messages call the row of the table that gives it.

        Raises:
            ValueError: The file has no times, or lacks the beginning or the end of the interval.
        """
        file = self._file
        if math.isnan(self._starts[0]):
            raise ValueError(
                f"{place}: {file.path} has no times, since it was made from frames without --frame-rate; extract it "
                "again with that option and --overwrite"
            )
        if is_trimmed(file.source, self._duration, seconds, is_likely=self._may_be_trimmed):
            seconds = (0.0, math.inf)
        if seconds[0] < self._first - TIME_ROUNDING or min(seconds[1], self._duration) > self._last + TIME_ROUNDING:
            raise ValueError(
                f"{place}: {file.path} has only the seconds from {self._first:g} to {self._last:g} of its video, since "
                "it was made with --start or --end; extract the video without these options"
            )
        start, end = frame_bounds(seconds)
        return range(self._starts.searchsorted(start), self._ends.searchsorted(end))
