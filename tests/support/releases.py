"""Records of what a release offers to programs: its names, arguments and options, and the form of its results.

To record the checked-out release in tests/data/releases/COMMIT:

    PYTHONPATH=tests/support .venv/bin/python tests/support/releases.py COMMIT
"""

import gzip
import inspect
import json
import pickle
import re
import sys
import tempfile
from importlib import import_module
from pathlib import Path

import numpy as np
import typer
from locations import ROOT, TESTS
from PIL import Image

import midway_hub as mh

RELEASES = TESTS / "data" / "releases"
ARRAYS = ("flow", "reliable", "labels", "tracks", "visible", "confidence")
CATCH_ALL = {"kwargs", "options", "overrides"}  # names of `**` parameters


# Names and options


def look_up(name):
    module, _, attribute = name.rpartition(".")
    return getattr(import_module(module), attribute)


def arguments_of(function):
    """Return whether each argument is required, by name; None if there is no signature."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    variadic = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    return {each.name: each.default is each.empty and each.kind not in variadic for each in parameters}


def describe_name(name):
    value = look_up(name)
    if not callable(value):
        return {"kind": "value"}
    if not inspect.isclass(value):
        return {"kind": "function", "arguments": arguments_of(value)}

    methods = {}
    for base in reversed(value.__mro__):
        if base.__module__.startswith("midway_hub"):
            public = {key: member for key, member in vars(base).items() if callable(member) and key[0] != "_"}
            methods |= {key: arguments_of(member) for key, member in public.items()}
    return {"kind": "class", "arguments": arguments_of(value), "methods": methods}


def public_names():
    """Return the dotted names in the `__all__` of every public module, and those that the documentation imports."""
    names = set()
    for path in [*(ROOT / "midway_hub").rglob("*.py"), *(ROOT / "training").rglob("*.py")]:
        if re.search(rb"(?m)^__all__ =", path.read_bytes()):
            parts = path.relative_to(ROOT).with_suffix("").parts
            module = ".".join(["midway_hub", *(part for part in parts if part not in ("midway_hub", "__init__"))])
            if "._" not in module:
                names |= {f"{module}.{name}" for name in import_module(module).__all__}

    for page in [ROOT / "README.md", *(ROOT / "docs").glob("*.md"), *(ROOT / "examples").glob("*.ipynb")]:
        for module, imported in re.findall(r"from (midway_hub[\w.]*) import ([\w, ]+)", page.read_text("utf-8")):
            names |= {f"{module}.{name.split()[0]}" for name in imported.split(",") if name.strip()}
    return sorted(names)


def describe_commands():
    """Return the spellings of every parameter, by command."""
    from midway_hub import cli
    from midway_hub.training import __main__ as training

    def walk(command, line):
        yield line, {each.name: sorted([*each.opts, *each.secondary_opts]) for each in command.params}
        for name, subcommand in getattr(command, "commands", {}).items():
            yield from walk(subcommand, f"{line} {name}")

    programs = {"midway-hub": cli.app, "python -m midway_hub.training": training.app}
    return dict(entry for line, app in programs.items() for entry in walk(typer.main.get_command(app), line))


def broken_arguments(old, new):
    """Return the arguments that are no longer accepted, or newly required."""
    if old is None or new is None:
        return []
    removed = [] if CATCH_ALL & new.keys() else sorted(old.keys() - new.keys() - {"args", "kwargs"})
    return [*removed, *(name for name, is_required in new.items() if is_required and name not in old)]


# Results


def make_results(folder):
    """Run every task on three small frames, as arrays and as files in a folder."""
    texture = np.kron(np.random.default_rng(0).integers(0, 255, (12, 16, 3)), np.ones((4, 4, 1))).astype(np.uint8)
    frames = [np.roll(texture, 2 * number, axis=1) for number in range(3)]
    files = [folder / f"shot_{number}.png" for number in range(3)]
    for file, frame in zip(files, frames, strict=True):
        Image.fromarray(frame).save(file)
    mask = np.zeros((48, 64), np.uint8)
    mask[12:36, 16:40] = 1

    results = {
        "flow_pair": mh.flow(*frames[:2], progress=False),
        "segment_image": mh.segment(frames[0], size=56, progress=False),
        "embed": mh.embed(frames, size=56, progress=False),
        "motion": mh.motion(frames, size=56, progress=False),
    }
    for kind, source in {"arrays": frames, "files": files}.items():
        results[f"flow_{kind}"] = mh.flow(source, progress=False)
        results[f"segment_{kind}"] = mh.segment(source, size=56, progress=False)
        results[f"track_{kind}"] = mh.track(source, [(20, 20)], size=56, progress=False)
        results[f"propagate_{kind}"] = mh.propagate(source, mask, size=56, progress=False)
    return results


def describe_result(name, result, folder):
    """Return a result's dtypes and shapes, the size of its plot, and the names of the files that a clip saves."""
    if isinstance(result, np.ndarray):
        return {"shape": str(result.shape)}
    arrays = {key: getattr(result, key, None) for key in ARRAYS}
    record = {key: f"{array.dtype} {array.shape}" for key, array in arrays.items() if isinstance(array, np.ndarray)}
    record["plot"] = str(result.plot().size)
    if name.endswith(("arrays", "files")) and not name.startswith("track"):
        result.save(folder / name)
        record["files"] = str(sorted(path.name for path in (folder / name).iterdir()))
    return record


def record_release(folder):
    folder.mkdir()
    api = {"names": {name: describe_name(name) for name in public_names()}, "commands": describe_commands()}
    (folder / "api.json.gz").write_bytes(gzip.compress(json.dumps(api, sort_keys=True).encode(), mtime=0))

    with tempfile.TemporaryDirectory() as temporary:
        results = make_results(Path(temporary))
        records = {name: describe_result(name, result, Path(temporary)) for name, result in results.items()}
    (folder / "results.json").write_text(json.dumps(records, indent=1) + "\n")
    for name, result in results.items():
        if not name.endswith("files"):  # these would contain local paths
            (folder / f"{name}.pickle.gz").write_bytes(gzip.compress(pickle.dumps(result), mtime=0))


if __name__ == "__main__":
    record_release(RELEASES / sys.argv[1])
