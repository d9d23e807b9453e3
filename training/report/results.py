"""The scores of a chain beside the paper's: in results.json, in its report and in model cards."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Self
from urllib.parse import quote

from midway_hub._utils.files.atomic import write_text
from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.json import read_json, write_json
from midway_hub.models.storage.sharing.cards import CARD, is_handwritten
from midway_hub.models.storage.sharing.markdown import markdown_table, markdown_text
from midway_hub.training.report.page import REPORT_FILE
from midway_hub.training.report.plots import make_plots
from midway_hub.training.report.record import PROBE_MIOU, RunRecord
from midway_hub.training.report.templating import write_page

RESULTS = "results.json"
HEADER = ("stage", "dataset", "metric", "this run", "paper", "comparable")
METRIC_NAMES = {"miou": "mIoU (%)", "accuracy": "pixel accuracy (%)", "epe": "end-point error (px)"}
PLOTTED_METRICS = (PROBE_MIOU, "evaluation/segmentation/miou", "evaluation/flow/epe")

_START = "<!-- results of `reproduce` -->"  # marks a report, and the section of a card, that may be written again
_END = "<!-- end of results -->"


@dataclass(frozen=True)
class Score:
    """One metric of one stage's export on one dataset."""

    stage: str
    dataset: str  # that the paper's figure is for
    metric: str
    value: float | None  # None if it was not scored
    paper: float | None  # None if the paper has no such figure
    comparable: bool
    differences: Sequence[str]  # from the paper's training and evaluation
    scored_on: str  # the dataset, or `world` for synthetic scenes
    samples: int
    evaluation: str  # the folder with all metrics and the protocol, relative to the chain's
    note: str

    @property
    def dataset_text(self) -> str:
        return self.dataset if self.scored_on == self.dataset else f"synthetic, for {self.dataset}"

    @property
    def value_text(self) -> str:
        return "not scored" if self.value is None else f"{self.value:.2f}"

    def cells(self) -> tuple[str, ...]:
        """Return its row of the table; see `HEADER`."""
        paper = "-" if self.paper is None else f"{self.paper:.1f}"
        verdict = "yes" if self.comparable else "not comparable" if self.differences else "-"
        return self.stage, self.dataset_text, METRIC_NAMES[self.metric], self.value_text, paper, verdict


@dataclass(frozen=True)
class Results:
    """The contents of a chain's results.json."""

    chain: str
    paper: str  # where the paper's figures are from
    scores: Sequence[Score]

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Read the results in a chain's folder.

        Raises:
            OSError, ValueError: It has none.
        """
        values = read_json(folder / RESULTS, keys=("chain", "paper", "scores"))
        return cls(values["chain"], values["paper"], [Score(**score) for score in values["scores"]])

    def of_stage(self, name: str) -> Self:
        """Return the results of one stage."""
        return replace(self, scores=[score for score in self.scores if score.stage == name])

    def rows(self) -> list[tuple[str, ...]]:
        return [score.cells() for score in self.scores]

    def differences(self) -> list[str]:
        """Return the reasons why scores are not comparable with the paper's, each once."""
        return list(dict.fromkeys(difference for score in self.scores for difference in score.differences))

    def warning(self) -> str:
        """Return these reasons in one sentence; empty if there are none."""
        differences = self.differences()
        return f"Not comparable with the paper: {'; '.join(differences)}." if differences else ""

    def notes(self) -> list[str]:
        """Return the source of the paper's figures, and the notes on the datasets, each once."""
        source = [f"The paper's figures are those of {self.paper}."] if self.paper else []
        return [*source, *dict.fromkeys(score.note for score in self.scores if score.note)]


def write_results(folder: Path, results: Results, runs: Mapping[str, RunRecord]) -> None:
    """Write results.json and report.html into a chain's folder. Other files of these names are moved aside.

    Args:
        folder: The chain's folder.
        results: Its scores so far.
        runs: Its finished training stages, by name.
    """
    report = folder / REPORT_FILE
    with Backup(folder) as backup:
        try:
            Results.read(folder)
        except OSError, ValueError, TypeError:
            backup.move(folder / RESULTS)
        write_json(folder / RESULTS, asdict(results))

        if report.is_file() and _START.encode() not in report.read_bytes():
            backup.move(report)
        stages = [_stage_summary(name, record) for name, record in runs.items()]
        write_page(report, "chain.html", title=folder.resolve().name, results=results, header=HEADER, stages=stages)


def _stage_summary(name: str, record: RunRecord) -> dict[str, Any]:
    """Return what the report shows of a stage: its length, the time that validation took, and the validation curves."""
    facts = {"optimizer steps": f"{record.step:,}"}
    if hours := record.training_hours(record.step):
        durations = [record.logged(metric).values() for metric in record.series if metric.endswith("/seconds")]
        facts |= {"training hours": f"{hours:.2f}", "validation hours": f"{sum(map(sum, durations)) / 3600:.2f}"}

    validated = replace(record, series={key: record.series[key] for key in PLOTTED_METRICS if key in record.series})
    plots = [plot for section in make_plots(validated).values() for plot in section]
    link = f"{quote(name)}/{REPORT_FILE}"
    return {"name": name, "record": record, "facts": facts, "plots": plots, "link": link}


def add_to_card(export: Path, results: Results) -> None:
    """Put the results into an export's model card, before its first section, unless the user has taken it over."""
    card = export / CARD
    if not card.is_file() or is_handwritten(card):
        return

    warning = results.warning()
    paragraphs = [
        _START,
        "## Results",
        markdown_table(HEADER, results.rows()),
        warning and f"> {markdown_text(warning)}",
        *map(markdown_text, results.notes()),
        _END,
    ]
    section = "\n\n".join(filter(None, paragraphs)) + "\n\n"

    text = card.read_text(encoding="utf-8")
    place = re.search(rf"(?s){_START}.*?{_END}\n*", text) or re.search(r"(?m)^(?=## )|\Z", text)
    assert place is not None
    if place[0] != section:
        write_text(card, text[: place.start()] + section + text[place.end() :])
