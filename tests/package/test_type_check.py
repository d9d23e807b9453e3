"""mypy checks `training/` as a part of the package, although it lies beside it."""

import subprocess
import sys

import pytest
from checkouts import copy_tracked_files


@pytest.mark.slow
def test_lint_sees_across_the_folders(tmp_path):
    """A wrong type, and a name that is not there, in one file of the training package about another one."""
    clone = copy_tracked_files(tmp_path)
    planted = clone / "training" / "planted.py"
    planted.write_text(
        "from midway_hub.training.engine.protocol import RunLength\n\n"
        'line = RunLength(steps="x", steps_per_epoch=1, batch_size=1, visits_per_step=1)\nprint(line.there_is_none)\n'
    )
    ran = subprocess.run([sys.executable, "-m", "mypy"], cwd=clone, capture_output=True, text=True)
    assert ran.returncode != 0
    assert 'Argument "steps" to "RunLength" has incompatible type "str"' in ran.stdout
    assert '"RunLength" has no attribute "there_is_none"' in ran.stdout
