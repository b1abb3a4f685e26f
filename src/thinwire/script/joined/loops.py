"""Estimates at which step a script will end, from the loops around its step.

It reads `for epoch in range(args.epochs)`, a loop over a loader, `while step < steps`, and
`if step >= steps: break`. It calls none of the script's functions. Training does not depend on the
estimate: it is shown by `thinwire status`, and tells a last evaluation from an earlier one.
`counts_epochs` reads the same loops. It decides how a slower machine's progress is counted.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import operator
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import FrameType
from typing import Any

from torch.utils.data import DataLoader

from thinwire.internals.python import names_of
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.data.roles import PASS_ON

Loop = ast.For | ast.While
_OPERATORS: dict[type, Any] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul,
    ast.FloorDiv: operator.floordiv,
}  # fmt: skip
PASS_BATCHES_ON = ("enumerate", "tqdm", "track")
AT_LEAST_EVERY = 1024
"""Steps between two estimates. Early ones come sooner: after 2, 4, 8, ... steps."""


class ExpectedEnd:
    """The last step of one training.

    Args:
        data: this process's, which knows how many batches the current epoch has left.
    """

    def __init__(self, data: MachineData) -> None:
        self._data = data
        self.forget()

    def forget(self) -> None:
        """Begins anew, for a further training."""
        self._calls = self._last = 0
        self._first: tuple[int, int] | None = None

    def after_step(self, step: int) -> int:
        """Returns the step at which the script will end; 0 if that is not known."""
        self._calls += 1
        if self._calls & (self._calls - 1) and self._calls % AT_LEAST_EVERY:
            return self._last
        latest = self._data.latest()
        loops = list(_loops_around(inspect.currentframe()))
        ends = [limit for loop, names in loops for limit in _limits(loop, names, step)]
        if (left := _turns_left(loops, latest.batches() if latest else None)) is not None:
            # A step may take several turns of the innermost loop.
            began, before = self._first = self._first or (step, left)
            if before > left:
                ends.append(step + left * (step - began) // (before - left))
        self._last = min(ends, default=0)
        return self._last


def counts_epochs() -> bool:
    """Returns whether the script's step lies in a loop over a loader that nothing can leave."""
    for loop, names in _loops_around(inspect.currentframe()):
        if isinstance(loop, ast.For) and _reads_loader(loop.iter, names):
            return not any(isinstance(node, (ast.Break, ast.Return)) for node in ast.walk(loop))
    return False


def _reads_loader(node: ast.expr, names: Mapping[str, Any]) -> bool:
    if isinstance(node, ast.Call):
        passes_on = getattr(node.func, "id", getattr(node.func, "attr", "")) in PASS_BATCHES_ON
        return passes_on and any(_reads_loader(each, names) for each in node.args[:1])
    with suppress(Exception):
        held = _value(node, names)
        return isinstance(held, DataLoader) or isinstance(vars(held)["iterable"], DataLoader)
    return False


def _loops_around(frame: FrameType | None) -> Iterator[tuple[Loop, Mapping[str, Any]]]:
    """Yields the script's loops that are running, from the inside out, each with its variables."""
    while frame is not None:
        if frame.f_globals.get("__name__", "").partition(".")[0] not in PASS_ON:
            code, line = frame.f_code, frame.f_lineno
            first = 0 if code.co_name == "<module>" else code.co_firstlineno
            around = [
                loop
                for loop in _loops_in(code.co_filename)
                if first <= loop.lineno <= line <= (loop.end_lineno or 0)
            ]
            names = names_of(frame) if around else {}
            yield from ((loop, names) for loop in sorted(around, key=lambda loop: -loop.lineno))
        frame = frame.f_back


@functools.lru_cache(32)
def _loops_in(file: str) -> list[Loop]:
    source = "".join(linecache.getlines(file))
    with suppress(SyntaxError, ValueError, RecursionError, Warning):
        return [node for node in ast.walk(ast.parse(source)) if isinstance(node, Loop)]
    return []


def _turns_left(
    loops: list[tuple[Loop, Mapping[str, Any]]], batches: tuple[int, int] | None
) -> int | None:
    """Returns the turns that the innermost loop has left in all; None if a loop has no length."""
    left, each = 0, 1
    for depth, (loop, names) in enumerate(loops):
        turns = _turns_of(loop, names) or (batches if depth == 0 else None)
        if turns is None or not turns[1] or isinstance(loop, ast.While):
            return None
        left, each = left + turns[0] * each, each * turns[1]
    return left if loops else None


def _turns_of(loop: Loop, names: Mapping[str, Any]) -> tuple[int, int] | None:
    """Returns the turns that a loop over a range has left, and those that it has in all."""
    if not isinstance(loop, ast.For):
        return None
    calls = (node for node in ast.walk(loop.iter) if isinstance(node, ast.Call))
    call = next((c for c in calls if getattr(c.func, "id", "") in ("range", "trange")), None)
    bounds = [_number(each, names) for each in call.args] if call else []
    with suppress(TypeError, ValueError, OverflowError):
        turns = range(*bounds)  # type: ignore[arg-type]
        return len(turns) - 1 - turns.index(_number(loop.target, names)), len(turns)  # type: ignore[arg-type]
    return None


def _limits(loop: Loop, names: Mapping[str, Any], step: int) -> Iterator[int]:
    """Yields the numbers with which a loop compares its count of steps, to decide if it ends."""
    tests = [loop.test] if isinstance(loop, ast.While) else []
    for node in ast.walk(loop):
        if isinstance(node, ast.If) and isinstance(node.body[-1], (ast.Break, ast.Return)):
            tests.append(node.test)
    for node in (node for test in tests for node in ast.walk(test)):
        if isinstance(node, ast.Compare):
            count, limit = _number(node.left, names), _number(node.comparators[0], names)
            # In the first steps, any counter is near the step.
            if count is not None and limit is not None and 4 < step <= limit:
                yield from [limit] * (abs(count - step) <= 1)


def _number(node: ast.expr, names: Mapping[str, Any]) -> int | None:
    with suppress(Exception):
        return found if type(found := _value(node, names)) is int else None
    return None


def _value(node: ast.expr, names: Mapping[str, Any]) -> Any:
    if isinstance(node, ast.Name):
        return names[node.id]
    if isinstance(node, ast.Attribute):
        return getattr(_value(node.value, names), node.attr)
    if isinstance(node, ast.Subscript) and type(held := _value(node.value, names)) is dict:
        return held[_value(node.slice, names)]
    if isinstance(node, ast.BinOp):
        return _OPERATORS[type(node.op)](_number(node.left, names), _number(node.right, names))
    return ast.literal_eval(node)
