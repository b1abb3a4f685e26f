"""Replaces methods of `Tensor`, but only for plain scalars that need a gradient."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor


class _ScalarMethod:
    """The class itself still shows torch's method, by which subclasses know their operations."""

    def __init__(self, method: Any, new: Callable[..., Any]) -> None:
        self._method = method
        self._new = new

    def __get__(self, tensor: Tensor | None, owner: type | None = None) -> Any:
        if type(tensor) is Tensor and tensor.requires_grad and tensor.numel() == 1:
            return partial(self._new, self._method, tensor)
        return self._method.__get__(tensor, owner)


def patch_scalars(name: str, new: Callable[..., Any]) -> None:
    """Lets a function serve for a method. It gets torch's method, and then the arguments."""
    setattr(Tensor, name, _ScalarMethod(getattr(Tensor, name), new))
