"""Trace one step of a pretraining run, for the command `trace`."""

import torch

from midway_hub.training.data.loader import ReplaySettings
from midway_hub.training.report.trace import trace_step
from midway_hub.training.runs.pretraining import build_parts
from midway_hub.training.runs.pretraining_config import RunConfig


def trace_run(config: RunConfig) -> str:
    """Run the first micro-batch of a run on the CPU, and return the text of `trace_step` for it."""
    small_data = config.data.model_copy(update={"workers": 0, "visits_per_step": config.engine.accumulate})
    parts = build_parts(config.model_copy(update={"data": small_data, "replay": ReplaySettings()}))
    batch = next(iter(parts.batches.iterate(0, 1)))
    return trace_step(parts.method, parts.batches.finish(batch, torch.device("cpu")))
