"""The folder tree of the training package: rooms import one way, and nothing lies loose beside them."""

import ast
from graphlib import TopologicalSorter
from pathlib import Path

from source_trees import imports_in, tree_of

import midway_hub.training

ROOT = Path(midway_hub.training.__file__).parent
PACKAGE = "midway_hub.training."


def imported(file: Path) -> set[str]:
    """Modules of the training package that a file imports, wherever in it."""
    found = set()
    for node in imports_in(tree_of(file)):
        if isinstance(node, ast.ImportFrom) and node.module:
            names = [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
        else:
            names = [alias.name for alias in node.names]
        found |= {name.removeprefix(PACKAGE) for name in names if name.startswith(PACKAGE)}
    return found


def room(file: Path) -> str:
    return file.relative_to(ROOT).parts[0]


def test_rooms_import_one_way():
    files = [file for file in ROOT.rglob("*.py") if file.parent != ROOT]
    graph: dict[str, set[str]] = {room(file): set() for file in files}
    for file in files:
        graph[room(file)] |= {name.split(".")[0] for name in imported(file)} - {room(file)}
    assert len(graph) > 5
    order = list(TopologicalSorter(graph).static_order())  # raises a CycleError that names the rooms
    assert order.index("configuration") < order.index("engine") < order.index("methods") < order.index("runs")


def test_files_import_one_way():
    graph = {}
    for file in ROOT.rglob("*.py"):
        module = ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        graph[module] = imported(file) - {module}
    for module, names in graph.items():  # a package's own file is not asked for where one of its modules is
        asked = {name for name in names if name in graph}
        graph[module] = {name for name in asked if not any(other.startswith(f"{name}.") for other in asked)}
    list(TopologicalSorter(graph).static_order())


def test_no_file_lies_loose():
    assert {file.name for file in ROOT.glob("*.py")} == {"__init__.py", "__main__.py", "migrations.py"}
