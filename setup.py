"""Finds the packages, also in a checkout without symbolic links; everything else is in pyproject.toml."""

from pathlib import Path

from setuptools import find_namespace_packages, setup

packages = find_namespace_packages(include=["midway_hub", "midway_hub.*"])
package_dir = {}

# These are links to the folders beside the package. Git for Windows checks a link out as a text file.
for name in ("training", "model_cards"):
    if not Path("midway_hub", name).is_dir():
        packages += [f"midway_hub.{package}" for package in find_namespace_packages(include=[name, f"{name}.*"])]
        package_dir[f"midway_hub.{name}"] = name

setup(packages=packages, package_dir=package_dir)
