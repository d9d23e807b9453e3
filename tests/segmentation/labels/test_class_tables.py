"""A class table gives the right mapping from values to names, or is refused."""

import random
from collections import Counter

import pytest

from midway_hub.segmentation.labels.class_files import read_class_file

NAME_TITLES = ["name", "Class", "label", "class_name", "Category"]
VALUE_TITLES = ["pixel value", "Pixel Value (0-255)", "value", "ID", "class_id", "idx", "Grey Level", "**Mask ID**"]
READABLE = ["{}", "{}.0", "{}.00", "{},0", "{:03d}", "+{}", "{}.", "{:.18e}", "'{}", " {} "]
UNREADABLE = ["{}.000", "0x{:02x}", "#{}", "{} px", "{}.5", "-1{}", "({})", "v{}", ""]


def read(tmp_path, text, name="classes.txt"):
    (tmp_path / name).write_text(text, encoding="utf-8")
    listed = read_class_file(tmp_path / name)
    mapping = {each.value: each.name for each in listed.classes}
    return mapping, listed


def random_table(generator):
    """Return the text of a table, its true mapping, and whether it has to be read."""
    names = generator.sample(["sky", "road", "traffic light", "car", "Straße"], generator.randint(2, 4))
    values = generator.sample(range(generator.choice([len(names), 20])), len(names))
    spellings = generator.choices(generator.choice([READABLE, READABLE, READABLE + UNREADABLE]), k=len(names))
    spellings = generator.choice([spellings, spellings[:1] * len(names)])
    columns = {
        generator.choice(NAME_TITLES): names,
        generator.choice(VALUE_TITLES): [*map(str.format, spellings, values, strict=False)],
    }
    has_header = generator.random() < 0.8
    extras = {"color": ["#4682b4"] * 4, "pixels": ["5600", "40", "7", "1"], "note": ["a", "b", "c", ""]}
    for title in generator.sample(list(extras), generator.randint(0, 2) * has_header):
        columns[title] = extras[title][: len(names)]

    titles = generator.sample(list(columns), len(columns))
    rows = [titles] * has_header + [*zip(*(columns[title] for title in titles), strict=True)]
    has_total = generator.random() < 0.3
    if has_total:
        rows.append(["Total", *(generator.choice(["", "5648"]) * (title == "pixels") for title in titles[1:])])

    delimiter = generator.choice([",", ", ", ";", "\t", " | "])
    is_quoted = generator.random() < 0.8
    quote = (lambda cell: f'"{cell}"' if "," in cell else cell) if is_quoted else str
    lines = [delimiter.join(map(quote, row)) for row in rows]
    if delimiter == " | " and has_header:
        lines = [f"| {line} |" for line in (lines[0], " | ".join(["---"] * len(titles)), *lines[1:])]
    if generator.random() < 0.3:
        lines = ["```csv", *lines, "```"]

    # Without a header, text such as `v1` is a part of the name
    is_plain = set(spellings) <= set(READABLE)
    if not has_header and not is_plain:
        return random_table(generator)
    must_read = is_plain and is_quoted and (has_header or titles[0] in VALUE_TITLES)
    return "\n".join(lines), dict(zip(values, names, strict=True)), must_read


@pytest.mark.whole
def test_right_mapping_or_refusal(tmp_path):
    generator = random.Random(0)
    outcomes = Counter()
    for _ in range(1500):
        text, expected, must_read = random_table(generator)
        try:
            mapping, _ = read(tmp_path, text, generator.choice(["classes.txt", "_classes.csv"]))
        except ValueError:
            assert not must_read, text
            outcomes["refused"] += 1
        else:
            assert mapping == expected, text
            outcomes["read"] += 1
    assert outcomes["read"] > outcomes["refused"] > 100


@pytest.mark.parametrize(
    "text",
    [
        "name,pixel value\nsky,1.0\nroad,0.0",
        "name,label\nsky,1.0\nroad,0.0",
        "1.0, sky\n0.0, road",
        "name,id,pixels\nsky,1,30\nroad,0,12\nTotal,1,42",
        "id;name\n1;sky\n0;road\nTotal;2",
        "name,pixels,color\nroad,30,#804080\nsky,12,#4682b4\nTOTAL,42,",
        "name,r,g,b\nroad,1,2,3\nsky,4,5,6\nTotal,5,7,9",
        "```\nroad\nsky\n```",
    ],
)
def test_tables_as_people_save_them(tmp_path, text):
    assert read(tmp_path, text)[0] == {1: "sky", 0: "road"}


@pytest.mark.parametrize(
    "text",
    ["date\ntotal", "name,id\ndate,0\ntotal,7", "0, date\n1, total", "name,color\ndate,#000000\nTotal,#ff0000"],
)
def test_class_may_be_named_total(tmp_path, text):
    assert [name.lower() for name in read(tmp_path, text)[0].values()] == ["date", "total"]


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("name,value\nsky,one\nroad,zero", "one"),
        ("name,id\nsky,1\nroad,2\nTotal,3", "Total"),
        ("sky: 1\nroad: 0", "road: 0"),
        ("name value\nsky 1\nroad 0", "sky 1"),
        ("-1, void\n1, sky\n0, road", "-1"),
        ("My classes\n1, sky\n0, road", "My classes"),
    ],
)
def test_unclear_values_are_refused(tmp_path, text, value):
    with pytest.raises(ValueError, match=value):
        read(tmp_path, text)


def test_numbers_in_names(tmp_path):
    read(tmp_path, "30 zone\n50 zone")[1].check_values({0, 1})
    with pytest.raises(ValueError, match=r"classes\.txt"):
        read(tmp_path, "1 sky\n0 road")[1].check_values({0, 1})
