"""The frame sources that pickled results of `midway_hub.api` refer to. Each turns into a `Clip` as it is loaded.

No file is opened, so the arrays of a result remain available after its input was moved.
"""

from functools import partial
from typing import Any

import numpy as np

from midway_hub.inference import inputs
from midway_hub.media.clip import Reading, VideoClip, _Decoder
from midway_hub.media.video import open_video
from midway_hub.media.video.images import FOLDER_FPS


class FrameList(inputs.ImageClip):
    """Every k-th image of a list."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        every = state["every"]
        inputs.ImageClip.__init__(self, {}, Reading(every=every))
        self._images = {position * every: image for position, image in enumerate(state["_items"])}
        self._has_stems = False  # these results are saved under their frame numbers
        self.numbers = list(self._images)
        self.files = tuple(state["files"])
        self.__class__ = inputs.ImageClip  # type: ignore[assignment]


class SingleImage(FrameList, inputs.SingleImage):
    """One image."""


class VideoFile(VideoClip):
    """Every k-th frame of a video."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.path = state["_path"]
        self.files = tuple(state["files"])
        self.every = state["every"]
        self.numbers = range(0, state["length"], self.every)
        self._decoder = _Decoder(partial(open_video, state["_path"]))
        self._borrowed = False
        self._images = ()

        # Only the times of the selected frames were stored
        times = state["_times"]
        self.fps = (len(times) - 1) / float(times[-1]) if times[-1] else FOLDER_FPS / self.every
        self._timestamps = np.interp(
            np.arange(state["length"] + 1), np.arange(len(times) + 1) * self.every, [*times, times[-1] + 1 / self.fps]
        )
        self._size = None
        self.__class__ = VideoClip  # type: ignore[assignment]
