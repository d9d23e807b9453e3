"""Sources of clips, and the factory that opens the one that a configuration selects."""

from pathlib import Path

from midway_hub.training.data.clip import ClipSource
from midway_hub.training.data.flow_provider import WORLD
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.settings import DataSettings


def build_source(
    settings: DataSettings,
    *,
    frames: Frames = PAIR,
    flow: bool = False,
    seed: int = 0,
    index_cache: Path | None = None,
    shards: Path | None = None,
) -> ClipSource:
    """Open the source that the `data` section of a configuration selects, and check that it contains data.

    Args:
        settings: The `data` section.
        frames: The kind of clip to sample.
        flow: Whether the method needs optical flow. Synthetic scenes then include their ground truth, unless
            `data.flow` selects another provider.
        seed: The seed of synthetic scenes.
        index_cache: A folder that caches the frame index of each video, so that a visit need not scan the whole file.
        shards: A folder in which to record the shards that a run started with.

    Raises:
        FileNotFoundError: There is nothing at `data.path`.
        ValueError: `data.path` contains no usable data; the message says what it contains instead.
    """
    path = settings.path
    gap = settings.gap

    if settings.source == "synthetic":
        from midway_hub.training.data.synthetic import WorldSource

        return WorldSource(settings.world, seed, frames=frames, flow=flow and settings.flow.provider == WORLD)

    if settings.source in ("webdataset", "huggingface"):
        from midway_hub.training.data.shards.source import open_shards

        return open_shards(settings, frames, shards)

    if not isinstance(path, Path):  # a URL, which among the remaining sources only a pack accepts
        from midway_hub.training.data.packs.source import RemotePackSource
        from midway_hub.training.data.shards.source import open_cache

        return RemotePackSource(
            str(path), open_cache(settings), gap, mixed=settings.mixed_shards, retries=settings.retries, frames=frames
        )

    if settings.source == "pack":
        from midway_hub.training.data.packs.source import PackSource

        return PackSource(path, gap, frames=frames)

    if settings.source == "features":
        from midway_hub.training.data.features import open_features

        return open_features(path, gap, frames)

    if settings.source == "videos":
        from midway_hub.training.data.sources.videos import VideoSource

        return VideoSource(
            path, gap, pattern=settings.pattern, reader=settings.reader, index_cache=index_cache, frames=frames
        )

    from midway_hub.training.data.sources.frames import FrameSource

    return FrameSource(
        path,
        gap,
        pattern=settings.pattern,
        frame_rate=settings.frame_rate,
        frame_times=settings.frame_times,
        every_pair=settings.every_pair,
        skip_label_maps=settings.skip_label_maps,
        frames=frames,
    )
