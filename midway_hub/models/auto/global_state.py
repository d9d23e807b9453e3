"""The process-wide state that transformers changes while it builds, loads or saves a model.

It replaces functions such as `torch.linspace`, `nn.init.*` and `PreTrainedModel.tie_weights`, and then restores what it
found. If two threads overlap, one restores the other's replacement for good. So this package does one at a time.
"""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from transformers.utils import logging as hf_logging

TRANSFORMERS_LOCK = threading.RLock()


@contextmanager
def quiet_loading() -> Iterator[None]:
    """Hold the lock, and keep transformers from warning about keys and from drawing a bar."""
    logger = logging.getLogger("transformers.modeling_utils")
    with without_bars():
        logger.addFilter(_errors_only)
        try:
            yield
        finally:
            logger.removeFilter(_errors_only)


def _errors_only(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.ERROR


@contextmanager
def without_bars() -> Iterator[None]:
    """Hold the lock, and keep transformers from drawing bars over what takes a moment; those of downloads stay."""
    with TRANSFORMERS_LOCK:
        previous_hook = hf_logging.set_tqdm_hook(_hidden_bar)
        try:
            yield
        finally:
            hf_logging.set_tqdm_hook(previous_hook)


def _hidden_bar(make_bar: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    return make_bar(*args, **kwargs | {"disable": True})
