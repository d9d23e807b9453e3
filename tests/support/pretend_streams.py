"""The streams, events and pinned memory of `pretend_gpu`.

Every operation is computed at once, but counts as unfinished until something has waited for it. So the order of
copies, events and reads is known, and a missing wait shows on every run, not only when a real GPU is slow.
"""

import threading
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import ClassVar

import torch

GARBAGE = 0xFF  # in every byte of a copy that has not arrived; as floats, they are NaN


class Stream:
    """A queue of work. Its `clock` says, for every stream, how many operations end before its own next one begins."""

    def __init__(self, *_):
        self.clock = Counter()

    def wait_stream(self, other):
        self.clock |= other.clock.copy()

    def record_event(self):
        return Event(self.clock.copy())

    def synchronize(self):
        self.record_event().synchronize()


@dataclass
class Event:
    clock: Counter

    def synchronize(self):
        Host.wait(self.clock)


@dataclass
class Memory:
    """What the views of a device tensor share."""

    owner: Stream  # the allocator gives it to this stream again once it is freed
    writer: Stream
    written: int  # the writer's clock then
    recorded: set = field(default_factory=set)  # the streams of `record_stream`

    def fault(self, stream):
        """Say why a stream must not use it now, if so."""
        if stream is not self.writer and max(stream.clock[self.writer], host.clock[self.writer]) < self.written:
            return "a stream uses a tensor without waiting for the stream that writes it"
        if stream is not self.owner and stream not in self.recorded:
            return "without record_stream, the memory of a tensor can be reused while another stream needs it"
        return None


DEFAULT = Stream()


class Host(threading.local):
    """What the host knows to have ended. Each thread has its own current stream."""

    clock: ClassVar = Counter()
    copies: ClassVar = []  # those in flight, of all threads: their stream, its clock, and what ends them
    lock = threading.Lock()
    stream = DEFAULT
    wait = None  # set by `pretend_gpu`: a function of a clock, which counts the wait and calls `settle`

    def settle(self, clock):
        """End all work up to a clock, and return the faults that it shows."""
        with self.lock:
            Host.clock |= clock.copy()
            ended = [end for stream, time, end in self.copies if time <= self.clock[stream]]
            self.copies[:] = [(stream, time, end) for stream, time, end in self.copies if time > self.clock[stream]]
            return [*filter(None, (end() for end in ended))]

    def start_download(self, target):
        """Hide the values that a pinned tensor has just received, until the host has waited for them."""
        values = target.clone()
        target.copy_(torch.full((target.itemsize,), GARBAGE, dtype=torch.uint8).view(target.dtype)[0])

        @torch.inference_mode()
        def arrive():
            target.data.copy_(values)

        self._start(arrive)

    def start_upload(self, source):
        """Note the values of a pinned tensor, which have to stay until the host has waited for their copy."""
        values = source.clone()

        def compare():
            if not torch.equal(*(each.flatten().view(torch.uint8) for each in (source, values))):
                return "pinned memory was reused before its copy had ended"

        self._start(compare)

    def _start(self, end):
        with self.lock:
            self.copies.append((self.stream, self.stream.clock[self.stream], end))


host = Host()


@contextmanager
def use_stream(stream):
    outer, host.stream = host.stream, stream
    try:
        yield
    finally:
        host.stream = outer


def pinned(tensor):
    tensor.untyped_storage().is_page_locked = True
    return tensor


def is_pinned(tensor):
    return hasattr(tensor.untyped_storage(), "is_page_locked")
