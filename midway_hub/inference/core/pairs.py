"""The input of a task on pairs of frames: a clip, two images, or two batches of images."""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from midway_hub.batching import CONSECUTIVE, Pairing
from midway_hub.media.clip import ALL_FRAMES, Clip, Frame, Reading
from midway_hub.media.image_clips import ImageClip, SingleImage
from midway_hub.media.inputs import PAIR, is_several, open_clip


def open_pairs(
    source: Any,
    target: Any,
    reading: Reading = ALL_FRAMES,
    *,
    task: str,
    stream: bool = False,
    pairing: Pairing = CONSECUTIVE,
) -> tuple[Clip, Iterable[Iterable[Frame]]]:
    """Open the input of a task on pairs of frames: a clip, two images, or two batches of images.

    Args:
        source: As for `midway_hub.flow`.
        target: As for `midway_hub.flow`.
        reading: Which frames are read, and how.
        task: The name of the function, for error messages.
        stream: As for `open_clip`.
        pairing: Which frames of a clip form pairs.

    Returns:
        The first frames of all pairs; and the sequences whose frames `pairing` pairs up.

    Raises:
        ValueError: There is no pair, or the batches differ in length; and as `open_clip`.
    """
    if target is None:
        clip = open_clip(source, reading, stream=stream)
        if isinstance(clip, SingleImage):
            advice = ", or give a stack of grey frames a channel axis" if getattr(source, "ndim", 0) == 3 else ""
            raise ValueError(f"{task} needs two images or a video, got one image; call {task}(first, second){advice}")
        return first_frames(clip, task, pairing), [pairing.read(clip)]

    for name in ("every", "sample_fps", "start", "end", "skip_broken"):
        if getattr(reading, name) != getattr(ALL_FRAMES, name):
            raise ValueError(f"{name}={getattr(reading, name)!r} applies to clips, but pairs were given; leave it out")
    sources, targets = (list(each) if is_several(each) else [each] for each in (source, target))
    if len(sources) != len(targets) or not sources:
        raise ValueError(f"{task} needs one target per source image, got {len(targets)} for {len(sources)}")

    # One clip, so that both sides are stretched alike
    both = ImageClip(dict(enumerate([*sources, *targets])), reading)
    firsts = both.part(slice(len(sources)))
    return firsts, zip(firsts, both.part(slice(len(sources), None)), strict=True)


def read_one_pair(source: Any, target: Any, pair: Sequence[int] | None, reading: Reading) -> list[Frame]:
    """Read two images, or the two frames of a clip that `pair` numbers; by default its first two.

    Raises:
        ValueError: The clip has no such frames, or `pair` is given beside two images; and as `open_clip`.
    """
    if target is not None and (pair is not None or is_several(source) or is_several(target)):
        raise ValueError(f"pass either two single images, or one clip and pair=; got a target and pair={pair!r}")
    numbers = np.asarray((0, 1) if pair is None else pair)
    with open_clip(source if target is None else [source, target], reading) as clip:
        if numbers.shape != (PAIR,) or numbers.dtype.kind not in "iu" or not np.isin(numbers, clip.numbers).all():
            raise ValueError(
                f"pair must be two frame numbers, got {numbers.tolist()} for an input of {clip.count} frame(s); to "
                "compare two images, pass both"
            )
        return [clip.frame(clip.numbers.index(number), clip.read([number])[0]) for number in numbers.tolist()]


def is_one_pair(source: Any, target: Any) -> bool:
    """Return whether the arguments of `open_pairs` are two images, whose result has no time axis."""
    return target is not None and not is_several(source)


def first_frames(clip: Clip, task: str, pairing: Pairing = CONSECUTIVE) -> Clip:
    """Return the first frames of all pairs; a ValueError refuses a clip that has no pair."""
    firsts = pairing.sources(clip)
    if firsts.count != 0:
        return firsts

    clip.close()
    name = clip.files[0] if clip.files else "the clip"
    if clip.sample_fps is not None:
        raise ValueError(
            f"{name} has too few frames: {task} needs {pairing.offset + 1}, got {clip.count} with "
            f"sample_fps={clip.sample_fps:g} (--sample-fps); use a higher rate"
        )
    if pairing != CONSECUTIVE:
        gap = pairing.offset * clip.every
        raise ValueError(f"{name} has too few frames: {task} needs two that are {gap} apart; use a smaller gap")
    stride = f" with every={clip.every} (--every {clip.every}); use a smaller value" if clip.every > 1 else ""
    raise ValueError(f"{name} has too few frames: {task} needs two, got one{stride}")
