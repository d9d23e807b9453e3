"""Read and write the YAML of recipes and run directories, and apply dotted overrides.

YAML follows the core schema of YAML 1.2. Numbers are `12`, `0x1f`, `0o17`, `0.02`, `2e-2`, `.5`, `4.`, `.inf` and
`.nan`; booleans are `true` and `false`; `null`, `~` and an empty value are None. Everything else is a string, including
`yes`, `1_000`, `12:30:00` and dates. Duplicate keys, recursive aliases and aliases that expand to more than a million
values are errors.

The override `section.key=value` sets a key, and `~section.key` removes one. If the setting is a string or a path, the
value is used as typed, without enclosing quotes. Otherwise it is parsed as YAML if it starts with `[`, `{` or a quote,
and as a number, boolean, `null` or string if it does not.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import NoneType
from typing import Any, get_args

import yaml

from midway_hub.training.configuration import settings

# The first match wins, so `12` is an int although it also matches the pattern of floats.
_SCALARS = {
    "int": r"[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+",
    "float": r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?|[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)",
    "bool": r"true|True|TRUE|false|False|FALSE",
    "null": r"~|null|Null|NULL|",
}
_RESOLVERS = [
    (f"tag:yaml.org,2002:{name}", re.compile(rf"({pattern})\Z"))
    for name, pattern in (_SCALARS | {"merge": "<<"}).items()
]
_MAX_BRACKET_DEPTH = 100
_MAX_VALUES = 1_000_000  # in a document, after expanding all aliases


class YamlError(ValueError):
    """Invalid YAML, including duplicate keys. The message gives the location."""


class _Loader(yaml.SafeLoader):
    """Follows the core schema, which keeps dates and `2024_01` as strings, and refuses duplicate keys."""

    def fetch_flow_collection_start(self, token_class: Any) -> None:
        if self.flow_level >= _MAX_BRACKET_DEPTH:  # the scanner takes quadratic time in the number of open brackets
            raise RecursionError
        super().fetch_flow_collection_start(token_class)

    def compose_mapping_node(self, anchor: Any) -> Any:
        node = super().compose_mapping_node(anchor)
        keys = set()
        for key in (key for key, _ in node.value if isinstance(key, yaml.ScalarNode)):
            if (key.tag, key.value) in keys:
                raise ValueError(
                    f'line {key.start_mark.line + 1} has the duplicate key "{key.value}"; merge the entries'
                )
            keys.add((key.tag, key.value))
        return node

    def construct_document(self, node: yaml.Node) -> Any:
        _check_expanded_size(node)
        return super().construct_document(node)

    def construct_int(self, node: yaml.ScalarNode) -> int:
        """Unlike in YAML 1.1, `010` is ten."""
        return int(node.value, 0 if node.value.startswith(("0o", "0x")) else 10)


class _Dumper(yaml.SafeDumper):
    """Quotes the strings that YAML 1.1 or 1.2 would read as another type."""


_Loader.yaml_implicit_resolvers = {}  # in place of those of YAML 1.1
for _tag, _pattern in _RESOLVERS:
    _Dumper.add_implicit_resolver(_tag, _pattern, None)
    _Loader.add_implicit_resolver(_tag, _pattern, None)
_Loader.add_constructor("tag:yaml.org,2002:int", _Loader.construct_int)


def parse_yaml(text: str, where: str) -> Any:
    """Parse one YAML document into plain data.

    Args:
        text: The document.
        where: Its source, such as a file name, for error messages.

    Raises:
        YamlError: The document is invalid. The message gives the line if it is known.
    """
    try:
        return yaml.load(text, _Loader)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        location = "" if mark is None else f" at line {mark.line + 1}, column {mark.column + 1}"
        raise YamlError(f"{where} is not valid YAML{location}: {error.problem}{_syntax_hint(error)}") from None
    except (
        yaml.YAMLError,
        ValueError,
        OverflowError,
    ) as error:  # e.g. an integer with more digits than Python converts
        raise YamlError(f"{where} is not valid YAML: {' '.join(str(error).split())}") from None
    except LookupError, TypeError, AttributeError:  # e.g. for `!!bool maybe`
        raise YamlError(f"{where} is not valid YAML: a value does not match its !!tag; fix or remove the tag") from None
    except RecursionError:
        raise YamlError(f"{where} is nested too deeply; flatten it") from None


def read_yaml(path: Path) -> Any:
    """Read a YAML file as UTF-8, regardless of the locale; see `parse_yaml`."""
    try:
        return parse_yaml(path.read_text(encoding="utf-8-sig"), str(path))
    except UnicodeDecodeError as error:
        raise YamlError(f"{path} is not UTF-8 text (byte {error.start}); save it as UTF-8") from None


def parse_scalar(text: str) -> Any:
    """Parse a number, a boolean or null. Any other text is returned unchanged, even if it contains YAML syntax."""
    is_typed = any(re.fullmatch(pattern, text.strip()) for pattern in _SCALARS.values())
    return parse_yaml(text.strip(), repr(text)) if is_typed else text


def dump_yaml(value: Any) -> str:
    """Format plain data as YAML that both `parse_yaml` and YAML 1.1 parsers read back unchanged."""
    return yaml.dump(value, Dumper=_Dumper, sort_keys=False)


def dump_inline_yaml(value: Any) -> str:
    """Format plain data as YAML in flow style, on one line that can follow `key: `."""
    text = yaml.dump(value, Dumper=_Dumper, default_flow_style=True, width=float("inf"), allow_unicode=True)
    return text.removesuffix("\n").removesuffix("\n...")


def _syntax_hint(error: yaml.MarkedYAMLError) -> str:
    if "alias" in f"{error.problem} {error.context}" or "an anchor" in str(error.context):
        return "; text that begins with * or & needs quotes"
    return "; indent YAML with spaces, not tabs" if "\\t" in str(error.problem) else ""


def _check_expanded_size(document: yaml.Node) -> None:
    """Raise a ValueError if the aliases of a document are recursive, or expand to too many values."""
    nodes: list[Any] = [document]
    for node in nodes:  # a mapping's items are (key, value) pairs
        if isinstance(node, yaml.CollectionNode | tuple):
            nodes.extend(node if isinstance(node, tuple) else node.value)
        if len(nodes) > _MAX_VALUES:
            raise ValueError(f"its aliases expand to more than {_MAX_VALUES:,} values; write out only what is needed")


# Overrides


class ConfigError(ValueError):
    """An invalid configuration. The message names each invalid key, its value and what was expected."""


def overridden(
    values: Mapping[str, Any], overrides: Sequence[str], root: type[settings.Settings] | None
) -> dict[str, Any]:
    """Apply overrides to a copy of plain data. Removals are applied first, and later assignments win.

    Args:
        values: The configuration as plain data.
        overrides: Strings of the form `section.key=value` or `~section.key`.
        root: The settings class that will validate the result. It identifies the keys whose values are strings or
            paths. With None, every value is parsed.

    Raises:
        ConfigError: An override is malformed, removes a missing key, or sets a key inside a value that is no section.
    """
    result = _copied(values)
    for override in overrides:
        if override.startswith("~"):
            _remove(result, override[1:])

    for override in overrides:
        if not override.startswith("~"):
            key, equals, text = override.partition("=")
            path = key.strip().split(".")
            if not equals or not all(part.strip() for part in path):
                raise ConfigError(
                    f"invalid override {override!r}; expected section.key=value, e.g. data.path=videos or steps=100"
                )
            _assign(result, path, _parse_value(path, text, root, result))
    return result


def merged(under: Mapping[str, Any], over: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two mappings recursively; `over` takes precedence.

    A section with a different `name`, such as another method, replaces the existing one instead of being merged.
    """
    result = dict(under)
    for key, value in over.items():
        existing = result.get(key)
        if isinstance(value, Mapping) and isinstance(existing, Mapping):
            same_name = value.get("name", existing.get("name")) == existing.get("name")
            value = merged(existing, value) if same_name else value
        result[key] = value
    return result


def _copied(value: Any) -> Any:
    """Copy nested mappings. Unlike in a deep copy, sections that were YAML aliases of each other become separate."""
    return {key: _copied(item) for key, item in value.items()} if isinstance(value, Mapping) else value


def _parse_value(
    path: Sequence[str], text: str, root: type[settings.Settings] | None, values: Mapping[str, Any]
) -> Any:
    """Parse the right-hand side of an override according to the type of its key."""
    annotation = None if root is None else settings.type_at(root, path, values)

    # Strings and paths are used as typed. An existing path is never unquoted or read as null.
    if settings.is_text(annotation):
        if settings.is_path(annotation) and Path(text).exists():
            return text
        return None if text == "null" and NoneType in get_args(annotation) else _unquote(text)

    try:
        return parse_yaml(text, repr(text)) if text.lstrip()[:1] in ("[", "{", '"', "'") else parse_scalar(text)
    except YamlError as error:
        raise ConfigError(f"cannot parse the override {'.'.join(path)}={text}: {error}") from None


def _unquote(text: str) -> str:
    """Remove the quotes if the whole text is one quoted YAML string."""
    if len(text) < 2 or text[0] not in "'\"" or text[0] != text[-1]:
        return text
    try:
        return str(parse_yaml(text, repr(text)))
    except YamlError:  # e.g. the text `'a' and 'b'`
        return text


def _assign(values: dict[str, Any], path: Sequence[str], value: Any) -> None:
    """Set a dotted key in place, creating missing sections. A dict is merged into an existing dict."""
    section = values
    for depth, name in enumerate(path[:-1], 1):
        if section.get(name) is None:
            section[name] = {}
        section = section[name]
        if not isinstance(section, dict):
            parent = ".".join(path[:depth])
            raise ConfigError(
                f"cannot set {'.'.join(path)}: {parent} is the value {section!r}, not a section; set {parent} itself"
            )

    name = path[-1]
    existing = section.get(name)
    if isinstance(value, dict) and isinstance(existing, dict):
        # Merge one level up, so that a different `name` replaces this section too.
        value = merged({name: existing}, {name: value})[name]
    section[name] = value


def _remove(values: dict[str, Any], path: str) -> None:
    """Delete a dotted key in place."""
    *sections, key = path.split(".")
    parent: Any = values
    for name in sections:
        parent = parent.get(name) if isinstance(parent, dict) else None
    if not isinstance(parent, dict) or key not in parent:
        raise ConfigError(f"cannot remove {path}: the recipe does not set it; drop ~{path}")
    del parent[key]
