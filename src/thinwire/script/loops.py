"""Estimates a script's total number of steps, from the source code of its training loops.

It understands `for epoch in range(args.epochs)`, a loop over a loader, `while step < steps`, and
`if step >= steps: break`. It calls none of the script's functions. `thinwire status` shows the
estimate, and it distinguishes the final evaluation from earlier ones. On a slow link, `H="auto"`
fits its rounds to it. If the script ends elsewhere, its last steps need a further round.

`counts_epochs` inspects the same loops. Its result decides how a slower machine's progress is
counted.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import operator
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from types import FrameType
from typing import Any

from torch.utils.data import DataLoader

from thinwire.internals.python import names_of

LIBRARY_PACKAGES = ("torch", "thinwire", "accelerate", "torchdata", "contextlib")
"""Packages that use a loader only on behalf of their caller. Their frames are not the script's."""
Loop = ast.For | ast.While
_OPERATORS: dict[type, Any] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul,
    ast.FloorDiv: operator.floordiv,
}  # fmt: skip
ITERATOR_WRAPPERS = ("enumerate", "tqdm", "track")
"""Functions that iterate over their first argument, and yield one item for each of its items."""
MAX_ESTIMATE_INTERVAL = 1024
"""The most steps between two estimates. Early ones come sooner: after 2, 4, 8, ... steps."""


class TotalStepsEstimator:
    """Estimates the last step of one training.

    Args:
        batches: returns the remaining and the total batches of the epoch; None if it cannot tell.
    """

    def __init__(self, batches: Callable[[], tuple[int, int] | None]) -> None:
        self._batches = batches
        self.forget()

    def forget(self) -> None:
        """Resets the estimate, for a further training in the same script."""
        self._calls = 0
        self._estimate = 0
        # The step at which the remaining iterations were first known, and their number then.
        self._baseline: tuple[int, int] | None = None

    def after_step(self, step: int) -> int:
        """Returns the step at which the script will end; 0 if that is unknown."""
        self._calls += 1
        is_power_of_two = self._calls.bit_count() == 1
        if not (is_power_of_two or self._calls % MAX_ESTIMATE_INTERVAL == 0):
            return self._estimate
        loops = list(_enclosing_loops(inspect.currentframe()))
        ends = [limit for loop, variables in loops for limit in _step_limits(loop, variables, step)]
        left = _iterations_left(loops, self._batches())
        if left is not None:
            if self._baseline is None:
                self._baseline = (step, left)
            first_step, first_left = self._baseline
            if first_left > left:
                # With gradient accumulation a step takes several iterations of the innermost loop,
                # so this extrapolates from the steps per iteration so far.
                ends.append(step + left * (step - first_step) // (first_left - left))
        self._estimate = min(ends, default=0)
        return self._estimate


def counts_epochs() -> bool:
    """Returns whether the script steps inside a loop over a loader, without `break` or `return`."""
    for loop, variables in _enclosing_loops(inspect.currentframe()):
        if isinstance(loop, ast.For) and _reads_loader(loop.iter, variables):
            return not any(isinstance(node, (ast.Break, ast.Return)) for node in ast.walk(loop))
    return False


def _reads_loader(node: ast.expr, variables: Mapping[str, Any]) -> bool:
    """Returns whether an expression is a `DataLoader`, possibly wrapped as by `enumerate`."""
    if isinstance(node, ast.Call):
        function_name = getattr(node.func, "id", getattr(node.func, "attr", ""))
        if function_name not in ITERATOR_WRAPPERS or not node.args:
            return False
        return _reads_loader(node.args[0], variables)
    with suppress(Exception):
        value = _evaluate(node, variables)
        # A tqdm progress bar keeps what it wraps in `iterable`.
        return isinstance(value, DataLoader) or isinstance(vars(value)["iterable"], DataLoader)
    return False


def _enclosing_loops(frame: FrameType | None) -> Iterator[tuple[Loop, Mapping[str, Any]]]:
    """Yields the script's running loops, innermost first, each with the variables in its scope."""
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in LIBRARY_PACKAGES:
            code = frame.f_code
            line = frame.f_lineno
            first_line = 0 if code.co_name == "<module>" else code.co_firstlineno
            enclosing = [
                loop
                for loop in _loops_in(code.co_filename)
                if first_line <= loop.lineno <= line <= (loop.end_lineno or 0)
            ]
            variables = names_of(frame) if enclosing else {}
            for loop in sorted(enclosing, key=lambda each: -each.lineno):
                yield loop, variables
        frame = frame.f_back


@functools.lru_cache(32)
def _loops_in(file: str) -> list[Loop]:
    source = "".join(linecache.getlines(file))
    with suppress(SyntaxError, ValueError, RecursionError, Warning):
        return [node for node in ast.walk(ast.parse(source)) if isinstance(node, Loop)]
    return []


def _iterations_left(
    loops: list[tuple[Loop, Mapping[str, Any]]], batches: tuple[int, int] | None
) -> int | None:
    """Returns how often the innermost loop's body will still run; None if a loop has no length.

    Args:
        loops: the running loops, innermost first.
        batches: the remaining and the total batches of the current epoch, if there is one.
    """
    if not loops:
        return None
    left = 0
    inner_iterations = 1  # Those of the innermost loop, for one iteration of the current loop.
    for depth, (loop, variables) in enumerate(loops):
        progress = _range_progress(loop, variables)
        if progress is None and depth == 0:
            progress = batches
        if progress is None or isinstance(loop, ast.While):
            return None
        remaining, total = progress
        if not total:
            return None
        left += remaining * inner_iterations
        inner_iterations *= total
    return left


def _range_progress(loop: Loop, variables: Mapping[str, Any]) -> tuple[int, int] | None:
    """Returns the remaining and the total iterations of a loop over a range; else None."""
    if not isinstance(loop, ast.For):
        return None
    calls = (node for node in ast.walk(loop.iter) if isinstance(node, ast.Call))
    call = next((c for c in calls if getattr(c.func, "id", "") in ("range", "trange")), None)
    bounds = [_evaluate_int(each, variables) for each in call.args] if call else []
    current = _evaluate_int(loop.target, variables)
    if current is None:
        return None  # `range.index` would scan the whole range for anything but an int.
    with suppress(TypeError, ValueError, OverflowError):
        values = range(*bounds)  # type: ignore[arg-type]
        total = len(values)
        index = values.index(current)
        return total - 1 - index, total
    return None


def _step_limits(loop: Loop, variables: Mapping[str, Any], step: int) -> Iterator[int]:
    """Yields the numbers with which a loop's exit conditions compare its step counter."""
    conditions = [loop.test] if isinstance(loop, ast.While) else []
    for node in ast.walk(loop):
        if isinstance(node, ast.If) and isinstance(node.body[-1], (ast.Break, ast.Return)):
            conditions.append(node.test)
    for condition in conditions:
        for node in ast.walk(condition):
            if not isinstance(node, ast.Compare):
                continue
            counter = _evaluate_int(node.left, variables)
            limit = _evaluate_int(node.comparators[0], variables)
            if counter is None or limit is None:
                continue
            # The step counter is recognized by its value. In the first steps, any counter is close.
            is_step_counter = step > 4 and abs(counter - step) <= 1
            if is_step_counter and step <= limit:
                yield limit


def _evaluate_int(node: ast.expr, variables: Mapping[str, Any]) -> int | None:
    """Returns the value of an expression; None if it cannot be evaluated, or is no `int`."""
    with suppress(Exception):
        value = _evaluate(node, variables)
        if type(value) is int:
            return value
    return None


def _evaluate(node: ast.expr, variables: Mapping[str, Any]) -> Any:
    """Evaluates names, attributes, items of a dict, literals and integer arithmetic, or raises."""
    if isinstance(node, ast.Name):
        return variables[node.id]
    if isinstance(node, ast.Attribute):
        return getattr(_evaluate(node.value, variables), node.attr)
    if isinstance(node, ast.Subscript):
        container = _evaluate(node.value, variables)
        if type(container) is dict:  # Indexing any other type might run the script's code.
            return container[_evaluate(node.slice, variables)]
    if isinstance(node, ast.BinOp):
        apply = _OPERATORS[type(node.op)]
        return apply(_evaluate_int(node.left, variables), _evaluate_int(node.right, variables))
    return ast.literal_eval(node)
