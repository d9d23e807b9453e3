"""The job of `features` and `motion`, which keeps its folder fit to be read as one dataset."""

import json
import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path, PurePosixPath
from types import MappingProxyType
from typing import Any

import numpy as np

from midway_hub._utils.files.json import load_json
from midway_hub.inference.core.array_files import read_metadata
from midway_hub.inference.features.folders import DURATION, KINDS, array_files, differing_settings, part_of
from midway_hub.jobs.arrays import ArrayJob
from midway_hub.jobs.extractors import Frames
from midway_hub.jobs.file_job import FileTask, stored_request
from midway_hub.jobs.merging import PARTS_SUFFIX
from midway_hub.jobs.provenance import as_metadata
from midway_hub.jobs.records import OutputExistsError
from midway_hub.media.checksums import INPUT_CHECKSUM
from midway_hub.media.clip import Clip
from midway_hub.media.finding import IMAGE_SUFFIXES, files_in
from midway_hub.media.inputs import lacks_times
from midway_hub.media.lists.locations import LOCATION, Location, stored_locations
from midway_hub.media.sources import Source, own_name
from midway_hub.media.time_steps import RATE_TOLERANCE, ROUNDING
from midway_hub.migrations.array_files import path_without_root
from midway_hub.models.fingerprints import short_fingerprint
from midway_hub.models.provenance import DYNAMICS_FINGERPRINT, ENCODER_FINGERPRINT

CONTENT_CHECKSUM = "content_checksum"  # key of the metadata; unlike `INPUT_CHECKSUM`, it survives renaming the input

logger = logging.getLogger("midway_hub")

type Contents = tuple[str | None, tuple[float, float] | None]
"""The checksum of an input, and the seconds of its part."""


class FeatureJob(ArrayJob):
    """An `ArrayJob` that adds no file which the loaders would refuse, and stores no video twice by accident.

    Both checks concern the folder's *other outputs*, which belong to none of the job's inputs.
    """

    # What `plan` reads of the other outputs
    _stored: Mapping[Contents, Path] = MappingProxyType({})
    _checksummed_names: Collection[str] = ()  # of the inputs whose only recorded checksum includes their name

    _has_warned_of_rate = False

    def plan(self, share: slice) -> list[FileTask]:
        tasks = super().plan(share)
        new = [task.source for task in tasks if _is_new(task) or self._file]
        if self._file is None:
            self._check_folder(new)
        untimed = [source for source in new if lacks_times(source, self._settings.reading)]
        if untimed and self.output_of(untimed[0]).suffix != ".npy":
            logger.warning(
                "frames such as those of %s have no times, so NaN is stored; for times, give their rate with "
                "--frame-rate (frame_rate=)",
                untimed[0],
            )
        return tasks

    def _refuse_conflicts(self, tasks: Sequence[FileTask]) -> None:
        for task in tasks:
            if task.conflict and _is_of_another_video(task):
                raise OutputExistsError(
                    f"{task.output} has the features of another video with the name of {task.source}, which was in "
                    "another folder; give these inputs an output folder of their own, or pass the folder that "
                    "contains both videos"
                )
        super()._refuse_conflicts(tasks)

    def _describes(self, metadata: Mapping[str, str], source: Source) -> bool:
        """Return whether the rows that name a source would get its output; not so if it has moved in its list."""
        locations = _locations(metadata, source)
        return all(any(location.fits(row) for location in locations) for row in source.references)

    def _check_folder(self, new: Sequence[Source]) -> None:
        """Compare the other outputs with those that are about to be written for some sources, and count them."""
        planned = as_metadata(self.request)
        stored = {}
        names = set()
        others = {}  # the name of each one's source
        for path, metadata in self._other_outputs():
            source_names = load_json(metadata["source_name"])
            others[path] = (path.parent.relative_to(self.folder) / "--".join(source_names)).as_posix()
            if not new:
                continue
            _check_settings(path, metadata, planned)
            stored[metadata.get(CONTENT_CHECKSUM) or metadata.get(INPUT_CHECKSUM), part_of(path, metadata)] = path
            if CONTENT_CHECKSUM not in metadata:
                names.update(source_names)
        self._stored, self._checksummed_names = stored, names
        if not others:
            return

        _refuse_same_frames(new, {name: path for path, name in others.items()})
        logger.warning(
            "outputs in %s that belong to none of these inputs: %d, such as %s. They are kept, and are part of the "
            "folder's dataset; delete those that are out of date, or select the others with FeatureDataset(table=)",
            self.folder,
            len(others),
            next(iter(others)),
        )

    def _other_outputs(self) -> Iterator[tuple[Path, Mapping[str, str]]]:
        own = set(map(self.output_of, self.sources))
        for path in array_files(self.folder):
            if path in own or any(each.suffix == PARTS_SUFFIX for each in path.relative_to(self.folder).parents):
                continue  # the parts of a table of embeddings are no dataset
            metadata = _metadata_of(path)
            if metadata.get("kind") in KINDS and "source_name" in metadata:
                yield path, metadata

    @contextmanager
    def _open(self, task: FileTask) -> Iterator[Frames]:
        if self._stored and _is_new(task):
            self._refuse_duplicate(task)
        with super()._open(task) as frames:
            if not self._has_warned_of_rate and _misses_samples(frames.clip):
                self._has_warned_of_rate = True
                logger.warning(
                    "%s has fewer than %g frames per second, or pauses, and no frame is taken twice; use a lower "
                    "--sample-fps (sample_fps=), or take the times of rows from their timestamps",
                    task.source,
                    frames.clip.sample_fps,
                )
            yield frames

    def _refuse_duplicate(self, task: FileTask) -> None:
        """Raise a ValueError if another output has the frames of this task's input, as after that was moved."""
        inputs = task.inputs
        checksums = inputs.content_checksum, inputs.checksum, *map(inputs.checksum_if_named, self._checksummed_names)
        for checksum in filter(None, checksums):
            if other := self._stored.get((checksum, task.source.seconds)):
                raise ValueError(
                    f"{task.source} is already stored as {other}, and {task.output} would be a second copy. If you "
                    f"have moved or renamed it, or changed --format, delete {other}. To keep two copies of a video, "
                    "give both as inputs"
                )

    @cached_property
    def _fingerprints(self) -> dict[str, str]:
        encoder = self.net.encoder(self.request.get("network", "student"))
        fingerprints = {ENCODER_FINGERPRINT: short_fingerprint(encoder)}
        if _gap_of(self.request):
            fingerprints[DYNAMICS_FINGERPRINT] = short_fingerprint(self.net.dynamics)
        return fingerprints

    def metadata(self, task: FileTask, **more: Any) -> dict[str, str]:
        more |= {CONTENT_CHECKSUM: task.inputs.content_checksum or "", "seconds": task.source.seconds}
        more[LOCATION] = _new_location(task).to_json()
        return super().metadata(task, **self._fingerprints, **more)

    def _metadata(self, task: FileTask, frames: Frames) -> dict[str, str]:
        duration = frames.clip.duration if frames.clip.has_times else None
        return super()._metadata(task, frames) | {DURATION: json.dumps(duration)}


def _metadata_of(path: Path) -> Mapping[str, str]:
    """Return the metadata of a file; none if it is missing, damaged, or another program's."""
    with suppress(OSError, ValueError, TypeError):
        return dict(read_metadata(path))
    return {}


def _locations(metadata: Mapping[str, str], source: Source) -> Sequence[Location]:
    return stored_locations(metadata.get(LOCATION, ""), path_without_root(metadata, source.file_name))


def _new_location(task: FileTask) -> Location:
    """Return the location of a task's video. The lists that an earlier output of that video records stay recorded."""
    source = task.source
    rows = [row.digest for row in source.references]
    earlier = _metadata_of(task.output)
    if LOCATION in earlier and earlier.get(CONTENT_CHECKSUM) == task.inputs.content_checksum:
        rows += Location.from_json(earlier[LOCATION]).rows
    path = source.paths[0].with_name(source.name) if source.kind == "pair" else source.paths[0]
    return Location.of_video(path, source.depth, rows)


def _is_of_another_video(task: FileTask) -> bool:
    """Return whether a task's existing output records another folder and other contents than its video has."""
    metadata = _metadata_of(task.output)
    if metadata.get(CONTENT_CHECKSUM) in (None, task.inputs.content_checksum):
        return False
    folders = _new_location(task).folders
    return not any(location.ends_like(folders) for location in _locations(metadata, task.source))


def _is_new(task: FileTask) -> bool:
    """Return whether a task's output is missing, or is to be replaced."""
    return bool(task.conflict) or not task.output.exists()


def _misses_samples(clip: Clip) -> bool:
    """Return whether some of the regular times of `sample_fps` have no frame, so that rows fall behind them."""
    if clip.sample_fps is None:
        return False
    steps = np.diff(clip.times) * clip.sample_fps  # 1 on average, and always below 2 if there are enough frames
    return bool(steps.max() > 2 - ROUNDING or steps.sum() > 1 + len(steps) * (1 + RATE_TOLERANCE))


def _refuse_same_frames(sources: Iterable[Source], outputs: Mapping[str, Path]) -> None:
    """Raise an OutputExistsError if a folder's frames would be stored both as a clip and as single images.

    Args:
        sources: Those whose outputs are about to be written.
        outputs: The other outputs, by the names of their sources.
    """
    has_images = any(name.lower().endswith(IMAGE_SUFFIXES) for name in outputs)
    for source in sources:
        path = source.paths[0]
        names = []
        if source.kind == "image":
            names = [source.name.rpartition("/")[0] or own_name(path.parent)]
        elif has_images and path.is_dir():
            # The images of a folder that was itself the input have no folder in their names.
            folders = (source.file_name,) if "/" in source.file_name else (source.file_name, "")
            names = [PurePosixPath(folder, image.name).as_posix() for image in files_in(path) for folder in folders]
        if other := next(filter(None, map(outputs.get, names)), None):
            raise OutputExistsError(
                f"{source} is already stored in {other}, so the folder would have these frames both as a clip and as "
                "single images; use another folder. Frames are read as a clip with --motion, --every, --sample-fps, "
                "--start, --end or --frame-rate"
            )


def _check_settings(path: Path, stored: Mapping[str, str], planned: Mapping[str, str]) -> None:
    """Raise an OutputExistsError if files with the planned metadata cannot share a folder with a stored one."""
    if differing := differing_settings(stored, planned):
        raise OutputExistsError(
            f"{path} was {_describe(differing, stored, planned)}; do the same, or use another folder"
        )

    if stored.get("motion") != planned.get("motion"):
        used = "with" if "motion" in stored else "without"
        raise OutputExistsError(f"{path} was computed {used} --motion; do the same, or use another folder")

    # Latents can be compared only if their pairs span the same time.
    before, now = stored_request(stored) or {}, stored_request(planned) or {}
    if not (_gap_of(before) and _gap_of(now)):
        return
    if (rate := before.get("sample_fps")) != now.get("sample_fps"):
        used = f"with --sample-fps {rate}" if rate else "without --sample-fps"
        raise OutputExistsError(f"{path} was computed {used}; do the same, or use another folder")
    if _gap_of(before) != _gap_of(now) and "gap" in {*before, *now}:  # `every` alone may follow each video's frame rate
        raise OutputExistsError(f"{path} was computed with --gap {_gap_of(before)}; use that, or another folder")


def _describe(differing: list[str], stored: Mapping[str, str], planned: Mapping[str, str]) -> str:
    """Say how a file was computed, by the most telling of the settings that differ."""
    if "kind" in differing:
        return f"written by `midway-hub {stored['kind']}`, not by `midway-hub {planned['kind']}`"
    if "dtype" in differing:  # which also changes the digest of the weights
        return f"computed in {stored.get('dtype')}, not {planned['dtype']}"
    if "network_sha256" in differing:
        return f"computed with other weights, those of {stored.get('model')}"
    if "processor" in differing:
        size = load_json(stored.get("processor", "{}")).get("size") or "original"
        text = "x".join(map(str, size)) if isinstance(size, list) else size
        return f"computed with other preprocessing, at --size {text}"
    if "network" in differing:
        return f"computed with --network {stored.get('network')}"
    return f"computed {'with' if 'stretch' in stored else 'without'} --stretch"


def _gap_of(request: Mapping[str, Any]) -> int | None:
    """Return the frames between those of a pair; None for a request without motion latents."""
    has_latents = request.get("kind") == "motion" or request.get("motion")
    return request.get("gap", request.get("every")) if has_latents else None
