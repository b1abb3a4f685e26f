"""Estimates a script's total number of steps, from the source code of its training loops.

The estimator understands `for epoch in range(args.epochs)`, a loop over a loader,
`while step < steps`, and `if step >= steps: break`. It calls none of the script's functions.
`thinwire status` shows the estimate, which also distinguishes the final evaluation from earlier
ones. On a slow link, `H="auto"` fits its rounds to the estimate. If the script ends at a different
step, its last steps need an extra round.

`counts_epochs` inspects the same loops. Its result decides how a slower machine's progress is
counted. closing/ uses this module to find the running loops, and whether a step is their last.
A *place* is a snapshot of the call stack, which identifies a point in the script.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import operator
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from types import CodeType, FrameType
from typing import Any, NamedTuple

from numpy import ndarray
from torch import Size, Tensor
from torch.utils.data import DataLoader

from thinwire.base.private_apis.python import names_of

LIBRARY_PACKAGES = ("torch", "thinwire", "accelerate", "torchdata", "contextlib")
"""Packages that use a loader only on behalf of their caller. Their frames are not the script's."""
Loop = ast.For | ast.While
Place = list[tuple[CodeType, int, object]]
"""The code, the instruction and the module's name of each running call, innermost first."""
COMPREHENSIONS = ("<genexpr>", "<listcomp>", "<setcomp>", "<dictcomp>")
_OPERATORS: dict[type, Any] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul,
    ast.FloorDiv: operator.floordiv,
}  # fmt: skip
ITERATOR_WRAPPERS = ("enumerate", "tqdm", "track")
"""Functions that iterate over their first argument, and yield one item for each of its items."""
MAX_ESTIMATE_INTERVAL = 1024
"""The maximum number of steps between two estimates. The first come after 2, 4, 8, ... steps."""


class TotalStepsEstimator:
    """Estimates the last step of one training.

    Args:
        batches: returns the remaining and the total batches of the epoch; None if they are unknown.
    """

    def __init__(self, batches: Callable[[], tuple[int, int] | None]) -> None:
        self._batches = batches
        self.forget()

    def forget(self) -> None:
        """Resets the estimate, for a further training in the same script."""
        self._calls = 0
        self._estimate = 0
        # The first step at which the number of remaining iterations was known, and that number.
        self._baseline: tuple[int, int] | None = None

    def after_step(self, step: int) -> int:
        """Returns the step at which the script will end; 0 if that is unknown."""
        self._calls += 1
        is_power_of_two = self._calls.bit_count() == 1
        if not (is_power_of_two or self._calls % MAX_ESTIMATE_INTERVAL == 0):
            return self._estimate
        loops = list(enclosing_loops(inspect.currentframe()))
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
    for loop, variables in enclosing_loops(inspect.currentframe()):
        if isinstance(loop, ast.For) and _reads_loader(loop.iter, variables):
            return not any(isinstance(node, (ast.Break, ast.Return)) for node in ast.walk(loop))
    return False


def _reads_loader(node: ast.expr, variables: Mapping[str, Any]) -> bool:
    """Returns whether an expression is a `DataLoader`, possibly wrapped as by `enumerate`."""
    if isinstance(node, ast.Call):
        if _callee_name(node) not in ITERATOR_WRAPPERS or not node.args:
            return False
        return _reads_loader(node.args[0], variables)
    with suppress(Exception):
        value = evaluate(node, variables)
        # A tqdm progress bar keeps what it wraps in `iterable`.
        return isinstance(value, DataLoader) or isinstance(vars(value)["iterable"], DataLoader)
    return False


class RunningLoop(NamedTuple):
    """A loop, and the code of the function that runs it."""

    loop: Loop
    code: CodeType

    def is_running(self) -> bool:
        """Returns whether the caller is inside this loop."""
        loop, code = self
        frame = inspect.currentframe()
        while frame is not None:
            if frame.f_code is code and _has_line(loop, frame.f_lineno):
                return True
            frame = frame.f_back
        return False


def current_place() -> Place:
    """Returns the current call stack. This is cheap enough to call in every step."""
    place = []
    frame = inspect.currentframe()
    while frame is not None:
        place.append((frame.f_code, frame.f_lasti, frame.f_globals.get("__name__")))
        frame = frame.f_back
    return place


def loops_at(place: Place) -> list[RunningLoop]:
    """Returns the script's loops around a place, innermost first."""
    return [RunningLoop(loop, call[0]) for call in place for loop in _loops_around(*call)]


class Progress(NamedTuple):
    """The progress of the loops of one training.

    Args:
        innermost: the remaining and the total iterations of the innermost loop, if it counts them.
        left: how often the innermost loop's body will still run; None if a loop has no length.
        limits: the steps at which a condition ends a loop.
    """

    innermost: tuple[int, int] | None
    left: int | None
    limits: list[int]


def loop_progress(
    frame: FrameType | None, chosen: Container[Loop], step: int, batches: tuple[int, int] | None
) -> Progress:
    """Returns the progress of the chosen loops around a frame.

    See `_iterations_left` for the meaning of `batches`.
    """
    loops = [entry for entry in enclosing_loops(frame) if entry[0] in chosen]
    limits = [limit for loop, variables in loops for limit in _step_limits(loop, variables, step)]
    innermost = _range_progress(*loops[0]) if loops else None
    return Progress(innermost, _iterations_left(loops, batches), limits)


def enclosing_loops(frame: FrameType | None) -> Iterator[tuple[Loop, Mapping[str, Any]]]:
    """Yields the script's running loops, innermost first, each with the variables in its scope."""
    while frame is not None:
        loops = _loops_around(frame.f_code, frame.f_lasti, frame.f_globals.get("__name__"))
        variables = names_of(frame) if loops else {}
        if loops and frame.f_code.co_name in COMPREHENSIONS and frame.f_back is not None:
            variables = names_of(frame.f_back) | variables  # The caller evaluates the iterable.
        for loop in loops:
            yield loop, variables
        frame = frame.f_back


def _loops_around(code: CodeType, instruction: int, module: object) -> list[Loop]:
    if str(module).partition(".")[0] in LIBRARY_PACKAGES:
        return []
    return _loops_of_instruction(code.co_filename, code, instruction)


@functools.lru_cache(1024)
def _loops_of_instruction(file: str, code: CodeType, instruction: int) -> list[Loop]:
    line = next((n for start, end, n in code.co_lines() if start <= instruction < end), None)
    first_line = 0 if code.co_name == "<module>" else code.co_firstlineno
    has_own_frame = code.co_name in COMPREHENSIONS
    loops = [
        loop
        for loop, in_own_frame in _loops_in(file)
        if in_own_frame == has_own_frame and first_line <= loop.lineno and _has_line(loop, line)
    ]
    return loops[::-1]


def _has_line(loop: Loop, line: int | None) -> bool:
    return loop.lineno <= (line or 0) <= (loop.end_lineno or 0)


def loops_of_file(file: str) -> list[Loop]:
    """Returns a file's `for` and `while` statements, the outer ones first."""
    return [loop for loop, _ in _loops_in(file) if loop.body]


@functools.cache
def _loops_in(file: str) -> list[tuple[Loop, bool]]:
    """Returns a file's loops, the outer ones first, and whether each runs in a frame of its own."""
    loops: list[tuple[Loop, bool]] = []
    for node in parse_nodes("".join(linecache.getlines(file))):
        if isinstance(node, Loop):
            loops.append((node, False))
        elif isinstance(node, ast.GeneratorExp | ast.ListComp | ast.SetComp | ast.DictComp):
            in_own_frame = isinstance(node, ast.GeneratorExp)
            for clause in node.generators:
                loop = ast.For(clause.target, clause.iter, [], [])
                loops.append((ast.copy_location(loop, node), in_own_frame))
    return loops


def parse_nodes(source: str) -> list[ast.AST]:
    """Returns all nodes of a source text; none if it cannot be parsed."""
    with suppress(SyntaxError, ValueError, RecursionError, Warning):
        return list(ast.walk(ast.parse(source)))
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
    inner_iterations = 1  # Iterations of the innermost loop per iteration of the current loop.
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
    current = evaluate_int(loop.target, variables)
    if current is None:
        return None  # `range.index` would scan the whole range for anything but an int.
    calls = (node for node in ast.walk(loop.iter) if isinstance(node, ast.Call))
    call = next((c for c in calls if _callee_name(c) in ("range", "trange")), None)
    with suppress(Exception):
        if call is not None:
            values = range(*(evaluate(argument, variables) for argument in call.args))
        else:
            values = vars(evaluate(loop.iter, variables))["iterable"]  # Unwrap a progress bar.
        if type(values) is range:
            return len(values) - 1 - values.index(current), len(values)
    return None


def _callee_name(call: ast.Call) -> str:
    return getattr(call.func, "id", getattr(call.func, "attr", ""))


def _step_limits(loop: Loop, variables: Mapping[str, Any], step: int) -> Iterator[int]:
    """Yields the numbers with which a loop's exit conditions compare its step counter."""
    for node in _exit_comparisons(loop):
        counter = evaluate_int(node.left, variables)
        limit = evaluate_int(node.comparators[0], variables)
        if counter is None or limit is None:
            continue
        # The step counter is recognized by its value. In the first steps, any counter is close.
        is_step_counter = step > 4 and abs(counter - step) <= 1
        if is_step_counter and step <= limit:
            yield limit


@functools.cache
def _exit_comparisons(loop: Loop) -> list[ast.Compare]:
    """Returns the comparisons in the conditions that end a loop."""
    conditions = [loop.test] if isinstance(loop, ast.While) else []
    for node in ast.walk(loop):
        if isinstance(node, ast.If) and isinstance(node.body[-1], (ast.Break, ast.Return)):
            conditions.append(node.test)
    parts = (node for condition in conditions for node in ast.walk(condition))
    return [node for node in parts if isinstance(node, ast.Compare)]


def evaluate_int(node: ast.expr, variables: Mapping[str, Any]) -> int | None:
    """Returns the value of an expression; None if it cannot be evaluated, or is not an `int`."""
    with suppress(Exception):
        value = evaluate(node, variables)
        if type(value) is int:
            return value
    return None


def evaluate(node: ast.expr, variables: Mapping[str, Any]) -> Any:
    """Evaluates names, attributes, items, lengths, literals and integer arithmetic, or raises."""
    if isinstance(node, ast.Name):
        return variables[node.id]
    if isinstance(node, ast.Attribute):
        return getattr(evaluate(node.value, variables), node.attr)
    if isinstance(node, ast.Subscript):
        container = evaluate(node.value, variables)
        if type(container) in (dict, tuple, Size):  # Another type might run the script's code.
            return container[evaluate(node.slice, variables)]
    if isinstance(node, ast.Call) and _callee_name(node) == "len":
        sized = evaluate(node.args[0], variables)
        if type(sized) in (list, tuple, Tensor, ndarray):
            return len(sized)
    if isinstance(node, ast.BinOp):
        apply = _OPERATORS[type(node.op)]
        return apply(evaluate_int(node.left, variables), evaluate_int(node.right, variables))
    return ast.literal_eval(node)
