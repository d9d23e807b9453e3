"""Whether a head has been left behind by the training of the encoder whose features it reads."""

from collections.abc import Container
from dataclasses import dataclass
from typing import Any, Self

import torch
from torch import Tensor, nn

from midway_hub.models.layers.sampling import differs_from_sample, is_rounding_of, is_sharded, sample_weights


class IncompatibleHeadError(ValueError):
    """A head reads the features of other weights than the network's."""


@dataclass
class HeadHistory:
    """A head and its encoder at the moment when the head was loaded or set, or the encoder was unfrozen.

    Attributes:
        encoder: A sample of the encoder's weights at that moment.
        vectors: One of its biases and scales alone. Training changes these, and merging a LoRA adapter does not.
        head: One of the head's.
        was_stale: Whether the head had been left behind by then.
        had_gradient: Whether a backward pass has gone through the head since, even if it is frozen.
    """

    encoder: Tensor
    vectors: Tensor
    head: Tensor
    was_stale: bool = False
    had_gradient: bool = False

    @classmethod
    def start(cls, encoder: nn.Module, head: nn.Module, *, was_stale: bool = False) -> Self:
        return cls(
            encoder=sample_weights(_body(encoder)),
            vectors=sample_weights(_body(encoder, only_vectors=True)),
            head=sample_weights(head),
            was_stale=was_stale,
        )

    def is_stale(self, encoder: nn.Module, head: nn.Module, *, was_unfrozen: bool) -> bool:
        """Return whether the encoder was trained without the head, even if it is frozen again. Adapters do not count.

        `was_unfrozen` says whether `unfreeze_encoder` was called.
        """
        if self.had_gradient or is_sharded(encoder) or is_sharded(head) or differs_from_sample(head, self.head):
            return False
        if self.was_stale or _was_trained(_body(encoder, only_vectors=True), self.vectors):
            return True
        body = _body(encoder)
        is_trainable = was_unfrozen or any(parameter.requires_grad for parameter in body.parameters())
        return is_trainable and _was_trained(body, self.encoder)


def start_histories(net: Any, stale: Container[str]) -> dict[str, HeadHistory]:
    """Return new histories for a model's heads that read features. The heads of `stale` are left behind already."""
    return {
        task: HeadHistory.start(net.encoder(), head, was_stale=task in stale)
        for task, head in getattr(net, "heads", {}).items()
        if head.config.requires
    }


def watch_head(net: Any, task: str, output: Tensor) -> None:
    """Record in a head's history when a backward pass goes through one of its outputs."""
    history = None if torch.compiler.is_compiling() else net.head_histories.get(task)
    if history is not None and not history.had_gradient and output.requires_grad:
        output.register_hook(lambda _: setattr(history, "had_gradient", True))


def stale_heads(net: Any) -> list[str]:
    """Return the tasks whose heads read features that a model's encoder no longer computes."""
    return [task for task in getattr(net, "heads", {}) if _is_stale(net, task)]


def refuse_stale_head(net: Any, task: str) -> None:
    """Raise an IncompatibleHeadError if the model has a head for a task, and that head was left behind.

    It reads weights from the device, so call it once per task, and not per frame or training step.
    """
    if task in getattr(net, "heads", {}) and _is_stale(net, task):
        raise stale_head_error(task, "this network")


def _is_stale(net: Any, task: str) -> bool:
    head = net.heads[task]
    return (
        task in net.head_histories
        and head.reads_learned_features()
        and net.head_histories[task].is_stale(net.encoder(), head, was_unfrozen=net.config.encoder_unfrozen)
    )


def _was_trained(weights: nn.Module, sample: Tensor) -> bool:
    """Return whether weights differ from their sample; False if an adapter has added weights since."""
    present = sample_weights(weights)
    return present.shape == sample.shape and not is_rounding_of(present, sample)


def _body(encoder: nn.Module, *, only_vectors: bool = False) -> nn.Module:
    """Return an encoder's weights without a classifier on top."""
    return nn.ParameterList(
        each
        for name, each in encoder.named_parameters()
        if not name.startswith("head.") and (each.ndim == 1 or not only_vectors)
    )


def stale_head_error(task: str, source: str) -> IncompatibleHeadError:
    """Return the error for using a head that was left behind in the checkpoint `source`."""
    return IncompatibleHeadError(
        f"The encoder of {source} was finetuned without its {task} head, which no longer fits its features. Train the "
        f"head after net.train(), replace it with net.attach_head(...), or call net.remove_head({task!r})."
    )
