"""The probes that the engine runs during pretraining: on the user's labelled images, and on synthetic scenes."""

import math
from typing import cast

from torch import Tensor

from midway_hub.training.data.synthetic import WorldSettings, held_out_seeds, render_pairs
from midway_hub.training.engine.protocol import Trainable
from midway_hub.training.evaluation.probes.labels import ProbeLabels
from midway_hub.training.evaluation.probes.recognition import LinearProbe
from midway_hub.training.evaluation.probes.scenes import (
    HeldOutPairs,
    ProbeSettings,
    held_out_pairs,
    measure_scenes,
    read_labelled_folder,
)
from midway_hub.training.evaluation.probes.tokens import normalisation_of
from midway_hub.training.methods import Method
from midway_hub.training.runs.scores import MIN_MIOU_GAIN, Score

PROBE_STEPS = 500  # the shortest interval of the linear probe, unless the run validates more often
NUM_PROBES = 5  # after the one before training; a long run has more
MAX_PROBE_STEPS = 5000  # the longest interval of the linear probe; three hours of the paper's pretraining


class LabelProbe:
    """The engine's `Probe` of `validation.labels`. It reads only the encoder, so it suits any method and data source.

    Args:
        labels: The labelled images.
        steps: The length of the run.
        every_steps: The interval of the run's validation, or 0. The probe's is a multiple of it.
    """

    name = "linear_probe"
    score = Score("miou", "linear probe mIoU", min_gain=MIN_MIOU_GAIN)

    def __init__(self, labels: ProbeLabels, steps: int, every_steps: int) -> None:
        unit = every_steps or PROBE_STEPS
        self.every = unit * math.ceil(min(steps / NUM_PROBES, MAX_PROBE_STEPS) / unit)
        self._probe = LinearProbe(labels)

    def __call__(self, trainable: Trainable) -> dict[str, float]:
        result = self._probe(cast(Method, trainable).readable)
        return {"miou": result.miou, "accuracy": result.accuracy}


class SceneProbe:
    """The engine's `Probe` of the `probes` section, on held-out scenes that are rendered at the first call."""

    name = "probe"

    def __init__(self, settings: ProbeSettings, world: WorldSettings) -> None:
        self.every = settings.every_steps
        self._settings = settings
        self._world = world
        self._pairs: HeldOutPairs | None = None
        self._images: tuple[Tensor, Tensor] | None = None

    def __call__(self, trainable: Trainable) -> dict[str, float]:
        network = cast(Method, trainable).readable
        settings = self._settings
        if self._pairs is None:
            crop = {
                "size": settings.size,
                "patch_size": network.config.patch_size,
                "normalisation": normalisation_of(network),
            }
            if settings.dense and settings.images and settings.labels:
                self._images = read_labelled_folder(settings.images, settings.labels, **crop)
            self._pairs = held_out_pairs(render_pairs(self._world, held_out_seeds(settings.worlds)), **crop)
        return measure_scenes(network, self._pairs, settings, self._images)
