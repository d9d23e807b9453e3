"""Tests of YAML parsing and dumping: YAML 1.2 scalars, duplicate keys, aliases and error messages."""

import pytest
import yaml

from midway_hub.training.configuration.text import YamlError, dump_yaml, parse_scalar, parse_yaml, read_yaml


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("2e-2", 0.02),
        ("4e0", 4.0),
        ("1.0e-05", 1e-5),
        (".5", 0.5),
        ("4.", 4.0),
        ("-1.5E+3", -1500.0),
        ("012", 12),
        ("-7", -7),
        ("0x1f", 31),
        ("0o17", 15),
        ("true", True),
        ("False", False),
        ("null", None),
        ("~", None),
        ("", None),
        ("1_000", "1_000"),
        ("08_15", "08_15"),
        ("12:30:00", "12:30:00"),
        ("2024-01-01", "2024-01-01"),
        ("yes", "yes"),
        ("off", "off"),
        ("e5", "e5"),
        ("1.5.2", "1.5.2"),
    ],
)
def test_scalars_follow_yaml_1_2(text, value):
    for read in (parse_yaml(f"key: {text}\n", "file")["key"], parse_scalar(text)):
        assert read == value
        assert type(read) is type(value)


@pytest.mark.parametrize(
    "text", ["*.mov", "*", "#x", "a: b", "&x", "!x", "- x", "? x", "| x", "%", "@x", "`x`", "x #2"]
)
def test_other_scalars_stay_strings(text):
    assert parse_scalar(text) == text


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("a: 1\nb: 2\na: 3\n", 'line 3 .*"a"'),
        ("m:\n  h: {p: 1, q: 2, p: 3}\n", 'line 2 .*"p"'),
        ("- x: 1\n- y: 1\n  z: {k: [{d: 1,\n    d: 2}]}\n", 'line 4 .*"d"'),
        ("a: 1\n'a': 2\n", 'line 2 .*"a"'),
        ("data:\n  path: x\nengine: {}\n\ndata: {workers: 2}\n", 'line 5 .*"data"'),
    ],
)
def test_duplicate_key_error_names_the_line(text, wanted):
    with pytest.raises(YamlError, match=f"mine.yaml .*{wanted}"):
        parse_yaml(text, "mine.yaml")


def test_merged_keys_can_be_overridden():
    text = "a: &a {x: 1, y: 1}\nb: &b {<<: *a, x: 2}\nc: {<<: *b, x: 3}\n"
    assert parse_yaml(text, "file")["c"] == {"x": 3, "y": 1}


@pytest.mark.parametrize(
    ("content", "wanted"),
    [
        (b"\0" * 100, "#x0000.*position 0"),
        (b"a: [1,\nb", "is not valid YAML at line 2"),
        (b"a: *nobody", "undefined alias"),
        (b"a: !thing 1", "'!thing'"),
        (b"a: \xff", r"not UTF-8 text \(byte 3\)"),
        pytest.param(b"[" * 5000, "nested too deeply", id="nested"),
        pytest.param(b"a: " + b"9" * 5000, "digits", id="long number"),
    ],
)
def test_invalid_yaml_error_names_the_file(tmp_path, content, wanted):
    (tmp_path / "x.yaml").write_bytes(content)
    with pytest.raises(YamlError, match=wanted) as caught:
        read_yaml(tmp_path / "x.yaml")
    assert str(caught.value).startswith(str(tmp_path / "x.yaml"))
    assert "\n" not in str(caught.value)


def test_utf8_with_or_without_bom(tmp_path):
    for start in ("", "\ufeff"):
        (tmp_path / "x.yaml").write_text(f"{start}d: Straße – Übung\n", encoding="utf-8")
        assert read_yaml(tmp_path / "x.yaml") == {"d": "Straße – Übung"}


@pytest.mark.parametrize(
    "value", ["1e5", "2e-2", "012", "08", "0o17", "yes", "~", "", "12:30:00", 1e-5, 3, True, None, [".5"]]
)
def test_dump_yaml_round_trip(value):
    text = dump_yaml({"key": value})
    assert parse_yaml(text, "file") == {"key": value} == yaml.safe_load(text)


@pytest.mark.whole
@pytest.mark.parametrize("text", ["a: &x {b: *x}\n", "&x [*x]\n", "a: &x\n  - b: [1, *x]\n", "&x {<<: *x}\n"])
def test_recursive_alias_is_rejected(text):
    with pytest.raises(YamlError, match=r"mine.yaml .*aliases"):
        parse_yaml(text, "mine.yaml")


@pytest.mark.parametrize("many", ["[{}]", "{{<<: [{}]}}", "[[{}], 1]"])
def test_exponential_aliases_are_rejected(many):
    lines = ["a0: &a0 {k: 1}"]
    lines += [f"a{n}: &a{n} " + many.format(", ".join([f"*a{n - 1}"] * 10)) for n in range(1, 9)]
    with pytest.raises(YamlError, match=r"1,000,000 values"):
        parse_yaml("\n".join(lines), "mine.yaml")


def test_ordinary_aliases_are_expanded():
    assert parse_yaml("a: &a [1, 2]\nb: [*a, *a]\nc: &n 3\nd: *n\n", "x") == {
        "a": [1, 2],
        "b": [[1, 2], [1, 2]],
        "c": 3,
        "d": 3,
    }


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("pattern: *.mov\n", "needs quotes"),
        ("pattern: *\n", "needs quotes"),
        ("name: &\n", "needs quotes"),
        ("a: *nothing\n", "needs quotes"),
        ("a:\n\tb: 1\n", "with spaces"),
        ("a: !!bool maybe\n", "!!tag"),
        ("a: !!timestamp noon\n", "!!tag"),
        ("a: !!int twelve\n", ": .*twelve"),
    ],
)
def test_syntax_errors_suggest_a_fix(text, wanted):
    with pytest.raises(YamlError, match=f"mine.yaml is not valid YAML.*{wanted}"):
        parse_yaml(text, "mine.yaml")


def test_colon_needs_no_space_before_a_bracket():
    assert parse_yaml("{gap:{seconds:[0.15,0.7]}}", "text") == {"gap": {"seconds": [0.15, 0.7]}}


def test_duplicate_beside_a_merge_is_refused():
    with pytest.raises(YamlError, match="blur"):
        parse_yaml("a: &a {x: 1}\nb: {<<: *a, blur: 0.1, blur: 0.9}", "text")


def test_leading_zero_is_decimal():
    assert parse_yaml("%YAML 1.1\n---\n010", "text") == 10
