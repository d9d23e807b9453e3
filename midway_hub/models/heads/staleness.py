"""Whether a head has been left behind by the training of the encoder whose features it reads."""

from dataclasses import dataclass
from typing import Self

from torch import Tensor, nn

from midway_hub.models.layers.sampling import differs_from_sample, sample_weights


class IncompatibleHeadError(ValueError):
    """A head reads the features of other weights than the network's."""


@dataclass
class HeadHistory:
    """A head and its encoder at the moment when the head was loaded or set, or the encoder was unfrozen.

    Attributes:
        encoder: A sample of the encoder's weights at that moment.
        head: One of the head's.
        was_stale: Whether the head had been left behind by then.
        had_gradient: Whether a backward pass has gone through the head since, even if it is frozen.
    """

    encoder: Tensor
    head: Tensor
    was_stale: bool = False
    had_gradient: bool = False

    @classmethod
    def start(cls, encoder: nn.Module, head: nn.Module, *, was_stale: bool = False) -> Self:
        return cls(sample_weights(_body(encoder)), sample_weights(head), was_stale)

    def watch(self, output: Tensor) -> None:
        """Notice if a loss depends on an output of the head."""
        if not self.had_gradient and output.requires_grad:
            output.register_hook(lambda _: setattr(self, "had_gradient", True))

    def is_stale(self, encoder: nn.Module, head: nn.Module) -> bool:
        """Return whether the encoder was trained without the head. Adapters, which leave it frozen, do not count."""
        is_sharded = any(
            type(parameter) is not nn.Parameter for parameter in (*encoder.parameters(), *head.parameters())
        )
        if self.had_gradient or is_sharded or differs_from_sample(head, self.head):
            return False
        body = _body(encoder)
        is_trained = encoder.is_unfrozen or any(parameter.requires_grad for parameter in body.parameters())
        return self.was_stale or (is_trained and differs_from_sample(body, self.encoder))


def _body(encoder: nn.Module) -> nn.Module:
    """Return the weights that make an encoder's features, which are all but those of a classifier on top."""
    return nn.ParameterList(each for name, each in encoder.named_parameters() if not name.startswith("head."))


def stale_head_error(task: str, source: str) -> IncompatibleHeadError:
    """Return the error for using a head that was left behind in the checkpoint `source`."""
    return IncompatibleHeadError(
        f"The encoder of {source} was finetuned without its {task} head, which no longer fits its features. Train the "
        f"head after net.train(), replace it with net.attach_head(...), or call net.remove_head({task!r})."
    )
