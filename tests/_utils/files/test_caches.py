"""The temporary cache, in programs with several processes."""

import os
import subprocess
import sys

import pytest

START = """
import multiprocessing, os, sys
from midway_hub._utils.files.caches import temporary_cache
os.umask(0o022)
def download():
    (temporary_cache() / "file").touch()
    return temporary_cache()
if __name__ == "__main__":
"""
POOL = """
    with multiprocessing.get_context("{}").Pool(1) as pool:
        pool.apply(download)
        {}
"""
PROGRAMS = {
    "joined worker": POOL.format("fork", "pool.close(), pool.join()"),
    "killed worker": """
    multiprocessing.get_context("fork").Process(target=lambda: (download(), os.kill(os.getpid(), 9))).start()
    """,
    "spawned worker": POOL.format("spawn", ""),
    "child exits": """
    root = download()
    if os.fork() == 0:
        sys.exit(download() != root)
    assert os.wait()[1] == 0 and (root / "file").exists()
    """,
    "name is taken": """
    root = temporary_cache()
    root.rmdir(), root.mkdir()
    assert download() != root and download().stat().st_mode & 0o777 == 0o700
    """,
}


@pytest.mark.whole
@pytest.mark.parametrize("name", PROGRAMS)
def test_cache_lasts_as_long_as_its_maker(name, tmp_path):
    (tmp_path / "program.py").write_text(START + PROGRAMS[name])
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    ran = subprocess.run([sys.executable, tmp_path / "program.py"], env=environment, capture_output=True, timeout=120)
    assert (ran.returncode, ran.stderr) == (0, b"")
    assert not list(tmp_path.glob("midway_hub_*"))
