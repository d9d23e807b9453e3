"""`tests/` mirrors the source: `midway_hub/A/b.py` is tested by `tests/A/test_b.py` and `tests/A/test_b_ASPECT.py`."""

from locations import ROOT, TESTS

PROJECT = "package"  # the folder of the tests of the project as a whole


def mirrors_a_module(test_file):
    folder = test_file.parent.relative_to(TESTS)
    sources = [*(ROOT / "midway_hub" / folder).glob("*"), ROOT / "hubconf.py"]
    subject = test_file.stem.removeprefix("test_") + "_"
    return any(subject.startswith(source.stem.lstrip("_") + "_") for source in sources)


def test_files_are_named_after_modules():
    files = [path for path in TESTS.rglob("test_*.py") if path.relative_to(TESTS).parts[0] != PROJECT]
    assert len(files) > 100
    assert [str(path.relative_to(ROOT)) for path in files if not mirrors_a_module(path)] == []
