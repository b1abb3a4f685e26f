"""Makes the CPUs of different operating systems round an optimizer's step alike.

Synchronous steps need equal weights from equal gradients. But torch's build for Linux fuses a
product and a sum into one rounding where its build for Windows has two, so the first step of Adam
already differs. Here each such call becomes single operations, whose bits IEEE 754 fixes. Tensors
on a GPU are left alone: there the kernels do not come from the system's compiler.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode


def _add(x: Tensor, other: Tensor, *, alpha: float) -> Tensor:
    return x + other * alpha


def _sub(x: Tensor, other: Tensor, *, alpha: float) -> Tensor:
    return x - other * alpha


def _addcmul(x: Tensor, first: Tensor, second: Tensor, *, value: float = 1) -> Tensor:
    return (first * value).mul_(second).add_(x)


def _lerp(x: Tensor, end: Tensor, weight: float | Tensor) -> Tensor:
    return (end - x).mul_(weight).add_(x)


def _norm(x: Tensor, order: float = 2) -> Tensor:
    """The error of a float64 sum, in whatever order, vanishes in a float32."""
    norm: Tensor = torch.linalg.vector_norm(x, order, dtype=torch.float64)
    return norm.to(x.dtype)


_UNFUSED: dict[tuple[str, int, tuple[str, ...]], Callable[..., Tensor]] = {
    ("add", 2, ("alpha",)): _add,
    ("sub", 2, ("alpha",)): _sub,
    ("addcmul", 3, ()): _addcmul,
    ("addcmul", 3, ("value",)): _addcmul,
    ("lerp", 3, ()): _lerp,
    ("linalg_vector_norm", 2, ()): _norm,
}
"""By a call's name, its number of arguments and its keywords, as optimizers and clipping have."""


def _is_host_float(x: object) -> bool:
    return isinstance(x, Tensor) and x.is_cpu and x.is_floating_point() and not x.is_sparse


def _widened(x: Any) -> Any:
    """Torch, too, computes with 16-bit floats in float32."""
    return x.float() if isinstance(x, Tensor) and x.element_size() < 4 else x


class SameRounding(TorchFunctionMode):
    """Inside this context, torch's optimizers and its clipping give the same bits on any CPU."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        if name == "_foreach_norm" and not kwargs and all(map(_is_host_float, args[0])):
            return [_norm(each, *args[1:]) for each in args[0]]
        unfused = _UNFUSED.get((name.removesuffix("_"), len(args), tuple(kwargs)))
        if unfused is None or not _is_host_float(args[0]):
            return func(*args, **kwargs)
        result = unfused(*map(_widened, args), **kwargs)
        return args[0].copy_(result) if name.endswith("_") else result.to(args[0].dtype)


@contextmanager
def stepping_alike(optimizer: Optimizer) -> Iterator[None]:
    """Wraps a step. Groups on the host take torch's plain loop, not one call for all tensors."""
    groups = [group for group in optimizer.param_groups if all(p.is_cpu for p in group["params"])]
    # A scaler leaves it to a fused step to unscale the gradients.
    if not groups or getattr(optimizer, "found_inf", None) is not None:
        yield
        return
    chosen = [(group, name) for group in groups for name in ("fused", "foreach") if group.get(name)]
    for group, name in chosen:
        group[name] = False
    try:
        with SameRounding():
            yield
    finally:
        for group, name in chosen:
            group[name] = True
