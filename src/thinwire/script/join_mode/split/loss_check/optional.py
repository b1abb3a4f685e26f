"""Finds a term that a loss has only in some steps, and that a first step's check could miss.

It reads the source of each function that has returned a loss, and of those that run its backward
pass. The values of their variables tell losses from samples and from settings.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from itertools import islice
from numbers import Number
from types import CodeType, FrameType
from typing import Any, NamedTuple

from torch import Tensor, nn

from thinwire.base.private_apis.operations import unwatched
from thinwire.base.private_apis.python import names_of, variables_of
from thinwire.base.returns import ReturnWatch
from thinwire.coordination.machine.inputs import is_of_user
from thinwire.script.join_mode.split.at_model.conditions import Branch, Conditions
from thinwire.script.join_mode.split.at_model.loop import SIZES
from thinwire.script.join_mode.split.script_frames import (
    FIXED_LOSSES,
    frames_outside,
    is_of_library,
    is_stateless_callable,
)
from thinwire.script.join_mode.split.source import (
    Definition,
    function_of,
    name_of,
    own_nodes,
    root_variable,
    stored_names,
    value_of,
)

MAX_ITEMS = 64
"""The number of a container's items among which a loss is searched."""
_ADDING_METHODS = ("append", "extend", "update", "add_")
_UNSET = object()
_LOSS = ast.Name("<loss>")
"""The target of a backward pass's argument, and of a returned loss."""


class _Flow(NamedTuple):
    """A value that a statement stores in a variable, or adds to it."""

    target: ast.expr
    value: ast.expr


class OptionalTerms:
    """Reads the functions that compute the losses of one step.

    Attributes:
        reason: names a line that changes the loss only in some steps; "" if none was found.
        watch: reports the functions that return.
    """

    def __init__(self) -> None:
        self.reason = ""
        self.watch = ReturnWatch(self._function_returns)
        self._read: set[CodeType] = set()

    def clear(self) -> None:
        """Stops watching, and forgets what was found."""
        self.watch.stop()
        self.reason = ""
        self._read.clear()

    def _function_returns(self, frame: FrameType, result: Any) -> bool:
        if is_of_library(frame, FIXED_LOSSES):
            return False
        tensors = [item for item in _first_items(result) if isinstance(item, Tensor)]
        with unwatched():
            has_loss = any(tensor.requires_grad and _is_loss(tensor) for tensor in tensors)
            # A term that is still switched off may be a plain zero.
            is_constant = isinstance(result, float | int) or _is_loss(result)
            if has_loss or (is_constant and _has_outputs(frame)):
                self._read_first([*frames_outside(FIXED_LOSSES, frame)], returns_loss=True)
        return bool(tensors) or is_of_user(frame.f_code.co_filename)

    def pass_begins(self) -> None:
        """Reads the functions that are starting a backward pass."""
        frames = [*frames_outside(FIXED_LOSSES)]
        for depth in range(len(frames)):
            self._read_first(frames[depth:], returns_loss=False)

    def _read_first(self, frames: Sequence[FrameType], returns_loss: bool) -> None:
        code = frames[0].f_code
        if self.reason or code in self._read:
            return
        self._read.add(code)
        if line := _Function(frames).optional_line(returns_loss):
            self.reason = f"line {line} of {code.co_filename} changes the loss only in some steps"


class _Function:
    """The source and the variables of the first of some frames. The others are its callers."""

    def __init__(self, frames: Sequence[FrameType]) -> None:
        self._frames = frames
        self._code = frames[0].f_code
        self._tree = function_of(self._code) or ast.Module([], [])
        self._values = names_of(frames[0])
        self._nodes = [*own_nodes(self._tree)]
        self._flows = [flow for node in self._nodes for flow in _statement_flows(node)]

    def optional_line(self, returns_loss: bool) -> int:
        """Returns the first line that changes the loss only in some steps; 0 if there is none."""
        of_loss = self._flows_to_loss(returns_loss)
        targets = {node: flow.target for flow in of_loss for node in ast.walk(flow.value)}
        loss_functions = {
            node
            for flow in self._flows
            if is_stateless_callable(value_of(flow.target, self._values))
            for node in ast.walk(flow.value)
        }
        if not (targets or loss_functions):
            return 0
        conditions = self._conditions()
        results = self._results() if returns_loss else []
        # The loss whose pass is beginning may be skipped, or scaled in another way.
        running = [] if returns_loss else self._running_calls()
        checked = {name_of(node) for call in running for node in ast.walk(call)}

        def changes_loss(value: ast.expr) -> bool:
            if value not in targets:
                return value in loss_functions
            target = targets[value]
            ignored_names = checked if target is _LOSS else {root_variable(target)}
            return value in (*loss_functions, *results) or self._reads_tensors(value, ignored_names)

        branches = (node for node in self._repeated_nodes() if isinstance(node, Branch))
        values = (value for branch in branches for value in conditions.optional_values(branch))
        lines = [value.lineno for value in values if changes_loss(value)]
        called = (node.func for node in targets if isinstance(node, ast.Call))
        for function in (each for each in called if isinstance(each, ast.Attribute)):
            is_stateless = is_stateless_callable(value_of(function, self._values))
            if is_stateless and conditions.is_reassigned(function.attr):
                lines.append(function.lineno)
        return min(lines, default=0)

    def _repeated_nodes(self) -> list[ast.AST]:
        """Returns the nodes that may run in several steps. A script's top level runs only once."""
        if not isinstance(self._tree, ast.Module):
            return self._nodes
        loops = (node for node in self._nodes if isinstance(node, ast.For | ast.While))
        return [node for loop in loops for node in own_nodes(loop)]

    def _results(self) -> list[ast.expr]:
        return [node.value for node in self._nodes if isinstance(node, ast.Return) and node.value]

    def _flows_to_loss(self, returns_loss: bool) -> list[_Flow]:
        flows = self._flows + [_Flow(_LOSS, each) for each in self._results() if returns_loss]
        variables = {_LOSS.id}
        while True:
            found = [flow for flow in flows if root_variable(flow.target) in variables]
            names = {n.id for f in found for n in ast.walk(f.value) if isinstance(n, ast.Name)}
            new = {name for name in names - variables if self._may_hold_loss(name)}
            if not new:
                return found
            variables |= new

    def _may_hold_loss(self, name: str) -> bool:
        value = self._values.get(name, _UNSET)
        if value is None or value is _UNSET or isinstance(value, Number):
            return True
        items = _first_items(value)
        return not items or any(map(_is_loss, items))

    def _reads_tensors(self, node: ast.AST, ignored_names: Collection[str]) -> bool:
        """Returns whether an expression may need any tensor besides some variables."""
        if name_of(node.func if isinstance(node, ast.Call) else node) in SIZES:
            return False
        if isinstance(node, ast.Name | ast.Attribute):
            value = value_of(node, self._values, _UNSET)
            if isinstance(value, Number) or name_of(node) in ignored_names:
                return False
            if any(isinstance(item, Tensor | nn.Module) for item in _first_items(value)):
                return True
        return any(
            self._reads_tensors(child, ignored_names) for child in ast.iter_child_nodes(node)
        )

    # What changes from step to step.

    def _conditions(self) -> Conditions:
        conditions = Conditions(self._tree, self._code.co_filename, self._values)
        arguments = self._code.co_varnames[: self._code.co_argcount + self._code.co_kwonlyargcount]
        numbers = {n for n in self._code.co_varnames if isinstance(self._values.get(n), Number)}
        varying = {*self._varying_arguments(arguments)} if numbers & {*arguments} else set()
        conditions.assume({name: name in varying for name in numbers})
        # A number varies if it is computed from one that does, or is set only in some steps. In a
        # loop, that one may be set further down.
        for target, causes in 2 * [*_causes_of_variables(self._tree)]:
            if target in numbers and any(c is None or conditions.varies(c) for c in causes):
                conditions.assume({target: True})
        return conditions

    def _varying_arguments(self, names: Sequence[str]) -> Collection[str]:
        """Returns the arguments for which the caller may pass another number in another step."""
        caller = next(frames_outside((), self._frames[0].f_back), None)
        if caller not in self._frames:  # A trainer passes its batch's index, and fixed flags.
            return [name for name in names if not isinstance(self._values.get(name), bool)]
        is_method = names[0] in ("self", "cls")
        return _Function(self._frames[1:])._varying_operands(names[is_method:])

    def _varying_operands(self, names: Sequence[str]) -> Collection[str]:
        """Returns which of the running call's arguments, named by its callee, may change."""
        conditions = self._conditions()
        varying = set()
        for call in self._running_calls():
            is_partial = isinstance(value_of(call.func, self._values), partial)
            if is_partial or any(map(_is_unpacked, (*call.args, *call.keywords))):
                return names
            keywords = ((str(each.arg), each.value) for each in call.keywords)
            for name, operand in (*zip(names, call.args, strict=False), *keywords):
                variables = (
                    n for n in ast.walk(operand) if isinstance(n, ast.Name | ast.Attribute)
                )
                if any(self._may_be_number(each) and conditions.varies(each) for each in variables):
                    varying.add(name)
        return varying

    def _running_calls(self) -> list[ast.Call]:
        line = self._frames[0].f_lineno
        calls = (node for node in self._nodes if isinstance(node, ast.Call))
        return [call for call in calls if call.lineno <= line <= (call.end_lineno or 0)]

    def _may_be_number(self, node: ast.Name | ast.Attribute) -> bool:
        value = value_of(node, self._values, _UNSET)
        return isinstance(value, Number) or (value is _UNSET and isinstance(node, ast.Attribute))


def _has_outputs(frame: FrameType) -> bool:
    """Returns whether a function has been given anything that a model has computed."""
    values = variables_of(frame)
    return any(isinstance(value, Tensor) and value.grad_fn is not None for value in values)


def _statement_flows(node: ast.AST) -> Iterator[_Flow]:
    if isinstance(node, ast.Assign):
        for target in node.targets:
            each_target = target.elts if isinstance(target, ast.Tuple) else [target]
            yield from (_Flow(each, node.value) for each in each_target)
    elif isinstance(node, ast.AugAssign | ast.AnnAssign) and node.value is not None:
        yield _Flow(node.target, node.value)
    elif isinstance(node, ast.Expr) and isinstance(call := node.value, ast.Call):
        if "backward" in name_of(call.func):
            yield _Flow(_LOSS, call)
        elif isinstance(call.func, ast.Attribute) and call.func.attr in _ADDING_METHODS:
            yield _Flow(call.func.value, call)


def _causes_of_variables(
    node: ast.AST, tests: Sequence[ast.expr] = ()
) -> Iterator[tuple[str, Sequence[ast.expr | None]]]:
    """Yields each variable that is set, with the value and the tests that decide it.

    None stands for a counter.
    """
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.For | ast.AugAssign | ast.NamedExpr):
            yield from ((name, [None]) for name in stored_names(child.target))
        elif isinstance(child, ast.Assign | ast.AnnAssign):
            yield from ((name, [child.value, *tests]) for name in stored_names(child))
        if not isinstance(child, Definition | ast.ClassDef):
            test = [child.test] if isinstance(child, ast.If) else []
            yield from _causes_of_variables(child, [*tests, *test])


def _is_unpacked(operand: ast.AST) -> bool:
    return operand.arg is None if isinstance(operand, ast.keyword) else type(operand) is ast.Starred


def _first_items(value: Any) -> list[Any]:
    """Returns the first items of a container, or else the value itself."""
    items = value.values() if isinstance(value, dict) else value
    return [*islice(items, MAX_ITEMS)] if isinstance(value, dict | list | tuple) else [value]


def _is_loss(value: Any) -> bool:
    """Returns whether a value is a loss, or a loss for each sample."""
    return isinstance(value, Tensor) and value.is_floating_point() and value.dim() <= 1
