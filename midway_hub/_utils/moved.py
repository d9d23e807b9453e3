"""Serve the modules and names of earlier releases, so that programs and pickles written for them keep working.

The tables are in `_legacy/module_names.py`. They are imported only when a module or a name is not found otherwise.
"""

import sys
import warnings
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

WERE_PACKAGES = (
    "app.tabs",
    "training.data.features",
    "training.evaluation.classification",
    "training.evaluation.dynamics",
    "training.evaluation.flow",
    "training.evaluation.motion",
    "training.evaluation.propagation",
    "training.evaluation.segmentation",
    "training.evaluation.tapvid",
)
"""Modules that were packages in an earlier release. They are still asked for their old submodules."""


def _tables() -> Any:
    return import_module("midway_hub._legacy.module_names")


def _find_source(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
    """Find a module of this release. A folder that contains nothing but its `__pycache__` does not count."""
    spec = PathFinder.find_spec(name, path)
    return spec if spec is not None and spec.origin is not None else None


class _Finder:
    """Finds the modules of this package, and under an old name a module that looks its names up in their new homes."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        package, _, old = name.partition(".")
        if package != "midway_hub" or not old:
            return None
        if spec := _find_source(name, path):
            if old in WERE_PACKAGES:
                spec.submodule_search_locations = []
            return spec

        # An old package of which only submodules have moved
        all_homes = _tables().HOMES
        if old not in all_homes and any(each.startswith(f"{old}.") for each in all_homes):
            return ModuleSpec(name, None, is_package=True)

        # An old module, or a submodule of a package that has moved as a whole
        runs = old.endswith(".__main__")  # python -m OLD
        old, inner = old.removesuffix(".__main__"), ""
        while old:
            if old in all_homes:
                homes = all_homes[old]
                same = [home + inner for home in homes if inner and _exists(home + inner)]
                return ModuleSpec(name, _Loader(same or homes), is_package=not runs) if same or not inner else None
            old, _, last = old.rpartition(".")
            inner = f".{last}{inner}"
        return None


def _exists(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except ModuleNotFoundError:  # what should hold it is a module, no package
        return False


class _Loader(Loader):
    """Makes a module whose names are looked up in others."""

    def __init__(self, homes: list[str]) -> None:
        self.homes = homes

    def get_code(self, name: str) -> CodeType | None:
        spec = find_spec(self.homes[0])
        return spec.loader.get_code(spec.name)  # type: ignore[union-attr]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        homes = " and ".join(self.homes)
        warnings.warn(f"{module.__name__} has moved to {homes}", DeprecationWarning, stacklevel=2)

        def find(name: str) -> Any:
            if name == "__all__" and all(hasattr(home, name) for home in map(import_module, self.homes)):
                return [each for home in map(import_module, self.homes) for each in home.__all__]
            is_old_module = f"{module.__name__}.{name}".removeprefix("midway_hub.") in _tables().HOMES
            if not name.startswith("__"):
                for home in map(import_module, self.homes):
                    if hasattr(home, name) and not (is_old_module and isinstance(getattr(home, name), ModuleType)):
                        return getattr(home, name)
            if is_old_module:
                return import_module(f"{module.__name__}.{name}")
            raise AttributeError(f"{module.__name__} has moved to {homes}, which has no {name!r}")

        module.__getattr__ = find  # type: ignore[method-assign]
        parent, _, child = module.__name__.rpartition(".")
        if child in vars(sys.modules[parent]):
            sys.modules[parent].__class__ = _Parent


class _Parent(ModuleType):
    """A module with a function, say, by the name of an old submodule, which importing that must not replace."""

    def __setattr__(self, name: str, value: Any) -> None:
        if not (name in vars(self) and isinstance(value, ModuleType) and isinstance(value.__loader__, _Loader)):
            super().__setattr__(name, value)


def moved_names(module: str) -> Callable[[str], Any]:
    """Return the `__getattr__` of a module in `MOVED_NAMES`."""

    def find(name: str) -> Any:
        # Python asks for special names, and for a submodule before it imports that
        submodule = f"{module}.{name}"
        if not name.startswith("__") and not _find_source(submodule, vars(sys.modules[module]).get("__path__", [])):
            for home, names in _tables().MOVED_NAMES[module.removeprefix("midway_hub.")].items():
                if name in names.split():
                    return getattr(import_module(f"midway_hub.{home}"), name)
            if submodule.removeprefix("midway_hub.") in _tables().HOMES:
                return import_module(submodule)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find


def serve_old_names() -> None:
    sys.meta_path.insert(0, _Finder)  # type: ignore[arg-type]
