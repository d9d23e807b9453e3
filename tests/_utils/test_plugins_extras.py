"""Extras: what each brings, how their absence is told, and that the docs list them all."""

import ast
import re
import sys
import tomllib
from pathlib import Path

import pytest
import typer
from commands import invoke
from locations import ROOT
from processes import run_python
from source_trees import tree_of

from midway_hub._utils import console
from midway_hub._utils.plugins import EXTRAS, SOURCE, explained, how_to_install

DISTRIBUTIONS = {
    "cv2": "opencv-python-headless",
    "lightning_fabric": "lightning-fabric",
    "skimage": "scikit-image",
    "yaml": "pyyaml",
}
SHIPPED = [path for folder in ("midway_hub", "training") for path in (ROOT / folder).rglob("*.py")]


@pytest.fixture(scope="module")
def project():
    return tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def names_of(requirements):
    return {re.match(r"[\w.-]+", requirement)[0].lower() for requirement in requirements}


@pytest.mark.parametrize("package", EXTRAS)
def test_the_extra_that_is_named_brings_the_package(project, package):
    extra = project["optional-dependencies"][EXTRAS[package]]
    assert DISTRIBUTIONS.get(package, package) in names_of(extra)


def test_what_to_type_is_what_the_readme_says(project):
    """The package is not on PyPI: an extra comes from a clone, or from where the README has the whole package from."""
    assert "pip install '.[train]'" in how_to_install("yaml")
    assert how_to_install("yaml").startswith(f"pip install 'midway-hub[train] @ {SOURCE}'")
    assert f"pip install 'midway-hub[train] @ {SOURCE}'" in (ROOT / "README.md").read_text()
    assert f"git+{project['urls']['Repository']}" == SOURCE


@pytest.mark.parametrize("package", ["onnxscript", "onnxruntime", "h5py", "openvino"])
@pytest.mark.parametrize("minor", [14, 15])
def test_hint_names_the_python_that_has_a_build(monkeypatch, package, minor):
    monkeypatch.setattr(sys, "version_info", (3, minor, 0))
    assert ("3.14" in how_to_install(package)) == (minor == 15 and package != "openvino")


def test_every_extra_brings_something_that_is_named(project):
    assert set(project["optional-dependencies"]) - {"dev", "docs"} == set(EXTRAS.values())


@pytest.mark.whole
def test_what_an_extra_brings_is_imported_somewhere_or_in_the_docs(project):
    """An extra that nothing uses is dead."""
    imported = {name.partition(".")[0] for path in SHIPPED for name in imports_of(path)}
    shown = "".join(page.read_text() for page in (ROOT / "docs").glob("*.md"))
    for extra in set(EXTRAS.values()):
        packages = [package for package, brought_by in EXTRAS.items() if brought_by == extra]
        assert imported & set(packages) or any(f"torch.{package}.export" in shown for package in packages), extra


def imports_of(path):
    for node in ast.walk(tree_of(path)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            yield node.module.removeprefix("torch.utils.")  # torch's door to tensorboard
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("import_module", "import_extra")):
            yield from (argument.value for argument in node.args[:1] if isinstance(argument, ast.Constant))


def test_the_installation_page_lists_every_extra(project):
    rows = re.findall(r"^\| (`.*?) \|", (ROOT / "docs" / "installation.md").read_text(), re.MULTILINE)
    listed = set(re.findall(r"`(\w+)`", " ".join(rows)))
    assert set(project["optional-dependencies"]) - {"dev", "docs"} <= listed


@pytest.mark.parametrize("name", ["yaml", "lightning_fabric", "lightning_fabric.plugins", "cv2"])
def test_a_missing_package_of_an_extra_is_told_with_what_to_type(name):
    trouble = ModuleNotFoundError(f"No module named {name!r}", name=name)
    package = name.partition(".")[0]
    assert explained(trouble) == f"this needs the package {package}, which is not installed: {how_to_install(package)}"


@pytest.mark.parametrize(
    "trouble", [ModuleNotFoundError("No module named 'x'", name="x"), ImportError("h5py is broken"), ValueError("no")]
)
def test_other_trouble_is_told_as_it_is(trouble):
    assert explained(trouble) == str(trouble)


@pytest.mark.parametrize("package", ["gradio", "yaml", "wandb"])
def test_a_command_that_lacks_a_package_names_the_extra(monkeypatch, package):
    def use():
        __import__(package)

    monkeypatch.setitem(sys.modules, package, None)
    app = typer.Typer()
    app.callback()(lambda: None)
    console.command(app)(use)
    result = invoke(app, "use")
    assert result.exit_code == 1
    assert how_to_install(package) in result.stderr


@pytest.mark.whole
@pytest.mark.parametrize(
    ("missing", "arguments"),
    [
        ("yaml", ["recipes"]),
        ("yaml", ["pretrain", "smoke"]),
        ("lightning_fabric", ["pretrain", "smoke", "--dry-run"]),
    ],
)
def test_training_without_its_extra_says_what_to_type(tmp_path, missing, arguments):
    code = f"import runpy, sys; sys.modules[{missing!r}] = None; sys.argv[1:] = {arguments!r}\n"
    code += "runpy.run_module('midway_hub.training', run_name='__main__')"
    ran = run_python("-c", code, cwd=tmp_path, bare=True)
    assert ran.returncode == 1
    assert "pip install '.[train]'" in ran.stderr
    assert "Traceback" not in ran.stderr
    assert list(Path(tmp_path).iterdir()) == []
