"""The job that stores the rows of an `Extractor`, as for features and motion latents."""

from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, cast

import torch

from midway_hub._utils.files.shared_paths import stored_name
from midway_hub._utils.version import __version__
from midway_hub.inference.core.array_files import FileFormat, Spool
from midway_hub.inference.core.stored_models import name_to_store
from midway_hub.inference.features.folders import PAIR_TIMES
from midway_hub.jobs.extractors import Extractor, Frames, Settings
from midway_hub.jobs.file_job import FileJob, FileTask
from midway_hub.jobs.job import Finish, Outcome, Report, Written
from midway_hub.jobs.pipeline import batched_outcomes
from midway_hub.media.inputs import check_times
from midway_hub.media.sources import Sources, StrPath, own_name
from midway_hub.models.processing.validation import need_finite


class ArrayJob(FileJob):
    """Writes one file of arrays per source. The other arguments are those of `FileJob`."""

    def __init__(
        self,
        extractor: Extractor,
        settings: Settings,
        sources: Sources,
        output: StrPath,
        *,
        overwrite: bool,
        root: Path | None = None,
    ) -> None:
        check_times(sources.items, settings.reading)
        super().__init__(extractor.request, settings, sources, output, overwrite=overwrite, root=root)
        self._extractor = extractor
        self.smaller_with = extractor.smaller_with

    def process(self, tasks: Sequence[FileTask]) -> Generator[Outcome]:
        extractor = self._extractor
        return batched_outcomes(
            tasks, open_task=self._open, read=extractor.read, compute=extractor.compute, write=self._store
        )

    @contextmanager
    def _open(self, task: FileTask) -> Iterator[Frames]:
        clip = self._extractor.open(task.source, self._settings.reading)
        frames = Frames(clip, self._settings, is_video=task.source.kind == "video")
        with frames.clip:
            self._extractor.count(frames)  # so that nothing is computed for a source that is too short
            yield frames

    @torch.inference_mode()
    def _store(self, task: FileTask, frames: Frames, results: Iterator[Any], report: Report) -> Finish:
        total = self._extractor.count(frames)
        done = 0
        report(total=total)
        with ExitStack() as cleanup:
            spool = cleanup.enter_context(Spool(self.folder))
            for rows in self._extractor.rows(frames, results):
                for name, values in rows.items():
                    if name not in ("timestamps", PAIR_TIMES):
                        need_finite(values, name, where=f" in row {done}")
                    spool.append(name, values)
                done += 1
                report(done=done, total=total)
            kept = cleanup.pop_all()

        def save() -> Written:
            format = cast(FileFormat, task.output.suffix[1:].lower())
            with kept, self._writing(task):
                spool.save(task.output, {} if format == "npy" else self._metadata(task, frames), format)
            return Written(task.source, task.output, done, frames.clip.note)

        return save

    def _metadata(self, task: FileTask, frames: Frames) -> dict[str, str]:
        loaded = self._settings.net.load_report
        model = "built in memory"
        if loaded is not None:
            name = stored_name(str(name_to_store(self._settings.net)), task.output.parent)
            model = f"{loaded.kind} {name}"
        size = frames.frame_size
        return self.metadata(
            task,
            model=model,
            weights_sha256={} if loaded is None else dict(loaded.sha256),
            source_name=[*map(own_name, task.source.paths)],
            reader=frames.clip.reader,
            frame_size=size,
            input_size=size and self._settings.processor.model_size(size),
            start_time=frames.clip.start_time,
            note=frames.clip.note,
            package_version=__version__,
        )
