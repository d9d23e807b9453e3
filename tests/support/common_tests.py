"""The common tests that transformers runs on its own models and processors.

They are only in its source archive. `make test` runs this file, which fetches those of the installed version.
"""

import subprocess
import sys
import tarfile
import tempfile
import types
import unittest
from importlib import import_module
from importlib.metadata import version
from pathlib import Path, PurePosixPath

FOLDER = Path(__file__).parents[2] / "build" / "transformers-tests" / version("transformers")
PACKAGE = "transformers_tests"
NOT_IN_ARCHIVE = {  # what the tests import from folders that the archive lacks
    f"{PACKAGE}.exporters.test_export": {"ExportTesterMixin": type("ExportTesterMixin", (), {})},
    f"{PACKAGE}.generation.test_utils": {"GenerationTesterMixin": type("GenerationTesterMixin", (), {})},
    "fetch_hub_objects_for_ci": {"url_to_local_path": None},  # so that no test downloads an image
}


def fetch() -> None:
    """Download the archive with pip, and keep its tests in `FOLDER`."""
    FOLDER.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=FOLDER.parent) as scratch:
        options = ["--quiet", "--no-deps", "--no-binary=transformers", "--no-build-isolation", f"--dest={scratch}"]
        subprocess.run([sys.executable, "-m", "pip", "download", *options, f"transformers=={FOLDER.name}"], check=True)
        tests = Path(scratch, "tests")
        tests.mkdir()
        with tarfile.open(next(Path(scratch).glob("*.tar.gz"))) as archive:
            for member in archive:
                if (name := PurePosixPath(member.name)).match("transformers-*/tests/*.py"):
                    (tests / name.name).write_bytes(archive.extractfile(member).read())
        tests.rename(FOLDER)


def common_module(name: str) -> types.ModuleType:
    """Import a file of the tests, such as `test_modeling_common`."""
    for module, values in {PACKAGE: {"__path__": [str(FOLDER)]}, **NOT_IN_ARCHIVE}.items():
        vars(sys.modules.setdefault(module, types.ModuleType(module))).update(values)
    return import_module(f"{PACKAGE}.{name}")


def run_test(case: type[unittest.TestCase], name: str) -> tuple[str, str]:
    """Return "passed", "skipped" or "failed", and the reason or the traceback."""
    import torch

    torch.manual_seed(0)
    result = case(name).run(unittest.TestResult())
    for outcome, entries in (("failed", result.errors + result.failures), ("skipped", result.skipped)):
        if entries:
            return outcome, entries[0][1]
    return "passed", ""


if __name__ == "__main__" and not FOLDER.is_dir():
    fetch()
