"""Export the weights of a run that trained a motion segmenter. Such runs can no longer be started or resumed."""

from pathlib import Path
from typing import Any, cast

from torch import Tensor, nn

from midway_hub._utils.files import read_json
from midway_hub.experimental.motion_segmenter import MotionSegmenter, MotionSegmenterConfig
from midway_hub.training.engine.protocol import Trainable
from midway_hub.training.report.export import export_run
from midway_hub.training.runs.finetuning import ARCHITECTURE

COMMAND = "python -m midway_hub.training segment-motion config.yaml  # from the run directory, with midway-hub 0.4"


class _StoredSegmenter:
    """The part of a `Trainable` that `export_run` uses."""

    def __init__(self, run_dir: Path) -> None:
        architecture = read_json(run_dir / ARCHITECTURE, "restore it from a backup")
        self._segmenter = MotionSegmenter(MotionSegmenterConfig.from_dict(architecture))
        self.network = nn.ModuleDict({"model": self._segmenter})

    def export(self) -> MotionSegmenter:
        return self._segmenter.eval()

    def heads(self) -> dict[str, Tensor]:
        return {}


def export_segmenter(run_dir: Path, out: Path, **options: Any) -> Path:
    """Write a run's segmenter to the folder `out`; `options` are those of `export_run`."""
    stored = cast(Trainable, _StoredSegmenter(run_dir))
    return export_run(run_dir, out, build=lambda values: stored, command=COMMAND, **options)
