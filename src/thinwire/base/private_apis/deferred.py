"""A tensor whose values are computed later, built on torch's private dispatcher."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache, partial
from typing import Any, NamedTuple, Protocol, Self

import torch
from torch import Tensor
from torch.utils._python_dispatch import return_and_correct_aliasing
from torch.utils._pytree import tree_map_only

_DATA: Any = Tensor.data


class Operator(NamedTuple):
    """One of torch's operators, below autograd and autocast.

    Args:
        call: runs it, and takes all arguments by their names.
        name: its name without the overload, such as "sum"; "" for an extension's.
        parameters: the names of its arguments.
        defaults: their default values.
        is_view: whether its results share the memory of its first argument.
        is_mutable: whether it writes to an argument.
        changes_shape: whether it makes its first argument another view, as `squeeze_` does.
        is_pointwise: whether each result is a fixed function of the elements at its position.
    """

    call: Callable[..., Any]
    name: str
    parameters: tuple[str, ...]
    defaults: dict[str, Any]
    is_view: bool
    is_mutable: bool
    changes_shape: bool
    is_pointwise: bool


@cache
def _describe_operator(overload: Any) -> Operator:
    schema = overload._schema
    namespace, _, name = schema.name.partition("::")
    tags = set(overload.tags)
    irregular = {torch.Tag.nondeterministic_seeded, torch.Tag.data_dependent_output}
    return Operator(
        call=overload,
        name=name if namespace == "aten" else "",
        parameters=tuple(each.name for each in schema.arguments),
        defaults={a.name: a.default_value for a in schema.arguments if a.has_default_value()},
        is_view=overload.is_view,
        is_mutable=schema.is_mutable,
        changes_shape=torch.Tag.inplace_view in tags,
        is_pointwise=torch.Tag.pointwise in tags and tags.isdisjoint(irregular),
    )


def values_among(arguments: dict[str, Any]) -> list[Any]:
    """Returns an operator's arguments, and the items of those that are lists."""
    values = [*arguments.values()]
    return values + [item for value in values if type(value) is list for item in value]


def tensors_among(arguments: dict[str, Any]) -> list[Tensor]:
    """Returns the tensors among an operator's arguments."""
    return [value for value in values_among(arguments) if isinstance(value, Tensor)]


class Values(Protocol):
    """Provides the values of a `Deferred`."""

    @property
    def is_known(self) -> bool:
        """Whether `shared` has nothing left to compute."""

    def shared(self) -> Tensor:
        """Returns the values, in the memory that all views and all writes use."""

    def read(self) -> Tensor:
        """Returns the values for an operator that only reads them. They may be a copy."""

    def defer(self, operator: Operator, arguments: dict[str, Any]) -> Any:
        """Returns an operator's result without these values; None if it needs them."""


class _KnownValues:
    """Values that have been provided. It implements `Values`, which documents the methods."""

    is_known = True

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor

    def shared(self) -> Tensor:
        return self._tensor

    read = shared

    def defer(self, operator: Operator, arguments: dict[str, Any]) -> None:
        return None


class Deferred(Tensor):
    """A tensor whose values are provided when an operator first needs them.

    Its shape, its dtype and its place in the autograd graph are known from the start. Autograd
    treats it as any other tensor, so hooks, views and writes in place keep their meaning.

    Attributes:
        provider: provides the values. It must not refer to any `Deferred`, since the graph may hold
            it, and Python cannot collect a cycle through the graph.
        origin: whatever its creator wants to know about it later; None by default.
        bypass_error: if some of its gradient bypasses it, the error for a script that asks for it.
    """

    provider: Values
    origin: Any = None
    bypass_error: Callable[[], Exception] | None = None
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def __new__(cls, provider: Values, shape: tuple[int, ...], like: Tensor) -> Self:
        """Returns a tensor with the strides, the dtype and the device of `like`."""
        layout = shape, like.stride(), like.storage_offset()
        make = partial(Tensor._make_wrapper_subclass, dtype=like.dtype, device=like.device)
        tensor: Self
        if torch.is_inference_mode_enabled():
            with torch.inference_mode(False):  # It may be a view of a normal tensor.
                tensor = make(cls, *layout)
        else:
            tensor = make(cls, *layout)
        tensor.provider = provider
        return tensor

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Defers an operator, or runs it on the values."""
        operator = _describe_operator(func)
        arguments = dict(zip(operator.parameters, args, strict=False), **kwargs or {})
        if operator.changes_shape and type(target := arguments["self"]) is Deferred:
            # Other tensors may share the provider, and keep their shapes.
            view = target.provider.shared().data
            func(**plain(arguments) | {"self": view})
            target.provider = _KnownValues(view)
            return return_and_correct_aliasing(func, args, kwargs or {}, view)  # type: ignore[no-untyped-call]
        unknown = next(filter(is_unknown, tensors_among(arguments)), None)
        if isinstance(unknown, Deferred):
            result = unknown.provider.defer(operator, arguments)
            if result is not None:
                return result
        # An extension's schema may not show a write, and those of the collectives do not.
        only_reads = operator.name and not (operator.is_view or operator.is_mutable)
        values_of = _read if only_reads else _shared
        for name, value in arguments.items():
            if type(value) is Deferred:
                arguments[name] = values_of(value)
            elif type(value) is list:
                arguments[name] = [values_of(v) if type(v) is Deferred else v for v in value]
        return func(**arguments)

    @property
    def data(self) -> Tensor:
        """See `Tensor.data`."""
        data: Tensor = _DATA.__get__(self)
        return data

    @data.setter
    def data(self, new: Tensor) -> None:
        values = plain(new).data
        self.provider = _KnownValues(values)
        self.origin = None
        _DATA.__set__(self, Deferred(self.provider, values.shape, values))

    def expose_memory(self) -> None:
        """Gives this tensor the memory of its values, which C++ code may read directly."""
        torch._functionalize_unsafe_set(self, self.provider.shared())  # type: ignore[attr-defined, unused-ignore]

    @property
    def has_watched_gradient(self) -> bool:
        """Whether a hook or `retain_grad` waits for this tensor's gradient."""
        return bool(self._backward_hooks) or self.retains_grad

    def require_gradient(self) -> None:
        """Raises `bypass_error`, if there is one."""
        if self.bypass_error is not None:
            raise self.bypass_error()

    def register_hook(self, hook: Any) -> Any:
        """See `Tensor.register_hook`."""
        self.require_gradient()
        return super().register_hook(hook)  # type: ignore[no-untyped-call]

    def retain_grad(self) -> None:
        """See `Tensor.retain_grad`."""
        self.require_gradient()
        super().retain_grad()

    # These read a tensor's memory without an operator, or refuse a subclass.

    def data_ptr(self) -> int:
        """Returns the address of the values."""
        return self.provider.shared().data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        """Returns the memory of the values."""
        return self.provider.shared().untyped_storage()

    def tolist(self) -> Any:
        """Returns the values as lists."""
        return self.provider.read().tolist()

    def numpy(self, *, force: bool = False) -> Any:
        """Returns the values as an array."""
        return self.provider.shared().numpy(force=force)

    def __dlpack__(self, **options: Any) -> Any:
        return self.provider.shared().__dlpack__(**options)

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return repr(plain(self))

    def __format__(self, specification: str) -> str:
        return format(plain(self), specification)

    def __deepcopy__(self, memo: Any) -> Tensor:
        return self.provider.read().clone()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.provider.shared().__reduce_ex__(protocol)  # type: ignore[no-untyped-call]


def _shared(tensor: Deferred) -> Tensor:
    return tensor.provider.shared()


def _read(tensor: Deferred) -> Tensor:
    return tensor.provider.read()


def is_unknown(value: Any) -> bool:
    """Returns whether a value is a `Deferred` whose values have yet to be provided."""
    return type(value) is Deferred and not value.provider.is_known


class _Plain(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tensor: Deferred) -> Tensor:
        return tensor.provider.shared().data

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        return gradients


def plain[T](value: T) -> T:
    """Replaces each `Deferred` in nested containers by a plain tensor with its memory and graph."""
    replaced: T = tree_map_only(Deferred, _Plain.apply, value)
    return replaced


def present_dispatch_keys() -> Callable[[], AbstractContextManager[Any]]:
    """Returns what restores this thread's state of autograd and autocast inside an operator."""
    included = torch._C._dispatch_tls_local_include_set()
    excluded = torch._C._dispatch_tls_local_exclude_set()
    return partial(torch._C._ForceDispatchKeyGuard, included, excluded)


def without_autocast() -> AbstractContextManager[Any]:
    """Returns a context that switches autocast off on all devices."""
    return torch._C._DisableAutocast()  # type: ignore[attr-defined, no-any-return, unused-ignore]
