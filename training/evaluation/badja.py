"""BADJA (Biggs et al. 2018): animals' joints that people labelled in DAVIS videos, tracked and scored by PCK."""

import json
import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Unpack

import numpy as np
from PIL import Image

from midway_hub.analysis.tracks import TrackedFrame
from midway_hub.apply import TrackLook
from midway_hub.media.labels import read_binary_mask
from midway_hub.media.picture_files import read_picture
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.sources.videos import hash_files
from midway_hub.training.evaluation.loop import Lines, Options, Rows, by_name, evaluate, part, shown
from midway_hub.training.evaluation.tapvid import PointTracker, Queries

ANNOTATED_SIZE = (1920, 1080)  # width and height of the frames that joints were labelled in
RESOLUTIONS = ("480p", "Full-Resolution")  # folders of DAVIS, in order of preference
THRESHOLD = 0.2  # of the square root of the animal's area

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class JointVideo:
    """A video from its first annotated frame to its last, with the J joints that are visible in the first."""

    name: str
    frames: Sequence[np.ndarray]  # (H, W, 3) uint8 each
    annotated: np.ndarray  # (K,) indices of the annotated frames; the first is 0
    joints: np.ndarray  # (K, J, 2), x and y in pixels
    visible: np.ndarray  # (K, J) bool
    areas: np.ndarray  # (K,) pixels of the animal's mask


class BadjaVideos:
    """The sequences of BADJA whose frames are part of DAVIS.

    Args:
        root: The folder that contains `joint_annotations`, or its parent. `DAVIS` is inside that folder or beside it.

    Raises:
        FileNotFoundError: There are no annotations, or the frames of none of them.
    """

    name = "badja"

    def __init__(self, root: Path) -> None:
        homes = [home for home in (root, root / "badja", root / "BADJA") if (home / "joint_annotations").is_dir()]
        if not homes:
            raise FileNotFoundError(f"there is no joint_annotations in {root}; --root must be the folder of BADJA")
        home = homes[0].resolve()
        folders = [
            parent / davis / "JPEGImages" / resolution
            for resolution in RESOLUTIONS
            for parent in (home, home.parent)
            for davis in ("DAVIS", "davis")
        ]

        self._sequences: list[tuple[Path, Path]] = []
        skipped = []
        for file in sorted((home / "joint_annotations").glob("[!.]*.json")):
            frames = next((folder / file.stem for folder in folders if (folder / file.stem).is_dir()), None)
            if frames is None:
                skipped.append(file.stem)
            else:
                self._sequences.append((file, frames))
        if not self._sequences:
            raise FileNotFoundError(f"there is no DAVIS/JPEGImages with BADJA's sequences in or beside {home}")
        if skipped:
            logger.warning("skipping BADJA sequences whose frames are not in DAVIS: %s", ", ".join(skipped))

    def __len__(self) -> int:
        return len(self._sequences)

    def __getitem__(self, index: int) -> JointVideo:
        file, folder = self._sequences[index]
        try:
            labels = sorted(json.loads(file.read_bytes()), key=lambda label: label["image_path"])
            numbers = np.array([int(Path(label["image_path"]).stem) for label in labels])
            joints = np.array([label["joints"] for label in labels], dtype=np.float64)[..., ::-1]
            visible = np.array([label["visibility"] for label in labels], dtype=bool)
            joints, visible = joints[:, visible[0]], visible[:, visible[0]]
        except (ValueError, KeyError, TypeError, IndexError) as error:
            raise SampleError(str(file), f"is not an annotation of BADJA: {error!r}", always=True) from error
        if not visible[1:].any():
            raise SampleError(str(file), "no joint of the first annotated frame is visible later", always=True)

        frames = [read_picture(folder / f"{number:05d}.jpg", "frame") for number in range(numbers[0], numbers[-1] + 1)]
        masks = folder.parents[2] / "Annotations" / folder.parent.name / folder.name
        areas = np.array([read_binary_mask(masks / f"{number:05d}.png").sum() for number in numbers])
        if folder.parent.name == "480p":
            joints = joints * frames[0].shape[1::-1] / ANNOTATED_SIZE
        return JointVideo(file.stem, frames, numbers - numbers[0], joints, visible, areas)

    def missing(self) -> list[str]:
        return []

    def fingerprint(self) -> Mapping[str, Any]:
        files = hash_files((f"{folder.parent.name}/{file.name}", str(file)) for file, folder in self._sequences)
        return {"name": self.name, "videos": len(self), "files": files}


def pck(video: JointVideo, tracks: np.ndarray) -> float:
    """Return the percentage of visible joints, after the first frame, that tracks (J, T, 2) are close enough to."""
    errors = np.linalg.norm(tracks[:, video.annotated].swapaxes(0, 1) - video.joints, axis=2)
    correct = errors < THRESHOLD * np.sqrt(video.areas)[:, None]
    return 100 * float(correct[1:][video.visible[1:]].mean())


@dataclass(frozen=True)
class BadjaResult:
    """Results of one tracker."""

    tracker: str
    pck: float  # mean over the sequences, in percent
    sequences: dict[str, float]  # PCK by name
    seconds: float  # median time per frame
    settings: dict[str, Any]  # what the numbers depend on


@dataclass(frozen=True)
class BadjaEvaluation:
    """Results of an evaluation on BADJA."""

    dataset: str
    videos: int  # that were measured
    of: int  # that were found
    results: list[BadjaResult]


def evaluate_badja(
    dataset: BadjaVideos, trackers: Sequence[PointTracker], **options: Unpack[Options]
) -> BadjaEvaluation:
    """Track the joints of each sequence's first annotated frame, and score their positions in the later ones.

    A joint is correct within 0.2 times the square root of the animal's area. Predicted visibility does not count.

    Args:
        dataset: The sequences.
        trackers: What to evaluate.
        **options: As for every evaluation.

    Returns:
        PCK per tracker and sequence.
    """
    named = by_name(trackers, "tracker")

    def measure(method: str, video: JointVideo, drawn: bool) -> tuple[dict[str, Any], Image.Image | None]:
        points = video.joints[0]
        started = time.perf_counter()
        tracks, lost = named[method](video.frames, Queries(np.zeros(len(points), np.int64), points, both_ways=False))
        numbers = {"pck": pck(video, tracks), "seconds": (time.perf_counter() - started) / len(video.frames)}
        if not drawn:
            return numbers, None
        last = TrackedFrame(len(video.frames) - 1, tracks[:, -1], np.ones(len(points), np.float32), lost[:, -1])
        return numbers, TrackLook().picture(video.frames[-1], [last], [method, f"PCK {numbers['pck']:.0f}"])

    def gather(lines: Lines) -> BadjaEvaluation:
        results = [
            BadjaResult(
                tracker=method,
                pck=float(np.mean([line["pck"] for line in measured])),
                sequences={line["name"]: line["pck"] for line in measured},
                seconds=float(np.median([line["seconds"] for line in measured])),
                settings=dict(named[method].settings),
            )
            for method, measured in lines.items()
        ]
        return BadjaEvaluation(dataset.name, len(results[0].sequences), len(dataset), results)

    settings = {name: tracker.settings for name, tracker in named.items()}
    return evaluate("tapvid", dataset, settings, measure, gather, protocol={"threshold": THRESHOLD}, **options)


def badja_table(result: BadjaEvaluation) -> Rows:
    """Return one row per tracker, in percent."""
    rows = [
        [row.tracker, *map(shown, row.sequences.values()), shown(row.pck), f"{row.seconds:.2g}"]
        for row in result.results
    ]
    header = ["tracker", *result.results[0].sequences, "mean", "s/frame"]
    return Rows(f"PCK on {result.dataset}, {part(result.videos, result.of, 'sequences')}", header, rows)
