"""The versions of the installed packages."""

from collections.abc import Iterable
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version

from midway_hub._utils.version import __version__


def versions_of(packages: Iterable[str]) -> dict[str, str | None]:
    """Return the version of each package, None for one that is not installed."""
    versions: dict[str, str | None] = dict.fromkeys(packages)
    for package in versions:
        with suppress(PackageNotFoundError):
            # The metadata of this package can be missing or old, as in torch.hub's clone or an editable installation
            versions[package] = __version__ if package == "midway-hub" else version(package)
    return versions
