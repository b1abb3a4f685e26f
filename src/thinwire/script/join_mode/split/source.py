"""Parses the source of a script's functions, and looks up the names in it."""

from __future__ import annotations

import ast
import builtins
import inspect
import linecache
import warnings
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from types import CodeType
from typing import Any

from thinwire.coordination.machine.inputs import is_of_user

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


@lru_cache(32)
def _parsed(source: str) -> ast.Module | None:
    with suppress(SyntaxError, ValueError), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Python has reported these when it ran the file.
        return ast.parse(source) if source else None
    return None


def value_of(node: ast.expr, values: Mapping[str, Any]) -> Any:
    """Returns the value of a variable or an attribute, without running a property; else None."""
    if isinstance(node, ast.Name):
        return values.get(node.id, getattr(builtins, node.id, None))
    if isinstance(node, ast.Attribute) and (owner := value_of(node.value, values)) is not None:
        with suppress(Exception):
            is_property = isinstance(getattr(type(owner), node.attr, None), property)
            return None if is_property else getattr(owner, node.attr)
    return None


def users_function(callee: Any) -> tuple[Function, dict[str, Any]] | None:
    """Returns the tree of a callable that the user has written, and the values of its names."""
    is_object = callable(callee) and not (inspect.isroutine(callee) or inspect.isclass(callee))
    function = inspect.unwrap(callee.__call__ if is_object else callee)
    code = getattr(function, "__code__", None)
    if code is None or not is_of_user(code.co_filename) or (tree := function_of(code)) is None:
        return None
    values = {**function.__globals__}
    if inspect.ismethod(function) and code.co_argcount:
        values[code.co_varnames[0]] = function.__self__
    return tree, values
