"""The flow of one pair of images as a file, and of one clip as a colour-coded video."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from midway_hub.apply import writing
from midway_hub.apply.flow import FlowEstimate, clip_flow, flow_ahead
from midway_hub.apply.flow_colours import DEFAULT_LOOK, ColourScale, FlowLook, common_scale
from midway_hub.apply.frames import Clip, open_frames, read_images
from midway_hub.media.flow import FLOW_SUFFIXES, write_flow
from midway_hub.media.flow.pictures import vector_lengths
from midway_hub.media.video import as_uint8
from midway_hub.media.video.writer import check_video_ending
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.network import MidwayNetwork


def write_pair_flow(
    net: MidwayNetwork | FlowPeer,
    images: Sequence[str | Path],
    out: str | Path,
    *,
    kitti: bool = False,
    picture: str | Path | None = None,
    look: FlowLook = DEFAULT_LOOK,
    stretch: bool = False,
    **estimation: Any,
) -> dict[str, Any]:
    """Write the flow from one image to another: as an array, as a colour-coded image, or both.

    With `both=True`, NAME_backward.flo contains the backward flow and NAME_occluded.png is white where the first image
    is occluded in the second.

    Args:
        net: A network with a flow head, or another estimator.
        images: Two image files of one size.
        out: An array file (.flo .pfm .flo5 .npy .npz), or a colour-coded image (.png .jpg .webp).
        kitti: Write a .png in KITTI's 16-bit flow format.
        picture: Where to write a colour-coded image as well.
        look: How images are drawn.
        stretch: Map the pair's range of values to the full scale, as for `open_video`.
        **estimation: `size`, `tile`, `overlap`, `updates` and `both`, as for `clip_flow`.

    Returns:
        What was written, the mean and the longest flow in pixels, the maximum displacement that the network finds
        (`reach`), and a `note` if the flow is probably wrong.

    Raises:
        ValueError: An extension is unsupported or contradicts `kitti`, an output would overwrite an input, or the
            images differ in size; and as `clip_flow`.
    """
    as_array = _is_array_file(Path(out), kitti=kitti)
    backward = backward_files(Path(out)) if estimation.get("both") else []
    writing.check_places(images, (out, picture, *backward))
    files = {Path(out): as_array}
    if picture is not None:
        files[writing.checked_picture(picture)] = False

    frames = read_images(images, stretch=stretch)
    (estimate,) = clip_flow(net, frames, **estimation)
    largest = look.largest or common_scale([estimate.flow])
    write_estimate(estimate, files, backward, look=look, largest=largest, frame=frames[0])

    tally = Tally()
    tally.add(estimate)
    lengths = vector_lengths(estimate.flow)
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


def write_video_flow(
    net: MidwayNetwork | FlowPeer,
    video: str | Path,
    out: str | Path,
    *,
    every: int = 1,
    reader: str = "auto",
    stretch: bool = False,
    look: FlowLook = DEFAULT_LOOK,
    workers: int = 1,
    progress: writing.Progress = writing.no_progress,
    **estimation: Any,
) -> dict[str, Any]:
    """Write the flow of a clip as a colour-coded video, in one pass.

    Args:
        net: A network with a flow head, or another estimator.
        video: A video file, a folder of frames or a multi-page TIFF.
        out: An .mp4, .webm or .gif. Its n-th frame shows the flow from the n-th kept frame to the next.
        every: Keep every k-th frame.
        reader: The video reader, as for `open_video`.
        stretch: Map the clip's range of values to the full scale, as for `open_video`.
        look: How the frames are drawn. Without `largest`, the scale follows the motion.
        workers: Pairs to estimate at the same time, if the head has no warm start. On a CPU, two workers with half of
            the cores each (`torch.set_num_threads`) are faster than one with all.
        progress: Called with the name of the step, the pairs that are done, and their total.
        **estimation: `size`, `tile`, `overlap` and `updates`, as for `clip_flow`.

    Returns:
        What was written, the colour scale, the maximum displacement that the network finds (`reach`), and a `note` if
        the flow of some pairs is probably wrong.

    Raises:
        ValueError: The extension is unsupported, or there are fewer than two frames; and as `clip_flow`.
    """
    suffix = Path(out).suffix.lower()
    if suffix in FLOW_SUFFIXES and suffix not in writing.PICTURE_SUFFIXES:
        raise ValueError(f"unsupported extension {suffix} for a video. For arrays use -o DIR --format {suffix[1:]}")
    check_video_ending(Path(out))
    writing.check_places([video], [out])
    if estimation.get("both"):
        raise ValueError(f"backward flow and occlusions are separate files, but {out} is one video; name a folder")

    look = replace(look, beside=look.beside is not False)
    scale = ColourScale(look.largest)
    tally = Tally()
    with (
        open_frames(video, every=every, reader=reader, stretch=stretch) as clip,
        closing(flow_ahead(net, clip.frames(full_depth=True), workers=workers, **estimation)) as flows,
    ):
        total = count_pairs(clip, video, every)

        def pictures() -> Iterator[np.ndarray]:
            for frame, estimate in flows:
                tally.add(estimate)
                largest = scale.of(estimate.flow, reliable=not estimate.out_of_reach)
                yield np.asarray(look.picture(estimate.flow, largest, as_uint8(frame)))

        done = clip.write(out, pictures(), lambda done: progress("flow", done, total))
    return {"out": str(out), "pairs": done, "fps": round(clip.fps, 3), **scale.facts(), **tally.facts(clip.note)}


def count_pairs(clip: Clip, source: object, every: int) -> int:
    """Return how many pairs the kept frames of a clip make; a ValueError refuses a clip that has none."""
    if len(clip.names) < 2:
        advice = "got one" if every == 1 else f"but --every {every} leaves one; use a smaller value"
        raise ValueError(f"{source} has too few frames: flow needs two, {advice}")
    return len(clip.names) - 1


@dataclass
class Tally:
    """Counts estimates, to tell the user how many are probably wrong."""

    pairs: int = 0
    unreliable: int = 0
    reach: float | None = None  # maximum displacement of the last estimate, in pixels

    def add(self, estimate: FlowEstimate) -> None:
        self.pairs += 1
        self.unreliable += estimate.out_of_reach
        self.reach = estimate.reach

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


def joined_notes(*notes: str) -> dict[str, str]:
    """Join the notes that are not empty into the `note` of a result."""
    note = "; ".join(filter(None, notes))
    return {"note": note} if note else {}


def _is_array_file(out: Path, *, kitti: bool) -> bool:
    suffix = out.suffix.lower()
    if kitti and suffix != ".png":
        raise ValueError(f"KITTI's 16-bit flow must be a .png file, got {out}")
    if suffix in writing.PICTURE_SUFFIXES:
        return kitti
    if suffix not in FLOW_SUFFIXES:
        known = dict.fromkeys((*FLOW_SUFFIXES, *writing.PICTURE_SUFFIXES))
        raise ValueError(f"unsupported extension of {out}; flow between images is written as {' '.join(known)}")
    return True


def backward_files(path: Path) -> list[Path]:
    """Return the files for the backward flow and the occlusions that go with a flow file."""
    return [path.with_name(f"{path.stem}_backward{path.suffix}"), path.with_name(f"{path.stem}_occluded.png")]


def write_estimate(
    estimate: FlowEstimate,
    files: Mapping[Path, bool],
    backward: Sequence[Path],
    *,
    look: FlowLook,
    largest: float,
    frame: np.ndarray,
) -> None:
    """Write one estimate to its files.

    Args:
        estimate: The flow of a pair.
        files: Whether each file of the forward flow is an array, not a colour-coded image.
        backward: The `backward_files`, if the estimate has backward flow. It is an array if any of `files` is.
        look: How images are drawn.
        largest: Displacement in pixels at which the colours saturate.
        frame: (H, W, 3), the source frame.
    """
    for path, is_array in files.items():
        if is_array:
            write_flow(path, estimate.flow)
        else:
            writing.save_picture(look.picture(estimate.flow, largest, as_uint8(frame)), path)
    if estimate.backward is None or estimate.occluded is None:
        return

    flow_file, occlusion_file = backward
    if any(files.values()):
        write_flow(flow_file, estimate.backward)
    else:
        writing.save_picture(look.colours(estimate.backward, largest), flow_file)
    writing.save_picture(Image.fromarray(np.where(estimate.occluded, 255, 0).astype(np.uint8)), occlusion_file)
