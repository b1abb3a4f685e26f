"""The scalars that are sums over the rows of all machines, and whose values are still *pending*.

A loss that is only scaled, added up and backpropagated needs no value. So its sums can cross the
link during the backward pass, and no machine waits in the middle of its step.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import ref

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.private_apis.deferred import (
    Deferred,
    Operator,
    Values,
    is_unknown,
    tensors_among,
    without_autocast,
)
from thinwire.script.join_mode.split.at_model.rows import snapshot

NEED_NO_VALUES = {
    "empty_like", "full_like", "new_empty", "new_empty_strided", "new_full", "new_ones",
    "new_zeros", "ones_like", "zeros_like",
}  # fmt: skip
ALIASES = {"alias", "detach"}
ADDITIVE = {"_to_copy", "add", "clone", "mean", "neg", "rsub", "sub", "sum"}
"""The backward formulas of these operators need no operand."""


class PendingScalars:
    """The pending scalars of one process.

    They are all computed together, in the order of their creation. So the script cannot write to
    one before those that follow from it have been computed.
    """

    def __init__(self) -> None:
        self._pending: list[ref[_Scalar]] = []

    def of_sums(self, finish: Callable[[Tensor], Tensor], sums: Values, own: Tensor) -> Deferred:
        """Returns the scalar that `finish` makes of each sample's sum; `own` are this machine's."""
        return self.add(lambda: finish(sums.read()), finish(own))

    def add(self, compute: Callable[[], Tensor], like: Tensor) -> Deferred:
        """Returns a scalar with the type and the device of `like`."""
        scalar = _Scalar(self, compute, like)
        self._pending.append(ref(scalar))
        return Deferred(scalar, (), like)

    def compute_all(self) -> None:
        """Computes the scalars that the script still has."""
        while self._pending:
            scalar = self._pending[0]()
            if scalar is not None:
                scalar.compute()
            del self._pending[0]


class _Scalar:
    """The value of a pending scalar. It implements `Values`, which documents the methods."""

    def __init__(self, all_scalars: PendingScalars, compute: Callable[[], Tensor], like: Tensor):
        self._all_scalars = all_scalars
        self._compute: Callable[[], Tensor] | None = compute
        self._value = like

    @property
    def is_known(self) -> bool:
        return self._compute is None

    def compute(self) -> None:
        if self._compute is not None:
            with torch.no_grad(), without_autocast():
                self._value = self._compute()
            self._compute = None

    def shared(self) -> Tensor:
        if self._compute is not None:
            self._all_scalars.compute_all()
        return self._value

    read = shared

    def defer(self, operator: Operator, arguments: dict[str, Any]) -> Any:
        if operator.name in NEED_NO_VALUES:
            return operator.call(**arguments | {"self": self._value})
        if operator.name in ALIASES:
            return Deferred(self, (), self._value)
        tensors = tensors_among(arguments)
        if any(tensor.dim() for tensor in tensors) or not _needs_no_value(operator, arguments):
            return None
        if arguments.get("device") == host.CPU:  # The script is about to read it.
            return None
        kept = {key: _kept(value) for key, value in arguments.items()}
        # Until a scalar is known, its value is that of this machine's rows, and gives the type.
        compute = partial(_run, operator, kept)
        return self._all_scalars.add(compute, compute())


def _needs_no_value(operator: Operator, arguments: dict[str, Any]) -> bool:
    """Returns whether an operator's backward formula is free of pending values."""
    if operator.name in ("mul", "div"):
        factor = arguments["other"]
        if operator.name == "mul" and is_unknown(factor):
            factor = arguments["self"]
        return not (is_unknown(factor) or getattr(factor, "requires_grad", False))
    return operator.name in ADDITIVE


def _kept(value: Any) -> Any:
    if isinstance(value, Deferred):
        return value.provider if is_unknown(value) else snapshot(value.provider.read())
    return snapshot(value) if isinstance(value, Tensor) else value


def _run(operator: Operator, kept: dict[str, Any]) -> Tensor:
    arguments = {
        key: each._value if isinstance(each, _Scalar) else each for key, each in kept.items()
    }
    result: Tensor = operator.call(**arguments)
    return result
