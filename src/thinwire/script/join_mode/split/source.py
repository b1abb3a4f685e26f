"""Parses the source of a script's functions, and looks up the names in it."""

from __future__ import annotations

import ast
import linecache
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from types import CodeType, ModuleType
from typing import Any

from thinwire.coordination.machine.inputs import is_of_user

CONSTRUCTORS = ("__init__", "__post_init__", "setup")
Definition = ast.FunctionDef | ast.AsyncFunctionDef
Function = Definition | ast.Module


def function_of(code: CodeType) -> Function | None:
    """Returns the tree of a function or a script; None if its source cannot be read."""
    tree = _parsed("".join(linecache.getlines(code.co_filename)))
    if tree is None or code.co_name == "<module>":
        return tree
    for node in ast.walk(tree):
        if isinstance(node, Definition) and node.name == code.co_name:
            first_line = min([node.lineno, *(each.lineno for each in node.decorator_list)])
            if first_line == code.co_firstlineno:
                return node
    return None


def tree_of(file: str) -> ast.Module:
    """Returns the tree of a file, which is empty if its source cannot be read."""
    return _parsed("".join(linecache.getlines(file))) or ast.Module([], [])


@lru_cache(32)
def _parsed(source: str) -> ast.Module | None:
    with suppress(SyntaxError, ValueError), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Python has reported these when it ran the file.
        return ast.parse(source) if source else None
    return None


@lru_cache(32)
def changing_names(tree: ast.Module) -> set[str]:
    """Returns the variables that a file sets in a loop or a function, and its arguments."""
    nodes = [node for scope in _outermost_scopes(tree) for node in ast.walk(scope)]
    stored = {n.id for n in nodes if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Store)}
    return stored | {node.arg for node in nodes if isinstance(node, ast.arg)}


def _outermost_scopes(parent: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.For | ast.While | ast.FunctionDef):
            yield node
        else:
            yield from _outermost_scopes(node)


@lru_cache(32)
def changing_attributes(tree: ast.Module) -> set[str]:
    """Returns the attributes that a file sets outside a constructor."""
    constructors = (n for n in ast.walk(tree) if getattr(n, "name", "") in CONSTRUCTORS)
    nodes = {*ast.walk(tree)} - {node for each in constructors for node in ast.walk(each)}
    return {n.attr for n in nodes if isinstance(n, ast.Attribute) and isinstance(n.ctx, ast.Store)}


def is_set_by_user(attribute: str) -> bool:
    """Returns whether any module of the user sets an attribute outside a constructor."""
    modules = (each for each in [*sys.modules.values()] if issubclass(type(each), ModuleType))
    # Any ordinary access would import a lazy module.
    names = (object.__getattribute__(module, "__dict__") for module in modules)
    files = (file for each in names if isinstance(file := each.get("__file__"), str))
    sources = (file for file in files if file.endswith(".py") and is_of_user(file))
    # Parsing is slow, so only the files that mention it are parsed.
    mentions = (file for file in sources if f".{attribute}" in "".join(linecache.getlines(file)))
    return any(attribute in changing_attributes(tree_of(file)) for file in mentions)


def own_nodes(scope: ast.AST) -> Iterator[ast.AST]:
    """Yields the nodes within a function or a script, but not within its functions and classes."""
    for node in ast.iter_child_nodes(scope):
        if not isinstance(node, Definition | ast.ClassDef):
            yield node
            yield from own_nodes(node)


def stored_names(scope: ast.AST) -> Iterator[str]:
    """Yields the variables that are assigned within a node."""
    names = (node for node in ast.walk(scope) if isinstance(node, ast.Name))
    return (name.id for name in names if isinstance(name.ctx, ast.Store))


def names_seen_by(function: Any) -> dict[str, Any]:
    """Returns a function's globals, and the variables of its closure."""
    names = {**function.__globals__}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has not been set.
            names[name] = cell.cell_contents
    return names


def name_of(node: ast.AST) -> str:
    """Returns the name of a variable or an attribute; "" for any other node."""
    return str(getattr(node, "id", None) or getattr(node, "attr", ""))


def root_variable(node: ast.expr) -> str:
    """Returns `a` for an expression such as `a.b[0]`; "" if it begins with no variable."""
    while isinstance(node, ast.Subscript | ast.Attribute | ast.Starred):
        node = node.value
    return name_of(node)


def value_of(node: ast.expr, values: Mapping[str, Any], default: Any = None) -> Any:
    """Returns the value of a variable or an attribute, without running a property."""
    if isinstance(node, ast.Name):
        return values.get(node.id, default)
    if isinstance(node, ast.Attribute) and (owner := value_of(node.value, values)) is not None:
        with suppress(Exception):
            is_property = isinstance(getattr(type(owner), node.attr, None), property)
            return default if is_property else getattr(owner, node.attr)
    return default
