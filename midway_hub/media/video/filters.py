"""Graphs of FFmpeg's filters that free their frames as soon as they are dropped."""

import gc
import weakref
from fractions import Fraction
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from av.filter import Graph
    from av.video.frame import VideoFrame


class FilterGraph:
    """A graph of filters with one source and one sink.

    PyAV's graph and its filters refer to each other, so only the garbage collector frees them; and that does not know
    that each graph holds whole pictures: after a hundred videos of 720p these would be some 250 MiB.

    Attributes:
        graph: PyAV's `av.filter.Graph`, to add filters to.
    """

    def __init__(self) -> None:
        import av.filter

        self.graph = av.filter.Graph()
        weakref.finalize(self, _take_apart, self.graph)

    @classmethod
    def chain(
        cls, frame: VideoFrame, time_base: Fraction, *filters: tuple[str, str | dict[str, str]], threads: int = 0
    ) -> FilterGraph:
        """Chain filters, each a name and its options, for frames like `frame` with times in units of `time_base`.

        With `threads` of 0, the graph and each of its scalers start a thread per core.
        """
        made = cls()
        made.graph.threads = threads
        source = made.graph.add_buffer(frame, time_base=time_base)
        between = [
            made.graph.add(name, options) if isinstance(options, str) else made.graph.add(name, **options)
            for name, options in filters
        ]
        made.graph.link_nodes(source, *between, made.graph.add("buffersink")).configure()
        return made

    def __call__(self, frame: VideoFrame) -> VideoFrame:
        self.graph.push(frame)
        return self.graph.pull()


def _take_apart(graph: Graph) -> None:
    for held in gc.get_referents(graph):
        if isinstance(held, dict | list):
            held.clear()
