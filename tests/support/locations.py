"""Folders that tests read."""

import os
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
ROOT = TESTS.parent
SHARED = ROOT.parent / "shared"
REAL_DATA = Path(os.environ.get("MIDWAY_HUB_TEST_DATA") or SHARED / "data").absolute()

MODULES = os.pathsep.join([str(ROOT), str(TESTS / "support")])
"""The PYTHONPATH of a process that imports a module of `tests/support`, or a test file as `tests.FOLDER.test_NAME`."""
