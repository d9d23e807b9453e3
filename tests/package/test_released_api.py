"""Results have the form that they had in earlier releases."""

import json

import pytest
from releases import (
    RELEASES,
    describe_result,
    make_results,
)


def releases_with(file_name):
    return pytest.mark.parametrize(
        "release", sorted(path.parent for path in RELEASES.glob(f"*/{file_name}")), ids=lambda path: path.name
    )


@pytest.fixture(scope="module")
def current(tmp_path_factory):
    folder = tmp_path_factory.mktemp("results")
    return {name: describe_result(name, result, folder) for name, result in make_results(folder).items()}


@pytest.mark.whole
@releases_with("results.json")
def test_results_keep_their_form(release, current):
    for name, record in json.loads((release / "results.json").read_text()).items():
        assert current[name].items() >= record.items(), name
