"""Write optical flow as arrays, images and videos."""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from PIL import Image

from midway_hub._utils.threads import map_in_threads
from midway_hub.inference.core.file_guards import keeping_user_files
from midway_hub.inference.core.writer import Facts, StrPath, joined_notes
from midway_hub.inference.flow.drawing import ColourScale, FlowStyle, common_scale
from midway_hub.media.clip import Clip
from midway_hub.media.flow import FLOW_SUFFIXES, write_flow
from midway_hub.media.flow.pictures import vector_lengths
from midway_hub.media.outputs import (
    PICTURE_SUFFIXES,
    check_places,
    checked_picture,
    save_picture,
)
from midway_hub.media.video.writer import check_video_ending

if TYPE_CHECKING:
    from midway_hub.inference.flow.result import FlowResult


@dataclass
class Tally:
    """Counts estimates, to tell the user how many are probably wrong."""

    pairs: int = 0
    unreliable: int = 0
    reach: float | None = None  # maximum displacement of the last estimate, in pixels

    def add(self, result: FlowResult) -> None:
        self.pairs += 1
        self.unreliable += not result.reliable
        self.reach = result.max_displacement

    @property
    def note(self) -> str:
        """The warning about unreliable pairs; empty if there are none."""
        if not self.unreliable:
            return ""
        which = "this pair" if self.pairs == 1 else f"{self.unreliable} of {self.pairs} pairs"
        advice = "use frames that are closer in time"
        if self.reach is not None:
            advice = f"the network finds up to {self.reach:.0f} pixels at this size; {advice}, or a smaller --size"
        return f"motion was probably too large in {which}, or the scene changes, and the flow there is wrong: {advice}"

    def facts(self, *other_notes: str) -> dict[str, Any]:
        """Return `reach` and `note`, each only if there is one."""
        reach = {} if self.reach is None else {"reach": round(self.reach, 1)}
        return {**reach, **joined_notes(*other_notes, self.note)}


def write_flow_pair(
    results: Iterable[FlowResult],
    inputs: Sequence[Path],
    out: StrPath,
    look: FlowStyle,
    *,
    bidirectional: bool,
    kitti: bool = False,
    preview: StrPath | None = None,
) -> Facts:
    """Write the flow of one pair: as an array, as a colour-coded image, or both.

    Args:
        results: One result.
        inputs: The files that must not be replaced.
        out: An array file (.flo .pfm .flo5 .npy .npz), or a colour-coded image (.png .jpg .webp).
        look: How images are drawn.
        bidirectional: Also write the `backward_files`. A user's files of these names are moved aside.
        kitti: Write a .png in KITTI's 16-bit flow format.
        preview: Where to write a colour-coded image as well.
    """
    as_array = _is_array_file(Path(out), kitti=kitti)
    backward = backward_files(Path(out)) if bidirectional else []
    check_places(inputs, (out, preview, *backward))
    files = {Path(out): as_array}
    if preview is not None:
        files[checked_picture(preview)] = False

    (result,) = results
    largest = look.largest or common_scale([result.flow])
    with keeping_user_files(*backward):
        write_flow_files(result, files, backward, look=look, largest=largest)

    tally = Tally()
    tally.add(result)
    lengths = vector_lengths(result.flow)
    return {
        "out": str(out),
        **({"both": list(map(str, backward))} if backward else {}),
        "holds": "flow in pixels" if as_array else f"colours, full at {largest:.3g} pixels",
        "pictures": [str(path) for path, is_array in files.items() if not is_array],
        "height": lengths.shape[0],
        "width": lengths.shape[1],
        "mean_flow": round(float(lengths.mean()), 3),
        "longest_flow": round(float(lengths.max()), 3),
        **tally.facts(),
    }


def write_flow_video(results: Iterable[FlowResult], firsts: Clip, out: StrPath, look: FlowStyle) -> Facts:
    """Write flow as a colour-coded video (.mp4 .webm .gif); `firsts` are the first frames of the pairs."""
    suffix = Path(out).suffix.lower()
    if suffix in FLOW_SUFFIXES and suffix not in PICTURE_SUFFIXES:
        raise ValueError(f"unsupported extension {suffix} for a video. For arrays use -o DIR --format {suffix[1:]}")
    check_video_ending(Path(out))
    check_places(firsts.files, [out])

    look = replace(look, beside=look.beside is not False)
    scale = ColourScale(look.largest)
    tally = Tally()

    def to_draw() -> Iterator[tuple[np.ndarray, float, np.ndarray]]:
        for result, largest in scale.along(results):
            tally.add(result)
            yield result.flow, largest, result.frame

    done = firsts.write_video(out, map_in_threads(lambda each: np.asarray(look.picture(*each)), to_draw()))
    return {"out": str(out), "pairs": done, "fps": round(firsts.fps, 3), **scale.facts(), **tally.facts(firsts.note)}


def write_flow_files(
    result: FlowResult,
    files: Mapping[Path, bool],
    backward: Sequence[Path],
    *,
    look: FlowStyle,
    largest: float,
    keep: Container[Path] = (),
) -> None:
    """Write the flow of one pair to files whose paths were checked.

    Args:
        result: The flow of a pair.
        files: Whether each file of the forward flow is an array, not a colour-coded image.
        backward: The `backward_files`, if the result has backward flow. It is an array if any of `files` is.
        look: How images are drawn.
        largest: Displacement in pixels at which the colours saturate.
        keep: Files to leave as they are.
    """
    for path, is_array in files.items():
        if path in keep:
            continue
        if is_array:
            write_flow(path, result.flow)
        else:
            save_picture(look.picture(result.flow, largest, result.frame), path)
    if result.backward is None or result.occluded is None:
        return

    flow_file, occlusion_file = backward
    if flow_file not in keep:
        if any(files.values()):
            write_flow(flow_file, result.backward)
        else:
            save_picture(look.colours(result.backward, largest), flow_file)
    if occlusion_file not in keep:
        save_picture(Image.fromarray(np.where(result.occluded, 255, 0).astype(np.uint8)), occlusion_file)


def backward_files(path: Path) -> list[Path]:
    """Return the files for the backward flow and the occlusions that go with a flow file."""
    return [path.with_name(f"{path.stem}_backward{path.suffix}"), path.with_name(f"{path.stem}_occluded.png")]


def _is_array_file(out: Path, *, kitti: bool) -> bool:
    suffix = out.suffix.lower()
    if kitti and suffix != ".png":
        raise ValueError(f"KITTI's 16-bit flow must be a .png file, got {out}")
    if suffix in PICTURE_SUFFIXES:
        return kitti
    if suffix not in FLOW_SUFFIXES:
        known = dict.fromkeys((*FLOW_SUFFIXES, *PICTURE_SUFFIXES))
        raise ValueError(f"unsupported extension of {out}; flow between images is written as {' '.join(known)}")
    return True
