import shutil
import subprocess
import sys

from locations import ROOT


def test_a_checkout_without_symbolic_links_fails_to_build(tmp_path):
    shutil.copy(ROOT / "setup.py", tmp_path)
    (tmp_path / "midway_hub").mkdir()
    for name in ("training", "model_cards"):
        (tmp_path / "midway_hub" / name).write_text(f"../{name}")  # what git writes in place of a link
    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    done = subprocess.run([sys.executable, "-c", build], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 1
    assert "midway_hub/training" in done.stderr
    assert not list(tmp_path.rglob("*.whl"))
