"""The private names of torch with which a script's tensor operations are watched for a time."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch
from torch import Tensor
from torch._functorch.pyfunctorch import temporarily_clear_interpreter_stack
from torch.autograd import Function
from torch.overrides import TorchFunctionMode, _get_current_function_mode_stack

from thinwire.base.private_apis.torch import eagerly

Observer = Callable[[Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]
"""Gets a function, and its positional and keyword arguments. Calls it, and returns its result."""


class OperationWatch(TorchFunctionMode):
    """Reports each function of torch that this thread calls between `start` and `stop`.

    A custom autograd function is reported as one operation. Compiled functions run as plain Python
    meanwhile, since the compiler would hide their operations. A backward pass ends the watch.

    Attributes:
        is_on: whether operations are reported.
    """

    def __init__(self, observer: Observer) -> None:
        super().__init__()  # type: ignore[no-untyped-call, unused-ignore]
        self.is_on = False
        self._observer = observer
        self._undo = ExitStack()

    def start(self) -> None:
        """Begins to report operations, unless it has begun."""
        if self.is_on:
            return
        self.is_on = True
        self._undo.enter_context(eagerly())
        self._patch()
        torch._C._push_on_torch_function_stack(self)

    def stop(self) -> None:
        """Stops reporting operations. Modes that the script has entered since `start` remain."""
        if not self.is_on:
            return
        self.is_on = False
        self._undo.close()
        modes = _get_current_function_mode_stack()  # type: ignore[no-untyped-call, unused-ignore]
        for _ in modes:
            torch._C._pop_torch_function_stack()
        for mode in modes:
            if mode is not self:
                torch._C._push_on_torch_function_stack(mode)

    def _patch(self) -> None:
        own_apply = vars(Function)["apply"]
        own_backward = Tensor.backward

        def apply(function: type[Function], /, *args: Any, **kwargs: Any) -> Any:
            run = own_apply.__get__(None, function)
            if self not in _get_current_function_mode_stack():  # type: ignore[no-untyped-call, unused-ignore]
                return run(*args, **kwargs)
            self.stop()
            try:
                return self._observer(run, args, kwargs)
            finally:
                self.start()

        # Inside `__torch_function__` a mode cannot be removed, since torch puts it back afterwards.
        def backward(tensor: Tensor, /, *args: Any, **kwargs: Any) -> Any:
            self.stop()
            return own_backward(tensor, *args, **kwargs)  # type: ignore[no-untyped-call]

        for owner, name, new in (
            (Function, "apply", classmethod(apply)),
            (Tensor, "backward", backward),
        ):
            self._undo.callback(setattr, owner, name, vars(owner)[name])
            setattr(owner, name, new)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        # torch passes the patched name, whose patch has already seen this call.
        if func is torch.autograd.backward or func is torch.autograd.grad:
            func = inspect.unwrap(func)
        if torch.compiler.is_compiling() or torch.jit.is_tracing() or not self.is_on:  # type: ignore[attr-defined, no-untyped-call, unused-ignore]
            return func(*args, **kwargs)
        return self._observer(func, args, kwargs)


def unwatched() -> AbstractContextManager[Any]:
    """Returns a context in which no `OperationWatch` reports anything."""
    return torch._C.DisableTorchFunction()  # type: ignore[no-any-return, unused-ignore]


def is_custom_function(function: Any) -> bool:
    """Returns whether an operation is the `apply` of a custom autograd function."""
    owner = getattr(function, "__self__", None)
    return isinstance(owner, type) and issubclass(owner, Function)


def is_view(tensor: Tensor) -> bool:
    """Returns whether a tensor is a view of another."""
    return tensor._is_view()


def outside_transforms() -> AbstractContextManager[Any]:
    """Returns a context that no transform of `torch.func` encloses."""
    return temporarily_clear_interpreter_stack()  # type: ignore[no-untyped-call, no-any-return, unused-ignore]
