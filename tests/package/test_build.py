import subprocess
import sys
import zipfile

import pytest
from locations import ROOT
from processes import run_python


@pytest.mark.slow
def test_checkout_of_git_for_windows(tmp_path):
    git = ["git", "-c", "core.symlinks=false", "-c", "core.autocrlf=true"]
    subprocess.run([*git, "checkout-index", "--all", f"--prefix={tmp_path}/"], cwd=ROOT, check=True)
    assert (tmp_path / "midway_hub/training").is_file()

    load = "import torch; torch.hub.load('.', 'midway_pico', source='local'); import midway_hub.training as t; print(t)"
    done = run_python("-c", load, cwd=tmp_path, bare=True)
    assert str(tmp_path / "training") in done.stdout, done.stderr

    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    subprocess.run([sys.executable, "-c", build], cwd=tmp_path, capture_output=True, check=True)
    names = zipfile.ZipFile(next(tmp_path.glob("dist/*.whl"))).namelist()
    linked = subprocess.check_output(["git", "ls-files", "training", "model_cards"], cwd=ROOT, text=True).split()
    assert {f"midway_hub/{name}" for name in linked} <= set(names)
