"""Reading micro-batches, and preparing the next one early."""

from unittest.mock import Mock

import pytest
import torch

from midway_hub.training.engine.feed import Feed

CPU = torch.device("cpu")


def numbered(*, unreadable=None):
    """Batches that consist of their number."""

    def iterate(first, last):
        for number in range(first, last):
            if number == unreadable:
                raise OSError(number)
            yield {"number": number}

    return Mock(iterate=iterate, finish=Mock(side_effect=lambda batch, device: {"x": torch.tensor(batch["number"])}))


def next_inputs(feed):
    return int(feed.inputs(feed.next(), CPU)["x"])


@pytest.mark.whole
def test_prefetch_finishes_each_batch_once():
    batches = numbered()
    feed = Feed(batches, 3, 3000)
    for number in range(3, 3000):
        assert next_inputs(feed) == number
        feed.prefetch(CPU)
    assert batches.finish.call_count == 2997


def test_repeated_step_gets_fresh_inputs():
    feed = Feed(numbered(), 0, 2)
    feed.prefetch(CPU)
    batch = feed.next()
    feed.inputs(batch, CPU)["x"] += 5
    assert feed.inputs(batch, CPU)["x"] == 0


def test_read_error_waits_for_its_step():
    feed = Feed(numbered(unreadable=1), 0, 3)
    assert next_inputs(feed) == 0
    feed.prefetch(CPU)
    with pytest.raises(OSError, match="1"):
        feed.next()


def test_finish_error_waits_for_its_step():
    batches = numbered()
    batches.finish.side_effect = ValueError("frames")
    feed = Feed(batches, 0, 3)
    feed.prefetch(CPU)
    with pytest.raises(ValueError, match="frames"):
        feed.next()


def test_prefetch_survives_lack_of_memory():
    batches = numbered()
    batches.finish.side_effect = [torch.OutOfMemoryError(), {"x": torch.tensor(7)}]
    feed = Feed(batches, 7, 9)
    feed.prefetch(CPU)
    assert next_inputs(feed) == 7
