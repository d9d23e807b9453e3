"""The features or the frames of a run's videos, cached in its directory."""

import hashlib
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.files.json import read_json, write_json
from midway_hub._utils.files.scratch import remove_leftovers
from midway_hub._utils.progress import told
from midway_hub.media.video import VideoError
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.training import migrations
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data import features, store
from midway_hub.training.data.clip import DecodedFrame
from midway_hub.training.data.flow_provider.providers import FILES, WORLD
from midway_hub.training.data.footage import (
    MIN_FRAMES_PER_VIDEO,
    PHOTOGRAPHS,
    STILL,
    Footage,
    FootageChooser,
)
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.packs.forecast import check_room
from midway_hub.training.data.rejections import TooManyRejectedError, check_rejected, format_rejected
from midway_hub.training.data.settings import DataSettings, GapSettings
from midway_hub.training.data.sources.recordings import Recordings
from midway_hub.training.data.sources.videos import hash_files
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
FLOW_CACHE = "flow_cache"  # the same for `frame_cache.flow`
MIN_FRAMES = 150  # with `frame_cache`, including those that are held out; half a minute at its default rate
SCANNED_SIDE = 128  # pixels of the short side at which frames are scanned, if they are not cached
FOOTAGE = "footage.json"  # file in the run directory with the chosen frames, and the videos that were skipped
REMEDY = "start the run again in another directory"
FRAMES_PER_ITEM = 32  # with `frame_cache`, a longer video is visited that much more often
BATCH_SIZE = 8  # frames per forward pass of the encoder


def read_footage(run_dir: Path) -> Footage:
    """Read which frames a run trains on and holds out."""
    record = read_json(run_dir / FOOTAGE, REMEDY, keys=("training", "held_out", "rejected"))
    return Footage(**{field.name: record[field.name] for field in fields(Footage) if field.name in record})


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
    videos = Recordings(config.data)
    writer = _run_writer(config, method, device)
    _record_footage(config, videos, run_dir)
    _write_features(videos, read_footage(run_dir), writer, run_dir / FEATURES)


def _run_writer(config: RunConfig, method: Method, device: torch.device) -> features.Writer:
    assert config.feature_cache is not None
    return feature_writer(config, method, device, batch=BATCH_SIZE, fps=config.feature_cache.fps)


def _write_features(videos: Recordings, footage: Footage, writer: features.Writer, folder: Path) -> None:
    chosen = footage.frames
    writer = replace(writer, chosen=chosen, opener=partial(videos.open, stretched=footage.stretched))
    total = sum(map(len, chosen.values()))
    advice = "lower feature_cache.max_frames"
    check_room(folder, total * writer.facts.frame_bytes, features.FeaturesError, advice)
    with _counting("caching features", total) as count_frames:
        used = [(name, path) for name, path in videos.paths.items() if name in chosen]
        features.write_features(used, folder, writer, progress=count_frames)


def cache_frames(config: RunConfig, run_dir: Path, pairs: int) -> None:
    """Decode the frames that `frame_cache` asks for, except for those that the run directory has.

    Args:
        config: The run's configuration.
        run_dir: Its directory.
        pairs: How many the run trains on. A short trial needs no more frames than that.

    Raises:
        TooManyRejectedError: More videos are unusable than `data.max_rejected` allows, or all of them.
        ConfigError: There is too little footage, or nothing moves in it.
        VideoError: Frames that the run began with can no longer be decoded.
    """
    assert config.frame_cache is not None
    videos = Recordings(config.data)
    _record_footage(config, videos, run_dir, min_frames=min(MIN_FRAMES, pairs))
    footage = read_footage(run_dir)
    record = read_json(run_dir / FOOTAGE, REMEDY)

    folder = run_dir / DECODED
    remove_leftovers(folder)
    missing = {name: numbers for name, numbers in footage.frames.items() if not _has_frames(folder, name, numbers)}
    with _counting("decoding the videos", sum(map(len, missing.values()))) as count_frames:
        for name, numbers in missing.items():
            if name not in videos.paths:
                raise ConfigError(f"the run began with {name}, which {config.data.path} lacks; restore it, or {REMEDY}")
            counted = _counted(numbers, count_frames)
            _write_frames(folder, name, videos.decode(name, counted, config.frame_cache.short_side, footage.stretched))
            if _has_frames(folder, name, numbers):
                continue

            store.delete_shards(folder, [name])
            if not migrations.skips_damaged_video(record, name):
                raise VideoError(f"{name}: some of its frames can no longer be decoded; restore it, or {REMEDY}")
    migrations.delete_earlier_frames(folder, footage.frames)


def _write_frames(folder: Path, name: str, frames: Iterable[DecodedFrame]) -> None:
    rows = (
        {
            "frame_indices": np.array([number], np.int64),
            "timestamps": np.array([seconds], float),
            "pictures": pixels[None],
        }
        for number, seconds, pixels in frames
    )
    store.write_shard(folder, store.shard_path(folder, name), rows)


def _has_frames(folder: Path, name: str, numbers: Sequence[int]) -> bool:
    file = store.shard_path(folder, name)
    return file.is_file() and bool(np.isin(numbers, store.open_stored(name, [file]).numbers).all())


def cached_sources(
    config: RunConfig, run_dir: Path, fingerprint: Mapping[str, Any]
) -> tuple[store.StoredVideos, HeldOutFootage | None]:
    """Return the training part of a run's cache with the videos' `fingerprint`, and the held-out part if it has one."""
    footage = read_footage(run_dir)
    training, held_out = open_cache(
        _cache_folder(config, run_dir), footage, config.data.gap, config.needs.frames, fingerprint
    )
    skipped = sorted(footage.frames.keys() - training.shards.keys() - held_out.shards.keys())
    training.left_out = footage.left_out + [(name, "a frame cannot be decoded") for name in skipped]

    ends = len(footage.held_out.keys() & footage.training.keys())
    return training, HeldOutFootage(held_out, ends=ends, whole=len(footage.held_out) - ends) if len(held_out) else None


def open_cache(
    folder: Path,
    footage: Footage,
    gap: GapSettings,
    frames: Frames = PAIR,
    fingerprint: Mapping[str, Any] | None = None,
) -> tuple[store.StoredVideos, store.StoredVideos]:
    """Return the clips to train on in a run's `FEATURES` or `DECODED` folder, and the held-out pairs."""

    def open_part(subset: Mapping[str, Sequence[int]], frames: Frames) -> store.StoredVideos:
        if folder.name == FEATURES:
            items = [name for name in features.read_metadata(folder)[1] if name in subset]
        else:
            items = [name for name, numbers in subset.items() for _ in numbers[::FRAMES_PER_ITEM]]
        return store.StoredVideos(
            folder, items, gap, fingerprint or {}, frames=frames, subset=subset, cuts=footage.cuts
        )

    return open_part(footage.training, frames), open_part(footage.held_out, PAIR)


def _cache_folder(config: RunConfig, run_dir: Path) -> Path:
    return run_dir / (FEATURES if config.frame_cache is None else DECODED)


def with_flow_cache(config: RunConfig, run_dir: Path | None) -> DataSettings:
    """Return the `data` section, with a flow cache in the run directory if `frame_cache.flow` asks for one."""
    flow = config.data.flow
    is_wanted = config.frame_cache is not None and config.frame_cache.flow
    if not is_wanted or run_dir is None or flow.cache is not None or flow.provider in (WORLD, FILES):
        return config.data
    return config.data.model_copy(update={"flow": flow.model_copy(update={"cache": run_dir / FLOW_CACHE})})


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


def _counted(numbers: Sequence[int], count_frames: Callable[[int], None]) -> Iterator[int]:
    for number in numbers:
        yield number
        count_frames(1)


def _cache_section(config: RunConfig) -> str:
    """Return the key of the cache that a run has."""
    return "feature_cache" if config.frame_cache is None else "frame_cache"


def _make_chooser(config: RunConfig, videos: Recordings, **changes: Any) -> FootageChooser:
    section = _cache_section(config)
    options: dict[str, Any] = {"held_out": config.validation.held_out, "fps_key": f"{section}.fps"}
    options |= getattr(config, section).model_dump(exclude={"short_side", "flow"}) | changes
    return FootageChooser(
        videos.paths, videos.open, config.data.gap, frames=config.needs.frames, cuts=videos.breaks(), **options
    )


def _record_footage(config: RunConfig, videos: Recordings, run_dir: Path, min_frames: int = 0) -> None:
    """Choose the run's frames and record them. They can change, like its videos, until it has a checkpoint."""
    file = run_dir / FOOTAGE
    stored = read_json(file, REMEDY) if file.is_file() else {}
    has_begun = bool(checkpoint_steps(run_dir))

    if config.feature_cache is not None and config.data.source == "videos":
        options = {"reader": config.data.reader, **config.feature_cache.model_dump()}
        has_features = has_begun or any((run_dir / FEATURES).glob("*"))
        if footage_record := migrations.upgrade_footage(stored, videos.paths, has_features=has_features, **options):
            write_json(file, footage_record)
            return
    if has_begun and stored:
        return

    # Plan from the indexes, so that most mistakes are reported before anything is decoded
    chooser = _make_chooser(config, videos)
    plan = chooser.choose()
    _check_rejected(config, plan, len(videos.paths))
    _check_length(config, plan, plan, min_frames)

    # The plan is recorded first, because it names the files that the scan writes
    identity = _identify(config, videos, plan)
    is_same = all(stored.get(key) == value for key, value in identity.items())
    if not is_same:
        if stored:
            names = [*read_footage(run_dir).frames, *stored["rejected"]]
            _delete_caches(run_dir, names, has_features="short_side" not in stored)
        run_dir.mkdir(parents=True, exist_ok=True)
        write_json(file, asdict(plan) | identity)
    if not (is_same and stored.get("scanned")):
        write_json(file, asdict(_scan(config, videos, chooser, plan, run_dir)) | identity | {"scanned": True})

    footage = read_footage(run_dir)
    _check_rejected(config, footage, len(videos.paths))
    _check_length(config, plan, footage, min_frames)
    _report(footage, len(videos.paths), _cache_section(config))


def _identify(config: RunConfig, videos: Recordings, plan: Footage) -> dict[str, Any]:
    """Return what a scan and the caches depend on."""
    stats = (file.stat() for name in plan.frames for file in videos.files(name))
    versions = [(stat.st_size, stat.st_mtime_ns) for stat in stats]  # a repaired file may have the same size
    data = config.data
    inputs = (plan, versions, data.gap, data.frame_rate, data.frame_times, config.needs.frames)
    identity: dict[str, Any] = {
        "videos_hash": hash_files(videos.paths.items()),
        "plan_hash": hashlib.sha256(ascii((_cache_section(config), inputs)).encode()).hexdigest(),
    }
    if config.frame_cache is not None:
        identity["short_side"] = config.frame_cache.short_side
    return identity


def _scan(config: RunConfig, videos: Recordings, chooser: FootageChooser, plan: Footage, run_dir: Path) -> Footage:
    """Choose the frames by their contents. With `frame_cache`, the planned frames are cached on the way."""
    scanned: set[str] = set()
    folder = run_dir / DECODED
    short_side = SCANNED_SIDE if config.frame_cache is None else config.frame_cache.short_side

    def decode(name: str, numbers: list[int]) -> Iterator[DecodedFrame]:
        if name in scanned:
            with _counting(f"searching {name} for motion", len(numbers)) as count_searched:
                yield from videos.decode(name, _counted(numbers, count_searched), short_side, plan.stretched)
            return

        scanned.add(name)
        frames = videos.decode(name, _counted(numbers, count_frames), short_side, plan.stretched)
        if config.frame_cache is None:
            yield from frames
            return

        if _has_frames(folder, name, numbers):
            count_frames(len(numbers))
        else:
            _write_frames(folder, name, frames)
        cached = store.open_stored(name, [store.shard_path(folder, name)])
        cached = cached.select(np.isin(cached.numbers, numbers))
        yield from zip(cached.numbers, cached.seconds, cached.read(cached.numbers), strict=True)

    with _counting("decoding the videos", sum(map(len, plan.frames.values()))) as count_frames:
        footage = chooser.choose(decode)

    # Only `frame_cache` refuses footage without any motion
    if config.frame_cache is None and not footage.training and STILL in footage.rejected.values():
        logger.warning("nothing moves in %s within %s", config.data.path, config.data.gap)
        return plan
    return footage


def _delete_caches(run_dir: Path, videos: Iterable[str], *, has_features: bool) -> None:
    """Delete what an earlier start cached for its videos. The folders may also contain files of the user's."""
    lock = Lock(run_dir / LOCK)  # a job that has not saved a checkpoint yet may be reading them
    lock.acquire()
    try:
        if has_features:
            features.delete_features(run_dir / FEATURES)
        else:
            store.delete_shards(run_dir / DECODED, videos)
    finally:
        lock.release()


def _check_rejected(config: RunConfig, footage: Footage, num_videos: int) -> None:
    """Raise an error if no video is left, or if too many are unusable. Only damaged and short ones count."""
    data = config.data
    unusable = [(name, reason) for name, reason in footage.rejected.items() if reason not in (STILL, PHOTOGRAPHS)]
    if not footage.training and set(footage.rejected.values()) <= {STILL}:
        raise ConfigError(f"nothing moves in {data.path} within {data.gap}; use other footage, or raise data.gap")
    if not footage.training:
        files = format_rejected(footage.left_out)
        raise TooManyRejectedError(f"no video in {data.path} can be used:\n{files}")
    check_rejected(len(unusable), num_videos, data.max_rejected, unusable)


def _check_length(config: RunConfig, plan: Footage, footage: Footage, min_frames: int) -> None:
    """Raise a ConfigError if the usable videos have too few readable frames, whether or not these move."""
    planned = plan.frames
    names = [name for name in planned if footage.rejected.get(name, STILL) == STILL]
    count = sum(len(planned[name]) - len(footage.damaged.get(name, ())) for name in names)
    if config.frame_cache is None or count >= min_frames:
        return

    advice = "Use more footage; ten minutes from a moving camera work well"
    max_frames = config.frame_cache.max_frames
    if max_frames is not None and max_frames < MIN_FRAMES + MIN_FRAMES_PER_VIDEO:  # shares are rounded down
        advice = f"Raise frame_cache.max_frames, which is {max_frames}"
    elif config.data.source == "frames" and config.data.frame_times is None:
        advice += f". If the images were not taken at {config.data.frame_rate:g} per second, set data.frame_rate"
    files = format_rejected(footage.left_out)
    raise ConfigError(
        f"{config.data.path} has only {count} usable frames at frame_cache.fps={config.frame_cache.fps or 'null'}, and "
        f"at least {MIN_FRAMES} are needed. {advice}\n{files}".rstrip()
    )


def _report(footage: Footage, num_videos: int, section: str) -> None:
    """Log what is left out of the videos, and what is changed."""
    if footage.left_out:
        files = format_rejected(footage.left_out)
        logger.warning("skipping %d of %d videos, in whole or in part:\n%s", len(footage.left_out), num_videos, files)
    if footage.stretched:
        logger.info("stretching the contrast of %d videos, such as %s", len(footage.stretched), footage.stretched[0])
    if footage.cuts:
        num_shots = sum(len(cuts) + 1 for cuts in footage.cuts.values())
        logger.info("%d videos are split into %d shots; no clip crosses a cut", len(footage.cuts), num_shots)
    if footage.quiet:
        count = sum(map(len, footage.frames.values()))
        logger.log(
            logging.WARNING if count < MIN_FRAMES else logging.INFO,
            "%d videos are often still, so only their moments with motion are used; the run has %d frames in all",
            len(footage.quiet),
            count,
        )

    num_used = len(footage.frames)
    if num_used + len(footage.rejected) < num_videos:
        logger.warning("using %d of %d videos; for more, raise %s.max_frames", num_used, num_videos, section)
