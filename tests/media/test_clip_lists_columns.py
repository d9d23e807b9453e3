"""Columns of a table that may be meant to select parts of videos."""

import pytest

from midway_hub.media.clip_lists import read_clip_list


@pytest.fixture
def read(tmp_path):
    def read_table(titles, cells, file="a.mp4"):
        (tmp_path / file).touch()  # or it would be searched for in the folders of other tests
        (tmp_path / "list.csv").write_text(f"path,{titles}\n{file},{cells}\n")
        return [clip.seconds for clip in read_clip_list(tmp_path / "list.csv")[0]]

    return read_table


@pytest.mark.parametrize("cells", ["1.0,1.5", "0:01,0:02"])
@pytest.mark.parametrize(
    "titles",
    ["from,to", "offset,duration", "in,out", "t0,t1", "From (s),To (s)", "in_point,out_point", "time_from,time_to"],
)
def test_pairs_of_times_are_refused(read, titles, cells):
    with pytest.raises(ValueError, match="time_end"):
        read(titles, cells)


@pytest.mark.parametrize(("titles", "cells"), [("from,to", "Rome,Oslo"), ("from,to", "2026-01-02,2026-01-03")])
def test_pairs_without_times_are_ignored(read, caplog, titles, cells):
    assert read(titles, cells) == [None]
    assert not caplog.text


def test_unused_numbers_are_named_once(read, caplog):
    for _ in range(2):
        assert read("label,duration,von,bis,place", "3,10,1.0,1.5,Rome") == [None]
    (message,) = caplog.messages
    assert "list.csv" in message
    assert " duration, von, bis " in message


def test_no_warning_where_parts_are_clear(read, caplog):
    assert read("time_start,time_end,from,to", "1,2,30,60") == [(1, 2)]
    assert read("width,height", "64,48", file="a.png") == [None]
    assert not caplog.text
