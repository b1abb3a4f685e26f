"""The recorded operations that lead to a loss or to a layer's input, which can be repeated."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

import torch
from torch import Tensor

from thinwire.base.private_apis.module_calls import flatten, unflatten


class Role(Enum):
    """Where a tensor of a head comes from."""

    OUTPUT = "a layer or a model has returned it"
    MEAN = "it is a model's loss, which is known to add up"
    WEIGHT = "it is a parameter, or a function of parameters"
    SAMPLES = "the loader has yielded it, or it is computed from the batch without any layer"
    DATA = "it depends on no layer, and is not known to depend on the batch"
    UNKNOWN = "it has a gradient, and was computed out of sight"
    RESULT = "an operation of the head has computed it from a layer's output"


@dataclass(eq=False)
class Value:
    """A tensor of a head.

    Args:
        role: where it comes from.
        shape, device, requires_grad: those of the tensor.
        content: the tensor without its graph; None if an operation has returned it.
        is_copy: whether `content` is a copy, which the script cannot change.
        operation: the operation that has returned it.
        writes: the operations that have changed it in place. A view shares its base's list.
    """

    role: Role
    shape: tuple[int, ...]
    device: torch.device
    requires_grad: bool
    content: Tensor | None = None
    is_copy: bool = False
    operation: Operation | None = None
    index: int = 0
    writes: list[Operation] = field(default_factory=list)


@dataclass(eq=False)
class Operation:
    """One call of a function of torch.

    Args:
        number: its position among all recorded operations.
        function: the function.
        leaves, structure: its flattened arguments, with a `Value` in place of each tensor.
        has_grad: whether gradients were enabled.
        autocast: the type of device and the dtype of autocast; None if that was off.
        choices: the recorded values of the operands that are masks or indices, and results.
        is_choice: whether all its results are masks or indices that depend on a layer's output.
    """

    number: int
    function: Callable[..., Any]
    leaves: list[Any]
    structure: Any
    has_grad: bool
    autocast: tuple[str, torch.dtype] | None
    choices: Mapping[Value, Tensor]
    is_choice: bool

    @property
    def operands(self) -> list[Value]:
        """The tensors among the arguments."""
        return [leaf for leaf in self.leaves if isinstance(leaf, Value)]

    def run(self, tensors: Mapping[Value, Tensor]) -> list[Any]:
        """Returns the flattened result for these operands."""
        leaves = [
            tensors[leaf] if isinstance(leaf, Value) else _copy_if_generator(leaf)
            for leaf in self.leaves
        ]
        args, kwargs = unflatten(leaves, self.structure)
        device, dtype = self.autocast or ("cpu", None)
        autocast = torch.autocast(device, dtype, enabled=self.autocast is not None)
        with torch.set_grad_enabled(self.has_grad), autocast:
            return flat_results(self.function, args, self.function(*args, **kwargs))


def flat_results(function: Callable[..., Any], args: Sequence[Any], result: Any) -> list[Any]:
    """Returns a call's flattened results; for an assignment, the tensor that it changes."""
    is_assignment = getattr(function, "__name__", "") == "__setitem__"
    return [args[0]] if is_assignment else flatten(result)[0]


def _copy_if_generator(argument: Any) -> Any:
    """Returns a copy of a generator, which a call would advance; other arguments as they are."""
    if not isinstance(argument, torch.Generator):
        return argument
    return torch.Generator(argument.device).set_state(argument.get_state())


class Head:
    """The operations on which a tensor depends, such as a loss.

    Attributes:
        is_empty: whether there are none.
        devices: where they run.
        inputs: the tensors that enter them, in the order of their first use.
        direct_inputs: those among them that enter an operation on the layers' outputs.
    """

    def __init__(self, result: Value) -> None:
        self._result = result
        operations: set[Operation] = set()
        pending = [result]
        while pending:
            value = pending.pop()
            new = {*filter(None, [value.operation, *value.writes])} - operations
            operations |= new
            pending += (operand for operation in new for operand in operation.operands)
        self._operations = sorted(operations, key=lambda operation: operation.number)
        values = [*(value for each in self._operations for value in each.operands), result]
        self.devices = {value.device for value in values}
        self.is_empty = not operations
        self.inputs = [value for value in dict.fromkeys(values) if value.operation is None]
        direct = {result}
        for operation in operations:
            if any(value.role not in (Role.SAMPLES, Role.DATA) for value in operation.operands):
                direct.update(operation.operands)
        self.direct_inputs = [value for value in self.inputs if value in direct]
        # A result is dropped after its last use, since it may be as large as a model's logits.
        self._last_uses = {value: each for each in self._operations for value in each.operands}
        self._results: dict[Operation, list[Value]] = {}
        for value in dict.fromkeys(values):
            if value.operation is not None:
                self._results.setdefault(value.operation, []).append(value)

    def run(self, inputs: Mapping[Value, Tensor], keeps_choices: bool) -> Tensor:
        """Returns the result for these inputs, which it may change in place.

        Args:
            inputs: a tensor for each of `inputs`.
            keeps_choices: whether masks and indices keep their recorded values, and so all tensors
                their sizes.

        Raises:
            IndexError: recorded indices may not fit a tensor whose size depends on the inputs.
        """
        tensors = {**inputs}
        for operation in self._operations:
            if keeps_choices and operation.is_choice:
                continue
            if keeps_choices:
                tensors |= {value: t.to(value.device) for value, t in operation.choices.items()}
            _check_indices(operation, tensors)
            results = operation.run(tensors)
            tensors |= {value: results[value.index] for value in self._results.get(operation, ())}
            for value in {*operation.operands} - {self._result}:
                if self._last_uses[value] is operation:
                    del tensors[value]
        return tensors[self._result]


def _check_indices(operation: Operation, tensors: Mapping[Value, Tensor]) -> None:
    """Raises before a GPU would, since a GPU is unusable after an index that is out of range."""
    operands = operation.operands
    has_other_size = any(tensors[value].shape != value.shape for value in operands)
    unchanged = (value for value in operands if tensors[value].shape == value.shape)
    data = (tensors[value] for value in unchanged if value.role in (Role.DATA, Role.SAMPLES))
    if has_other_size and any(t.dim() and t.dtype in (torch.int32, torch.int64) for t in data):
        raise IndexError("the indices were computed for a tensor of another size")
