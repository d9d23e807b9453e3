"""Pretraining on videos whose features the run caches itself."""

import logging
import shutil
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from midway_hub._utils.progress import told
from midway_hub.media.files import read_json, write_json
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data import features
from midway_hub.training.data.dataset import Quarantine, Rejection
from midway_hub.training.data.footage import Footage, choose_footage, footage_of_earlier_release
from midway_hub.training.data.packs.forecast import check_room, free_bytes
from midway_hub.training.data.sources.videos import find_videos, hash_files
from midway_hub.training.data.views import normalise_views
from midway_hub.training.engine.checkpoint import checkpoint_steps
from midway_hub.training.engine.run_directory import LOCK, Lock
from midway_hub.training.methods import Method
from midway_hub.training.methods.latent_dynamics import FRAMES, FrozenEncoderNetwork
from midway_hub.training.runs.pretraining_config import RunConfig
from midway_hub.training.runs.validation import HeldOutFootage

logger = logging.getLogger("midway_hub")

FEATURES = "features"  # subfolder of the run directory; if it is deleted, a resumed run computes it again
FOOTAGE = "footage.json"  # file in the run directory with the chosen frames, and the videos that were skipped
REMEDY = "start the run again in another directory"
BATCH_SIZE = 8  # frames per forward pass of the encoder


class CachedVideos(features.FeatureSource):
    """The training part of a run's cache. It has the videos' fingerprint, since the cache may be deleted."""

    def __init__(self, config: RunConfig, run_dir: Path, fingerprint: Callable[[], dict[str, Any]]) -> None:
        super().__init__(run_dir / FEATURES, config.data.gap, subset=read_footage(run_dir).training)
        self._fingerprint = fingerprint

    def fingerprint(self) -> dict[str, Any]:
        return self._fingerprint()


def read_footage(run_dir: Path) -> Footage:
    """Read which frames a run trains on and holds out."""
    keys = ("training", "held_out", "rejected")
    record = read_json(run_dir / FOOTAGE, REMEDY, keys=keys)
    return Footage(**{key: record[key] for key in keys})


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
        TooManyRejectedError: More videos are unusable than `data.max_rejected` allows, or all of them.
        FeaturesError: The directory has other features, or the disk has no room.
        RunDirectoryInUseError: The videos have changed, but another process is training on their features.
    """
    assert config.feature_cache is not None
    folder = run_dir / FEATURES
    videos = find_videos(Path(str(config.data.path)), config.data.pattern)
    writer = feature_writer(config, method, device, batch=BATCH_SIZE, fps=config.feature_cache.fps)

    _record_footage(config, videos, run_dir)
    chosen = read_footage(run_dir).frames
    total = sum(map(len, chosen.values()))
    advice = "lower feature_cache.max_frames"
    check_room(folder, total * writer.facts.frame_bytes, free_bytes(folder), features.FeaturesError, advice)
    done = 0
    with told(logger.info) as progress:

        def count_frames(frames: int) -> None:
            nonlocal done
            done += frames
            progress.update("caching features", done, total)

        used = [(name, path) for name, path in videos if name in chosen]
        features.write_features(used, folder, replace(writer, chosen=chosen), progress=count_frames)


def _record_footage(config: RunConfig, videos: Sequence[tuple[str, str]], run_dir: Path) -> None:
    """Choose the run's frames and record them. They can change, like its videos, until it has a checkpoint."""
    assert config.feature_cache is not None
    options: dict[str, Any] = {**config.feature_cache.model_dump(), "reader": config.data.reader}
    file = run_dir / FOOTAGE
    stored = read_json(file, REMEDY) if file.is_file() else None
    has_begun = bool(checkpoint_steps(run_dir))
    is_earlier = stored.get("earlier_release") if stored else has_begun or any((run_dir / FEATURES).glob("*"))

    if is_earlier:
        record = {**asdict(footage_of_earlier_release(videos, **options)), "earlier_release": True}
    elif has_begun:
        return
    else:
        footage = choose_footage(videos, config.data.gap, **options)
        _report_unused(footage, len(videos), config.data.max_rejected)
        record = {**asdict(footage), "videos_hash": hash_files(videos)}
        if stored not in (None, record):
            _delete_features(run_dir)
    run_dir.mkdir(parents=True, exist_ok=True)
    write_json(file, record)


def _delete_features(run_dir: Path) -> None:
    lock = Lock(run_dir / LOCK)  # a job that has not saved a checkpoint yet may be reading them
    lock.acquire()
    try:
        shutil.rmtree(run_dir / FEATURES, ignore_errors=True)
    finally:
        lock.release()


def _report_unused(footage: Footage, num_videos: int, max_rejected: float) -> None:
    """Warn of the videos that are left out, or raise a TooManyRejectedError."""
    quarantine = Quarantine(num_videos, max_rejected if footage.training else 0)
    quarantine.add(Rejection(item, *entry) for item, entry in enumerate(footage.rejected.items()))
    if footage.rejected:
        logger.warning("skipping %d of %d videos:\n%s", len(footage.rejected), num_videos, quarantine.format_files())

    num_used = len(footage.frames)
    if num_used + len(footage.rejected) < num_videos:
        logger.warning("using %d of %d videos; for more, raise feature_cache.max_frames", num_used, num_videos)


def held_out_features(config: RunConfig, run_dir: Path) -> HeldOutFootage | None:
    """Return the held-out part of a run's cache; None if there is none."""
    footage = read_footage(run_dir)
    if not footage.held_out:
        return None
    ends = len(footage.held_out.keys() & footage.training.keys())
    source = features.FeatureSource(run_dir / FEATURES, config.data.gap, subset=footage.held_out)
    return HeldOutFootage(source, ends=ends, whole=len(footage.held_out) - ends)
