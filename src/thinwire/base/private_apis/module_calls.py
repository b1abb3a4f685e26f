"""The private names of torch with which a call of a module is split among machines."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch._C._dynamo.eval_frame import get_eval_frame_callback, set_eval_frame
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_flatten, tree_unflatten

from thinwire.base.private_apis.torch import TORCH, BeforeCall, is_forced_eager, never_compiled

Call = Callable[..., Any]
CallWrapper = Callable[[nn.Module, Call, tuple[Any, ...], dict[str, Any]], Any]
"""Gets a module, the function that calls it, and the arguments. Returns the call's result."""
Rebuild = Callable[[Iterator[Any]], Any]
"""Takes as many values as a result has leaves, and returns a like result that holds them."""
OBJECT_DEPTH = 3
_READING_TAGS = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}


def flatten(value: Any, is_leaf: Callable[[Any], bool] | None = None) -> tuple[list[Any], Any]:
    """Returns the leaves of nested containers, and their structure."""
    if value is None or isinstance(value, Tensor):  # Most are, and torch takes long to see it.
        return [value], None
    leaves, structure = tree_flatten(value, is_leaf)
    return leaves, structure


def unflatten(leaves: Iterable[Any], structure: Any) -> Any:
    """Inverts `flatten`."""
    return next(iter(leaves)) if structure is None else tree_unflatten(leaves, structure)


def flatten_result(result: Any, depth: int = OBJECT_DEPTH) -> tuple[list[Any], Rebuild]:
    """Like `flatten`, and also opens the objects that hold tensors, such as a dataclass.

    Example:
        >>> from types import SimpleNamespace
        >>> leaves, rebuild = flatten_result([SimpleNamespace(logits=torch.ones(2)), "text"])
        >>> leaves, rebuild(iter([1, 2]))
        ([tensor([1., 1.]), 'text'], [namespace(logits=1), 2])
    """
    leaves, structure = flatten(result)
    opened = [_open_object(leaf, depth) for leaf in leaves]

    def rebuild(values: Iterator[Any]) -> Any:
        return unflatten([rebuild_leaf(values) for _, rebuild_leaf in opened], structure)

    return [each for contents, _ in opened for each in contents], rebuild


def _open_object(leaf: Any, depth: int) -> tuple[list[Any], Rebuild]:
    # A container of an unknown type may keep its tensors twice: as items and as attributes.
    is_opaque = isinstance(leaf, Tensor | dict | list | tuple | set) or callable(leaf)
    if is_opaque or not (depth and hasattr(leaf, "__dict__")):
        return [leaf], next
    contents, rebuild_attributes = flatten_result(vars(leaf), depth - 1)
    if not any(map(torch.is_tensor, contents)):
        return [leaf], next

    def rebuild(values: Iterator[Any]) -> Any:
        twin = copy.copy(leaf)
        vars(twin).update(rebuild_attributes(values))
        return twin

    return contents, rebuild


def forward_hooks(module: nn.Module) -> list[Call]:
    """Returns the hooks that run before and after a module's forward pass."""
    names = ("_forward_pre_hooks", "_forward_hooks")
    tables = (TORCH.need(module, name, "split a model's calls") for name in names)
    return [hook for table in tables for hook in table.values()]


class AroundCall(BeforeCall):
    """Passes each call of a module to a wrapper, which may change its arguments and result."""

    def __init__(self, module: nn.Module, wrapper: CallWrapper) -> None:
        super().__init__(module, lambda *_: None)
        self._wrapper = never_compiled(wrapper)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Passes a call of the module to the wrapper."""
        module: Any = self._module()
        call = self._next or module._call_impl
        if torch.compiler.is_compiling():
            return call(*args, **kwargs)
        # DataParallel's replicas share the original's attributes.
        caller = sys._getframe(1).f_locals.get("self")
        if isinstance(caller, nn.Module) and caller is not module:
            return caller._call_impl(*args, **kwargs)  # type: ignore[no-untyped-call]
        if (compiler := get_eval_frame_callback()) is not None:
            call = partial(_call_with_compiler, compiler, call)
        return self._wrapper(module, call, args, kwargs)


def _call_with_compiler(compiler: Any, call: Call, /, *args: Any, **kwargs: Any) -> Any:
    """Makes a call under the `torch.compile` that a `never_compiled` caller has suspended."""
    suspended = set_eval_frame(None if is_forced_eager() else compiler)
    try:
        return call(*args, **kwargs)
    finally:
        set_eval_frame(suspended)


class WriteLog(TorchDispatchMode):
    """Copies some tensors before an operation first writes to them, so that they can be restored.

    Attributes:
        originals: each written tensor and its earlier values, by the tensor's ID.
    """

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.originals: dict[int, tuple[Tensor, Tensor]] = {}
        self._by_storage: dict[int, list[Tensor]] = {}
        for tensor in tensors:
            self._by_storage.setdefault(_storage_address(tensor), []).append(tensor)
        self._by_storage.pop(0, None)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        schema = func._schema
        if schema.is_mutable:
            values = (
                dict(zip((each.name for each in schema.arguments), args, strict=False)) | kwargs
            )
            for argument in schema.arguments:
                if argument.alias_info is not None and argument.alias_info.is_write:
                    self.keep(flatten(values.get(argument.name))[0])
        return func(*args, **kwargs)

    def keep(self, targets: Iterable[Any]) -> None:
        """Copies the logged tensors that share memory with `targets`, which are about to change."""
        for target in targets:
            for tensor in self._by_storage.pop(_storage_address(target), ()):
                self.originals[id(tensor)] = tensor, tensor.data.clone()


class OperationLog(TorchDispatchMode):
    """Reports each operation's inputs and outputs, and whether it turns values into sizes."""

    def __init__(self, report: Callable[[list[Tensor], list[Tensor], bool], None]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._report = report

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        inputs = [*filter(torch.is_tensor, flatten((args, kwargs))[0])]
        reads = func.overloadpacket is torch.ops.aten._pack_padded_sequence
        reads |= not _READING_TAGS.isdisjoint(func.tags)
        if func.overloadpacket is torch.ops.aten.index:  # Only a mask gives it a varying shape.
            reads = any(each.dtype in (torch.bool, torch.uint8) for each in inputs[1:])
        self._report(inputs, [*filter(torch.is_tensor, flatten(result)[0])], reads)
        return result


def is_plain_tensor(value: Any) -> bool:
    """Returns whether a value is a dense tensor or parameter, and not of a subclass."""
    return type(value) in (Tensor, nn.Parameter) and value.layout == torch.strided


def _storage_address(value: Any) -> int:
    return int(value.untyped_storage().data_ptr()) if is_plain_tensor(value) else 0


def outside_write_logs() -> AbstractContextManager[Any]:
    """Returns a context without any `WriteLog`, which would make a graph's numbers unreadable."""
    return _disable_current_modes()  # type: ignore[no-untyped-call, no-any-return, unused-ignore]
