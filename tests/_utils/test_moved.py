"""Programs written against earlier releases import modules by their old names."""

import subprocess
import sys
from importlib import import_module

import pytest
from locations import ROOT

from midway_hub._legacy.module_names import HOMES, MOVED_NAMES
from midway_hub._utils.moved import WERE_PACKAGES, _Loader

pytestmark = pytest.mark.filterwarnings("ignore:midway_hub:DeprecationWarning")


@pytest.fixture(scope="module", autouse=True)
def _forget_old_modules():
    """An old name warns only when it is first imported, so a later test that used one would pass."""
    yield
    for name, module in list(sys.modules.items()):
        if name.startswith("midway_hub.") and isinstance(module.__spec__.loader, _Loader):
            del sys.modules[name]


@pytest.mark.whole
def test_every_old_module_is_found_and_warns():
    for name, homes in HOMES.items():
        for home in homes:
            import_module(home)
        sys.modules.pop(f"midway_hub.{name}", None)
        with pytest.warns(DeprecationWarning, match=rf"midway_hub\.{name} has moved"):
            import_module(f"midway_hub.{name}")


def test_moved_names_are_found():
    for module, homes in MOVED_NAMES.items():
        for home, names in homes.items():
            for name in names.split():
                old, new = (getattr(import_module(f"midway_hub.{each}"), name) for each in (module, home))
                assert old is new, f"{module}.{name}"


def test_tables_match_the_tree():
    def source(module):
        return ROOT.joinpath("midway_hub", *module.split("."))

    assert [old for old in HOMES if source(old).with_suffix(".py").exists() or any(source(old).glob("*.py"))] == []
    packages = {old.rsplit(".", depth)[0] for old in HOMES for depth in range(1, old.count(".") + 1)}
    assert {package for package in packages if source(package).with_suffix(".py").exists()} == set(WERE_PACKAGES)


def test_an_old_module_gives_what_it_gave_and_refuses_what_it_never_had():
    from midway_hub.dense.flow_sources import find_flow_sources
    from midway_hub.video import open_video

    import midway_hub

    assert open_video is midway_hub.open_video
    assert find_flow_sources is midway_hub.apply.find_flow_sources
    with pytest.raises(ImportError, match="nonsense"):
        from midway_hub.video import nonsense  # noqa: F401


def test_the_packages_of_inference_are_served():
    import midway_hub
    from midway_hub._legacy import inference as compat

    assert {"clip_flow", "extract_features"} <= set(midway_hub.apply.__all__)
    assert midway_hub.apply.flow.clip_flow is compat.clip_flow
    assert midway_hub.api.flow is midway_hub.flow


@pytest.mark.parametrize(
    ("module", "names"),
    [
        ("config", "ConfigError RunConfig check_architecture load_config parse_config parse_settings"),
        ("walking_tours", "check_bdd100k check_walking_tours instructions"),
        ("pretraining", "pretrain"),
        ("data.synthetic", "render_clip render_frames render_pairs"),
        ("data.views", "ColourRecipe GROUPS"),
    ],
)
def test_names_of_the_first_release_are_there(module, names):
    found = import_module(f"midway_hub.training.{module}")
    assert [name for name in names.split() if not hasattr(found, name)] == []


def test_importing_an_old_module_replaces_nothing():
    from midway_hub.training.evaluation import flow

    function = flow.evaluate
    import_module("midway_hub.training.evaluation.flow.evaluate")
    assert flow.evaluate is function


def test_an_old_module_runs_as_a_program():
    command = [sys.executable, "-m", "midway_hub.signatures"]
    assert subprocess.run(command, check=False).returncode == 0
