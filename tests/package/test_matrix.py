"""The mark `matrix` leaves every parameter value in CI."""

import pytest
from processes import run_python

PRODUCT = """
import pytest

@pytest.fixture(params=["cpu", "cuda"])
def device(request): ...

@pytest.mark.matrix
@pytest.mark.parametrize("task", ["flow", "track", pytest.param("segment", marks=pytest.mark.slow)])
@pytest.mark.parametrize(("size", "options"), [(1, {}), (1, {"a": 1}), (2, {})], ids=["x", "y", "z"])
def test_product(device, task, size, options): ...
"""


@pytest.mark.whole
def test_covering_set_has_every_value(tmp_path):
    (tmp_path / "test_product.py").write_text(PRODUCT)
    arguments = ("-m", "pytest", "-p", "matrix", "--collect-only", "-q", "-m", "not slow")
    ran = run_python(*arguments, cwd=tmp_path, env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"})
    cases = [line.rstrip("]").partition("[")[2].split("-") for line in ran.stdout.splitlines() if "::" in line]
    assert len(cases) == 3, ran.stdout + ran.stderr
    assert set().union(*cases) == {"cpu", "cuda", "flow", "track", "x", "y", "z"}
