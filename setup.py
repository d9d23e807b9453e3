"""Refuses to build an incomplete package; everything else is in pyproject.toml."""

from pathlib import Path

from setuptools import setup

LINKED_FOLDERS = ("midway_hub/training", "midway_hub/model_cards")

for name in LINKED_FOLDERS:
    if not (Path(__file__).parent / name).is_dir():
        raise SystemExit(
            f"{name} must be a symbolic link to a folder, but this checkout was made without symbolic links. Clone "
            "again with `git clone -c core.symlinks=true` (on Windows, in Developer Mode), or install from a wheel."
        )

setup()
