"""Programs that were written for an earlier release still find its names and options, and get results of its form."""

import gzip
import json
import pickle

import pytest
from releases import (
    RELEASES,
    broken_arguments,
    describe_commands,
    describe_name,
    describe_result,
    look_up,
    make_results,
)


def releases_with(file_name):
    return pytest.mark.parametrize(
        "release", sorted(path.parent for path in RELEASES.glob(f"*/{file_name}")), ids=lambda path: path.name
    )


def read_api(release):
    return json.loads(gzip.decompress((release / "api.json.gz").read_bytes()))


@releases_with("api.json.gz")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_names_take_their_arguments(release):
    broken = {}
    for name, old in read_api(release)["names"].items():
        new = describe_name(name)
        broken[name] = broken_arguments(old.get("arguments"), new.get("arguments"))
        for method, arguments in old.get("methods", {}).items():
            assert hasattr(look_up(name), method), name
            broken[f"{name}.{method}"] = broken_arguments(arguments, new.get("methods", {}).get(method))
    assert len(broken) > 50
    assert {name: arguments for name, arguments in broken.items() if arguments} == {}


@pytest.fixture(scope="module")
def commands():
    return describe_commands()


@releases_with("api.json.gz")
def test_commands_keep_their_options(release, commands):
    def options(parameters):
        return {spelling for spellings in parameters.values() for spelling in spellings if spelling.startswith("-")}

    for line, parameters in read_api(release)["commands"].items():
        assert options(parameters) <= options(commands[line]), line


@pytest.mark.parametrize(
    ("new", "expected"),
    [({"a": True, "b": False}, []), ({"b": False}, ["a"]), ({"kwargs": False}, []), ({"a": True, "b": True}, ["b"])],
)
def test_broken_arguments(new, expected):
    assert broken_arguments({"a": True}, new) == expected


@pytest.fixture(scope="module")
def current(tmp_path_factory):
    folder = tmp_path_factory.mktemp("results")
    return {name: describe_result(name, result, folder) for name, result in make_results(folder).items()}


@pytest.mark.whole
@releases_with("results.json")
def test_results_keep_their_form(release, current):
    for name, record in json.loads((release / "results.json").read_text()).items():
        assert current[name].items() >= record.items(), name


@releases_with("results.json")
def test_pickled_results_load(release, tmp_path):
    records = json.loads((release / "results.json").read_text())
    files = sorted(release.glob("*.pickle.gz"))
    assert len(files) >= 6
    for file in files:
        name = file.name.removesuffix(".pickle.gz")
        result = pickle.loads(gzip.decompress(file.read_bytes()))
        assert describe_result(name, result, tmp_path).items() >= records[name].items(), name
