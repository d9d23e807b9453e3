"""The table of a chain: its stages' scores, and how their training and data differ from the paper's."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

from midway_hub._utils.files.changes import differences
from midway_hub._utils.files.shared_paths import shown_name
from midway_hub._utils.messages import some_of
from midway_hub.training.configuration.text import dump_inline_yaml
from midway_hub.training.engine.protocol import DATA_SIZE
from midway_hub.training.engine.settings import MAY_CHANGE
from midway_hub.training.migrations import EarlierRun
from midway_hub.training.report.record import read_run
from midway_hub.training.report.results import Results, Score, add_to_card, write_results
from midway_hub.training.runs.benchmarks import Evaluation
from midway_hub.training.runs.chain_config import Chain, Stage
from midway_hub.training.runs.chain_overrides import shown_override
from midway_hub.training.runs.finetuning import Finetuning
from midway_hub.training.runs.held_out import find_learned
from midway_hub.training.runs.stages import StageFolder, TrainingStage

MIN_DATA_SHARE = 0.99  # of the paper's training samples; a few of the published files may be unreadable
NEUTRAL_KEYS = ("data.augment", "data.reader")  # of pretraining, besides those that a resumed run may change
ROUNDING_KEYS = ("engine.tf32", "compat.epochs_of_full_batches")  # they only round products or the steps differently

logger = logging.getLogger("midway_hub")


class ChainResults:
    """Scores the stages of a chain, and writes its table.

    Args:
        chain: The chain, as it runs.
        out: Its folder.
        folders: Its stages, by name.
        scale: The scale that it runs at; None for the full chain.
    """

    def __init__(self, chain: Chain, out: Path, folders: Mapping[str, StageFolder], scale: str | None) -> None:
        self._chain = chain
        self._out = out
        self._scale = scale
        self._folders = {name: folder for name, folder in folders.items() if isinstance(folder, TrainingStage)}
        self._stages = {stage.name: stage for stage in chain.stages}
        self.evaluations = {
            stage.name: [
                Evaluation(benchmark, self._folders[stage.name], synthetic=scale in chain.synthetic_scales)
                for benchmark in stage.benchmarks
            ]
            for stage in chain.stages
        }

    def check(self) -> None:
        """Check the datasets that the stages will be scored on, and exclude those that contain training files."""
        for name, evaluations in self.evaluations.items():
            for evaluation in evaluations:
                evaluation.check()
            scored = {evaluation: evaluation.scored_files() for evaluation in evaluations}
            for evaluation, files in find_learned(self._learned_files(self._stages[name]), scored).items():
                evaluation.is_learned = True
                logger.warning(
                    "stage %s is not scored on %s, since it learns from %d of these files, such as %s; for a dataset "
                    "`folder`, set %s.evaluation.root to other files",
                    name,
                    evaluation.dataset,
                    len(files),
                    min(files),
                    name,
                )

    def _learned_files(self, stage: Stage) -> Iterator[Path]:
        """Yield the labelled files that a stage trains on, and those of the stages of its kind that it starts from."""
        run = cast(Finetuning, self._folders[stage.name].training)
        with suppress(FileNotFoundError):  # deleted after training
            yield from run.learned_files(run.config.data.examples())
        for name in (stage.start, *(name for name in stage.inputs if name not in self._chain.inputs)):
            if name is not None and self._stages[name].kind == stage.kind:
                yield from self._learned_files(self._stages[name])

    def score(self, name: str) -> None:
        """Score a finished stage or resume that, and update its card, results.json and the report."""
        for evaluation in self.evaluations[name]:
            evaluation.run()
        results = self.results()
        add_to_card(self._folders[name].output, results.of_stage(name))
        runs = {stage: read_run(folder.folder) for stage, folder in self._folders.items() if folder.finished}
        write_results(self._out, results, runs)

    def results(self) -> Results:
        """Return the scores so far."""
        scores = []
        for name, evaluations in self.evaluations.items():
            training = self._training_differences(self._stages[name]) if evaluations else []
            for evaluation in evaluations:
                benchmark = evaluation.benchmark
                samples, values = evaluation.scores()
                reasons = list(training)
                if evaluation.dataset == benchmark.dataset and samples not in (0, benchmark.samples):
                    reasons.append(f"{benchmark.dataset} has {samples:,} samples in place of {benchmark.samples:,}")
                scores += [
                    Score(
                        stage=name,
                        dataset=benchmark.dataset,
                        metric=metric,
                        value=value,
                        paper=benchmark.paper.get(metric),
                        comparable=value is not None and metric in benchmark.paper and not reasons,
                        differences=reasons,
                        scored_on=evaluation.dataset,
                        samples=samples,
                        evaluation=evaluation.folder.relative_to(self._out).as_posix(),
                        note=benchmark.note if evaluation.dataset == benchmark.dataset else "",
                    )
                    for metric, value in values.items()
                ]
        return Results(shown_name(self._chain.recipe), self._chain.paper, scores)

    def _training_differences(self, stage: Stage) -> list[str]:
        """Describe how a stage, and those that it starts from, differ from the full chain."""
        if self._scale in self._chain.synthetic_scales:
            return [f"--scale {self._scale} trains and scores on synthetic scenes"]
        if self._scale is not None:
            return [f"--scale {self._scale} is not the full training"]

        reasons = self._training_differences(self._stages[stage.start]) if stage.start else []
        folder = self._folders[stage.name]
        if changed := _changed_settings(stage, folder):
            reasons.append(f"stage {stage.name} has {some_of(changed)}")
        if _drew_other_samples(folder):
            reasons.append(f"stage {stage.name} drew other samples than the authors' processes")
        if folder.finished:
            derived = {quantity["name"]: quantity["value"] for quantity in read_run(folder.folder).derived}
            reasons += data_differences(stage, derived)
        return reasons


def data_differences(stage: Stage, derived: Mapping[str, Any]) -> list[str]:
    """Say so if a stage has another number of training samples than the paper, given its plan's values by name."""
    count = next((value for name, value in derived.items() if name.endswith(DATA_SIZE)), None)
    if stage.samples is None or count is None or MIN_DATA_SHARE * stage.samples <= count <= stage.samples:
        return []
    return [f"the training data of stage {stage.name} have {count:,} samples in place of {stage.samples:,}"]


def _drew_other_samples(folder: TrainingStage) -> bool:
    """Return whether a stage could not be continued because of its samples; see `EarlierRun.check_samples`."""
    run = folder.training
    if run.kind == "pretrain" and run.config.compat.same_seed_on_every_rank:
        try:
            EarlierRun(folder.folder, run.steps_done, longer=True).check_samples(run.config.compat.authors_ranks, ())
        except ValueError:
            return True
    return False


def _changed_settings(stage: Stage, folder: TrainingStage) -> list[str]:
    """Return `key=value` for the settings that change what a stage learns, and that are not those of the chain."""
    run = folder.training
    inputs = list(stage.inputs.values())
    recipe = run.load(stage.recipe, [*stage.overrides, *(f"{key}=PATH" for key in inputs)])
    neutral: tuple[str, ...] = (*MAY_CHANGE, *ROUNDING_KEYS, *run.may_change, *inputs)
    neutral += ("start.weights",) if stage.start else NEUTRAL_KEYS
    return [
        shown_override(f"{key}={dump_inline_yaml(value)}")
        for key, (_, value) in differences(recipe.to_dict(), run.values()).items()
        if _affects_weights(key, neutral)
    ]


def _affects_weights(key: str, neutral: Sequence[str]) -> bool:
    """Return whether a setting can change a stage's weights, given the keys and sections that do not."""
    if key == "evaluation.keep_best":  # its section is neutral, but it chooses the weights that are exported
        return True
    return not any(key == name or key.startswith(f"{name}.") for name in neutral)
