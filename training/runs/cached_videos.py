"""Pretraining on videos whose features the run caches itself, with the end of each video held out."""

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from midway_hub._progress import told
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data import features
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.examples import example_batches
from midway_hub.training.data.sources.videos import find_videos
from midway_hub.training.data.views import normalise_views
from midway_hub.training.evaluation.pretraining import prediction_error
from midway_hub.training.methods import Method
from midway_hub.training.methods.latent_dynamics import FRAMES, FrozenEncoderNetwork
from midway_hub.training.methods.midway import swap_frames
from midway_hub.training.runs.pretraining_config import RunConfig

logger = logging.getLogger("midway_hub")

FEATURES = "features"  # subfolder of the run directory; if it is deleted, a resumed run computes it again
HELD_OUT_PAIRS = 96
MIN_FRAMES_PER_VIDEO = 32  # if `max_frames` leaves fewer, some videos are left out instead
BATCH_SIZE = 8  # frames per forward pass of the encoder


class CachedVideos(features.FeatureSource):
    """The training part of a run's cache. It has the videos' fingerprint, since the cache may be deleted."""

    def __init__(self, config: RunConfig, run_dir: Path, fingerprint: dict[str, Any]) -> None:
        assert config.feature_cache is not None
        super().__init__(run_dir / FEATURES, config.data.gap, span=(0, 1 - config.feature_cache.held_out))
        self._fingerprint = fingerprint

    def fingerprint(self) -> dict[str, Any]:
        return self._fingerprint


def feature_writer(
    config: RunConfig, method: Method, device: torch.device, *, batch: int, **sampling: Any
) -> features.Writer:
    """Return the writer of a method's features, and move the method's network to `device`.

    Args:
        config: The run's configuration.
        method: Provides the frozen encoder.
        device: Where the encoder runs.
        batch: Frames per forward pass.
        **sampling: `dtype`, `every` and `fps` of `FeatureFacts`.

    Raises:
        ConfigError: The method trains its encoder.
    """
    network = method.network
    if not isinstance(network, FrozenEncoderNetwork):
        raise ConfigError(
            f"method {config.method.name} trains its encoder, so its features cannot be cached; use a "
            "latent_dynamics recipe"
        )
    network.to(device)

    def encode(views: Tensor) -> dict[int, Tensor]:
        return network.see(normalise_views({FRAMES: views.to(device)})[FRAMES])

    assert network.model.config.encoder is not None
    encoder = FrozenEncoderConfig.of(network.model.config.encoder)
    metadata = features.FeatureFacts(
        encoder=str(encoder),
        encoder_sha256=str(encoder.sha256),
        blocks=tuple(sorted(network.blocks)),
        size=config.needs.crops[FRAMES].size,
        grid=network.grid,
        width=network.model.config.embed_dim,
        **sampling,
    )
    return features.Writer(metadata, config.needs, encode, batch, config.data.reader)


def cache_videos(config: RunConfig, method: Method, run_dir: Path, device: torch.device) -> None:
    """Compute the features that `feature_cache` asks for, except for those that the run directory has.

    Raises:
        FeaturesError: The directory has other features, or the disk has no room.
    """
    settings = config.feature_cache
    assert settings is not None
    folder = run_dir / FEATURES
    videos = find_videos(Path(str(config.data.path)), config.data.pattern)
    writer = feature_writer(config, method, device, batch=BATCH_SIZE, fps=settings.fps)

    # Share the limit between the videos
    if settings.max_frames is not None:
        count = min(len(videos), max(1, settings.max_frames // MIN_FRAMES_PER_VIDEO))
        if count < len(videos):
            logger.warning("using %d of %d videos; for more, raise feature_cache.max_frames", count, len(videos))
        videos = [videos[number * len(videos) // count] for number in range(count)]
        writer = replace(writer, max_frames=settings.max_frames // count)

    forecast = features.forecast_features(videos, folder, writer)
    features.need_room(forecast, folder, "lower feature_cache.max_frames")
    done = 0
    with told(logger.info) as progress:

        def count_frames(frames: int) -> None:
            nonlocal done
            done += frames
            progress.update("caching features", done, max(done, forecast.frames))

        features.write_features(videos, folder, writer, progress=count_frames)


@torch.no_grad()
def held_out_error(config: RunConfig, network: FrozenEncoderNetwork, run_dir: Path) -> float | None:
    """Return the prediction error on the held-out footage over that of copying the source, across all levels.

    It is None, with a warning, if the held-out part of every video is too short for a pair.
    """
    assert config.feature_cache is not None
    share = config.feature_cache.held_out
    source = features.FeatureSource(run_dir / FEATURES, config.data.gap, span=(1 - share, 1))
    dynamics = network.model.dynamics

    errors = []
    try:
        for batch in example_batches(source, config.needs, HELD_OUT_PAIRS):
            tokens = network.tokens({name: values.to(network.model.device) for name, values in batch.items()})
            motion = dynamics(tokens, {block: swap_frames(values) for block, values in tokens.items()}, network.grid)
            copies = network.model.prediction_targets(tokens, network.grid)
            for level, predicted in zip(motion.levels, motion.predicted, strict=True):
                target = swap_frames(copies[level])
                errors.append([prediction_error(each, target).mean().item() for each in (predicted, copies[level])])
    except SampleError as error:
        logger.warning("nothing to measure on: feature_cache.held_out=%g leaves no pair of frames (%s)", share, error)
        return None
    prediction, copying = np.mean(errors, axis=0)
    return float(prediction / max(copying, 1e-12))
