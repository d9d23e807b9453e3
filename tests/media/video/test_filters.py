import gc
import weakref
from fractions import Fraction

import av
import numpy as np
import pytest

from midway_hub.media.video import open_video
from midway_hub.media.video.filters import FilterGraph
from midway_hub.media.video.writer import write_video


@pytest.fixture
def no_collector():
    """What is freed is freed without the garbage collector."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def graphs():
    return sum(type(each) is av.filter.Graph for each in gc.get_objects())


def picture():
    return av.VideoFrame.from_ndarray(np.full((6, 8, 3), 50, np.uint8), format="rgb24")


def test_a_chain_applies_its_filters_in_order():
    filters = FilterGraph.chain(picture(), Fraction(1, 25), ("scale", "16:12"), ("negate", ""), ("format", "gray"))
    out = filters(picture())
    assert (out.width, out.height, out.format.name) == (16, 12, "gray")
    assert out.to_ndarray() == pytest.approx(205, abs=1)


def test_a_dropped_graph_is_freed_at_once(no_collector):
    filters = FilterGraph.chain(picture(), Fraction(1, 25), ("scale", "16:12"))
    graph, out = weakref.ref(filters.graph), filters(picture())
    del filters
    assert graph() is None
    assert out.to_ndarray().shape == (12, 16, 3)


@pytest.mark.parametrize("ending", [".mp4", ".gif"])
def test_videos_that_are_written_and_read_leave_no_graph_behind(no_collector, tmp_path, ending):
    before = graphs()
    write_video(tmp_path / f"clip{ending}", np.zeros((3, 16, 16, 3), np.uint8), fps=10)
    with open_video(tmp_path / f"clip{ending}") as reader:
        reader.get_frames([0, 2])
    del reader
    assert graphs() == before
