"""Optional parts: hints to install extras, and plugins that register methods, data sets or checkpoints."""

import hashlib
import os
import sys
from importlib import import_module
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

# Packages that only parts of this one need, and the extra of it that brings each.

EXTRAS = {
    "yaml": "train",
    "pydantic": "train",
    "lightning_fabric": "train",
    "h5py": "flow",
    "pyarrow": "parquet",
    "cv2": "peers",
    "skimage": "photographs",
    "submitit": "slurm",
    "tensorboard": "tensorboard",
    "wandb": "wandb",
    "gradio": "app",
    "onnx": "export",
    "onnxscript": "export",
    "onnxruntime": "export",
    "openvino": "openvino",
    "aiohttp": "remote",
    "s3fs": "remote",
    "datasets": "remote",
    "braceexpand": "remote",
}
"""Extras by the name that a package is imported by."""
NEED_PYTHON_3_14 = ("export", "flow")  # ONNX Runtime and h5py have no later build


# On GitHub; `make configure` sets it.
REPOSITORY = "org/midway"
SOURCE = f"git+https://github.com/{REPOSITORY}"  # where pip finds this package
REINSTALL = f"pip install --force-reinstall --no-deps {SOURCE} (in a clone, replace the URL with '.')"


def how_to_install(package: str) -> str:
    """Say what to type to get a package, by the extra that brings it."""
    extra = EXTRAS[package]
    line = f"pip install 'midway-hub[{extra}] @ {SOURCE}' (in a clone: pip install '.[{extra}]')"
    if extra in NEED_PYTHON_3_14 and sys.version_info >= (3, 15):
        return f"the extra {extra} needs Python 3.14; with that version, run {line}"
    return line


def import_extra(package: str, missing: str) -> Any:
    """Import a package of an extra. If that fails, the ImportError has the text `missing`, and says what to install."""
    try:
        return import_module(package)
    except ImportError as error:
        raise ImportError(f"{missing}: {how_to_install(package)} ({error})") from error


def explained(trouble: BaseException) -> str:
    """Say what went wrong; where a package of an extra is missing, what to type to get it."""
    package = (trouble.name or "").partition(".")[0] if isinstance(trouble, ModuleNotFoundError) else ""
    if package not in EXTRAS:
        return str(trouble)
    return f"this needs the package {package}, which is not installed: {how_to_install(package)}"


GROUP = "midway_hub"  # entry points of this group in any installed package are modules that get imported
VARIABLE = "MIDWAY_HUB_PLUGINS"  # names more of them, with commas between; files in the current folder are found, too


def load_plugins() -> None:
    """Import all plugins; every command line does so before anything else. An ImportError says what cannot be
    imported."""
    plugins = _requested_plugins()
    if VARIABLE in plugins.values() and "" not in sys.path:
        sys.path.append("")
    for name, asked_by in plugins.items():
        try:
            import_module(name)
        except Exception as error:
            raise ImportError(
                f"the plugin {name} (from {asked_by}) cannot be imported: {error}. Fix or remove the plugin"
            ) from error


def loaded_plugins() -> dict[str, str | None]:
    """Return the sha256 of each imported plugin's file, by the name of its module; None if it has no file.

    The imported modules of a plugin that is a package count as plugins too.
    """
    prefixes = tuple(f"{name}." for name in _requested_plugins())
    names = [name for name in list(sys.modules) if f"{name}.".startswith(prefixes)]
    files = {name: getattr(sys.modules[name], "__file__", None) for name in names}
    return {
        name: hashlib.sha256(Path(file).read_bytes()).hexdigest() if file and Path(file).is_file() else None
        for name, file in files.items()
    }


def _requested_plugins() -> dict[str, str]:
    """Return what asks for each plugin, by the name of its module."""
    named = {name.strip(): VARIABLE for name in os.environ.get(VARIABLE, "").split(",") if name.strip()}
    return {entry.value: f"entry point {entry.name!r}" for entry in entry_points(group=GROUP)} | named
