"""Copies of the repository, as a clean clone would have it."""

import subprocess
from pathlib import Path

from locations import ROOT


def copy_tracked_files(folder: Path) -> Path:
    """Copy the files that git tracks into a folder, and return that folder."""
    tracked = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT)
    archive = subprocess.check_output(["tar", "-C", ROOT, "--null", "-T", "-", "-cf", "-"], input=tracked)
    subprocess.run(["tar", "-C", folder, "-xf", "-"], input=archive, check=True)
    return folder
