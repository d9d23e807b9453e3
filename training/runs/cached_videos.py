"""The features or the frames of a run's videos, cached in its directory."""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.deletion import delete_files
from midway_hub._utils.progress import told
from midway_hub.media.files import read_json, write_json
from midway_hub.media.video import VideoError
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data import features
from midway_hub.training.data.clip import ClipSource, SampleError
from midway_hub.training.data.dataset import Quarantine, Rejection
from midway_hub.training.data.examples import MovingPairs
from midway_hub.training.data.footage import Footage, choose_footage, footage_of_earlier_release
from midway_hub.training.data.packs.forecast import check_room, free_bytes
from midway_hub.training.data.sources.decoded import DecodedVideos, decode_video, file_of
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
DECODED = "frames"  # the same for `frame_cache`
MIN_FRAMES = 150  # to train on with `frame_cache`; half a minute at its default rate
MOTION_SAMPLES = 64  # pairs, of which one has to show motion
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
    with _counting("caching features", total) as count_frames:
        used = [(name, path) for name, path in videos if name in chosen]
        features.write_features(used, folder, replace(writer, chosen=chosen), progress=count_frames)


def cache_frames(config: RunConfig, run_dir: Path, pairs: int) -> None:
    """Decode the frames that `frame_cache` asks for, except for those that the run directory has.

    Args:
        config: The run's configuration.
        run_dir: Its directory.
        pairs: How many the run trains on. A short trial needs no more frames than that.

    Raises:
        TooManyRejectedError: More videos are unusable than `data.max_rejected` allows, or all of them.
        ConfigError: There is too little footage, or nothing moves in it.
    """
    assert config.frame_cache is not None
    videos = find_videos(Path(str(config.data.path)), config.data.pattern)
    _record_footage(config, videos, run_dir)
    footage = read_footage(run_dir)
    if (count := sum(map(len, footage.training.values()))) < min(MIN_FRAMES, pairs):
        raise ConfigError(
            f"{config.data.path} has only {count} frames to train on at frame_cache.fps={config.frame_cache.fps}, "
            f"and at least {MIN_FRAMES} are needed. Use more footage; ten minutes from a moving camera work well"
        )

    folder = run_dir / DECODED
    folder.mkdir(exist_ok=True)
    missing = {name: numbers for name, numbers in footage.frames.items() if not file_of(folder, name).is_file()}
    paths = dict(videos)
    options: dict[str, Any] = {"short_side": config.frame_cache.short_side, "reader": config.data.reader}
    quarantine = Quarantine(len(videos), config.data.max_rejected)
    with _counting("decoding the videos", sum(map(len, missing.values()))) as count_frames:
        for item, (name, numbers) in enumerate(missing.items()):
            try:
                decode_video(paths[name], numbers, file_of(folder, name), progress=count_frames, **options)
            except VideoError as error:
                logger.warning("skipping %s", error)
                quarantine.add([Rejection(item, name, str(error))])

    moving = MovingPairs(DecodedVideos(folder, footage.training, config.data.gap, {}))
    generator = np.random.default_rng(0)
    for index in generator.integers(len(moving), size=MOTION_SAMPLES):
        with suppress(SampleError):
            moving.clips(index, 1, generator)
            return
    raise ConfigError(
        f"nothing moves in {config.data.path} within {config.data.gap}; use other footage, or raise data.gap"
    )


def decoded_sources(
    config: RunConfig, run_dir: Path, fingerprint: dict[str, Any]
) -> tuple[DecodedVideos, HeldOutFootage | None]:
    """Return the training part of a run's cached frames, and the held-out part if there is one."""
    footage = read_footage(run_dir)
    training = DecodedVideos(run_dir / DECODED, footage.training, config.data.gap, fingerprint, config.needs.frames)
    held_out = DecodedVideos(run_dir / DECODED, footage.held_out, config.data.gap, fingerprint)
    return training, _held_out(held_out, footage) if len(held_out) else None


@contextmanager
def _counting(step: str, total: int) -> Iterator[Callable[[int], None]]:
    """Yield a function that adds frames to the progress in the log."""
    done = 0
    with told(logger.info) as progress:

        def count_frames(frames: int) -> None:
            nonlocal done
            done += frames
            progress.update(step, done, total)

        yield count_frames


def _record_footage(config: RunConfig, videos: Sequence[tuple[str, str]], run_dir: Path) -> None:
    """Choose the run's frames and record them. They can change, like its videos, until it has a checkpoint."""
    section = "feature_cache" if config.frame_cache is None else "frame_cache"
    options: dict[str, Any] = {"held_out": config.validation.held_out, "reader": config.data.reader}
    options |= getattr(config, section).model_dump(exclude={"short_side"})
    file = run_dir / FOOTAGE
    stored = read_json(file, REMEDY) if file.is_file() else None
    has_begun = bool(checkpoint_steps(run_dir))
    is_earlier = stored.get("earlier_release") if stored else has_begun or any((run_dir / FEATURES).glob("*"))

    if is_earlier and config.frame_cache is None:
        record = {**asdict(footage_of_earlier_release(videos, **options)), "earlier_release": True}
    elif has_begun and stored:
        return
    else:
        footage = choose_footage(videos, config.data.gap, **options)
        _report_unused(footage, len(videos), config.data.max_rejected, section)
        record = {**asdict(footage), "videos_hash": hash_files(videos)}
        if config.frame_cache is not None:
            record["short_side"] = config.frame_cache.short_side
        if stored is not None and stored != record:
            _delete_caches(run_dir, read_footage(run_dir).frames, has_features="short_side" not in stored)
    run_dir.mkdir(parents=True, exist_ok=True)
    write_json(file, record)


def _delete_caches(run_dir: Path, videos: Iterable[str], *, has_features: bool) -> None:
    """Delete what an earlier start cached for its videos. The folders may also contain files of the user's."""
    lock = Lock(run_dir / LOCK)  # a job that has not saved a checkpoint yet may be reading them
    lock.acquire()
    try:
        if has_features:
            features.delete_features(run_dir / FEATURES)
        else:
            delete_files(run_dir / DECODED, (file_of(run_dir / DECODED, name) for name in videos))
    finally:
        lock.release()


def _report_unused(footage: Footage, num_videos: int, max_rejected: float, section: str) -> None:
    """Warn of the videos that are left out, or raise a TooManyRejectedError."""
    quarantine = Quarantine(num_videos, max_rejected if footage.training else 0)
    quarantine.add(Rejection(item, *entry) for item, entry in enumerate(footage.rejected.items()))
    if footage.rejected:
        logger.warning("skipping %d of %d videos:\n%s", len(footage.rejected), num_videos, quarantine.format_files())

    num_used = len(footage.frames)
    if num_used + len(footage.rejected) < num_videos:
        logger.warning("using %d of %d videos; for more, raise %s.max_frames", num_used, num_videos, section)


def held_out_features(config: RunConfig, run_dir: Path) -> HeldOutFootage | None:
    """Return the held-out part of a run's cache; None if there is none."""
    footage = read_footage(run_dir)
    if not footage.held_out:
        return None
    return _held_out(features.FeatureSource(run_dir / FEATURES, config.data.gap, subset=footage.held_out), footage)


def _held_out(source: ClipSource, footage: Footage) -> HeldOutFootage:
    ends = len(footage.held_out.keys() & footage.training.keys())
    return HeldOutFootage(source, ends=ends, whole=len(footage.held_out) - ends)
