"""Records of the form of a release's results.

To record the checked-out release in tests/data/releases/COMMIT:

    PYTHONPATH=tests/support .venv/bin/python tests/support/releases.py COMMIT
"""

import gzip
import json
import pickle
import re
import sys
import tempfile
from pathlib import Path

import numpy as np
from locations import ROOT, TESTS
from PIL import Image

import midway_hub as mh

RELEASES = TESTS / "data" / "releases"
ARRAYS = ("flow", "reliable", "labels", "tracks", "visible", "confidence")


def public_names():
    """Return the dotted names in the package's `__all__`, and those that the documentation imports."""
    names = {f"midway_hub.{name}" for name in mh.__all__}
    for page in [ROOT / "README.md", *(ROOT / "docs").glob("*.md"), *(ROOT / "examples").glob("*.ipynb")]:
        for module, imported in re.findall(r"from (midway_hub[\w.]*) import ([\w, ]+)", page.read_text("utf-8")):
            names |= {f"{module}.{name.split()[0]}" for name in imported.split(",") if name.strip()}
    return sorted(names)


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
    with tempfile.TemporaryDirectory() as temporary:
        results = make_results(Path(temporary))
        records = {name: describe_result(name, result, Path(temporary)) for name, result in results.items()}
    (folder / "results.json").write_text(json.dumps(records, indent=1) + "\n")
    for name, result in results.items():
        if not name.endswith("files"):  # these would contain local paths
            (folder / f"{name}.pickle.gz").write_bytes(gzip.compress(pickle.dumps(result), mtime=0))


if __name__ == "__main__":
    record_release(RELEASES / sys.argv[1])
