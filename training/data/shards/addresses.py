"""Shard addresses (paths, URLs and `pipe:` commands), and removing secrets before they are printed or stored."""

import os
import re
from pathlib import PurePosixPath
from urllib.parse import urlsplit

PIPE = "pipe:"  # prefix of a shell command that writes a shard to stdout
TAR = ".tar"
PARQUET = ".parquet"
REMOVED = "REMOVED"  # replaces secrets

_SCHEME = re.compile(r"(?:^|::)(?:pipe:|[A-Za-z][A-Za-z0-9+.-]+://)")
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://[^\s'\"<>]+")
_VARIABLE = re.compile(r"\$\w+|\$\{\w+\}")
# Group 1 is the option or key that introduces a secret, and group 2 is the secret
_SECRET_OPTION = re.compile(
    r"""(?ix) ( (?:^|\s)(?:-H|-u|--header|--user|--password|--token|--oauth2-bearer)(?:\s+|=)
              | \b(?:Bearer|Basic)\s+
              | \b\w*(?:token|secret|passw|credential|api_?key|access_?key|signature)\w*\s*[=:]\s* )
        ( "[^"]*" | '[^']*' | [^\s&"']+ )"""
)


def is_url(text: object) -> bool:
    """Return whether `text` is an fsspec URL or a `pipe:` command, or several of them joined by `::`."""
    return isinstance(text, str) and _SCHEME.search(text) is not None


def short_name(address: str) -> str:
    """Return the file name of a shard, which identifies it in fingerprints wherever it is stored."""
    return redacted(address) if address.startswith(PIPE) else PurePosixPath(url_path(address)).name


def url_path(address: str) -> str:
    """Return the path component of a URL. A local path is returned unchanged."""
    return urlsplit(address).path if is_url(address) else address


# Secrets


def redacted(text: str) -> str:
    """Remove passwords and query values from URLs, and tokens from commands; environment variables (`$NAME`) stay."""
    clean_urls = _URL.sub(lambda match: _redact_url(match[0]), text)
    return _SECRET_OPTION.sub(lambda match: match[1] + _redact_value(match[2]), clean_urls)


def expanded(address: str) -> str:
    """Return an address with its environment variables expanded.

    Raises:
        ValueError: A variable in a URL or command is not set, or the address had its secrets removed by `redacted`.
    """
    if REMOVED in address:
        raise ValueError(
            f"{address} was saved without its credentials; pass data.path again, or use environment variables in it, "
            "e.g. ?token=$TOKEN, which are saved unexpanded"
        )
    full = os.path.expandvars(address)
    if is_url(address) and (missing := _VARIABLE.search(full)):
        raise ValueError(
            f"{redacted(address)} uses the environment variable {missing[0]}, which is not set; export it and try again"
        )
    return full


def _redact_url(url: str) -> str:
    parts = urlsplit(url)

    # A user name without a password may itself be a token
    user, at, host = parts.netloc.rpartition("@")
    name, colon, password = user.partition(":")
    login = f"{name}{colon}{_redact_value(password)}" if colon else _redact_value(name)

    items = (item.partition("=") for item in parts.query.split("&") if item)
    query = "&".join(name + (f"={_redact_value(value)}" if equals else "") for name, equals, value in items)
    return f"{parts.scheme}://{login}{at}{host}{parts.path}" + (f"?{query}" if query else "")


def _redact_value(value: str) -> str:
    """Replace a value with `REMOVED`, unless it is empty, consists only of variables, or is already redacted."""
    literal = _VARIABLE.sub("", value).strip("\"'")
    return value if not literal or literal == REMOVED else REMOVED
