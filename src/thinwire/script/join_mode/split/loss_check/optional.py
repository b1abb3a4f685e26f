"""Finds a term that a loss has only in some steps, and that a first step's check could miss.

It reads the source of each function that has returned a loss, and of those that run its backward
pass. The values of their variables tell losses from samples and from settings.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from numbers import Number
from types import CodeType, FrameType, FunctionType
from typing import Any, NamedTuple

from torch import Tensor, nn

from thinwire.base.private_apis.operations import unwatched
from thinwire.base.private_apis.python import names_of
from thinwire.base.returns import ReturnWatch
from thinwire.coordination.machine.inputs import is_of_user
from thinwire.script.join_mode.split.at_model.conditions import Branch, Conditions
from thinwire.script.join_mode.split.script_frames import (
    FIXED_LOSSES,
    frames_outside,
    is_of_library,
)
from thinwire.script.join_mode.split.source import function_of, name_of, own_nodes, value_of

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
        tensors = [item for item in _items_of(result) if isinstance(item, Tensor)]
        with unwatched():
            if any(tensor.requires_grad and _is_loss(tensor) for tensor in tensors):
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
        self._flows = [flow for node in self._nodes for flow in _flows_of(node)]

    def optional_line(self, returns_loss: bool) -> int:
        """Returns the first line that changes the loss only in some steps; 0 if there is none."""
        of_loss = self._flows_to_loss(returns_loss)
        targets = {node: flow.target for flow in of_loss for node in ast.walk(flow.value)}
        loss_functions = {
            node
            for flow in self._flows
            if _is_stateless_callable(value_of(flow.target, self._values))
            for node in ast.walk(flow.value)
        }
        if not (targets or loss_functions):
            return 0
        conditions = self._conditions()
        lines = [
            value.lineno
            for branch in self._nodes
            if isinstance(branch, Branch)
            for value in conditions.optional_values(branch)
            if value in loss_functions
            or (value in targets and self._reads_tensors(value, _variable_of(targets[value])))
        ]
        called = (node.func for node in targets if isinstance(node, ast.Call))
        for function in (each for each in called if isinstance(each, ast.Attribute)):
            is_stateless = _is_stateless_callable(value_of(function, self._values))
            if is_stateless and conditions.is_reassigned(function.attr):
                lines.append(function.lineno)
        return min(lines, default=0)

    def _flows_to_loss(self, returns_loss: bool) -> list[_Flow]:
        results = (node.value for node in self._nodes if isinstance(node, ast.Return))
        flows = self._flows + [_Flow(_LOSS, each) for each in results if each and returns_loss]
        variables = {_LOSS.id}
        while True:
            found = [flow for flow in flows if _variable_of(flow.target) in variables]
            names = {n.id for f in found for n in ast.walk(f.value) if isinstance(n, ast.Name)}
            new = {name for name in names - variables if self._may_hold_loss(name)}
            if not new:
                return found
            variables |= new

    def _may_hold_loss(self, name: str) -> bool:
        value = self._values.get(name, _UNSET)
        if value is None or value is _UNSET or isinstance(value, Number):
            return True
        items = _items_of(value)
        return not items or any(map(_is_loss, items))

    def _reads_tensors(self, node: ast.AST, target: str) -> bool:
        """Returns whether an expression may need any tensor besides the variable that it sets."""
        if isinstance(node, ast.Name | ast.Attribute):
            value = value_of(node, self._values, _UNSET)
            if isinstance(value, Number) or name_of(node) == target:
                return False
            if any(isinstance(item, Tensor | nn.Module) for item in _items_of(value)):
                return True
        return any(self._reads_tensors(child, target) for child in ast.iter_child_nodes(node))

    # What changes from step to step.

    def _conditions(self) -> Conditions:
        conditions = Conditions(self._tree, self._code.co_filename, self._values)
        stored = [_variable_of(flow.target) for flow in self._flows]
        count = self._code.co_argcount + self._code.co_kwonlyargcount
        numbers = [
            name
            for name in self._code.co_varnames[:count]
            if isinstance(self._values.get(name), Number) and name not in stored
        ]
        if numbers:
            conditions.assume(dict.fromkeys(numbers, self._gets_varying_number()))
        for target, value in self._flows:
            if isinstance(target, ast.Name) and isinstance(self._values.get(target.id), bool):
                varies = stored.count(target.id) > 1 or conditions.varies(value)
                conditions.assume({target.id: varies})
        return conditions

    def _gets_varying_number(self) -> bool:
        """Returns whether the caller passes a count or a flag that may change."""
        # A trainer passes its batch's index.
        if len(self._frames) < 2 or self._is_called_by_trainer():
            return True
        return _Function(self._frames[1:])._passes_varying_number()

    def _is_called_by_trainer(self) -> bool:
        return next(frames_outside((), self._frames[0].f_back), None) is not self._frames[1]

    def _passes_varying_number(self) -> bool:
        line = self._frames[0].f_lineno
        calls = (node for node in self._nodes if isinstance(node, ast.Call))
        running = (call for call in calls if call.lineno <= line <= (call.end_lineno or 0))
        operands = [each for call in running for each in (*call.args, *call.keywords)]
        if any(map(_is_unpacked, operands)):
            return True
        conditions = self._conditions()
        nodes = (node for operand in operands for node in ast.walk(operand))
        variables = (node for node in nodes if isinstance(node, ast.Name | ast.Attribute))
        return any(self._may_be_number(each) and conditions.varies(each) for each in variables)

    def _may_be_number(self, node: ast.Name | ast.Attribute) -> bool:
        value = value_of(node, self._values, _UNSET)
        return isinstance(value, Number) or (value is _UNSET and isinstance(node, ast.Attribute))


def _flows_of(node: ast.AST) -> Iterator[_Flow]:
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


def _is_unpacked(operand: ast.AST) -> bool:
    return operand.arg is None if isinstance(operand, ast.keyword) else type(operand) is ast.Starred


def _variable_of(target: ast.expr) -> str:
    """Returns the variable whose value, item or attribute a statement sets."""
    while isinstance(target, ast.Subscript | ast.Attribute | ast.Starred):
        target = target.value
    return name_of(target)


def _items_of(value: Any) -> list[Any]:
    """Returns the first items of a container, or else the value itself."""
    items = value.values() if isinstance(value, dict) else value
    return [*islice(items, MAX_ITEMS)] if isinstance(value, dict | list | tuple) else [value]


def _is_loss(value: Any) -> bool:
    """Returns whether a value is a loss, or a loss for each sample."""
    return isinstance(value, Tensor) and value.is_floating_point() and value.dim() <= 1


def _is_stateless_callable(value: Any) -> bool:
    """Returns whether a value may be a loss function, as opposed to a model."""
    if isinstance(value, nn.Module):
        return next(value.parameters(), None) is None
    return isinstance(value, FunctionType | partial)
