"""The features or the frames of a run's videos, cached in its directory."""

import hashlib
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from midway_hub._utils.deletion import delete_files
from midway_hub._utils.files import read_json, write_json
from midway_hub._utils.progress import told
from midway_hub.media.video import VideoError
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data import features
from midway_hub.training.data.clip import ClipSource
from midway_hub.training.data.flow_provider.providers import FILES, WORLD
from midway_hub.training.data.footage import (
    MIN_FRAMES_PER_VIDEO,
    STILL,
    Footage,
    FootageChooser,
    footage_of_earlier_release,
)
from midway_hub.training.data.packs.forecast import check_room, free_bytes
from midway_hub.training.data.rejections import TooManyRejectedError, check_rejected, format_rejected
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.shots import Scan, scan_frames
from midway_hub.training.data.sources.decoded import (
    DecodedFrame,
    DecodedVideos,
    decode_frames,
    file_of,
    has_frames,
    read_frames,
    write_frames,
)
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
SAMPLED_FRAMES = 64  # that `cache_sample` caches
FOOTAGE = "footage.json"  # file in the run directory with the chosen frames, and the videos that were skipped
REMEDY = "start the run again in another directory"
BATCH_SIZE = 8  # frames per forward pass of the encoder


class CachedVideos(features.FeatureSource):
    """The training part of a run's cache. It has the videos' fingerprint, since the cache may be deleted."""

    def __init__(self, config: RunConfig, run_dir: Path, fingerprint: Callable[[], dict[str, Any]]) -> None:
        footage = read_footage(run_dir)
        super().__init__(run_dir / FEATURES, config.data.gap, subset=footage.training, cuts=footage.cuts)
        self.left_out = footage.left_out
        self._fingerprint = fingerprint

    def fingerprint(self) -> dict[str, Any]:
        return self._fingerprint()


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
    check_room(folder, total * writer.facts.frame_bytes, free_bytes(folder), features.FeaturesError, advice)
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
    is_scanned = read_json(run_dir / FOOTAGE, REMEDY).get("scanned")

    folder = run_dir / DECODED
    missing = {
        name: numbers for name, numbers in footage.frames.items() if not has_frames(file_of(folder, name), numbers)
    }
    with _counting("decoding the videos", sum(map(len, missing.values()))) as count_frames:
        for name, numbers in missing.items():
            if name not in videos.paths:
                raise ConfigError(f"the run began with {name}, which {config.data.path} lacks; restore it, or {REMEDY}")
            file = file_of(folder, name)
            with videos.open(name, footage.stretched) as video:
                write_frames(file, decode_frames(video, _counted(numbers, count_frames), config.frame_cache.short_side))
            if has_frames(file, numbers):
                continue

            file.unlink(missing_ok=True)
            if is_scanned:
                raise VideoError(f"{name}: some of its frames can no longer be decoded; restore it, or {REMEDY}")
            logger.warning("skipping %s, which is damaged, as the release that began this run did", name)


def cache_sample(config: RunConfig, method: Method, folder: Path, device: torch.device) -> ClipSource:
    """Cache a few frames or their features in an empty folder, and return a source that reads them as a run would.

    Raises:
        TooManyRejectedError: No video is usable, or too few.
    """
    videos = Recordings(config.data)
    footage = _make_chooser(config, videos, max_frames=SAMPLED_FRAMES, held_out=0).choose()
    _check_rejected(config, footage, len(videos.paths))
    if config.frame_cache is None:
        _write_features(videos, footage, _run_writer(config, method, device), folder)
        return features.FeatureSource(folder, config.data.gap)

    for name, numbers in footage.training.items():
        with videos.open(name, footage.stretched) as video:
            write_frames(file_of(folder, name), decode_frames(video, numbers, config.frame_cache.short_side))
    return DecodedVideos(folder, footage.training, config.data.gap, {}, config.needs.frames, cuts=footage.cuts)


def decoded_sources(
    config: RunConfig, run_dir: Path, fingerprint: dict[str, Any]
) -> tuple[DecodedVideos, HeldOutFootage | None]:
    """Return the training part of a run's cached frames, and the held-out part if there is one."""
    footage = read_footage(run_dir)
    folder = run_dir / DECODED
    skipped = [(name, "a frame cannot be decoded") for name in footage.frames if not file_of(folder, name).is_file()]
    open_part = partial(DecodedVideos, folder, gap=config.data.gap, fingerprint=fingerprint, cuts=footage.cuts)
    training = open_part(footage.training, frames=config.needs.frames, left_out=footage.left_out + skipped)
    held_out = open_part(footage.held_out)
    return training, _held_out(held_out, footage) if len(held_out) else None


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
    is_earlier = stored.get("earlier_release") if stored else has_begun or any((run_dir / FEATURES).glob("*"))

    if is_earlier and config.feature_cache is not None and config.data.source == "videos":
        options = config.feature_cache.model_dump()
        footage = footage_of_earlier_release(list(videos.paths.items()), reader=config.data.reader, **options)
        write_json(file, {**asdict(footage), "earlier_release": True})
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
    gap = config.data.gap
    short_side = SCANNED_SIDE if config.frame_cache is None else config.frame_cache.short_side

    def decode(name: str, numbers: list[int], progress: Callable[[int], None]) -> Iterator[DecodedFrame]:
        with videos.open(name, plan.stretched) as video:
            yield from decode_frames(video, _counted(numbers, progress), short_side)

    def read(name: str, numbers: list[int]) -> Iterator[DecodedFrame]:
        file = file_of(run_dir / DECODED, name)
        if name in scanned:
            with _counting(f"searching {name} for motion", len(numbers)) as count_searched:
                yield from decode(name, numbers, count_searched)
        elif config.frame_cache is None:
            yield from decode(name, numbers, count_frames)
        elif has_frames(file, numbers):
            count_frames(len(numbers))
            yield from read_frames(file, numbers)
        else:
            write_frames(file, decode(name, numbers, count_frames))
            yield from read_frames(file, numbers)
        scanned.add(name)

    def scan(name: str, numbers: list[int]) -> Scan:
        frames = read(name, numbers)
        if gap.unit == "frames":
            frames = ((number, number, pixels) for number, _, pixels in frames)
        return scan_frames(frames, gap.range[1])

    with _counting("decoding the videos", sum(map(len, plan.frames.values()))) as count_frames:
        footage = chooser.choose(scan)

    # Only `frame_cache` refuses footage without any motion
    if config.frame_cache is None and not footage.training and STILL in footage.rejected.values():
        logger.warning("nothing moves in %s within %s", config.data.path, gap)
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
            delete_files(run_dir / DECODED, (file_of(run_dir / DECODED, name) for name in videos))
    finally:
        lock.release()


def _check_rejected(config: RunConfig, footage: Footage, num_videos: int) -> None:
    """Raise an error if no video is left, or if too many are unusable. Still ones do not count towards that limit."""
    data = config.data
    unusable = [(name, reason) for name, reason in footage.rejected.items() if reason != STILL]
    if not footage.training and not unusable:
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


def held_out_features(config: RunConfig, run_dir: Path) -> HeldOutFootage | None:
    """Return the held-out part of a run's cache; None if there is none."""
    footage = read_footage(run_dir)
    if not footage.held_out:
        return None
    source = features.FeatureSource(run_dir / FEATURES, config.data.gap, subset=footage.held_out, cuts=footage.cuts)
    return _held_out(source, footage)


def _held_out(source: ClipSource, footage: Footage) -> HeldOutFootage:
    ends = len(footage.held_out.keys() & footage.training.keys())
    return HeldOutFootage(source, ends=ends, whole=len(footage.held_out) - ends)
