"""Which column has a list's labels, and what is no label."""

import pytest

from midway_hub.inference.actions.collection import read_collection
from midway_hub.inference.actions.examples import read_examples
from midway_hub.media.sources import CLIPS, find_clips


@pytest.fixture
def table(tmp_path):
    def write(titles, rows):
        lines = [f"{number}.mp4,{row}" for number, row in enumerate(rows)]
        for number in range(len(rows)):
            (tmp_path / f"{number}.mp4").touch()
        (tmp_path / "list.csv").write_text("\n".join([f"path,{titles}", *lines]))
        return tmp_path / "list.csv"

    return write


def labels(listing):
    return [entry.label for entry in read_examples(listing).entries]


@pytest.mark.parametrize(
    ("titles", "rows", "expected"),
    [
        ("label,class_name", ["0,normal", "1,fall", "1,fight"], ["0", "1", "1"]),
        ("label,class_name", ["0,normal", "1,fall", "1,fall"], ["normal", "fall", "fall"]),
        ("tag,class_id", ["b,0", "a,1", "a,1"], ["b", "a", "a"]),
        ("label_name,class_name,label", ["x,no,0", "y,yes,1", "z,yes,1"], ["no", "yes", "yes"]),
        (
            "label",
            ["[something] up [high]", "(none)", "wave (left)"],
            ["[something] up [high]", "(none)", "wave (left)"],
        ),
    ],
)
def test_column_of_labels(table, titles, rows, expected):
    assert labels(table(titles, rows)) == expected


@pytest.mark.parametrize(
    ("titles", "rows", "value"),
    [
        ("category,class_id", ["sport,0", "sport,1"], "category and class_id"),
        ("action,target", ["a,0", ",1"], "action and target"),
        ("label,class_name", [",x", ",y"], "class_name and label"),
        ("label,Label", ["a,0", "a,1"], "label and label"),
        *(("label", ["a", cell], "line 3") for cell in ('"[0, 2]"', "[a]", "a;b", "a | b", '"(a, b)"', "2 3")),
    ],
)
def test_only_users_of_labels_refuse_them(table, titles, rows, value):
    listing = table(titles, rows)
    with pytest.raises(ValueError, match=value):
        read_examples(listing)
    assert len(find_clips(listing, CLIPS).items) == len(read_collection(listing).entries) == 2
    assert labels({"one": listing, "other": listing.with_name("0.mp4")}) == ["one", "one", "other"]


def test_clips_with_several_labels_are_counted(table, caplog):
    listing = table("label", ["a", "b", "a"])
    listing.write_text(listing.read_text() + "\n0.mp4,b\n0.mp4,c\n1.mp4,a\n2.mp4,a")
    assert len(labels(listing)) == 7
    (message,) = caplog.messages
    assert ": 2, such as 0.mp4" in message
