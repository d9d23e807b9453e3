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
from typing import Any

import yaml

from midway_hub.training.configuration import settings

_TAG_PREFIX = "tag:yaml.org,2002:"
_INT = re.compile(r"(?:[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+)\Z")
_FLOAT = re.compile(
    r"(?:[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN))\Z"
)
# Tag, pattern and possible first characters. The first match wins, so `12` is an int although it also matches _FLOAT.
_CORE_SCHEMA = (
    ("int", _INT, list("-+0123456789")),
    ("float", _FLOAT, list("-+.0123456789")),
    ("bool", re.compile(r"(?:true|True|TRUE|false|False|FALSE)\Z"), list("tTfF")),
    ("null", re.compile(r"(?:~|null|Null|NULL|)\Z"), ["~", "n", "N", ""]),
    ("merge", re.compile(r"<<\Z"), ["<"]),
)
_MAX_VALUES = 1_000_000  # in a document, after expanding all aliases
_MAX_BRACKET_DEPTH = 100


class YamlError(ValueError):
    """Invalid YAML, including duplicate keys. The message gives the location."""


class _UnsupportedYamlError(yaml.YAMLError):
    """YAML that PyYAML accepts, but that would be misread or is too large to load."""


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
        raise YamlError(
            f"{where} is not valid YAML{location}: {error.problem or error.context}{_syntax_hint(error)}"
        ) from None
    except yaml.reader.ReaderError as error:
        character = f"the character {chr(error.character)!r}" if isinstance(error.character, int) else "bytes"
        raise YamlError(
            f"{where} is not valid YAML: {character} at position {error.position} is not allowed; remove it"
        ) from None
    except _UnsupportedYamlError as error:
        raise YamlError(f"{where}: {error}") from None
    except (ValueError, OverflowError) as error:  # e.g. an integer with more digits than Python converts
        raise YamlError(f"{where} is not valid YAML: {error}") from None
    except (LookupError, TypeError, AttributeError):  # PyYAML raises these for `!!bool maybe` and `!!timestamp noon`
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
    stripped = text.strip()
    resolvers = _Loader.yaml_implicit_resolvers.get(stripped[:1], [])
    tag = next((tag.removeprefix(_TAG_PREFIX) for tag, pattern in resolvers if pattern.match(stripped)), None)
    if tag is None or tag == "merge":  # the merge key `<<` is an ordinary string here
        return text
    return parse_yaml(stripped, repr(text))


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


class _Loader(yaml.SafeLoader):
    """Uses the YAML 1.2 core schema, and rejects duplicate keys, deep nesting and unbounded aliases."""

    yaml_implicit_resolvers: dict[Any, Any] = {}  # noqa: RUF012  # replaces PyYAML's resolvers, which follow YAML 1.1

    def get_single_node(self) -> yaml.Node | None:
        node = super().get_single_node()
        if node is not None:
            _check_expanded_size(node, {})
        return node

    def fetch_flow_collection_start(self, token_class: Any) -> None:
        # PyYAML's scanner takes quadratic time in the number of open brackets.
        if self.flow_level >= _MAX_BRACKET_DEPTH:
            raise RecursionError
        super().fetch_flow_collection_start(token_class)

    def compose_mapping_node(self, anchor: Any) -> Any:
        node = super().compose_mapping_node(anchor)
        key_lines: dict[tuple[str, str], int] = {}
        for key, _ in node.value:
            if not isinstance(key, yaml.ScalarNode):
                continue
            line = key.start_mark.line + 1
            if (key.tag, key.value) in key_lines:
                first = key_lines[key.tag, key.value]
                location = f"on lines {first} and {line}" if first != line else f"on line {first}"
                raise _UnsupportedYamlError(
                    f"duplicate key {key.value!r} {location}; merge the two entries or rename one"
                )
            key_lines[key.tag, key.value] = line
        return node


class _Dumper(yaml.SafeDumper):
    """Quotes strings that YAML 1.1 or 1.2 would read as another type."""


def _check_expanded_size(node: yaml.Node, sizes: dict[int, int | None]) -> int:
    """Return the number of values in a node after expanding aliases; raise if it is recursive or too large.

    `sizes` caches the results by node ID. None marks a node whose children are still being counted.
    """
    line = node.start_mark.line + 1
    if id(node) not in sizes:
        sizes[id(node)] = None
        items = node.value if isinstance(node, yaml.CollectionNode) else ()
        children: list[yaml.Node] = []
        for item in items:
            children.extend(item if isinstance(item, tuple) else (item,))  # a mapping's items are (key, value) pairs
        sizes[id(node)] = 1 + sum(_check_expanded_size(child, sizes) for child in children)

    size = sizes[id(node)]
    if size is None:
        raise _UnsupportedYamlError(f"the value on line {line} refers to itself through an alias; write it out instead")
    if size > _MAX_VALUES:
        raise _UnsupportedYamlError(
            f"the value on line {line} expands to more than {_MAX_VALUES:,} values through aliases; write out only "
            "what is needed"
        )
    return size


def _construct_int(loader: _Loader, node: yaml.ScalarNode) -> int:
    """Parse an integer as in YAML 1.2, where a leading zero does not mean octal."""
    base = {"0x": 16, "0o": 8}.get(node.value[:2], 10)
    return int(node.value if base == 10 else node.value[2:], base)


for _name, _pattern, _first_characters in _CORE_SCHEMA:
    _Loader.add_implicit_resolver(_TAG_PREFIX + _name, _pattern, _first_characters)
    if _name in ("int", "float"):
        _Dumper.add_implicit_resolver(_TAG_PREFIX + _name, _pattern, _first_characters)
_Loader.add_constructor(_TAG_PREFIX + "int", _construct_int)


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
        return None if text == "null" and settings.is_optional(annotation) else _unquote(text)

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
