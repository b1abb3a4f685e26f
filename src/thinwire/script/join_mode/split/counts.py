"""Finds out from a loop's source how it uses a counter, or the size of its batch."""

from __future__ import annotations

import ast
import inspect
import re
from contextlib import suppress
from typing import Any

from torch import Tensor

from thinwire.script.loops import enclosing_loops, evaluate, evaluate_int

SHOWS = re.compile(r"print|log|info|debug|write|scalar|postfix|description|format")
"""Matches the names of functions that only show a value."""
GUARD = re.compile(r"(max|float|1|1\.0|1e-\d+|[(), +])*")
"""Matches what is left of a divisor such as `max(n, 1)` or `n + 1e-8` without its variable."""
SIZE_OF_BATCH = re.compile(r"len\((.+)\)|(.+)\.size\(0\)|(.+)\.shape\[0\]")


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
