"""Finds the code of a script that runs only in some steps, and so escapes a first step's check."""

from __future__ import annotations

import ast
import inspect
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from numbers import Number
from typing import Any

from torch import Tensor, nn

from thinwire.script.join_mode.split.script_frames import FIXED_LOSSES
from thinwire.script.join_mode.split.source import (
    changing_attributes,
    changing_names,
    function_of,
    is_set_by_user,
    name_of,
    names_seen_by,
    stored_names,
    tree_of,
    value_of,
)

Branch = ast.If | ast.IfExp
OPTIONS = ("args", "opt", "cfg")
"""The usual names of a script's parsed command line."""
_SETTINGS = (*OPTIONS, "config", "hparams")
_STRUCTURE_TESTS = (ast.Is, ast.IsNot, ast.In, ast.NotIn)
_STRUCTURE_CALLS = (
    "isinstance",
    "hasattr",
    "is_tensor",
    "is_available",
    "dim",
    "len",
    "startswith",
)


class Conditions:
    """Judges the tests of one function.

    Args:
        function: the function, or a whole script.
        file: the name of its file.
        values: the present values of the names that it sees.
    """

    def __init__(self, function: ast.AST, file: str, values: Mapping[str, Any]) -> None:
        self._values = values
        self._changing_names = changing_names(tree_of(file))
        self._changing_attributes = changing_attributes(tree_of(file))
        self._flags = {*_boolean_arguments(function)}
        self._assumed: dict[str, bool] = {}
        loops = [node for node in ast.walk(function) if isinstance(node, ast.For | ast.While)]
        self._set_in_loops = {name for loop in loops for name in stored_names(loop)}
        self._attributes_set_in_loops = {
            node.attr
            for loop in loops
            for node in ast.walk(loop)
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        }

    def assume(self, varies: Mapping[str, bool]) -> None:
        """Records for some variables whether they change from step to step."""
        self._assumed |= varies

    def is_reassigned(self, attribute: str) -> bool:
        """Returns whether this file or the user's code sets an attribute outside a constructor."""
        return attribute in self._changing_attributes or is_set_by_user(attribute)

    def outcome(self, test: ast.expr) -> bool | None:
        """Returns the value of a test such as `args.verbose`; None if it may change."""
        if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And):
            return False if False in map(self.outcome, test.values) else None
        try:
            return bool(eval(ast.unparse(test), {**self._values})) if self._is_fixed(test) else None
        except TypeError:
            return None

    def _is_fixed(self, node: ast.expr) -> bool:
        """Returns whether an expression compares only constants, options, and fixed globals."""
        if isinstance(node, ast.Compare):
            return all(map(self._is_fixed, [node.left, *node.comparators]))
        is_option = isinstance(node, ast.Attribute) and name_of(node.value) in OPTIONS
        is_option &= name_of(node) not in self._attributes_set_in_loops
        is_global = isinstance(node, ast.Name) and node.id not in self._changing_names
        value = value_of(node, self._values)
        is_words = isinstance(value, list | tuple) and {*map(type, value)} == {str}
        is_plain = isinstance(value, bool | str) or is_words
        return isinstance(node, ast.Constant) or ((is_option or is_global) and is_plain)

    def varies(self, node: ast.AST) -> bool:
        """Returns whether a test depends on a count, a random number or a tensor's values."""
        if isinstance(node, ast.Compare) and isinstance(node.ops[0], _STRUCTURE_TESTS):
            return self._may_be_replaced(node.left) or (
                isinstance(node.ops[0], ast.In | ast.NotIn) and self._is_counter(node.left)
            )
        if isinstance(node, ast.Compare) and any(map(_is_text, node.comparators)):
            return False  # Such a test selects a mode, or a phase.
        if isinstance(node, ast.Call) and name_of(node.func) == "len" and node.args:
            return isinstance(value_of(node.args[0], self._values), deque) or (
                isinstance(node.args[0], ast.Attribute) and self._may_be_replaced(node.args[0])
            )
        if isinstance(node, ast.Call):
            return name_of(node.func) not in _STRUCTURE_CALLS
        if isinstance(node, ast.Name | ast.Attribute):
            return self._variable_varies(node)
        return any(map(self.varies, ast.iter_child_nodes(node)))

    def _may_be_replaced(self, node: ast.expr) -> bool:
        """Returns whether an attribute of `self`, such as a teacher, is set after the start."""
        is_own = isinstance(node, ast.Attribute) and name_of(node.value) == "self"
        return is_own and self.is_reassigned(name_of(node))

    def _is_counter(self, node: ast.expr) -> bool:
        return type(value_of(node, self._values)) is int and self.varies(node)

    def _variable_varies(self, node: ast.Name | ast.Attribute) -> bool:
        if isinstance(node, ast.Attribute) and node.attr in self._attributes_set_in_loops:
            return True
        if isinstance(node, ast.Name) and node.id in self._assumed:
            return self._assumed[node.id]
        if any(name_of(each) in (*_SETTINGS, "shape", "ndim") for each in ast.walk(node)):
            return False
        if isinstance(node, ast.Name) and node.id not in self._changing_names:
            return False
        if name_of(node) in self._set_in_loops and isinstance(node, ast.Name):
            return True
        unknown = object()
        value = value_of(node, self._values, unknown)
        if (
            isinstance(node, ast.Attribute)
            and not isinstance(value, Tensor)
            and value is not unknown
        ):
            return self.is_reassigned(node.attr)
        if value is unknown and name_of(node) in self._flags:
            return False
        is_number = isinstance(value, Number | Tensor) and not isinstance(value, bool)
        return is_number or value is unknown

    def optional_values(self, branch: Branch) -> list[ast.expr]:
        """Returns the values that a branch computes only in some steps."""
        if not self.varies(branch.test):
            return []
        first, second = (_values_in(side) for side in (branch.body, branch.orelse))
        return [
            *(value for text, value in first.items() if text not in second),
            *(value for text, value in second.items() if text not in first),
        ]


def _values_in(side: ast.expr | Iterable[ast.stmt]) -> dict[str, ast.expr]:
    """Returns the expressions that one side of a branch evaluates, keyed by their source."""
    if isinstance(side, ast.expr):
        return {ast.unparse(side): side}
    nodes = (node for statement in side for node in ast.walk(statement))
    kinds = ast.Assign | ast.AugAssign | ast.AnnAssign | ast.Return | ast.Expr
    values = (node.value for node in nodes if isinstance(node, kinds))
    return {ast.unparse(value): value for value in values if value is not None}


def _boolean_arguments(function: ast.AST) -> Iterator[str]:
    """Yields the arguments whose default is a truth value."""
    if not isinstance(function, ast.FunctionDef):
        return
    arguments = function.args
    positional = zip(reversed(arguments.args), reversed(arguments.defaults), strict=False)
    by_keyword = zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    for argument, default in (*positional, *by_keyword):
        if isinstance(default, ast.Constant) and isinstance(default.value, bool):
            yield argument.arg


def _is_text(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def place_of_optional_term(model: nn.Module) -> str:
    """Returns the line at which a model adds a term to its loss only in some steps; "" if none."""
    for module in {type(each): each for each in model.modules()}.values():
        forward = inspect.unwrap(inspect.getattr_static(type(module), "forward"))
        code = getattr(forward, "__code__", None)
        if code is None or str(forward.__module__).partition(".")[0] in ("torch", *FIXED_LOSSES):
            continue
        if (function := function_of(code)) is None:
            continue
        values = names_seen_by(forward) | {"self": module}
        conditions = Conditions(function, code.co_filename, values)
        terms = _added_terms(function)
        for branch in (node for node in ast.walk(function) if isinstance(node, Branch)):
            if not terms.isdisjoint(conditions.optional_values(branch)):
                return f"line {branch.lineno} of {code.co_filename}"
    return ""


def _added_terms(function: ast.AST) -> set[ast.AST]:
    """Returns all expressions in the statements that add something to a loss."""
    terms: set[ast.AST] = set()
    target: ast.expr
    for node in ast.walk(function):
        if isinstance(node, ast.AugAssign):
            target = node.target
        elif isinstance(node, ast.Assign) and isinstance(node.value, ast.BinOp):
            target = node.targets[0]
        else:
            continue
        if "loss" in ast.unparse(target).lower():
            terms.update(ast.walk(node.value))
    return terms
