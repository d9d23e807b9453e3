"""A pytest plugin for the mark `matrix`, which keeps some cases of a test in CI and marks the others as slow."""

from collections import Counter, defaultdict

import pytest


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by marks
def pytest_collection_modifyitems(items) -> None:
    matrices = defaultdict(list)
    for item in items:
        if item.get_closest_marker("matrix") and not item.get_closest_marker("slow"):
            matrices[item.function].append(item)

    for cases in matrices.values():
        keep = cases[0].get_closest_marker("matrix").kwargs.get("keep")
        kept = covering_set([*map(parameter_values, cases)]) if keep is None else evenly_spaced(len(cases), keep)
        for index, case in enumerate(cases):
            if index not in kept:
                case.add_marker("slow")


def evenly_spaced(count: int, keep: int) -> set[int]:
    return {round(number * (count - 1) / max(keep - 1, 1)) for number in range(keep)}


def parameter_values(case: pytest.Function) -> set[tuple]:
    """Identify the value that a case takes from each `parametrize`, and from each parametrized fixture."""
    remaining = dict(case.callspec.params)
    values = set()
    for mark in case.iter_markers("parametrize"):
        names = mark.args[0].replace(",", " ").split() if isinstance(mark.args[0], str) else mark.args[0]
        values.add(tuple((name, id(remaining.pop(name))) for name in names))  # values need not be hashable
    return values | {(name, id(value)) for name, value in remaining.items()}


def covering_set(cases: list[set]) -> set[int]:
    """Return the indices of a few cases among which every value occurs, and about equally often."""
    uses = Counter()

    def priority(index: int) -> tuple[int, int]:
        counts = [uses[value] for value in cases[index]]
        return counts.count(0), -sum(counts)

    kept = set()
    values = set().union(*cases)
    while len(uses) < len(values):
        best = max(range(len(cases)), key=priority)
        kept.add(best)
        uses.update(cases[best])
    return kept
