"""The experimental motion field as a tracker of `evaluate tapvid`."""

import hashlib
import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from midway_hub import MidwayNetwork
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.experimental.fitting import FitSettings, FittedVideo, fit_frames
from midway_hub.experimental.fitting.video import DEFAULT_SIZE
from midway_hub.training.evaluation.loop import network_settings
from midway_hub.training.evaluation.tapvid import PredictedTracks, Queries


class FitTracker:
    """Fits a field to the video, as `midway-hub fit-video` does, and looks the tracks up in it.

    The fit does not see the queries. On a CPU, it takes about three seconds per frame.

    Args:
        size: Short side in pixels at which the frames are fitted.
        folder: Where to store the fits, so that an interrupted one resumes. Default: a temporary folder.
    """

    def __init__(
        self,
        network: MidwayNetwork,
        settings: FitSettings,
        *,
        name: str,
        size: int = DEFAULT_SIZE,
        folder: Path | None = None,
        progress: Progress = no_progress,
    ) -> None:
        network.require_head("flow")
        self.network = network
        self.fit = settings
        self.name = name
        self.size = size
        self._folder = folder
        self._progress = progress
        self.settings: dict[str, Any] = {
            "kind": "a field fitted to the video's tracks",
            "size": size,
            **asdict(settings),
            **network_settings(network),
        }

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> PredictedTracks:
        """Track the queries; see `PointTracker`."""
        # Fit the field
        video = np.stack([frames[number] for number in range(len(frames))])
        with TemporaryDirectory() as temporary:
            folder = Path(temporary) / "fit" if self._folder is None else self._folder / self._cache_key(video)
            folder.parent.mkdir(parents=True, exist_ok=True)
            fit_frames(self.network, list(video), folder, settings=self.fit, size=self.size, progress=self._progress)
            fitted = FittedVideo.load(folder)

        # Look up the tracks
        max_xy = np.array(video.shape[2:0:-1]) - 1
        tracks = fitted.track(queries.points.clip(0, max_xy), frame=queries.frames)
        return tracks.positions.swapaxes(0, 1).astype(np.float64), tracks.lost.T

    def _cache_key(self, frames: np.ndarray) -> str:
        """Hash everything that a fit depends on."""
        settings = json.dumps(self.settings, sort_keys=True, default=str).encode()
        return hashlib.sha256(settings + frames.tobytes()).hexdigest()[:16]
