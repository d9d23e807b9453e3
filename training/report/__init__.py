"""Reports of runs: an offline HTML report, export with a model card, a cost forecast and a training step trace."""

from midway_hub.training.report.page import write_report

__all__ = ["write_report"]
