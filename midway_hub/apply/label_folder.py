"""The segmentation of many images and videos, one file each, in a folder that a later run can resume."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any

from midway_hub.apply import writing
from midway_hub.apply.jobs import Report, Task, Written, as_steps, run_job
from midway_hub.apply.keyframes import keyframe_interval
from midway_hub.apply.label_outputs import DEFAULT_LOOK, LabelLook, write_image_labels, write_video_labels
from midway_hub.apply.labels import caps_size
from midway_hub.apply.provenance import head_request, network_request
from midway_hub.apply.sources import Source
from midway_hub.models.network import MidwayNetwork

RECORD = "classes.json"
SUFFIXES = {"image": ".png", "video": ".mp4"}


@dataclass
class LabelFolder:
    """What one process did in an output folder.

    Attributes:
        out: The folder of overlays.
        labels: The folder of label maps, if any.
        done: Names of the sources that this run wrote.
        skipped: Names of the sources that were finished before.
        failed: Why a source has no output, by its name.
        notes: Remarks on single sources, such as where a video is cut off.
        share: Which part of the sources this process worked on, such as "share 1 of 2"; empty: all.
    """

    out: Path
    labels: Path | None
    done: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    share: str = ""

    def facts(self) -> dict[str, Any]:
        """Return what to tell the user, as plain data."""
        return {
            "out": str(self.out),
            **({"share": self.share} if self.share else {}),
            "labels": None if self.labels is None else str(self.labels),
            "files": len(self.done),
            "finished_before": len(self.skipped),
            "failed": self.failed,
            **({"note": "; ".join(self.notes)} if self.notes else {}),
        }


def write_label_folder(
    net: MidwayNetwork,
    sources: Sequence[Source],
    out: str | Path,
    *,
    labels_out: str | Path | None = None,
    every: int = 1,
    keyframes: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    look: LabelLook = DEFAULT_LOOK,
    overwrite: bool = False,
    rank: int | None = None,
    world_size: int | None = None,
    progress: writing.Progress = writing.no_progress,
    **estimation: Any,
) -> LabelFolder:
    """Write the classes of every image as OUT/NAME.png and of every video as OUT/NAME.mp4.

    Existing files are kept, so the same call resumes an interrupted run. Several processes (torchrun) share the
    sources. `classes.json` records how the files were made.

    Args:
        net: A network with a segmentation head.
        sources: The `items` of `find_sources`.
        out: The output folder.
        labels_out: A folder for label maps: NAME.png for an image, NAME/000000.png for a video.
        every: Keep every k-th frame of a video.
        keyframes: Run the encoder on every N-th kept frame of a video, as for `clip_labels`. Default: as the folder was
            created; for a new one, `keyframe_interval`'s choice.
        reader: The video reader, as for `open_video`.
        stretch: Map the range of values of each source to the full scale, as for `open_video`.
        look: How the classes are drawn.
        overwrite: Replace all files, whatever exists.
        rank: Number of this process, from 0; default: the environment's RANK.
        world_size: Number of processes; default: the environment's WORLD_SIZE.
        progress: Called with the name of a video, its frames that are done, and their total; and likewise with "files".
        **estimation: `size` and `slide`, as for `labels_of`.

    Returns:
        What this process did. If a source fails, the others continue.

    Raises:
        ValueError: Two sources have one name, or an output would overwrite an input.
        OutputExistsError: The folder contains files that were made with other options or from other inputs.
        MissingHeadError: The network has no segmentation head.
    """
    net.require_segmentation_head()
    if keyframes is None and not overwrite and (begun := recorded_request(Path(out))):
        keyframes = begun.get("keyframes", 1)
    job = LabelJob(
        net=net,
        sources=sources,
        folder=Path(out),
        maps=None if labels_out is None else Path(labels_out),
        every=every,
        keyframes=keyframe_interval(net, keyframes, every=every),
        reader=reader,
        stretch=stretch,
        look=look,
        overwrite=overwrite,
        estimation=estimation,
    )
    ran = run_job(job, rank=rank, world_size=world_size, progress=as_steps(progress))
    return LabelFolder(
        out=job.folder,
        labels=job.maps,
        done=[written.source.name for written in ran.done],
        skipped=[written.source.name for written in ran.skipped],
        failed={failure.source.name: failure.reason for failure in ran.failed},
        notes=[f"{written.source}: {written.note}" for written in ran.done if written.note],
        share=ran.share,
    )


def recorded_request(folder: Path) -> dict[str, Any]:
    """Return the settings that the segmentation in a folder was created with; empty if there are none."""
    return writing.recorded_request(folder, RECORD)


@dataclass(frozen=True)
class LabelTask(Task):
    """An image or a video; `output` is its overlay."""

    labels: Path | None  # an image's label map, or the folder of a video's


@dataclass(frozen=True)
class LabelJob:
    """The `Job` of `write_label_folder`, which describes the fields."""

    net: MidwayNetwork
    sources: Sequence[Source]
    folder: Path
    maps: Path | None
    every: int
    keyframes: int
    reader: str
    stretch: bool
    look: LabelLook
    overwrite: bool
    estimation: Mapping[str, Any]

    def plan(self) -> list[LabelTask]:
        tasks = self._tasks()
        request = {
            **network_request(self.net),
            **head_request(self.net, "segmentation"),
            "every": self.every,
            writing.LOOK: [self.look.opacity, self.look.legend, self.look.beside],
            "size": None,
            "slide": "default",
            **self.estimation,
            **({"size": None} if self.estimation.get("size") == "original" and not caps_size(self.net) else {}),
            **({"stretch": True} if self.stretch else {}),
            **({"keyframes": self.keyframes} if self.keyframes > 1 else {}),  # earlier releases have no such key
        }
        made_of = {source.name: writing.fingerprint_files(source.paths) for source in self.sources}
        writing.claim_folder(self.folder, RECORD, made_of, request, overwrite=self.overwrite)
        if self.maps is not None:
            writing.output_folder(self.maps)
        return tasks

    def is_finished(self, task: LabelTask) -> bool:
        return not self.overwrite and all(path.exists() for path in (task.output, task.labels) if path)

    def process(self, task: LabelTask, report: Report) -> Written:
        for path in filter(None, (task.output, task.labels)):
            path.parent.mkdir(parents=True, exist_ok=True)
        options = {"labels_out": task.labels, "stretch": self.stretch, "look": self.look, **self.estimation}
        if task.source.kind == "image":
            write_image_labels(self.net, task.source.paths[0], task.output, **options)
            return Written(task.source, task.output, count=1)

        facts = write_video_labels(
            self.net,
            task.source.paths[0],
            task.output,
            every=self.every,
            keyframes=self.keyframes,
            reader=self.reader,
            progress=lambda step, done, total: report(done=done, total=total),
            **options,
        )
        return Written(task.source, task.output, facts["frames"], facts.get("note", ""))

    def _tasks(self) -> list[LabelTask]:
        """Name the outputs; a ValueError refuses two of one name, or one that is an input."""
        if self.maps is not None and self.maps.resolve() == self.folder.resolve():
            raise ValueError(f"overlays and label maps have the same names; use different folders, got {self.maps}")
        inputs = {path.resolve() for source in self.sources for path in source.paths}
        taken: dict[str, Source] = {}
        tasks = []
        for source in self.sources:
            stem = PurePosixPath(source.name).with_suffix("").as_posix()
            file = f"{stem}{SUFFIXES[source.kind]}"
            first = taken.setdefault(file, source)
            if first is not source:
                raise ValueError(f"{first} and {source} would both be written to {file}; rename one of them")
            for folder in filter(None, (self.folder, self.maps)):
                if (folder / file).resolve() in inputs:
                    raise ValueError(f"the output would overwrite the input {folder / file}; choose another folder")
            labels = self.maps and self.maps / (file if source.kind == "image" else stem)
            tasks.append(LabelTask(source, self.folder / file, labels))
        return tasks
