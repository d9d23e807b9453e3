"""The segmentation of many images and videos, one file each, in a folder that a later run can resume."""

import copy
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from pathlib import Path, PurePosixPath
from typing import Any, Unpack

from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.names import relative_name
from midway_hub._utils.files.reuse import IDENTITY
from midway_hub.inference.core.writer import joined_notes
from midway_hub.inference.masks.drawing import DEFAULT_LOOK, Classes, LabelStyle
from midway_hub.inference.masks.per_frame import SegmentOptions, caps_size
from midway_hub.inference.masks.result import SegmentationResult
from midway_hub.inference.masks.spacing import keyframe_interval
from midway_hub.inference.masks.writer import write_label_image, write_label_video
from midway_hub.inference.segmentation.function import picture_to_segment, predict_clips
from midway_hub.jobs.folder_job import FolderJob, FolderTask
from midway_hub.jobs.job import Finish, JobResult, Outcome, Outputs, Report, RunOptions, Written
from midway_hub.jobs.pipeline import batched_outcomes
from midway_hub.jobs.provenance import reading_request
from midway_hub.jobs.receipts import Receipt, describe_edits
from midway_hub.jobs.records import LOOK, read_record
from midway_hub.jobs.runner import run_job
from midway_hub.media.clip import Clip, Frame, Reading
from midway_hub.media.identity import InputFiles
from midway_hub.media.inputs import open_source, warn_of_unused_options, with_shared_scales
from midway_hub.media.outputs import resumable_folder
from midway_hub.media.sources import Source
from midway_hub.migrations.segmentation_folders import ignores_processor_size, upgrade_request
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.identity import head_request, network_identity, network_request

RECORD = "classes.json"
SUFFIXES = {"image": ".png", "video": ".mp4"}


def run_segmentation_job(
    net: MidwayNetwork,
    sources: Sequence[Source],
    out: str | Path,
    options: SegmentOptions,
    reading: Reading,
    *,
    labels_out: str | Path | None = None,
    look: LabelStyle = DEFAULT_LOOK,
    overwrite: bool = False,
    **running: Unpack[RunOptions],
) -> JobResult:
    """Write the classes of every image as OUT/NAME.png and of every video as OUT/NAME.mp4.

    Intact files are kept, so the same call resumes an interrupted run. Several processes share the
    sources. `classes.json` records how the files were made.

    Args:
        net: A network with a segmentation head.
        sources: The `items` of `find_clips`.
        out: The output folder.
        options: How frames are segmented. By default, `keyframes` is as the folder was created.
        reading: Which frames of each video are read, and how.
        labels_out: A folder for label maps: NAME.png for an image, NAME/000000.png for a video.
        look: How the classes are drawn.
        overwrite: Replace all files, whatever exists.
        **running: As for `run_job`.

    Returns:
        What this process did. If a source fails, the others continue.

    Raises:
        ValueError: Two sources have one name, or an output would overwrite an input.
        OutputExistsError: The folder contains files that were made with other options or from other inputs.
        MissingHeadError: The network has no segmentation head.
    """
    net.require_head("segmentation")
    net.segmentation_head.config.class_set(options.classes)  # before the folder records them
    begun = {} if overwrite else upgrade_request(read_record(Path(out, RECORD)).get("request", {}))
    keyframes = begun.get("keyframes", 1) if begun and options.keyframes is None else options.keyframes
    if ignores_processor_size(begun) and net.image_processor.size is not None:
        net = copy.copy(net)
        net.image_processor = net.image_processor.with_short_side(None)
    keyframes = keyframe_interval(net, keyframes, every=reading.every, sample_fps=reading.sample_fps)
    warn_of_unused_options(sources, reading)
    job = LabelJob(
        net=net,
        sources=sources,
        folder=Path(out),
        maps=None if labels_out is None else Path(labels_out),
        options=replace(options, keyframes=keyframes),
        reading=reading,
        look=look,
        overwrite=overwrite,
    )
    result = run_job(job, **running)
    result.facts = {
        "labels": None if labels_out is None else str(labels_out),
        "files": len(result.done),
        "finished_before": len(result.skipped),
        **joined_notes(*(f"{written.source}: {written.note}" for written in result.done if written.note)),
    }
    return result


@dataclass(frozen=True)
class LabelTask(FolderTask):
    """An image or a video; `output` is its overlay."""

    labels: Path | None  # an image's label map, or the folder of a video's


@dataclass
class LabelJob(FolderJob[LabelTask]):
    """The `Job` of `run_segmentation_job`, which describes the fields."""

    RECORD = RECORD

    maps: Path | None
    options: SegmentOptions
    look: LabelStyle

    def __post_init__(self) -> None:
        self.sources = with_shared_scales(self.sources, self.reading)
        super().__post_init__()
        if self.maps is not None and self.maps.resolve() == self.folder.resolve():
            raise ValueError(f"overlays and label maps have the same names; use different folders, got {self.maps}")
        taken: dict[str, Source] = {}
        for source in self.sources:
            first = taken.setdefault(_file_of(source), source)
            if first is not source:
                raise ValueError(
                    f"{first} and {source} would both be written to {_file_of(source)}; rename one of them"
                )

    def make_request(self) -> dict[str, Any]:
        size = self.options.size
        request = {
            **network_request(self.net),
            **head_request(self.net, "segmentation"),
            **reading_request(self.reading),
            LOOK: [self.look.opacity, self.look.legend, self.look.beside],
            "size": None if size == "original" and not caps_size(self.net) else size,
            "slide": self.options.slide,
            IDENTITY: {"network": network_identity(self.net)},
        }
        if size is None and (processor := self.net.image_processor).size is not None:
            request["processor"] = {"size": processor.size, "fit": processor.fit, "multiple": processor.multiple}
        if scales := sorted({source.scale for source in self.sources if source.scale}):
            request["scales of deep frames"] = scales
        if self.options.keyframes != 1:
            request["keyframes"] = self.options.keyframes
        if self.options.classes is not None:
            request["classes"] = self.options.classes
        return request

    def task(self, source: Source) -> LabelTask:
        file = _file_of(source)
        selection = "" if self.maps is None else relative_name(self.maps, self.folder)
        labels = self.maps and self.maps / file.removesuffix(SUFFIXES["video"])
        receipt = Receipt(self.receipts, file, InputFiles(source.paths), selection)
        return LabelTask(source, self.folder / file, receipt, labels)

    def check(self, tasks: Sequence[LabelTask]) -> None:
        """Refuse to write over an input; with `overwrite`, also over one of another process."""
        pending = [task for task in tasks if self.overwrite or not task.receipt.is_finished()]
        sources = self.sources if self.overwrite else [task.source for task in tasks]
        inputs = {path.resolve() for source in sources for path in source.paths} if pending else set()
        for task in pending:
            for folder in filter(None, (self.folder, self.maps)):
                if (file := folder / _file_of(task.source)).resolve() in inputs:
                    raise ValueError(f"the output would overwrite the input {file}; choose another folder")

    def existing(self, task: LabelTask) -> Sequence[Path]:
        return [task.output] if task.output.is_file() else []

    def plan(self, share: slice) -> list[LabelTask]:
        tasks = super().plan(share)
        if tasks and self.maps is not None:
            resumable_folder(self.maps)
        return tasks

    def outputs(self, task: LabelTask) -> Outputs:
        if task.labels is None or task.source.kind == "image":
            return self._outputs(task, ())
        with open_source(task.source, self.reading) as clip:
            return self._outputs(task, clip.numbers)

    def _outputs(self, task: LabelTask, numbers: Sequence[int]) -> Outputs:
        """List the files for some frames; a ValueError refuses a new folder of label maps that contains others."""
        maps = [] if task.labels is None else [task.labels]
        if task.labels is not None and task.source.kind == "video":
            maps = [task.labels / f"{number:0{Classes.digits}d}.png" for number in numbers]
        if foreign := task.receipt.foreign(maps):
            raise ValueError(describe_edits(foreign))
        return Outputs(dict.fromkeys([task.output, *maps], ""))

    def process(self, tasks: Sequence[LabelTask]) -> Generator[Outcome]:
        for kind, group in groupby(tasks, lambda task: task.source.kind):
            options = replace(self.options, keyframes=1) if kind == "image" else self.options
            yield from batched_outcomes(
                [*group],
                open_task=lambda task: open_source(task.source, self.reading),
                read=partial(_read, self.net, options=options),
                compute=partial(predict_clips, self.net, options=options),
                write=self._image if kind == "image" else self._write,
            )

    def _image(self, task: LabelTask, clip: Clip, results: Iterator[SegmentationResult], report: Report) -> Finish:
        return partial(self._write, task, clip, [*results], report)

    def _write(self, task: LabelTask, clip: Clip, results: Iterable[SegmentationResult], report: Report) -> Written:
        for path in filter(None, (task.output, task.labels)):
            path.parent.mkdir(parents=True, exist_ok=True)
        outputs = self._outputs(task, clip.numbers)
        keep = set(filter(task.receipt.has, outputs.files))

        def progress(done: int) -> None:
            report(done=done, total=len(clip.numbers))

        missing = {path: "" for path in outputs.files if path not in keep}
        with task.receipt.writing(missing, Backup(self.folder, overwrite=self.overwrite)):
            backup = Backup(self.folder, overwrite=True)  # the receipt has moved what may have been edited
            common: dict[str, Any] = {"labels_out": task.labels, "keep": keep, "backup": backup}
            if task.source.kind == "image":
                write_label_image(results, clip.files, task.output, self.look, **common)
                written = Written(task.source, task.output, count=1)
            else:
                facts = write_label_video(results, clip, task.output, self.look, progress=progress, **common)
                written = Written(task.source, task.output, facts["frames"], clip.note)
        outputs.finish(task.receipt)
        return written


def _read(net: MidwayNetwork, clip: Clip, options: SegmentOptions) -> Iterator[Frame]:
    return iter(picture_to_segment(net, clip, options))


def _file_of(source: Source) -> str:
    """Return the path of a source's overlay below the output folder."""
    return PurePosixPath(source.name).with_suffix(SUFFIXES[source.kind]).as_posix()
