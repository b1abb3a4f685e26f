"""Detects a loop that relies on its own count of samples, which is too small if batches are split.

The loop's source code only yields candidate variables. Their values show which ones count samples.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from torch import Tensor

from thinwire.script.join_mode.watch.content import tensors_of
from thinwire.script.loops import enclosing_loops, evaluate, evaluate_int

IGNORED_LABEL = -100
"""The default `ignore_index` of torch's cross-entropy."""
WATCHED_BATCHES = 4
MIN_MATCHES = 2
"""How often a variable must grow by the batch size, since a single match may be a coincidence."""
SHOWS = re.compile(r"print|log|info|debug|write|scalar|postfix|description|format")
"""Matches the names of functions that only show a value."""
GUARD = re.compile(r"(max|float|1|1\.0|1e-\d+|[(), +])*")
"""Matches what is left of a divisor such as `max(n, 1)` or `n + 1e-8` without its variable."""
SIZE_OF_BATCH = re.compile(r"len\((.+)\)|(.+)\.size\(0\)|(.+)\.shape\[0\]")


class CountWatch:
    """Tracks the running sums in the script's loops over the first batches that are cut."""

    def __init__(self) -> None:
        self._batches = 0
        self._values: dict[str, int] = {}
        self._matches: dict[str, int] = {}
        # A loader may be read ahead of the script.
        self._sizes: deque[set[int]] = deque(maxlen=3)

    @property
    def is_over(self) -> bool:
        """Whether enough batches have been watched."""
        return self._batches >= WATCHED_BATCHES + MIN_MATCHES

    def counter_before(self, batch: Any, samples: int) -> str:
        """Records the next cut batch; returns a variable that sums such batches' sizes, or ""."""
        if self.is_over:
            return ""
        self._batches += 1
        previous_values = self._values
        self._values = dict(_sums_that_matter())
        sizes = set().union(*self._sizes) - {0, 1}  # A step counter also grows by 0 or 1.
        self._sizes.append({samples, *_token_counts(batch)} if self._values else set())
        for name, value in self._values.items():
            if value - previous_values.get(name, value) in sizes:
                self._matches[name] = self._matches.get(name, 0) + 1
                if self._matches[name] == MIN_MATCHES:
                    return name
        return ""


def _token_counts(batch: Any) -> Iterator[int]:
    """Yields the numbers of tokens that a script might count in a batch."""
    for tensor in tensors_of(batch):
        yield tensor.numel()
        if not tensor.is_floating_point():
            yield int(tensor.count_nonzero())
            yield int((tensor.long() != IGNORED_LABEL).sum())


def _sums_that_matter() -> Iterator[tuple[str, int]]:
    """Yields the integers that the two innermost loops update, as with `+=`, and rely on."""
    loops = list(enclosing_loops(inspect.currentframe()))
    for loop, variables in loops[:2]:
        targets = (node.target for node in ast.walk(loop) if isinstance(node, ast.AugAssign))
        for target in targets:
            name = ast.unparse(target)
            value = _count_in(target, variables)
            if value is not None and any(is_used(name, scope) for scope, _ in loops):
                yield name, value


def _count_in(target: ast.expr, variables: Any) -> int | None:
    with suppress(Exception):
        value = evaluate(target, variables)
        if isinstance(value, Tensor) and not value.is_floating_point():
            return int(value)
    return evaluate_int(target, variables)


def is_used(name: str, node: ast.AST) -> bool:
    """Returns whether code uses a count for anything but displaying it or dividing a sum by it.

    Example:
        >>> [is_used("n", ast.parse(each)) for each in ("a / max(n, 1)", "log(n)", "a / (9 + n)")]
        [False, False, True]
        >>> [is_used("n", ast.parse(each)) for each in ("show('%d' % n)", "1000 % n")]
        [False, True]
    """
    if isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and ast.unparse(node) == name:
        return isinstance(node.ctx, ast.Load)
    if isinstance(node, ast.JoinedStr | ast.Return):
        return False
    if isinstance(node, ast.BinOp) and _is_text(node.left):  # As in "%d samples" % n.
        return False
    if isinstance(node, ast.Call) and SHOWS.search(ast.unparse(node.func).rpartition(".")[2]):
        return False
    if isinstance(node, ast.BinOp | ast.AugAssign) and isinstance(node.op, ast.Div):
        sides = (
            (node.left, node.right) if isinstance(node, ast.BinOp) else (node.target, node.value)
        )
        if not isinstance(sides[0], ast.Constant) and _is_only(name, sides[1]):
            return is_used(name, sides[0])
    if isinstance(node, ast.Compare) and ast.unparse(node.comparators[0]) == "0":  # A guard.
        return not isinstance(node.left, ast.Name) and is_used(name, node.left)
    return any(is_used(name, child) for child in ast.iter_child_nodes(node))


def _is_text(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def _is_only(name: str, divisor: ast.expr) -> bool:
    """Returns whether a divisor is just the named count, possibly with a guard against zero."""
    rest = ast.unparse(divisor).replace(name, "", 1)
    return name in ast.unparse(divisor) and bool(GUARD.fullmatch(rest))


def line_that_skips_short_batches(samples: int) -> int:
    """Returns the line at which the running loop would skip a partial batch; 0 if there is none."""
    for loop, variables in list(enclosing_loops(inspect.currentframe()))[:1]:
        for branch in (node for node in ast.walk(loop) if isinstance(node, ast.If)):
            skips = any(isinstance(node, ast.Continue | ast.Break) for node in branch.body)
            tests = (node for node in ast.walk(branch.test) if isinstance(node, ast.Compare))
            if skips and any(_asks_for_size(node, samples, variables) for node in tests):
                return branch.lineno
    return 0


def _asks_for_size(test: ast.Compare, samples: int, variables: Any) -> bool:
    """Returns whether `test` compares the batch size with a number that currently equals it."""
    sides = [test.left, *test.comparators]
    limits = [side for side in sides if not _is_size_of_batch(side, samples, variables)]
    is_size_against_limit = len(limits) == 1 and len(sides) == 2
    return is_size_against_limit and evaluate_int(limits[0], variables) == samples


def _is_size_of_batch(node: ast.expr, samples: int, variables: Any) -> bool:
    if (match := SIZE_OF_BATCH.fullmatch(ast.unparse(node))) is None:
        return False
    with suppress(Exception):
        sized = evaluate(ast.parse("".join(match.groups("")), mode="eval").body, variables)
        return isinstance(sized, Tensor) and len(sized) == samples
    return False
