"""Only `thinwire.base.private_apis` uses the private names of other libraries."""

from __future__ import annotations

import ast
import re

import pytest

from tests.repository.house.house_source import (
    files,
    imports,
    module_of,
    nodes_of,
    room_of,
    tree_of,
)

PRIVATE = re.compile(r"_[a-z]\w*|f_locals")
OF_PYTHON = {"_exit", "_getframe", "_current_frames", "_replace", "_asdict", "_fields"}
OF_PYTHON |= {"_value2member_map_"}
PRIVATE_MODULE = re.compile(r"torch\..*\b_|numba\.(core|cpython|misc)\b")


def defined(tree: ast.AST) -> set[str]:
    """Returns the names that a module's own classes and functions define."""
    found = set()
    for node in nodes_of(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            found.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            found.add(node.id)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            found |= {node.attr} if getattr(node.value, "id", "") == "self" else set()
    return found


def used(tree: ast.AST) -> set[str]:
    """Returns the private attributes and modules that a module uses, also through `getattr`."""
    found = set()
    for node in nodes_of(tree):
        if isinstance(node, ast.Attribute):
            found.add(node.attr)
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "").endswith("attr"):
            found |= {str(arg.value) for arg in node.args[1:2] if isinstance(arg, ast.Constant)}
    modules = {name for name in imports(tree, "thinwire") if PRIVATE_MODULE.match(name)}
    return {name for name in found if PRIVATE.fullmatch(name)} | modules


@pytest.mark.slow
def test_no_other_module_uses_a_private_name_that_thinwire_does_not_define() -> None:
    trees = {
        m: tree_of(path) for path in files() if room_of(m := module_of(path)) != "base.private_apis"
    }
    ours = OF_PYTHON.union(*map(defined, trees.values()))
    assert [f"{m}: {name}" for m, tree in trees.items() for name in used(tree) - ours] == []


def test_a_private_name_is_seen() -> None:
    tree = ast.parse("from numba.core import x\nself._a = b._c = getattr(d, '_e', f.f_locals)")
    assert used(tree) - defined(tree) == {"numba.core.x", "_c", "_e", "f_locals"}
