"""From text to plain data: YAML as recipes and run directories hold it, and dotted overrides.

YAML has one reading, that of YAML 1.2's core schema. Numbers are `12`, `0x1f`, `0o17`, `0.02`, `2e-2`, `.5`, `4.`,
`.inf` and `.nan`; truth values are `true` and `false`; `null`, `~` and an empty value are nothing. All else is text:
`yes`, `1_000`, `12:30:00` and dates too. A key stands once in a mapping, at every depth; no value holds itself, and
aliases of aliases do not multiply without end.

`section.key=value` is laid over plain data, `~section.key` takes a key out. What stands after `=` is text, as it was
typed, where the key holds text: a path, a name, a pattern; quotes around all of it are not part of it. Elsewhere it is
YAML if it begins with `[`, `{` or a quote; else a number, a truth value, `null`, or text.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from midway_hub.training.configuration import settings

_TAG = "tag:yaml.org,2002:"
_INT = re.compile(r"(?:[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+)\Z")
_FLOAT = re.compile(
    r"(?:[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN))\Z"
)
_CORE = (  # with the characters that each begins with; what looks like both is a whole number
    ("int", _INT, list("-+0123456789")),
    ("float", _FLOAT, list("-+.0123456789")),
    ("bool", re.compile(r"(?:true|True|TRUE|false|False|FALSE)\Z"), list("tTfF")),
    ("null", re.compile(r"(?:~|null|Null|NULL|)\Z"), ["~", "n", "N", ""]),
    ("merge", re.compile(r"<<\Z"), ["<"]),
)
_MOST_VALUES = 1_000_000  # with every alias written out
_MOST_BRACKETS = 100  # that are open at once


class YamlError(ValueError):
    """Text that is not valid YAML, or holds a key twice; the message says where."""


class _RefusedError(yaml.YAMLError):
    """Valid YAML that would be misread, or too large to hold."""


def parse_yaml(text: str, where: str) -> Any:
    """Read one YAML document as plain data, or raise a YamlError that names `where` and the lines."""
    try:
        return yaml.load(text, _Loader)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        place = "" if mark is None else f" at line {mark.line + 1}, column {mark.column + 1}"
        raise YamlError(f"{where} is not valid YAML{place}: {error.problem or error.context}{_advice(error)}") from None
    except yaml.reader.ReaderError as error:
        seen = f"the character {chr(error.character)!r}" if isinstance(error.character, int) else "bytes"
        raise YamlError(
            f"{where} is not valid YAML: {seen} at position {error.position} is not allowed; remove it"
        ) from None
    except _RefusedError as error:
        raise YamlError(f"{where}: {error}") from None
    except (ValueError, OverflowError) as error:  # such as a number of more digits than Python reads
        raise YamlError(f"{where} is not valid YAML: {error}") from None
    except (LookupError, TypeError, AttributeError):  # PyYAML's, of `!!bool maybe` and `!!timestamp noon`
        raise YamlError(f"{where} is not valid YAML: a value does not match its !!tag; fix or remove the tag") from None
    except RecursionError:
        raise YamlError(f"{where} is nested too deeply; flatten it") from None


def read_yaml(path: Path) -> Any:
    """Read a YAML file, which is UTF-8 whatever the locale; see `parse_yaml`."""
    try:
        return parse_yaml(path.read_text(encoding="utf-8-sig"), str(path))
    except UnicodeDecodeError as error:
        raise YamlError(f"{path} is not UTF-8 text (byte {error.start}); save it as UTF-8") from None


def parse_scalar(text: str) -> Any:
    """Read what is not a list or mapping: a number, a truth value, nothing, or else the text as it is."""
    stripped = text.strip()
    candidates = _Loader.yaml_implicit_resolvers.get(stripped[:1], [])
    tag = next((tag.removeprefix(_TAG) for tag, pattern in candidates if pattern.match(stripped)), "merge")
    return text if tag == "merge" else parse_yaml(stripped, repr(text))


def dump_yaml(value: Any) -> str:
    """Write plain data as YAML that `parse_yaml`, and every reader of YAML 1.1, reads back as it was."""
    return yaml.dump(value, Dumper=_Dumper, sort_keys=False)


def flow_yaml(value: Any) -> str:
    """Write plain data on one line, as it can stand behind `key: `."""
    text = yaml.dump(value, Dumper=_Dumper, default_flow_style=True, width=float("inf"), allow_unicode=True)
    return text.removesuffix("\n").removesuffix("\n...")


def _advice(error: yaml.MarkedYAMLError) -> str:
    if "alias" in f"{error.problem} {error.context}" or "an anchor" in str(error.context):
        return "; text that begins with * or & needs quotes"
    return "; indent YAML with spaces, not tabs" if "\\t" in str(error.problem) else ""


class _Loader(yaml.SafeLoader):
    yaml_implicit_resolvers: dict[str, Any] = {}  # noqa: RUF012  # in place of PyYAML's own, those of YAML 1.1

    def get_single_node(self) -> yaml.Node | None:
        node = super().get_single_node()
        if node is not None:
            _refuse_endless(node, {})
        return node

    def fetch_flow_collection_start(self, token_class: Any) -> None:
        if self.flow_level >= _MOST_BRACKETS:  # PyYAML's scanner takes quadratic time in the number of open brackets
            raise RecursionError
        super().fetch_flow_collection_start(token_class)

    def compose_mapping_node(self, anchor: Any) -> Any:
        node = super().compose_mapping_node(anchor)
        lines: dict[tuple[str, str], int] = {}
        for key in (key for key, _ in node.value if isinstance(key, yaml.ScalarNode)):
            line = key.start_mark.line + 1
            if (key.tag, key.value) in lines:
                first = lines[key.tag, key.value]
                place = f"on lines {first} and {line}" if first != line else f"on line {first}"
                raise _RefusedError(f"duplicate key {key.value!r} {place}; merge the two entries or rename one")
            lines[key.tag, key.value] = line
        return node


class _Dumper(yaml.SafeDumper):
    """Quotes text that YAML 1.1 or 1.2 takes for something else."""


def _refuse_endless(node: yaml.Node, sizes: dict[int, int | None]) -> int:
    """Return how many values a node holds, each alias counted as often as it is used."""
    line = node.start_mark.line + 1
    if id(node) not in sizes:
        sizes[id(node)] = None  # until all that it holds is counted
        parts = node.value if isinstance(node, yaml.CollectionNode) else ()
        held = [part for item in parts for part in (item if isinstance(item, tuple) else (item,))]
        sizes[id(node)] = 1 + sum(_refuse_endless(part, sizes) for part in held)
    size = sizes[id(node)]
    if size is None:
        raise _RefusedError(f"the value on line {line} refers to itself through an alias; write it out instead")
    if size > _MOST_VALUES:
        raise _RefusedError(
            f"the value on line {line} expands to more than {_MOST_VALUES:,} values through aliases; write out only "
            "what is needed"
        )
    return size


def _whole_number(loader: _Loader, node: yaml.ScalarNode) -> int:
    base = {"0x": 16, "0o": 8}.get(node.value[:2], 10)
    return int(node.value if base == 10 else node.value[2:], base)


for _name, _pattern, _first in _CORE:
    _Loader.add_implicit_resolver(_TAG + _name, _pattern, _first)
    if _name in ("int", "float"):
        _Dumper.add_implicit_resolver(_TAG + _name, _pattern, _first)
_Loader.add_constructor(_TAG + "int", _whole_number)


# Overrides


class ConfigError(ValueError):
    """A configuration that cannot be run; the message names every key, what it holds and what it should."""


def overridden(
    values: Mapping[str, Any], overrides: Sequence[str], root: type[settings.Settings] | None
) -> dict[str, Any]:
    """Lay overrides over a copy of plain data: keys are taken out first, and a later value wins.

    `root` are the settings that the data will become, which say where a value is text; None: nowhere. A ConfigError
    says that an override cannot be read, or names what is not there.
    """
    changed = settings.respelled(values)
    for override in overrides:
        if override.startswith("~"):
            _remove(changed, override[1:])
    for override in overrides:
        if not override.startswith("~"):
            key, equals, text = override.partition("=")
            path = [settings.spelled(part) for part in key.strip().split(".")]
            if not equals or not all(part.strip() for part in path):
                raise ConfigError(
                    f"invalid override {override!r}; expected section.key=value, e.g. data.path=videos or steps=100"
                )
            _assign(changed, path, _read(path, text, root, changed))
    return changed


def merged(under: Mapping[str, Any], over: Mapping[str, Any]) -> dict[str, Any]:
    """Lay one mapping over another, section by section; one of another `name` takes the place of the one below."""
    result = dict(under)
    for key, value in over.items():
        below = result.get(key)
        if isinstance(value, Mapping) and isinstance(below, Mapping):
            same = value.get("name", below.get("name")) == below.get("name")
            value = merged(below, value) if same else value
        result[key] = value
    return result


def _read(path: Sequence[str], text: str, root: type[settings.Settings] | None, values: Mapping[str, Any]) -> Any:
    annotation = None if root is None else settings.type_at(root, path, values)
    if settings.is_text(annotation):
        if settings.is_path(annotation) and Path(text).exists():
            return text
        return None if text == "null" and settings.is_optional(annotation) else _unquoted(text)
    try:
        return parse_yaml(text, repr(text)) if text.lstrip()[:1] in ("[", "{", '"', "'") else parse_scalar(text)
    except YamlError as error:
        raise ConfigError(f"cannot parse the override {'.'.join(path)}={text}: {error}") from None


def _unquoted(text: str) -> str:
    if len(text) < 2 or text[0] not in "'\"" or text[0] != text[-1]:
        return text
    try:
        return str(parse_yaml(text, repr(text)))
    except YamlError:  # such as 'a' and 'b'
        return text


def _assign(values: dict[str, Any], path: Sequence[str], value: Any) -> None:
    section = values
    for depth, name in enumerate(path[:-1], 1):
        if section.get(name) is None:
            section[name] = {}
        section = section[name]
        if not isinstance(section, dict):
            above = ".".join(path[:depth])
            raise ConfigError(
                f"cannot set {'.'.join(path)}: {above} is the value {section!r}, not a section; set {above} itself"
            )
    name, below = path[-1], section.get(path[-1])
    both = isinstance(value, dict) and isinstance(below, dict)
    section[name] = merged({name: below}, {name: value})[name] if both else value


def _remove(values: dict[str, Any], path: str) -> None:
    *sections, key = map(settings.spelled, path.split("."))
    parent: Any = values
    for name in sections:
        parent = parent.get(name) if isinstance(parent, dict) else None
    if not isinstance(parent, dict) or key not in parent:
        raise ConfigError(f"cannot remove {path}: the recipe does not set it; drop ~{path}")
    del parent[key]
