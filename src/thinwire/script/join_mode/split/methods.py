"""Replaces methods of `Tensor`, but only for plain scalars that need a gradient."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor

from thinwire.base.private_apis.torch import script_as_builtin


class _ScalarMethod:
    """A descriptor that replaces a `Tensor` method for plain scalars that require a gradient.

    Access on the class still returns torch's method, by which subclasses identify their operations.
    """

    def __init__(self, method: Any, new: Callable[..., Any]) -> None:
        self._method = method
        self._new = new

    def __get__(self, tensor: Tensor | None, owner: type | None = None) -> Any:
        if type(tensor) is Tensor and tensor.requires_grad and tensor.numel() == 1:
            return partial(self._new, self._method, tensor)
        return self._method.__get__(tensor, owner)


def patch_scalars(name: str, new: Callable[..., Any]) -> None:
    """Replaces a method of scalars with `new`, which gets torch's method and then the arguments."""
    setattr(Tensor, name, _ScalarMethod(getattr(Tensor, name), new))


def patch_function(name: str, new: Callable[..., Any]) -> None:
    """Replaces a one-tensor function of `torch` with `new` for scalars, as `patch_scalars` does."""
    function = getattr(torch, name)

    @wraps(function, assigned=("__module__", "__name__", "__doc__"))
    def patched(input: Any, **options: Any) -> Any:
        if torch.compiler.is_compiling():  # Dynamo knows torch's function only by its own name.
            return getattr(input, name)(**options)
        if type(input) is Tensor and input.requires_grad and input.numel() == 1 and not options:
            return new(function, input)
        return function(input, **options)

    patched.__qualname__ = name  # So that it can be pickled.
    script_as_builtin(patched, name)
    setattr(torch, name, patched)
