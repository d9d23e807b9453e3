"""Running a network on the scenes of an audit, with its gates and with every gate set to 1."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product

import torch
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.analysis.perturbation import without_gates
from midway_hub.models.processing.validation import need_finite
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.audit.scenes import STEPS, Scenes, Step
from midway_hub.training.evaluation.probes.tokens import Tokens, concatenated

BATCH_SIZE = 16  # scenes

Variant = tuple[bool, int]
"""Whether the predictors use their gates, and the encoder block of a level."""


@dataclass(frozen=True)
class Inferred:
    """Scenes, and what one variant makes of them."""

    scenes: Scenes
    latents: dict[Step, Tensor]  # (B, F) float64, flattened
    errors: dict[str, float]  # the means of `transfer_errors`; empty if the scenes were not tested for transfer

    @property
    def rows(self) -> Tensor:
        """The latents (3·B, F) of all `STEPS`, with three consecutive rows per scene."""
        return torch.stack([self.latents[step] for step in STEPS], dim=1).flatten(0, 1)


class DynamicsRunner:
    """Runs all variants of a network on one pass of its encoders.

    Args:
        net: A network with dynamics, in eval mode.
        advance: Called with the number of scenes in each finished batch.
    """

    def __init__(self, net: MidwayNetwork, advance: Callable[[int], None]) -> None:
        self._net = net
        self._advance = advance
        self._networks = {True: net, False: without_gates(net)} if net.config.gating else {False: net}

    def infer(self, scenes: Scenes, steps: Sequence[Step], *, transfer: bool = False) -> dict[Variant, Inferred]:
        """Infer the latents of some steps, and optionally run the transfer test. Variants with gates come first.

        Raises:
            ValueError: An output is not finite.
        """
        latents = self._run(scenes.frames, partial(_latents, steps))
        errors = self._run(scenes.transfer_frames(), transfer_errors) if transfer else {}
        return {
            (gates, level): Inferred(
                scenes=scenes,
                latents={step: latents[gates, (step, index)] for step in steps},
                errors={name: each[:, index].mean().item() for (gated, name), each in errors.items() if gated == gates},
            )
            for gates, (index, level) in product(self._networks, enumerate(self._net.config.levels))
        }

    @torch.no_grad()
    def _run(self, frames: Tensor, measure: Callable[[list[Tokens]], dict]) -> dict[tuple, Tensor]:
        """Measure scenes (B, T, 3, H, W) in batches. The key of a result is whether gates were used, and its own."""
        batches = []
        for batch in frames.split(BATCH_SIZE):
            tokens = encode_scenes(self._net, batch)
            outputs = {}
            for gates, net in self._networks.items():
                for key, values in measure([replace(frame, net=net) for frame in tokens]).items():
                    need_finite(values, "the output of the dynamics")
                    outputs[gates, key] = values.cpu().double()
            batches.append(outputs)
            self._advance(len(batch))
        return concatenated(batches)


def encode_scenes(net: MidwayNetwork, frames: Tensor) -> list[Tokens]:
    """Encode each of the T frames of scenes (B, T, 3, H, W) uint8."""
    inputs = normalise(frames.to(net.device), net.image_processor.normalisation).to(net.dtype)
    return [Tokens.encode(net, frame) for frame in inputs.unbind(1)]


def _latents(steps: Sequence[Step], frames: Sequence[Tokens]) -> dict[tuple[Step, int], Tensor]:
    return {
        ((first, second), index): latents.flatten(1)
        for first, second in steps
        for index, latents in enumerate(frames[first].motion_to(frames[second]).latents)
    }


def transfer_predictions(frames: Sequence[Tokens]) -> list[tuple[Tensor, ...]]:
    """From the encoded `Scenes.transfer_frames`, predict with the subject's, the donor's and the control's latents."""
    own, *others = (source.motion_to(target) for source, target in zip(frames[::2], frames[1::2], strict=True))
    return [own.predicted, *(frames[0].predict(motion.latents) for motion in others)]


def transfer_errors(frames: Sequence[Tokens]) -> dict[str, Tensor]:
    """Return the prediction errors (B, levels) of the encoded `Scenes.transfer_frames`.

    - `own`, `lent`, `stranger`: with the subject's, the donor's and the control's latents.
    - `nothing moves`: with the features of the source frame as the prediction.
    - `still`: of a static pair, which is the source frame twice.
    - `lent to lender`, `stranger to lender`: as `lent` and `stranger`, but against the donor's target.
    """
    source, target, _, donor_target, *_ = frames
    with_own, with_donor, with_control = transfer_predictions(frames)
    return {
        "own": target.errors(with_own),
        "lent": target.errors(with_donor),
        "stranger": target.errors(with_control),
        "nothing moves": target.errors(source.features),
        "still": source.errors(source.motion_to(source).predicted),
        "lent to lender": donor_target.errors(with_donor),
        "stranger to lender": donor_target.errors(with_control),
    }
