"""Columns of a table that may be meant to select parts of videos."""

import pytest

from midway_hub.media.lists.reading import read_clip_list


@pytest.fixture
def read(tmp_path):
    def read_table(titles, cells, file="a.mp4"):
        (tmp_path / file).touch()  # or it would be searched for in the folders of other tests
        (tmp_path / "list.csv").write_text(f"path,{titles}\n{file},{cells}\n")
        return [clip.seconds for clip in read_clip_list(tmp_path / "list.csv").clips]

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


@pytest.mark.parametrize(
    "cell", ['"[0.5, 2.0]"', '"(3, 40)"', "0:01-0:05", "1.5 to 3", "[0.5 2. ]", '"[[0.5, 2.0], [6, 8.5]]"']
)
def test_column_of_intervals_is_refused(read, cell):
    with pytest.raises(ValueError, match=r"segment.*time_end"):
        read("segment", cell)
    assert read("segment,time_start,time_end", f"{cell},1,2") == [(1, 2)]


@pytest.mark.parametrize("cell", ['"1,5"', "2026-01", "640x480", '"(640, 480)"', '"[1, 2, 3, 4]"', "2026-01-02"])
def test_other_pairs_are_no_intervals(read, cell):
    assert read("note", cell) == [None]


@pytest.mark.parametrize(("title", "cell"), [("age", "18-25"), ("size", '"(480, 640)"'), ("verbs", '"[0, 2]"')])
def test_whole_pairs_are_only_named(read, caplog, title, cell):
    assert read(title, cell) == [None]
    assert f" {title} " in caplog.text


@pytest.mark.parametrize(
    ("cells", "seconds"),
    [
        ("00:01:03.90,01:00:00", (63.9, 3600)),
        ("0:05,1:03.5", (5, 63.5)),
        ('"00:00:01,250",2', (1.25, 2)),
        ("0 days 00:00:01.500000,0 days 00:00:02", (1.5, 2)),
    ],
)
def test_clock_times(read, cells, seconds):
    assert read("time_start,time_end", cells) == [seconds]


@pytest.mark.parametrize("cell", ["00:01:03:12", "1:75"])
def test_other_clocks_are_refused(read, cell):
    with pytest.raises(ValueError, match=f"line 2.*{cell}"):
        read("time_start,time_end", f"0,{cell}")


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
