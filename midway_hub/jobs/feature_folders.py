"""The job of `features` and `motion`, which keeps its folder fit to be read as one dataset."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from types import MappingProxyType
from typing import Any

from midway_hub._utils.files.json import load_json
from midway_hub.inference.core.array_files import read_metadata
from midway_hub.inference.features.folders import KINDS, array_files, differing_settings, part_of
from midway_hub.jobs.arrays import ArrayJob
from midway_hub.jobs.extractors import Frames
from midway_hub.jobs.file_job import FileTask, stored_request
from midway_hub.jobs.merging import PARTS_SUFFIX
from midway_hub.jobs.provenance import as_metadata
from midway_hub.jobs.records import OutputExistsError
from midway_hub.media.checksums import INPUT_CHECKSUM
from midway_hub.media.listed_paths import LISTED_PATH
from midway_hub.models.fingerprints import short_fingerprint
from midway_hub.models.provenance import DYNAMICS_FINGERPRINT, ENCODER_FINGERPRINT

CONTENT_CHECKSUM = "content_checksum"  # key of the metadata; unlike `INPUT_CHECKSUM`, it survives renaming the input

type Contents = tuple[str | None, tuple[float, float] | None]
"""The checksum of an input, and the seconds of its part."""


class FeatureJob(ArrayJob):
    """An `ArrayJob` that adds no file which the loaders would refuse, and stores no video twice by accident.

    Both checks concern the folder's *other outputs*, which belong to none of the job's inputs.
    """

    # What `plan` reads of the other outputs
    _stored: Mapping[Contents, Path] = MappingProxyType({})
    _checksummed_names: Collection[str] = ()  # of the inputs whose only recorded checksum includes their name

    def plan(self, share: slice) -> list[FileTask]:
        tasks = super().plan(share)
        if self._file is not None or not any(map(_is_new, tasks)):
            return tasks

        planned = as_metadata(self.request)
        stored = {}
        names = set()
        for path, metadata in self._other_outputs():
            _check_settings(path, metadata, planned)
            stored[metadata.get(CONTENT_CHECKSUM) or metadata.get(INPUT_CHECKSUM), part_of(path, metadata)] = path
            if CONTENT_CHECKSUM not in metadata:
                names.update(load_json(metadata["source_name"]))
        self._stored, self._checksummed_names = stored, names
        return tasks

    def _other_outputs(self) -> Iterator[tuple[Path, Mapping[str, str]]]:
        own = set(map(self.output_of, self.sources))
        for path in array_files(self.folder):
            if path in own or any(each.suffix == PARTS_SUFFIX for each in path.relative_to(self.folder).parents):
                continue  # the parts of a table of embeddings are no dataset
            metadata: Mapping[str, str] = {}
            with suppress(OSError, ValueError, TypeError):  # it is damaged, or another program's
                metadata = dict(read_metadata(path))
            if metadata.get("kind") in KINDS and "source_name" in metadata:
                yield path, metadata

    @contextmanager
    def _open(self, task: FileTask) -> Iterator[Frames]:
        if self._stored and _is_new(task):
            self._refuse_duplicate(task)
        with super()._open(task) as frames:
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
        if task.source.listed_path:
            more[LISTED_PATH] = task.source.listed_path
        return super().metadata(task, **self._fingerprints, **more)


def _is_new(task: FileTask) -> bool:
    """Return whether a task's output is missing, or is to be replaced."""
    return bool(task.conflict) or not task.output.exists()


def _check_settings(path: Path, stored: Mapping[str, str], planned: Mapping[str, str]) -> None:
    """Raise an OutputExistsError if files with the planned metadata cannot share a folder with a stored one."""
    if differing := differing_settings(stored, planned):
        raise OutputExistsError(
            f"{path} was {_describe(differing, stored, planned)}; do the same, or use another folder"
        )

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
