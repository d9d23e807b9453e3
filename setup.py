"""Finds the packages, and gives the README absolute links for PyPI; everything else is in pyproject.toml."""

import re
import tomllib
from pathlib import Path

from setuptools import find_namespace_packages, setup

packages = find_namespace_packages(include=["midway_hub", "midway_hub.*"])
package_dir = {}

# These are links to the folders beside the package. Git for Windows checks a link out as a text file.
for name in ("training", "model_cards"):
    if not Path("midway_hub", name).is_dir():
        packages += [f"midway_hub.{package}" for package in find_namespace_packages(include=[name, f"{name}.*"])]
        package_dir[f"midway_hub.{name}"] = name

repository = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]["urls"]["Repository"]
readme = Path("README.md").read_text(encoding="utf-8")
readme = re.sub(r"(!\[[^]]*]\()(?!https?:)", rf"\1{repository}/raw/HEAD/", readme)
readme = re.sub(r"]\((?!https?:|#)", f"]({repository}/blob/HEAD/", readme)

setup(
    packages=packages,
    package_dir=package_dir,
    long_description=readme,
    long_description_content_type="text/markdown",
)
