"""Syntax trees of the package's source, parsed once for all tests that search it."""

import ast
import functools
from pathlib import Path


def tree_of(file: Path) -> ast.Module:
    return _parse(file.read_bytes())


def imports_in(node: ast.AST, *, type_checking: bool = True):
    """Yield the import statements below a node, also those in functions; `type_checking`: and those for mypy alone."""
    for child in ast.iter_child_nodes(node):
        is_for_mypy = isinstance(child, ast.If) and getattr(child.test, "id", "") == "TYPE_CHECKING"
        if isinstance(child, ast.Import | ast.ImportFrom):
            yield child
        elif not isinstance(child, ast.expr) and (type_checking or not is_for_mypy):
            yield from imports_in(child, type_checking=type_checking)


_parse = functools.cache(ast.parse)
