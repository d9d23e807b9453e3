"""The names that `curate --cut` gave its clips up to release 0.7."""

from collections import Counter
from collections.abc import Iterable
from pathlib import Path


def earlier_clip_prefixes(videos: Iterable[str]) -> dict[str, str]:
    """Map videos to how the names of their clips began: with the video's stem and its size in bytes.

    Videos that share a prefix are left out, because a clip with that prefix may be of any of them.
    """
    prefixes = {video: f"{Path(video).stem}-{Path(video).stat().st_size:x}" for video in videos if Path(video).exists()}
    counts = Counter(prefixes.values())
    return {video: prefix for video, prefix in prefixes.items() if counts[prefix] == 1}
