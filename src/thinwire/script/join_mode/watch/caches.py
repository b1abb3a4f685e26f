"""Detects a loop that indexes cached data by its batch counter, which bypasses sharding."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from numpy import ndarray
from torch import Tensor

from thinwire.script.loops import enclosing_loops, evaluate


def cache_in_loop(batches: int) -> str:
    """Returns the name of a cache that the running loop reads with its loader; "" if there is none.

    Args:
        batches: the length of the unsharded loader. A cache has the same number of items.
    """
    for loop, variables in enclosing_loops(inspect.currentframe()):
        for node in _read_by_position(loop) if isinstance(loop, ast.For) else ():
            if _is_cache(node, variables, batches):
                return ast.unparse(node)
    return ""


def _read_by_position(loop: ast.For) -> Iterator[ast.expr]:
    """Yields what a loop zips, and what it indexes with the counter of its `enumerate`."""
    calls = (node for node in ast.walk(loop.iter) if isinstance(node, ast.Call))
    counter = ast.unparse(getattr(loop.target, "elts", [loop.target])[0])
    items = [node for node in ast.walk(loop) if isinstance(node, ast.Subscript)]
    reads = [item for item in items if isinstance(item.ctx, ast.Load)]
    for call in calls:
        if ast.unparse(call.func) == "zip":
            yield from call.args
        if ast.unparse(call.func) == "enumerate":
            yield from (read.value for read in reads if ast.unparse(read.slice) == counter)


def _is_cache(node: ast.expr, variables: Mapping[str, Any], batches: int) -> bool:
    with suppress(Exception):
        items = evaluate(node, variables)
        if type(items) in (Tensor, ndarray):
            return len(items) == batches and items.ndim > 1
        # A list of numbers may be a schedule rather than data.
        is_list = type(items) in (list, tuple) and len(items) == batches
        return is_list and not isinstance(items[0], int | float)
    return False
