"""The prompts of `propagate`, from its arguments and from the text that its command takes."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

import numpy as np

from midway_hub.inference.masks.drawing import Objects
from midway_hub.media.labels import IGNORE
from midway_hub.segmentation.labels.class_files import Colour
from midway_hub.segmentation.labels.prompts import ObjectMask, Planes
from midway_hub.tracking.objects.prompts import Prompt, checked_mask

PROMPT_TEXT = re.compile(r"\s*(?:(?P<id>\d+)\s*=)?(?P<value>.*?)(?:@\s*(?P<frame>\d+))?\s*", re.DOTALL)
EXCLUDED = "not"  # before a click

Schedule = dict[int, dict[int, Prompt]]
"""Prompts by frame number and object id."""


def read_prompts(
    mask: Any, box: Any, points: Any, prompts: Any = None, *, binary: bool = False, planes: Planes | None = None
) -> list[Prompt]:
    """Gather the prompts of `midway_hub.propagate`, which describes the arguments.

    Raises:
        TypeError: One of `prompts` is neither a `Prompt` nor a dict of its fields.
        ValueError: There is none, or one is malformed.
    """
    gathered = [*_mask_prompts(mask, binary=binary, planes=planes), *_box_prompts(box), *_click_prompts(points)]
    for prompt in [prompts] if isinstance(prompts, Prompt | Mapping) else prompts or ():
        if not isinstance(prompt, Prompt | Mapping):
            raise TypeError(f"prompts must be a list of midway_hub.Prompt, got a {type(prompt).__name__} in it")
        gathered.append(prompt if isinstance(prompt, Prompt) else Prompt(**prompt))
    if not gathered:
        raise ValueError("say what to follow: pass a box, points or a mask (--box, --points, --mask)")
    return gathered


def schedule_prompts(prompts: Sequence[Prompt], default_frame: int) -> tuple[Schedule, Objects]:
    """Give every prompt a frame and an object. A label map without an id keeps those of its pixels.

    Returns:
        The prompts by frame number and object id, and the objects' names and colours.

    Raises:
        ValueError: Two prompts for one object and frame contradict each other.
    """
    singles = _single_objects(prompts, default_frame)

    # New objects are numbered in order, so a later prompt can refer to them. Ids of earlier objects are taken.
    schedule: Schedule = {}
    names: dict[int, str] = {}
    colours: dict[int, Colour] = {}
    assigned: dict[object, int] = {}
    for single in singles:
        prompt, frame = single.prompt, single.frame
        object_id = prompt.id or assigned.get(single.identity)
        if object_id is None:
            taken = {*assigned.values(), *(other.prompt.id for other in singles if other.frame <= frame)}
            object_id = next(number for number in count(single.first_id) if number not in taken)
            assigned[single.identity] = object_id
        numbered = replace(prompt, id=object_id, frame=frame)
        in_frame = schedule.setdefault(frame, {})
        in_frame[object_id] = _merged(in_frame[object_id], numbered) if object_id in in_frame else numbered
        if name := prompt.name or names.get(object_id) or single.name:
            names[object_id] = name
        if single.colour:
            colours[object_id] = single.colour

    for in_frame in schedule.values():
        for prompt in in_frame.values():
            prompt.check_complete()
    ids = sorted({int(object_id) for in_frame in schedule.values() for object_id in in_frame})
    return schedule, Objects.of(ids, names, colours)


@dataclass(frozen=True)
class _SingleObject:
    """The prompt for one object, with what its mask says about it."""

    prompt: Prompt
    frame: int
    first_id: int = 1  # that it may get if it is new
    name: str | None = None
    colour: Colour | None = None

    @property
    def identity(self) -> object:
        """What is the same for one object in all masks that have no ids."""
        return self.name or self.colour or self.prompt


def _single_objects(prompts: Sequence[Prompt], default_frame: int) -> list[_SingleObject]:
    """Split masks into their objects. These come before all other prompts of their own or a later frame."""
    singles: list[_SingleObject] = []
    of_masks: list[_SingleObject] = []
    has_label_maps = any(
        prompt.mask is not None and prompt.id is None and prompt.mask.numbering == "stored" for prompt in prompts
    )
    for prompt in prompts:
        frame = default_frame if prompt.frame is None else prompt.frame
        mask = prompt.mask
        if mask is None or prompt.id is not None:
            singles.append(_SingleObject(prompt, frame))
            continue
        has_ids = mask.numbering == "stored" or (mask.numbering == "ambiguous" and has_label_maps)
        for key in mask.ids:
            part = replace(prompt, mask=_one_object(mask, key), id=key if has_ids else None)
            of_masks.append(_SingleObject(part, frame, key, mask.names.get(key), mask.colours.get(key)))

    for single in reversed(of_masks):
        later = (position for position, other in enumerate(singles) if other.frame >= single.frame)
        singles.insert(next(later, len(singles)), single)
    return singles


def split_mask_path(path: str | os.PathLike[str]) -> tuple[str, dict[str, Any]]:
    """Split `[ID=]FILE[@FRAME]` into the file and the rest, unless a file has that very name."""
    text = os.fspath(path)
    return (text, {}) if os.path.lexists(os.path.expanduser(text)) else _split(text)  # noqa: PTH111


def _split(text: str) -> tuple[str, dict[str, Any]]:
    match = PROMPT_TEXT.fullmatch(text)
    assert match is not None
    return match["value"], {name: int(match[name]) for name in ("id", "frame") if match[name]}


def _numbers(text: str, whole: str) -> list[float]:
    try:
        return [float(number) for number in text.split(",")]
    except ValueError:
        raise ValueError(
            f"expected a box [ID=]X0,Y0,X1,Y1[@FRAME] or clicks [ID=]X,Y;X,Y[@FRAME], in pixels; got {whole!r}"
        ) from None


def _mask_prompts(mask: Any, *, binary: bool, planes: Planes | None) -> Iterator[Prompt]:
    plain = []
    for each in mask if isinstance(mask, list | tuple) else [] if mask is None else [mask]:
        source, fields = split_mask_path(each) if isinstance(each, str | os.PathLike) else (each, {})
        if fields:
            yield Prompt(mask=checked_mask(source, binary=binary, planes=planes), **fields)
        else:
            plain.append(each)
    if plain:
        yield Prompt(mask=checked_mask(plain if isinstance(mask, list | tuple) else mask, binary=binary, planes=planes))


def _box_prompts(box: Any) -> Iterator[Prompt]:
    box = box.tolist() if hasattr(box, "tolist") else box
    if isinstance(box, str):
        value, fields = _split(box)
        yield Prompt(box=_numbers(value, box), **fields)
    elif isinstance(box, list | tuple) and all(isinstance(each, str) or np.ndim(each) for each in box):
        for each in box:
            yield from _box_prompts(each)
    elif box is not None:
        yield Prompt(box=box)


def _click_prompts(points: Any) -> Iterator[Prompt]:
    if isinstance(points, str):
        value, fields = _split(points)
        clicks = [click.strip() for click in value.split(";") if click.strip()]
        inside = [_numbers(click, points) for click in clicks if not click.startswith(EXCLUDED)]
        outside = [_numbers(click.removeprefix(EXCLUDED), points) for click in clicks if click.startswith(EXCLUDED)]
        yield Prompt(points=inside or None, exclude=outside or None, **fields)
    elif isinstance(points, list | tuple) and all(isinstance(each, str) for each in points):
        for each in points:
            yield from _click_prompts(each)
    elif points is not None:
        yield Prompt(points=points)


def _one_object(mask: ObjectMask, object_id: int) -> ObjectMask:
    return replace(mask, labels=mask.labels * np.isin(mask.labels, [object_id, IGNORE]))


def _merged(first: Prompt, second: Prompt) -> Prompt:
    """Combine the box and the clicks of one object in one frame."""
    if first.mask is not None or second.mask is not None or (first.box is not None and second.box is not None):
        raise ValueError(f"object {first.id} has two prompts in frame {first.frame}; give one of them another id")
    clicks: dict[str, Any] = {}
    for name in ("points", "exclude"):
        given = [getattr(prompt, name) for prompt in (first, second) if getattr(prompt, name) is not None]
        clicks[name] = np.concatenate(given) if given else None
    return replace(first, box=second.box if first.box is None else first.box, **clicks)
