"""The boundaries of the tree: what the model needs, what is only imported on first use, and what is public."""

import ast
from graphlib import TopologicalSorter
from pkgutil import resolve_name

import pytest
from locations import ROOT
from processes import run_python
from releases import public_names
from source_trees import imports_in, tree_of

PACKAGE = ROOT / "midway_hub"
SET_APART = {"experimental", "baselines"}
LAYERS = [  # a package imports only those on earlier lines; `tracking` also its neighbours
    "_utils",
    "registry migrations",
    "hub media",
    "models",
    "batching",
    "analysis segmentation tracking checkpoints",
    "inference",
    "jobs experimental export",
    "app dataset",
    "cli",
]
LEVELS = {name: level for level, names in enumerate(LAYERS) for name in names.split()}
TASK_FOLDERS = {  # likewise, also in annotations
    "inference": [
        "core",
        "flow",
        "masks",
        "segmentation points moving",
        "objects",
        "features",
        "correspondence actions",
        "retrieval",
    ],
    "tracking": ["points", "moving", "objects"],
}
MOST_LOOSE_FILES = {"inference": 5, "tracking": 5, "models": 10}
PUBLIC_API = ROOT / "docs" / "public_api.txt"

EVERYDAY_USE = """
import sys
import numpy as np
import midway_hub as mh
from midway_hub.training.__main__ import app

mh.MidwayNetwork.from_pretrained("midway_pico_flow_v2", cache_dir="cache")  # composed here for the first time
mh.MidwayNetwork.from_pretrained("midway_dino_s16")

with mh.open_video(mh.sample_clip()) as video:
    clip = video.get_frames([200, 202, 204])[:, 40:232:3, :320:3]
mask = np.zeros(clip.shape[1:3], np.uint8)
mask[10:40, 20:60] = 1
mh.flow(clip).plot()
mh.propagate(clip, mask, size=56)
for task in (mh.segment, mh.track, mh.segment_motion, mh.embed, mh.motion, mh.embed_clip):
    task(clip, size=56)

scenes = "data.world={size: [32, 32], textures: {tiles: 4, tile_size: 64}}"
app(["pretrain", "smoke", "steps=1", "data.workers=0", "data.visits_per_step=1", scenes], standalone_mode=False)
print(*sys.modules)
"""


def imported_modules(nodes):
    """Return the modules that import statements name, and what they take from them as if it were a module too."""
    names = set()
    for node in nodes:
        prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        names |= {prefix + alias.name for alias in node.names}
    return names


def is_set_apart(module):
    return module.startswith("midway_hub.") and not SET_APART.isdisjoint(module.split("."))


@pytest.mark.whole
def test_everyday_use_imports_nothing_that_is_set_apart(tmp_path):
    result = run_python("-c", EVERYDAY_USE, cwd=tmp_path, bare=True)
    assert result.returncode == 0, result.stderr
    modules = result.stdout.splitlines()[-1].split()
    assert "midway_hub.training.methods.midway" in modules
    assert list(filter(is_set_apart, modules)) == []


@pytest.mark.whole
def test_living_code_imports_what_is_set_apart_only_on_first_use():
    files = [*PACKAGE.rglob("*.py"), *(ROOT / "training").rglob("*.py")]
    for file in (file for file in files if SET_APART.isdisjoint(file.relative_to(ROOT).parts)):
        at_import = [node for node in tree_of(file).body if isinstance(node, ast.Import | ast.ImportFrom)]
        assert list(filter(is_set_apart, imported_modules(at_import))) == [], file


def module_name(file):
    parts = file.relative_to(ROOT).with_suffix("").parts
    return ".".join(("midway_hub", *parts[parts[0] == "midway_hub" :])).removesuffix(".__init__")


def test_every_part_is_in_a_layer():
    parts = {file.relative_to(PACKAGE).with_suffix("").parts[0] for file in PACKAGE.rglob("*.py")}
    assert parts - {"__init__", "__main__", "training", "model_cards"} == LEVELS.keys()


@pytest.mark.parametrize("package", LEVELS)
def test_imports_follow_the_layers(package):
    limit = LEVELS[package] + (package == "tracking")
    forbidden = {name for name, level in LEVELS.items() if level >= limit and name != package}
    forbidden |= set() if package == "cli" else {"training"}
    for file in (PACKAGE / package).rglob("*.py"):
        imported = [name.split(".") for name in imported_modules(imports_in(tree_of(file)))]
        assert [name for name in imported if name[0] == "midway_hub" and forbidden & {*name[1:2]}] == [], file


@pytest.mark.parametrize("package", TASK_FOLDERS)
def test_task_folders_keep_their_order(package):
    levels = {name: level for level, names in enumerate(TASK_FOLDERS[package]) for name in names.split()}
    assert {file.parent.name for file in (PACKAGE / package).glob("*/__init__.py")} == levels.keys()
    for file in (PACKAGE / package).glob("*/*.py"):
        folder = file.parent.name
        later = tuple(
            f"midway_hub.{package}.{name}." for name in levels.keys() - {folder} if levels[name] >= levels[folder]
        )
        assert [name for name in imported_modules(imports_in(tree_of(file))) if name.startswith(later)] == [], file


@pytest.mark.parametrize(("package", "most"), MOST_LOOSE_FILES.items())
def test_few_files_are_loose(package, most):
    assert len([*(PACKAGE / package).glob("*.py")]) <= most


def test_running_functions_need_no_network():
    above = ("midway_hub.models.network.", "midway_hub.models.pretrained.", "midway_hub.models.trainable.")
    for name in ("encoded_frame", "dynamics", "flow", "flow_stream", "segmentation", "token_layouts"):
        imported = imported_modules(imports_in(tree_of(PACKAGE / "models" / "running" / f"{name}.py")))
        assert [module for module in imported if module.startswith(above)] == [], name


def test_few_storage_files_know_the_network():
    above = ("midway_hub.models.network.", "midway_hub.models.pretrained.", "midway_hub.models.trainable.")
    changing_a_network = (
        "finishing",
        "from_encoder",
        "loading",
        "heads.attaching",
        "heads.default_heads",
        "heads.own_classes",
    )
    above += tuple(f"midway_hub.models.storage.{name}." for name in changing_a_network)
    for name in ("adapters", "resolving", "saving", "states", "heads/composition", "heads/parts", "sharing/upload"):
        imported = imported_modules(imports_in(tree_of(PACKAGE / "models" / "storage" / f"{name}.py")))
        assert [module for module in imported if module.startswith(above)] == [], name


@pytest.mark.whole
def test_no_file_imports_in_a_circle():
    def run_time_imports(node):
        if isinstance(node, ast.Import | ast.ImportFrom):
            yield node
        elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
            for child in ast.iter_child_nodes(node):
                yield from run_time_imports(child)

    files = {module_name(file): file for file in (*PACKAGE.rglob("*.py"), *(ROOT / "training").rglob("*.py"))}
    graph = {}
    for module, file in files.items():
        names = imported_modules(run_time_imports(tree_of(file)))
        graph[module] = {name if name in files else name.rpartition(".")[0] for name in names} - {module, "midway_hub"}
    assert set(TopologicalSorter(graph).static_order()) >= files.keys()  # it raises a CycleError that names a circle


def test_public_api_is_the_listed_one():
    listed = [line for line in PUBLIC_API.read_text(encoding="utf-8").splitlines() if line and line[0] != "#"]
    assert sorted(set(public_names()) - set(listed)) == []
    for name in listed:
        resolve_name(name)
