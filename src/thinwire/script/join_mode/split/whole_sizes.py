"""Finds out whether a script divides anything by the size of its dataset or of a whole batch.

A sum over this machine's samples is too small for such a divisor, so figures.py then warns. This
module finds the divisions in the script's source, and looks up their divisors in its variables.
"""

from __future__ import annotations

import ast
import linecache
import sys
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from torch.utils.data import Sampler

from thinwire.base.callers import package_of
from thinwire.base.private_apis.python import names_of
from thinwire.script.join_mode.split.script_frames import TRAINERS, frames_outside
from thinwire.script.loops import evaluate, parse_nodes


class WholeSizes(NamedTuple):
    """The numbers of samples that one machine would see; 0 if a number is unknown."""

    batch: int = 0
    dataset: int = 0


def may_divide_by(sizes: WholeSizes) -> bool:
    """Returns False only if no file of the script's running functions divides by a whole size."""
    frames = [f for f in frames_outside(TRAINERS) if package_of(f) not in sys.stdlib_module_names]
    sources = ["".join(linecache.getlines(frame.f_code.co_filename)) for frame in frames]
    has_source_of_loop = any(sources[:1])  # The innermost frame reads the loader.
    if not (all(sizes) and has_source_of_loop):
        return True
    return any(
        _Divisions(parse_nodes(source), names_of(frame), sizes).has_whole_divisor()
        for frame, source in zip(frames, sources, strict=True)
    )


class _Divisions:
    """The divisions in one file, evaluated with the variables of one running function."""

    def __init__(
        self, nodes: list[ast.AST], variables: Mapping[str, Any], sizes: WholeSizes
    ) -> None:
        self._variables = variables
        self._sizes = sizes
        self._quotients: list[tuple[ast.expr, ast.expr]] = []
        self._assigned: defaultdict[str, list[ast.expr]] = defaultdict(list)
        # A running sum may equal a whole size by chance, as after two halves of a batch.
        self._running_sums: set[str] = set()
        for node in nodes:
            if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div):
                self._quotients.append((node.left, node.right))
            elif isinstance(node, ast.AugAssign) and isinstance(node.op, ast.Div):
                self._quotients.append((node.target, node.value))
            elif isinstance(node, ast.Assign):
                self._assigned[ast.unparse(node.targets[0])].append(node.value)
            elif isinstance(node, ast.AugAssign):
                self._running_sums.add(ast.unparse(node.target))
                self._assigned[ast.unparse(node.target)].append(node.value)

    def has_whole_divisor(self) -> bool:
        """Returns whether anything but a whole size is divided by a whole size."""
        # `len(dataset) / batch_size` is a number of steps, and no metric.
        return any(
            self._has_whole_size(divisor) and not self._is_whole_size(dividend)
            for dividend, divisor in self._quotients
        )

    def _has_whole_size(self, expression: ast.expr, seen: tuple[str, ...] = ()) -> bool:
        """Returns whether any part of an expression is a whole size.

        A running sum or a variable without a value stands for all that the file assigns to it, as
        with `n = len(dataset)` after the loop. `seen` holds the variables that led here.
        """
        for node in ast.walk(expression):
            if not isinstance(node, ast.Name | ast.Attribute | ast.Subscript | ast.Constant):
                continue
            name = ast.unparse(node)
            is_running_sum = name in self._running_sums
            if not is_running_sum and self._is_whole_size(node):
                return True
            is_unbound = isinstance(node, ast.Name) and name not in self._variables
            if (is_running_sum or is_unbound) and name not in seen:
                values = self._assigned[name]
                if any(self._has_whole_size(value, (*seen, name)) for value in values):
                    return True
        return False

    def _is_whole_size(self, node: ast.expr) -> bool:
        """Returns whether an expression is a whole size, or a container of the whole dataset."""
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "len" and node.args:
            node = node.args[0]
        with suppress(Exception):
            value = evaluate(node, self._variables)
            if isinstance(value, int | float):
                return value in self._sizes
            # Not a loader, since thinwire treats a call of its `len` as the script's.
            if isinstance(value, Sampler) or hasattr(type(value), "__getitem__"):
                return len(value) == self._sizes.dataset
        return False
