"""The flow of many clips and pairs as numbered files in a folder that a later run can resume."""

import threading
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import groupby, islice, repeat
from pathlib import Path, PurePosixPath
from typing import Any, Unpack

from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.json import read_json, write_json
from midway_hub._utils.files.reuse import IDENTITY
from midway_hub._utils.messages import some_of
from midway_hub._utils.threads import map_in_threads
from midway_hub.inference.core.pairs import first_frames
from midway_hub.inference.flow.drawing import DEFAULT_LOOK, ColourScale, FlowStyle, common_scale
from midway_hub.inference.flow.function import FlowOptions, FrameAfterGap, predict_clips
from midway_hub.inference.flow.result import FlowResult
from midway_hub.inference.flow.writer import Tally, backward_files, write_flow_files
from midway_hub.jobs.folder_job import FolderJob, FolderTask
from midway_hub.jobs.job import Finish, JobResult, Outcome, Outputs, Report, RunOptions, Written
from midway_hub.jobs.pipeline import batched_outcomes
from midway_hub.jobs.provenance import reading_request
from midway_hub.jobs.receipts import Receipt, describe_edits
from midway_hub.jobs.records import ADVICE, LOOK, OutputExistsError, read_record
from midway_hub.jobs.runner import run_job
from midway_hub.jobs.truncation import is_readable
from midway_hub.media.bars import without_bars
from midway_hub.media.clip import Clip, Frame, Reading
from midway_hub.media.finding import files_in
from midway_hub.media.flow import FLOW_SUFFIXES
from midway_hub.media.identity import InputFiles
from midway_hub.media.inputs import open_source
from midway_hub.media.outputs import PICTURE_SUFFIXES, folder_of_one_run
from midway_hub.media.own_outputs import FLOW_RECORD
from midway_hub.media.sources import Source
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.running.flow_baselines import FlowPeer
from midway_hub.models.storage.identity import head_request, network_identity, network_request

COLOURS = "colours.json"  # the colour scale of a clip, by the frame from which it applies
KITTI = "kitti"
REVISION = 1  # of the method; it goes up when the same frames, weights and options give other flow
SUFFIXES = tuple(suffix for suffix in dict.fromkeys((*FLOW_SUFFIXES, *PICTURE_SUFFIXES)) if suffix != ".jpeg")
FORMATS = (*(suffix[1:] for suffix in SUFFIXES), KITTI)


def run_flow_job(
    net: MidwayNetwork | FlowPeer,
    sources: Sequence[Source],
    out: str | Path,
    options: FlowOptions,
    reading: Reading,
    *,
    formats: Sequence[str] = ("flo",),
    look: FlowStyle = DEFAULT_LOOK,
    overwrite: bool = False,
    **running: Unpack[RunOptions],
) -> JobResult:
    """Write the flow of every pair of frames to its own file: OUT/NAME/00000.flo, or for one source OUT/00000.flo.

    Files are named after the first frame of the pair: its number in a video, or its name in a folder of frames. Pairs
    of a list are numbered. With `bidirectional`, 00000_backward.flo contains the backward flow and 00000_occluded.png
    is white where the frame is occluded in the next.

    Intact files are kept, so the same call resumes an interrupted run; a warm start then begins from scratch. Several
    processes share the clips and the pairs of lists. `flow.json` records how the files were made.

    Args:
        net: A network with a flow head, or another estimator.
        sources: The `items` of `find_clips`, for `PAIRS`.
        out: The output folder.
        options: How flow is estimated.
        reading: Which frames of each clip are read, and how.
        formats: Any of flo, pfm, flo5, npy, npz (arrays), kitti (16-bit .png), and png, jpg, webp (colour-coded).
        look: How colour-coded images are drawn.
        overwrite: Replace all files, whatever exists.
        **running: As for `run_job`.

    Returns:
        What this process did, whose `facts` count the pairs. If a source fails, the others continue.

    Raises:
        ValueError: A format is unknown, two have one extension, an option does not apply to `net`, or files would be
            written into an input folder.
        OutputExistsError: The folder contains files that were made with other options or from other inputs; or
            files would be added to those of another `REVISION`.

    Note:
        After resuming, the automatic colour scale may grow at another frame than in an uninterrupted run. After an
        interrupted `overwrite`, the next run replaces the remaining files.
    """
    options.check(net)
    job = FlowJob(
        net=net,
        sources=sources,
        folder=Path(out),
        suffixes=_suffixes(formats),
        reading=reading,
        look=look,
        overwrite=overwrite,
        options=options,
    )
    result = run_job(job, **running)
    finished = [(written.source, job.receipts.get(written.source.name).summary) for written in result.skipped]
    notes = [f"{source}: {summary['note']}" for source, summary in finished if summary["note"]]
    result.facts = {
        "pairs": job.tally.pairs,
        "finished_before": sum(job.kept) + sum(summary["count"] for _, summary in finished),
        "reach": None,
        **job.tally.facts(*job.notes, *notes),
    }
    return result


def _suffixes(formats: Sequence[str]) -> dict[str, bool]:
    """Return the extensions of the formats, and whether each is an array, not a colour-coded image."""
    suffixes: dict[str, bool] = {}
    for name in formats:
        if name not in FORMATS:
            raise ValueError(f"the format must be one of {', '.join(FORMATS)}, got {name!r}")
        suffix = ".png" if name == KITTI else f".{name}"
        if suffix in suffixes:
            raise ValueError(f"formats {', '.join(formats)} would write two files NAME{suffix}; choose one of them")
        suffixes[suffix] = name == KITTI or suffix not in PICTURE_SUFFIXES
    if not suffixes:
        raise ValueError(f"name at least one format of {', '.join(FORMATS)}")
    return suffixes


@dataclass(frozen=True)
class FlowTask(FolderTask):
    """A clip, or one pair of a list; `output` is the folder of its files."""

    @property
    def pair_name(self) -> str | None:
        """The stem of a pair's files; None for a clip."""
        return PurePosixPath(self.source.name).name if self.source.kind == "pair" else None


@dataclass(frozen=True)
class _Pairs:
    """The pairs of a task's source."""

    clip: Clip
    names: Sequence[str]  # the stems of their files
    missing: Sequence[range]  # the positions of those that have to be estimated, in runs without gaps

    def frames(self) -> Iterator[Frame]:
        """Yield the frames of all runs as one clip."""
        picture = without_bars(self.clip, separate=True) if self.missing else self.clip
        for run in self.missing:
            for position, frame in enumerate(picture.part(slice(run.start, run.stop + 1))):
                yield frame if position else FrameAfterGap(**vars(frame))


@dataclass
class FlowJob(FolderJob[FlowTask]):
    """The `Job` of `run_flow_job`, which describes the fields. A clip resumes at its first missing pair."""

    RECORD = FLOW_RECORD

    suffixes: Mapping[str, bool]  # whether each extension is an array
    look: FlowStyle
    options: FlowOptions
    tally: Tally = field(default_factory=Tally)  # of the pairs that were written, also for a clip that fails later
    kept: list[int] = field(default_factory=list)  # how many pairs existed, of each clip that was resumed
    notes: list[str] = field(default_factory=list)  # on single clips, such as where one is cut off
    _counting: threading.Lock = field(default_factory=threading.Lock)

    def make_request(self) -> dict[str, Any]:
        """Formats are left out, so that more can be added."""
        options = self.options
        size = "default" if options.size is None else None if options.size == "original" else options.size
        request = {**reading_request(self.reading), "size": size, "tile": options.tile, "overlap": options.overlap}
        optional = {"updates": options.iterations, "both": options.bidirectional, "revision": self._revision}
        request |= {name: value for name, value in optional.items() if value}
        if isinstance(self.net, MidwayNetwork):
            head = {} if self.net.flow_head.config_in_digest else head_request(self.net, "flow")
            identity = {"network": network_identity(self.net)}
            return {**network_request(self.net), **head, **request, IDENTITY: identity}
        return {"estimator": dict(self.net.settings), **request}

    @cached_property
    def _revision(self) -> int | None:
        """The revision of the method that the folder's files have after this run; None if that is unknown."""
        recorded = {} if self.overwrite else read_record(self.folder / FLOW_RECORD).get("request")
        return recorded.get("revision") if recorded else REVISION

    def _check_revision(self, unfinished: Sequence[FlowTask]) -> None:
        """Refuse to add flow to that of another revision."""
        if unfinished and self._revision != REVISION:
            raise OutputExistsError(
                f"cannot add the flow of {some_of([task.source.title for task in unfinished])} to {self.folder}: its "
                f"files are from another release, whose method gives other values; {ADVICE}"
            )

    @property
    def recorded_request(self) -> Mapping[str, Any]:
        return {**self.request, **({LOOK: self._look} if self._draws else {})}

    def task(self, source: Source) -> FlowTask:
        selection = repr([sorted(self.suffixes.items()), self._draws and self._look])
        frames = sorted(files_in(source.paths[0])) if source.paths[0].is_dir() else None  # the order of their checksums
        receipt = Receipt(self.receipts, source.name, InputFiles(source.paths if frames is None else frames), selection)
        return FlowTask(source, self.folder / _folder_of(source), receipt)

    def check(self, tasks: Sequence[FlowTask]) -> None:
        for task in tasks:
            parents = {file.parent for file in task.receipt.inputs.files}
            if task.output.resolve() in map(Path.resolve, parents):
                raise ValueError(f"the output would overwrite the input folder {task.output}; choose another folder")
        self._check_revision([task for task in tasks if not task.output.exists()])

    def existing(self, task: FlowTask) -> Sequence[Path]:
        if task.pair_name is None:
            files = files_in(task.output, SUFFIXES)
            return [file for file in files if file.suffix.lower() in self.suffixes or file.stem.isdecimal()]
        return [*filter(Path.is_file, (task.output / f"{task.pair_name}{suffix}" for suffix in SUFFIXES))]

    def plan(self, share: slice) -> list[FlowTask]:
        tasks = super().plan(share)
        lists: dict[Path, list[str]] = {task.output: [] for task in tasks if task.pair_name is not None}
        for source in self.sources if lists else ():
            lists.get(self.folder / _folder_of(source), []).append(PurePosixPath(source.name).name)
        for folder, names in lists.items():
            self._prepare_folder(folder, names)
        return tasks

    def outputs(self, task: FlowTask) -> Outputs:
        if task.pair_name is not None:
            return Outputs(self._variants(task.output, task.pair_name), count=1)
        with open_source(task.source, self.reading) as clip:
            return self._clip_outputs(task, _Pairs(clip, first_frames(clip, "flow").names(), ()))

    def _clip_outputs(self, task: FlowTask, pairs: _Pairs) -> Outputs:
        files = {path: variant for name in pairs.names for path, variant in self._variants(task.output, name).items()}
        colours = task.output / COLOURS
        if self._draws and (colours.exists() or task.receipt.lists(colours)):
            files[colours] = ""
        return Outputs(files, len(pairs.names), pairs.clip.note)

    def process(self, tasks: Sequence[FlowTask]) -> Generator[Outcome]:
        self._check_revision(tasks)
        compute = partial(predict_clips, self.net, options=self.options)
        return batched_outcomes(tasks, open_task=self._open, read=_Pairs.frames, compute=compute, write=self._store)

    @contextmanager
    def _open(self, task: FlowTask) -> Iterator[_Pairs]:
        with open_source(task.source, self.reading) as clip:
            if task.pair_name is not None:
                yield _Pairs(clip, [task.pair_name], [range(1)])
                return
            names = first_frames(clip, "flow").names()
            self._prepare_folder(task.output, names)
            colours = task.output / COLOURS
            may_be_damaged = task.receipt.lists(colours) and not task.receipt.is_edited(colours)
            if self._draws and not (self.overwrite or may_be_damaged) and _is_other_file(colours, names):
                raise ValueError(describe_edits([colours]))
            if self._draws and task.receipt.lists(colours) and not is_readable(colours):  # draw with a new scale
                drawn = [path for name in names for path, look in self._variants(task.output, name).items() if look]
                task.receipt.discard(path for path in drawn if not task.receipt.is_edited(path))
            missing = [position for position, name in enumerate(names) if not self._has(task, name)]
            yield _Pairs(clip, names, [*_consecutive(missing)])

    def _store(self, task: FlowTask, pairs: _Pairs, results: Iterator[FlowResult], report: Report) -> Written | Finish:
        if task.pair_name is not None:
            (result,) = results
            return partial(self._store_pair, task, task.pair_name, result)

        if pairs.clip.note:
            self.notes.append(f"{task.source}: {pairs.clip.note}")
        total = len(pairs.names)
        count = sum(map(len, pairs.missing))
        done = total - count
        self.kept.append(done)
        report(done=done, total=total)

        colours = task.output / COLOURS
        extended = {colours: ""} if self._draws and (count or colours.exists()) else {}
        is_updated = self.overwrite or not _is_other_file(colours, pairs.names)
        with task.receipt.writing(extended, Backup(self.folder, overwrite=is_updated)):
            for run in pairs.missing:
                scaled = self._with_scales(islice(results, len(run)), pairs.names, run, colours)
                with closing(map_in_threads(lambda each: self._write(task, *each), scaled, self.writers)) as written:
                    for _ in written:
                        done += 1
                        report(done=done, total=total)
        self._clip_outputs(task, pairs).finish(task.receipt)
        return Written(task.source, task.output, count, pairs.clip.note)

    def _store_pair(self, task: FlowTask, name: str, result: FlowResult) -> Written:
        self._write(task, name, result, (self.look.largest or common_scale([result.flow])) if self._draws else 0.0)
        self.outputs(task).finish(task.receipt)
        return Written(task.source, task.output, count=1)

    @property
    def _look(self) -> list[Any]:
        return [self.look.largest, self.look.arrows, self.look.legend, bool(self.look.beside)]

    @property
    def _draws(self) -> bool:
        return not all(self.suffixes.values())

    def _with_scales(
        self, results: Iterable[FlowResult], names: Sequence[str], positions: range, colours: Path
    ) -> Iterator[tuple[str, FlowResult, float]]:
        """Yield name, flow and colour scale of consecutive pairs. The scale continues from the pairs before."""
        steps: dict[str, float] = {}
        with suppress(OSError, ValueError):  # none yet, or damaged: the scale starts from scratch
            steps = {} if len(positions) == len(names) else read_json(colours)
        recorded = max((steps[name] for name in names[: positions.start] if name in steps), default=0.0)
        scale = ColourScale(self.look.largest, start=recorded)
        if self._draws:
            write_json(colours, steps)  # drops the scale of files that are being replaced

        scaled = scale.along(results) if self._draws else zip(results, repeat(0.0))
        for (result, largest), name in zip(scaled, names[positions.start : positions.stop], strict=True):
            if self._draws and scale.largest > recorded:
                recorded = scale.largest
                steps[name] = recorded
                write_json(colours, {each: steps[each] for each in names if each in steps})
            yield name, result, largest

    def _write(self, task: FlowTask, name: str, result: FlowResult, largest: float) -> None:
        """Write the missing files of a pair, in any thread."""
        forward, backward = self._files(task.output, name)
        look = replace(self.look, legend=self.look.legend and "corner")  # so that images keep the frames' size
        files = self._variants(task.output, name)
        missing = {path: variant for path, variant in files.items() if not task.receipt.has(path, variant)}
        if edited := [*filter(task.receipt.is_edited, missing)]:  # it is asked for in another style
            raise ValueError(describe_edits(edited))
        with task.receipt.writing(missing, Backup(self.folder, overwrite=self.overwrite)):
            write_flow_files(result, forward, list(backward), look=look, largest=largest, keep=files.keys() - missing)
        with self._counting:
            self.tally.add(result)

    def _prepare_folder(self, folder: Path, names: Sequence[str]) -> None:
        """Create the folder for pairs of these names; a ValueError refuses clashes among them or with other files."""
        counts = Counter(path.name for name in names for files in self._files(folder, name) for path in files)
        if doubled := [name for name, count in counts.items() if count > 1]:
            raise ValueError(f"two frames would write {doubled[0]}; rename them, or leave out --bidirectional")
        folder.parent.mkdir(parents=True, exist_ok=True)
        folder_of_one_run(folder, counts, self.suffixes)

    def _files(self, folder: Path, name: str) -> tuple[dict[Path, bool], dict[Path, bool]]:
        """Return the files of a pair's forward flow and its `backward_files`, and whether each is an array."""
        forward = {folder / f"{name}{suffix}": is_array for suffix, is_array in self.suffixes.items()}
        if not self.options.bidirectional:
            return forward, {}
        backward, occluded = backward_files(max(forward, key=lambda path: forward[path]))
        return forward, {backward: any(forward.values()), occluded: False}

    def _variants(self, folder: Path, name: str) -> dict[Path, str]:
        """Return all files of a pair, as for `Receipt.add`. A .png may contain flow, or show it in some style."""
        forward, backward = self._files(folder, name)
        files = {path: "" if is_array else repr(self._look) for path, is_array in (forward | backward).items()}
        return files | dict.fromkeys([*backward][1:], "")  # the occlusions have no style

    def _has(self, task: FlowTask, name: str) -> bool:
        return all(task.receipt.has(path, variant) for path, variant in self._variants(task.output, name).items())


def _is_other_file(colours: Path, names: Sequence[str]) -> bool:
    """Return whether a file exists that is no colour scale. Its contents decide: a killed run leaves no receipt."""
    with suppress(OSError, ValueError):
        steps = read_json(colours)
        others = steps.keys() - names  # a run that was overwritten may have had other frames
        is_numbered = all(name.isdecimal() and len(name) >= 5 for name in others)
        return not (is_numbered and all(isinstance(scale, int | float) for scale in steps.values()))
    return colours.is_file() and colours.stat().st_size > 0


def _folder_of(source: Source) -> str:
    """Return the folder of a source's files below the output."""
    return source.name.rpartition("/")[0] if source.kind == "pair" else source.name


def _consecutive(numbers: Sequence[int]) -> Iterator[range]:
    """Split ascending numbers into ranges without gaps."""
    for _, group in groupby(enumerate(numbers), key=lambda entry: entry[1] - entry[0]):
        members = [number for _, number in group]
        yield range(members[0], members[-1] + 1)
