"""Detects a script that acts on its training loss, as with a plateau scheduler or early stopping.

A Python number does not record its origin, so this module traces the loss through the source code
of the active stack frames: from the variables that hold it to a comparison or a scheduler. A false
positive costs a round trip in each step. After a false negative, the warnings about machines that
differ still apply.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from types import CodeType
from typing import Any

from thinwire.base.private_apis.python import names_of
from thinwire.script.join_mode.split.script_frames import TRAINERS, frames_outside, scalars_in
from thinwire.script.join_mode.split.source import function_of, users_function, value_of
from thinwire.script.loops import COMPREHENSIONS

COLLECTS = ("append", "extend", "update", "add")
"""The methods of Python's containers that store their argument."""
DECIDES = re.compile(r"step|stop|plateau|schedul", re.IGNORECASE)
"""Matches the qualified names of the libraries' own functions that act on a score."""
IGNORES_VALUE = re.compile(r"len|print|isinstance|is(nan|inf|finite|_tensor)")
MAX_DEPTH = 3
"""The number of the user's functions through which a loss is followed."""
ORDERS = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)
SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
OF_EVALUATION = re.compile(r"val|test|dev")
"""Matches the usual names of metrics that no training step has computed."""


def place_of_decision(nodes: Collection[Any]) -> str:
    """Returns the line where the script acts on the loss with these autograd nodes; "" if none."""
    # Walk outwards. A caller gets the loss from a return value, or through a nonlocal name.
    holders: set[str] = set()
    is_returned = False
    for frame in frames_outside(TRAINERS):
        if frame.f_code.co_name in (*COMPREHENSIONS, "<lambda>"):
            continue
        losses = {name for name, t in scalars_in(frame).items() if t.grad_fn in nodes}
        flow = LossFlow(holders, losses, frame.f_lineno, is_returned, names_of(frame))
        if (function := function_of(frame.f_code)) is not None:
            flow.follow(function.body)
        if flow.decides_at:
            return f"line {flow.decides_at} of {frame.f_code.co_filename}"
        is_returned = flow.returns
        holders = {name for name in flow.held if not _is_local(name, frame.f_code)}
    return ""


def monitored_training_metric(names: Iterable[object]) -> str:
    """Returns a trainer's first monitored metric that looks like a training metric, or ""."""
    texts = (name for name in names if isinstance(name, str))
    return next((text for text in texts if not OF_EVALUATION.search(text.lower())), "")


def _is_local(name: str, code: CodeType) -> bool:
    return name in code.co_varnames[code.co_argcount :]  # An argument may be the caller's object.


class LossFlow:
    """Traces a loss through the statements of one function call.

    Example:
        >>> flow = LossFlow([], ["loss"], 1, False, {})
        >>> flow.follow(ast.parse("loss.backward(); mean = loss.item(); plateau.step(mean)").body)
        >>> flow.decides_at
        1

    Args:
        held: the expressions that hold the loss at the start.
        losses: the variables that hold the loss at `line`.
        line: the line that the call is currently executing.
        is_returned: whether the function called in that line returns the loss.
        values: the present values of the call's names.

    Attributes:
        held: the expressions that hold the loss, or something computed from it.
        returns: whether the call returns such a value.
        decides_at: the first line that makes a decision based on such a value; 0 if there is none.
    """

    def __init__(
        self,
        held: Iterable[str],
        losses: Iterable[str],
        line: int,
        is_returned: bool,
        values: Mapping[str, Any],
    ) -> None:
        self.held = set(held)
        self.returns = False
        self.decides_at = 0
        self._losses = set(losses)
        self._line = line
        self._values = values
        self._is_returned = is_returned

    def follow(self, body: list[ast.stmt], is_certain: bool = True) -> None:
        """Traces the loss through statements; `is_certain` is False if they run conditionally."""
        for statement in body:
            if isinstance(statement, SCOPES):
                continue
            # A loop is traced twice, since an iteration sees what the previous one assigned.
            for _ in range(2 if isinstance(statement, ast.For | ast.While) else 1):
                self._trace_statement(statement, is_certain)

    def _trace_statement(self, statement: ast.stmt, is_certain: bool) -> None:
        """Checks a statement for a decision, applies its assignment, and follows its blocks."""
        parts = list(_direct_expressions(statement))
        is_running = any(part.lineno <= self._line <= (part.end_lineno or 0) for part in parts)
        if is_running:
            self.held |= self._losses
        is_source = is_running and self._is_returned
        is_test = isinstance(statement, ast.If | ast.While)
        if not isinstance(statement, ast.Assert):
            for part in parts:
                self._look_for_decision(part, is_test, is_source)
        self._assign(statement, is_source or any(map(self._has_loss, parts)), is_certain)
        handlers = getattr(statement, "handlers", [])
        for block in (getattr(statement, name, []) for name in ("body", "orelse", "finalbody")):
            self.follow(block, is_certain and not isinstance(statement, ast.If))
        for handler in handlers:
            self.follow(handler.body, is_certain=False)

    def _assign(self, statement: ast.stmt, has_loss: bool, is_certain: bool) -> None:
        """Adds the statement's targets to `held` if it uses the loss, or drops overwritten ones."""
        value = getattr(statement, "value", None)
        if isinstance(statement, ast.Return) or isinstance(value, ast.Yield):
            self.returns |= has_loss
        elif isinstance(statement, ast.Expr) and isinstance(value, ast.Call):
            if has_loss and isinstance(value.func, ast.Attribute):
                is_of_user = users_function(value_of(value.func, self._values)) is not None
                if is_of_user or value.func.attr in COLLECTS:
                    self.held.add(ast.unparse(value.func.value))
            return
        names = set(_assigned_names(statement))
        # A loss variable that is assigned before the backward pass holds the same loss.
        losses = names & self._losses if statement.lineno < self._line else set()
        self.held |= names if has_loss else losses
        if is_certain and not (has_loss or isinstance(statement, ast.AugAssign)):
            self.held -= names - losses

    def _has_loss(self, node: ast.AST) -> bool:
        if isinstance(node, ast.Name | ast.Attribute | ast.Subscript):
            if isinstance(node.ctx, ast.Store):
                return False
            if ast.unparse(node) in self.held:
                return True
        if isinstance(node, ast.JoinedStr) or IGNORES_VALUE.fullmatch(_called_name(node)):
            return False
        return any(map(self._has_loss, ast.iter_child_nodes(node)))

    def _look_for_decision(self, node: ast.AST, is_test: bool, is_source: bool) -> None:
        """Sets `decides_at` if an expression compares the loss, or passes it to a deciding call.

        `is_test` says that it is the condition of an `if` or a `while`, and `is_source` that a call
        in its statement returns the loss.
        """
        name = _called_name(node)
        if self.decides_at or isinstance(node, ast.JoinedStr) or name == "print":
            return
        operands: list[ast.expr] = []
        if isinstance(node, ast.Compare) and (is_test or isinstance(node.ops[0], ORDERS)):
            is_identity = isinstance(node.ops[0], ast.Is | ast.IsNot)
            operands = [] if is_identity else [node.left, *node.comparators]
        elif isinstance(node, ast.Call) and not IGNORES_VALUE.fullmatch(name):
            operands = [*node.args, *(keyword.value for keyword in node.keywords)]
        has_result = is_source and any(isinstance(operand, ast.Call) for operand in operands)
        has_loss = has_result or any(map(self._has_loss, operands))
        if has_loss and (is_test or not isinstance(node, ast.Call) or _acts(node, self._values)):
            self.decides_at = getattr(node, "lineno", self._line)
        for child in ast.iter_child_nodes(node):
            self._look_for_decision(child, is_test, is_source)


def _acts(call: ast.Call, values: Mapping[str, Any], depth: int = 0) -> bool:
    """Returns whether a call may act on a score. The user's own names play no part in that."""
    callee = value_of(call.func, values)
    if callee is None:  # Within a function of the user, most such calls are methods of a tensor.
        return _called_name(call) == "step" if depth else _called_name(call) not in COLLECTS
    if (source := users_function(callee)) is None:
        return bool(DECIDES.search(getattr(callee, "__qualname__", type(callee).__name__)))
    tree, names = source
    for node in ast.walk(tree):
        if isinstance(node, ast.Compare) and isinstance(node.ops[0], ORDERS):
            return True
        if (
            isinstance(node, ast.Call)
            and node.args
            and depth < MAX_DEPTH
            and _acts(node, names, depth + 1)
        ):
            return True
    return False


def _called_name(node: ast.AST) -> str:
    return ast.unparse(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else ""


def _direct_expressions(statement: ast.stmt) -> Iterator[ast.expr]:
    """Yields a statement's own expressions, without those of its nested statements."""
    for child in ast.iter_child_nodes(statement):
        if isinstance(child, ast.withitem):
            yield child.context_expr
        elif isinstance(child, ast.expr):
            yield child


def _assigned_names(statement: ast.stmt) -> Iterator[str]:
    targets = [*getattr(statement, "targets", []), getattr(statement, "target", None)]
    for target in filter(None, targets):
        is_several = isinstance(target, ast.Tuple | ast.List)
        yield from map(ast.unparse, target.elts if is_several else [target])
