import importlib.util
import os
import runpy
import subprocess
import sys
import textwrap
from importlib import metadata

import pytest
import torch
from authors_checkpoint import build_authors_checkpoint
from hub_client import QUIET, small_network
from locations import ROOT
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from transformers import AutoConfig

from midway_hub import MidwayImageProcessor, MidwayNetwork
from midway_hub.hub.completed import completed_repository
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.storage.identity import weights_digest
from midway_hub.registry import COMPLETED, UnknownModelError, get_entry, list_models


def load(entry, **options):
    return torch.hub.load(str(ROOT), entry, source="local", **options)


def unlisted_modules():
    """The installed top-level modules that `pip install` of `hubconf.dependencies` would not bring."""
    installed = set()
    waiting = list(runpy.run_path(ROOT / "hubconf.py")["dependencies"])
    distributions = {canonicalize_name(each.name): each for each in metadata.distributions()}
    while waiting:
        name = canonicalize_name(waiting.pop())
        if name in distributions and name not in installed:
            installed.add(name)
            requirements = map(Requirement, distributions[name].requires or ())
            waiting += [each.name for each in requirements if not each.marker or each.marker.evaluate({"extra": ""})]
    owners = metadata.packages_distributions().items()
    unlisted = {module for module, names in owners if installed.isdisjoint(map(canonicalize_name, names))}
    return sorted(unlisted - {"midway_hub", *sys.stdlib_module_names})


def test_every_entry_of_the_contract_is_there_and_documented():
    spec = importlib.util.spec_from_file_location("hubconf", ROOT / "hubconf.py")
    hubconf = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(hubconf)
    entries = {name: entry for name, entry in vars(hubconf).items() if callable(entry) and not name.startswith("_")}
    names = "dinov2_small pico pico_fast pico_synthetic pico_untrained processor vitb vits vits_flow vits_seg vits_wt"
    registered = {get_entry(name).torch_hub for name in list_models()}
    assert set(entries) == registered | set(COMPLETED) | {f"midway_{name}" for name in names.split()}
    assert "not the paper's DPT head" in entries["midway_vits_flow"].__doc__
    for entry in entries.values():
        assert all(part in entry.__doc__ for part in ("Args:", "Returns:", "Examples:"))


@pytest.mark.whole
def test_listed_dependencies_suffice(hub, tmp_path):
    """Load a stand-in of the authors' ViT-S and a composition, beside packages of common names."""
    entry = get_entry("midway_vits")
    authors = build_authors_checkpoint(tmp_path / "authors.pth", embed_dim=48, motion_dim=24)
    hub.put(entry.repo_id, {entry.filename: (tmp_path / "authors.pth").read_bytes()})
    for decoy in ("src", "utils", "models"):
        (tmp_path / decoy).mkdir()
        (tmp_path / decoy / "__init__.py").write_text("DECOY = True\n")
    hidden = unlisted_modules()
    assert {"av", "matplotlib", "scipy"} < set(hidden)

    code = f"""
        import sys
        sys.modules.update(dict.fromkeys({hidden!r}))
        import src, utils, models
        import torch
        net = torch.hub.load({str(ROOT)!r}, "midway_vits", source="local")
        processor = torch.hub.load({str(ROOT)!r}, "midway_processor", "midway_vits", source="local")
        source, target = processor(torch.rand(2, 3, 50, 70))["pixel_values"].split(1)
        net.infer_motion(source, target)
        torch.hub.load({str(ROOT)!r}, "midway_pico_flow", source="local").flow(source, target)
        assert all(module.DECOY for module in (src, utils, models, sys.modules["models"]))
        print(tuple(net.encode(source).last.shape), net.training, net.teacher.cls_token[0, 0, 0].item())
    """
    variables = {"PYTHONPATH": "", "HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "home"), **QUIET}
    kept = {name: value for name, value in os.environ.items() if not name.startswith("HF_")}
    command = [sys.executable, "-c", textwrap.dedent(code)]
    ran = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, env=kept | variables)
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout.strip() == f"(1, 48, 4, 5) False {authors['teacher']['backbone.cls_token'][0, 0, 0].item()}"


def test_entry_is_the_registered_checkpoint(tmp_path, monkeypatch):
    expected = weights_digest(MidwayNetwork.from_pretrained("midway_pico_fast"))
    monkeypatch.chdir(tmp_path)
    small_network().save_pretrained("midway_pico_fast")
    assert weights_digest(load("midway_pico_fast")) == expected


@pytest.mark.parametrize(("name", "width"), [("midway_vits", 384), ("midway_vitb", 768), ("midway_vits_wt", 384)])
def test_entry_names_work_everywhere(name, width, tmp_path):
    assert AutoConfig.from_pretrained(name).embed_dim == width
    assert MidwayImageProcessor.from_pretrained(name).multiple == 16
    with pytest.raises(FileNotFoundError, match=get_entry(name).filename):
        MidwayNetwork.from_pretrained(name, cache_dir=tmp_path, local_files_only=True)


def test_without_pretrained_numbers_of_the_config_can_be_chosen():
    net = load("midway_pico", pretrained=False, num_motion_tokens=3)
    assert (net.dynamics.motion_tokens.shape[1], net.load_report) == (3, None)


def test_incomplete_checkpoint_names_the_command(tmp_path):
    offline = {"cache_dir": tmp_path, "local_files_only": True}
    with pytest.raises(MissingHeadError, match="train complete midway_vits"):
        load("midway_vits_seg", **offline)
    with pytest.raises(UnknownModelError, match="train complete midway_vits"):
        MidwayNetwork.from_pretrained("midway_vits_seg", **offline)
    with pytest.raises(MissingHeadError, match="train complete midway_pico_fast"):
        load("midway_pico_fast").require_head("segmentation")


def test_missing_dependencies_are_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "requests", None)
    with pytest.raises(RuntimeError, match="Missing dependencies: requests"):
        load("midway_pico")


def test_no_repository_without_an_organisation(monkeypatch):
    monkeypatch.delenv("MIDWAY_HUB_ORGANISATION", raising=False)
    monkeypatch.setattr("midway_hub.hub.completed.ORGANISATION", "")  # whatever `make configure` has set
    with pytest.raises(UnknownModelError, match="midway_vits_seg"):
        completed_repository("midway_vits_seg")


def test_old_dependency_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "midway_hub.models.storage.untrained", None)
    with pytest.raises(ImportError, match="untrained"):
        load("midway_pico")
    version = metadata.version
    monkeypatch.setattr(metadata, "version", lambda name: "4.57.1" if name == "transformers" else version(name))
    with pytest.raises(ImportError, match=r"4\.57\.1.*transformers>=5"):
        load("midway_pico")


def test_old_python_is_named(monkeypatch):
    entry = runpy.run_path(str(ROOT / "hubconf.py"))["midway_pico"]
    monkeypatch.setattr(sys, "version_info", (3, 13, 1))
    with pytest.raises(ImportError, match=r"3\.14"):
        entry()


def test_minimum_versions_are_the_projects():
    for name, version in runpy.run_path(str(ROOT / "hubconf.py"))["_MIN_VERSIONS"].items():
        assert f'"{name}>={version}"' in (ROOT / "pyproject.toml").read_text(encoding="utf-8")
