"""Point tracking on BADJA (Biggs et al. 2018): manually annotated animal joints in DAVIS videos, scored by PCK."""

import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any, Unpack

import numpy as np
from PIL import Image

from midway_hub._utils.files.json import load_json
from midway_hub.inference.points.drawing import TrackStyle
from midway_hub.media.labels import read_binary_mask
from midway_hub.media.picture_files import read_picture
from midway_hub.tracking.points.tracks import TrackedFrame
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.sources.videos import hash_files
from midway_hub.training.evaluation.loop import Lines, Options, Rows, by_name, evaluate, part, shown
from midway_hub.training.evaluation.tapvid import PointTracker, Queries

ANNOTATED_SIZE = (1920, 1080)  # width and height in pixels of the frames in which the joints were annotated
RESOLUTIONS = ("480p", "Full-Resolution")  # folders of DAVIS, in order of preference
PCK_THRESHOLD = 0.2  # fraction of the square root of the animal's area

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class JointVideo:
    """A video from its first annotated frame to its last, with the J joints that are visible in the first."""

    name: str
    frames: Sequence[np.ndarray]  # (H, W, 3) uint8 each
    annotated: np.ndarray  # (K,) indices of the annotated frames; the first is 0
    joints: np.ndarray  # (K, J, 2), x and y in pixels
    visible: np.ndarray  # (K, J) bool
    areas: np.ndarray  # (K,) area of the animal's mask in pixels


class BadjaVideos:
    """The sequences of BADJA whose frames are part of DAVIS.

    Args:
        root: The folder that contains `joint_annotations`, or its parent. `DAVIS` is inside that folder or beside it.

    Raises:
        FileNotFoundError: There are no annotations, or no annotated sequence has frames in DAVIS.
    """

    name = "badja"

    def __init__(self, root: Path) -> None:
        # Locate the annotations, and list the folders in which the frames may be
        candidates = [path for path in (root, root / "badja", root / "BADJA") if (path / "joint_annotations").is_dir()]
        if not candidates:
            raise FileNotFoundError(f"there is no joint_annotations in {root}; --root must be the folder of BADJA")
        badja_dir = candidates[0].resolve()
        image_dirs = [
            parent / davis / "JPEGImages" / resolution
            for resolution, parent, davis in product(RESOLUTIONS, (badja_dir, badja_dir.parent), ("DAVIS", "davis"))
        ]

        # Pair each annotation file with the first folder that has its sequence
        self._sequences: list[tuple[Path, Path]] = []
        skipped = []
        for file in sorted((badja_dir / "joint_annotations").glob("[!.]*.json")):
            frame_dir = next((folder / file.stem for folder in image_dirs if (folder / file.stem).is_dir()), None)
            if frame_dir is None:
                skipped.append(file.stem)
            else:
                self._sequences.append((file, frame_dir))
        if not self._sequences:
            raise FileNotFoundError(f"there is no DAVIS/JPEGImages with BADJA's sequences in or beside {badja_dir}")
        if skipped:
            logger.warning("skipping BADJA sequences whose frames are not in DAVIS: %s", ", ".join(skipped))

    def __len__(self) -> int:
        return len(self._sequences)

    def __getitem__(self, index: int) -> JointVideo:
        file, folder = self._sequences[index]

        # Read the joints, which are stored as (y, x), and keep those that are visible in the first annotated frame
        try:
            labels = sorted(load_json(file.read_bytes()), key=lambda label: label["image_path"])
            numbers = np.array([int(Path(label["image_path"]).stem) for label in labels])
            joints = np.array([label["joints"] for label in labels], dtype=np.float64)[..., ::-1]
            visible = np.array([label["visibility"] for label in labels], dtype=bool)
            joints = joints[:, visible[0]]
            visible = visible[:, visible[0]]
        except (ValueError, KeyError, TypeError, IndexError) as error:
            raise SampleError(str(file), f"is not an annotation of BADJA: {error!r}", always=True) from error
        if not visible[1:].any():
            raise SampleError(str(file), "no joint of the first annotated frame is visible later", always=True)

        # Read the frames, and the animal's area from the masks of DAVIS
        frames = [read_picture(folder / f"{number:05d}.jpg", "frame") for number in range(numbers[0], numbers[-1] + 1)]
        mask_dir = _mask_folder(folder)
        areas = np.array([read_binary_mask(mask_dir / f"{number:05d}.png").sum() for number in numbers])

        # Scale the joints to the size of the frames
        if folder.parent.name == "480p":
            joints = joints * frames[0].shape[1::-1] / ANNOTATED_SIZE
        return JointVideo(
            name=file.stem, frames=frames, annotated=numbers - numbers[0], joints=joints, visible=visible, areas=areas
        )

    def item_files(self, index: int) -> list[Path]:
        """Return the annotations of a video, and the folders of its frames and masks."""
        file, folder = self._sequences[index]
        return [file, folder, _mask_folder(folder)]

    def missing(self) -> list[str]:
        return []

    def fingerprint(self) -> Mapping[str, Any]:
        files = hash_files((f"{folder.parent.name}/{file.name}", str(file)) for file, folder in self._sequences)
        return {"name": self.name, "videos": len(self), "files": files}


def _mask_folder(frame_folder: Path) -> Path:
    return frame_folder.parents[2] / "Annotations" / frame_folder.parent.name / frame_folder.name


def pck(video: JointVideo, tracks: np.ndarray) -> float:
    """Compute the percentage of correct keypoints over the visible joints of all annotated frames but the first.

    Args:
        tracks: (J, T, 2), predicted x and y in pixels.
    """
    errors = np.linalg.norm(tracks[:, video.annotated].swapaxes(0, 1) - video.joints, axis=2)
    correct = errors < PCK_THRESHOLD * np.sqrt(video.areas)[:, None]
    return 100 * float(correct[1:][video.visible[1:]].mean())


@dataclass(frozen=True)
class BadjaResult:
    """Results of one tracker."""

    tracker: str
    pck: float  # mean over the sequences, in percent
    sequences: dict[str, float]  # PCK by sequence name
    seconds: float  # median time per frame
    settings: dict[str, Any]  # the tracker's settings


@dataclass(frozen=True)
class BadjaEvaluation:
    """Results of an evaluation on BADJA."""

    dataset: str
    videos: int  # number of videos evaluated
    of: int  # number of videos available
    results: list[BadjaResult]


def evaluate_badja(
    dataset: BadjaVideos, trackers: Sequence[PointTracker], **options: Unpack[Options]
) -> BadjaEvaluation:
    """Track the joints of each sequence's first annotated frame, and score their positions in the later ones.

    A joint is correct within 0.2 times the square root of the animal's area. Predicted visibility is ignored.

    Args:
        **options: The options of every evaluation; see `Options`.

    Returns:
        PCK per tracker and sequence.
    """
    trackers_by_name = by_name(trackers, "tracker")

    def measure(method: str, video: JointVideo, preview: bool) -> tuple[dict[str, Any], Image.Image | None]:
        points = video.joints[0]
        started = time.perf_counter()
        queries = Queries(frames=np.zeros(len(points), np.int64), points=points, both_ways=False)
        tracks, occluded = trackers_by_name[method](video.frames, queries)
        metrics = {"pck": pck(video, tracks), "seconds": (time.perf_counter() - started) / len(video.frames)}
        if not preview:
            return metrics, None

        last_frame = TrackedFrame(
            number=len(video.frames) - 1,
            positions=tracks[:, -1],
            confidence=np.ones(len(points), np.float32),
            lost=occluded[:, -1],
        )
        return metrics, TrackStyle().picture(video.frames[-1], [last_frame], [method, f"PCK {metrics['pck']:.0f}"])

    def aggregate(records_by_method: Lines) -> BadjaEvaluation:
        results = [
            BadjaResult(
                tracker=method,
                pck=float(np.mean([record["pck"] for record in records])),
                sequences={record["name"]: record["pck"] for record in records},
                seconds=float(np.median([record["seconds"] for record in records])),
                settings=dict(records[0].get("settings", trackers_by_name[method].settings)),
            )
            for method, records in records_by_method.items()
        ]
        return BadjaEvaluation(dataset=dataset.name, videos=len(results[0].sequences), of=len(dataset), results=results)

    settings = {name: tracker.settings for name, tracker in trackers_by_name.items()}
    shared = {"threshold": PCK_THRESHOLD}
    return evaluate("tapvid", dataset, settings, measure, aggregate, protocol=shared, **options)


def badja_table(result: BadjaEvaluation) -> Rows:
    """Tabulate PCK in percent, with one row per tracker and one column per sequence."""
    rows = [
        [row.tracker, *map(shown, row.sequences.values()), shown(row.pck), f"{row.seconds:.2g}"]
        for row in result.results
    ]
    header = ["tracker", *result.results[0].sequences, "mean", "s/frame"]
    return Rows(f"PCK on {result.dataset}, {part(result.videos, result.of, 'sequences')}", header, rows)
