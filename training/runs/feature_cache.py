"""Cache the features of a frozen encoder before pretraining, for the command `cache-features`."""

from collections.abc import Callable, Iterable
from dataclasses import astuple
from functools import reduce
from operator import add
from pathlib import Path
from typing import get_args

from midway_hub.jobs.runner import this_process
from midway_hub.jobs.sharing import may_be_alone, ranks_to_do
from midway_hub.models.running.devices import choose_device
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data import features
from midway_hub.training.data.sources.videos import find_videos
from midway_hub.training.runs.cached_videos import feature_writer
from midway_hub.training.runs.pretraining import make_trainable
from midway_hub.training.runs.pretraining_config import RunConfig, make_plan


class FeatureCache:
    """Precomputes the features of the videos at `data.path`, for a run with a frozen encoder.

    Args:
        config: The run's configuration.
        folder: Output folder.
        every: Keep every k-th frame of a video.
        fps: Keep about this many frames per second instead.
        dtype: Precision of the stored features.
        batch: Frames per forward pass of the encoder.
        device: Device of the encoder; default: the best available.
        processes: Number of processes that share the work; default: as set by torchrun.

    Raises:
        ConfigError: The source is not videos, the method trains its encoder, or the options are invalid.
    """

    def __init__(
        self,
        config: RunConfig,
        folder: Path,
        *,
        every: int = 1,
        fps: float | None = None,
        dtype: features.Dtype = "float16",
        batch: int = 32,
        device: str | None = None,
        processes: int | None = None,
    ) -> None:
        if config.data.source != "videos" or not isinstance(config.data.path, Path):
            raise ConfigError(
                f"cache-features reads videos, got data.source={config.data.source}; set data.source=videos and "
                "data.path"
            )
        if dtype not in get_args(features.Dtype):
            raise ConfigError(f"dtype must be {' or '.join(get_args(features.Dtype))}, got {dtype!r}")
        if fps is not None and every != 1:
            raise ConfigError(f"use either --every or --fps, not both; got every={every} and fps={fps:g}")

        # Build the method's network, for its frozen encoder
        method, _ = make_trainable(config, make_plan(config, items=1, world_size=1))
        self.writer = feature_writer(
            config, method, choose_device(device), batch=batch, dtype=dtype, every=every, fps=fps
        )
        self.folder = folder
        self.videos = find_videos(Path(config.data.path), config.data.pattern)
        self.rank, self.processes = this_process(world_size=processes)
        self._may_be_alone = self.processes > 1 and may_be_alone(None, processes)

    def forecast(self) -> features.Forecast:
        """Estimate the cost of writing the features; see `forecast_features`."""
        return features.forecast_features(self.videos, self.folder, self.writer, processes=self.processes)

    def write(
        self, forecast: features.Forecast, progress: Callable[[int], None] = lambda frames: None
    ) -> features.Written:
        """Compute the missing features of this process's share of the videos; see `write_features`.

        Raises:
            FeaturesError: The folder contains other data, or the disk has no room for the features.
        """
        features.need_room(forecast, self.folder)
        ranks: Iterable[int] = [self.rank]
        if self._may_be_alone:
            ranks = ranks_to_do(self.folder, repr(self.videos), self.rank, min(self.processes, len(self.videos)))
        shares = [
            features.write_features(
                self.videos, self.folder, self.writer, rank=rank, world_size=self.processes, progress=progress
            )
            for rank in ranks
        ]
        return features.Written(*(reduce(add, values) for values in zip(*map(astuple, shares), strict=True)))
