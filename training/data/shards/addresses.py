"""Shard addresses: how those that hold secrets are printed and stored."""

import os
import re
from pathlib import PurePosixPath
from urllib.parse import urlsplit

PIPE, TAR, PARQUET = "pipe:", ".tar", ".parquet"
REMOVED = "REMOVED"  # replaces secrets

_SCHEME = re.compile(r"(?:^|::)(?:pipe:|[A-Za-z][A-Za-z0-9+.-]+://)")
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://[^\s'\"<>]+")
_VARIABLE = re.compile(r"\$\w+|\$\{\w+\}")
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
    return redacted(address) if address.startswith(PIPE) else PurePosixPath(path_of(address)).name


def path_of(address: str) -> str:
    """Return the path in a URL, or a path itself."""
    return urlsplit(address).path if is_url(address) else address


# Secrets


def redacted(text: str) -> str:
    """Remove passwords and query values from URLs, and tokens from commands; environment variables (`$NAME`) stay."""
    urls_clean = _URL.sub(lambda found: _redacted_url(found[0]), text)
    return _SECRET_OPTION.sub(lambda found: found[1] + _hidden(found[2]), urls_clean)


def expanded(address: str) -> str:
    """Fill in an address's environment variables; a ValueError names one, or a secret, that is missing."""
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


def _redacted_url(url: str) -> str:
    parts = urlsplit(url)
    user, at, host = parts.netloc.rpartition("@")
    name, colon, password = user.partition(":")
    login = f"{name}{colon}{_hidden(password)}" if colon else _hidden(name)
    items = (item.partition("=") for item in parts.query.split("&") if item)
    query = "&".join(name + (f"={_hidden(value)}" if equals else "") for name, equals, value in items)
    return f"{parts.scheme}://{login}{at}{host}{parts.path}" + (f"?{query}" if query else "")


def _hidden(value: str) -> str:
    rest = _VARIABLE.sub("", value).strip("\"'")
    return value if not rest or rest == REMOVED else REMOVED
