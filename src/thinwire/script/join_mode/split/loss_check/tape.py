"""Records the operations between a batch, a model's layers, and its losses.

A *layer* is any operation that combines a parameter with other tensors. A record begins anew at
each layer's output, and ends at the next layer, so a model's activations do not stay in memory.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from thinwire.base import host
from thinwire.base.private_apis.module_calls import flatten
from thinwire.base.private_apis.operations import OperationWatch, is_custom_function, is_view
from thinwire.base.private_apis.torch import is_capturing, is_transformed, untransformed
from thinwire.script.join_mode.split.at_model.rows import leading_size
from thinwire.script.join_mode.split.graph import Output, is_function_of_weights
from thinwire.script.join_mode.split.loss_check.head import (
    Head,
    Operation,
    Role,
    Value,
    flat_results,
)
from thinwire.script.join_mode.split.script_frames import line_of_unread_library, script_line
from thinwire.script.join_mode.split.terms import LossGraph
from thinwire.script.join_mode.watch.roles import local_ranks

MAX_ELEMENTS_ON_GPU = 1 << 22
"""The copy of a larger tensor is kept on the host, since the script may need the GPU's memory."""
MAX_LAYER_INPUTS = 16
READS = ("item", "tolist", "numpy", "__array__", "__bool__", "__int__", "__float__", "__index__")
"""The methods by which values leave torch, so that no record shows what becomes of them."""


class _Operand(NamedTuple):
    """A tensor as it was before an operation, and its value if it has been recorded."""

    tensor: Tensor
    role: Role
    value: Value | None = None

    @property
    def is_constant(self) -> bool:
        """Whether it cannot depend on the samples."""
        return self.role is Role.WEIGHT or (self.role is Role.DATA and self.tensor.numel() == 1)


class LayerInput(NamedTuple):
    """The operations that have prepared the input of a layer or a model, and where it is called."""

    head: Head
    place: str


class Tape:
    """Records heads while its `watch` is on.

    Attributes:
        watch: reports the script's operations.
        samples: the number of samples in the batch.
        layer_inputs: the inputs that the script has prepared, until they are checked.
        library_read: where a library has read the samples' values; "" if none has.
        has_checked_call: whether a call of a model is known to add up.
    """

    def __init__(self) -> None:
        self.watch = OperationWatch(self._observe)
        self.samples = 0
        self.layer_inputs: list[LayerInput] = []
        self.library_read = ""
        self.has_checked_call = False
        self._numbers = count()
        self._values: Any = WeakIdKeyDictionary()

    def clear(self) -> None:
        """Stops recording, and forgets all operations."""
        self.watch.stop()
        self._values.clear()
        self.layer_inputs = []
        self.library_read = ""
        self.has_checked_call = False

    def head_of(self, loss: Tensor) -> Head:
        """Returns the recorded operations on which a loss depends."""
        return Head(self._value_of(self._operand(loss)))

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Records nothing within a block."""
        was_on = self.watch.is_on
        self.watch.stop()
        try:
            yield
        finally:
            if was_on:
                self.watch.start()

    def add_batch(self, batch: Any) -> None:
        """Records a loader's batch, if each of its tensors has a row for each sample."""
        leaves = flatten({**batch} if isinstance(batch, Mapping) else batch)[0]
        tensors = [leaf for leaf in leaves if isinstance(leaf, Tensor)]
        with self.paused():
            if all(leading_size(t) == self.samples and not t.requires_grad for t in tensors):
                self._begin_at(tensors, Role.SAMPLES)

    def forget_batches(self) -> None:
        """Treats whatever the script has computed from earlier batches as constants."""
        for tensor, value in [*self._values.items()]:
            if value.role is Role.SAMPLES:
                del self._values[tensor]

    def add_arguments(self, arguments: Sequence[Any]) -> None:
        """Records what a model is about to get. The watch must be paused."""
        # A number may be a count of the batch's labels, by which the model divides its loss.
        operands = (self._operand(each) for each in arguments if leading_size(each) > 1)
        self._add_layer_inputs(operands, (Role.SAMPLES, Role.RESULT))

    def _add_layer_inputs(self, operands: Iterable[_Operand], roles: Container[Role]) -> None:
        for operand in operands:
            has_room = len(self.layer_inputs) < MAX_LAYER_INPUTS
            if operand.value is not None and operand.role in roles and has_room:
                head = Head(operand.value)
                self.layer_inputs += [] if head.is_empty else [LayerInput(head, script_line())]

    def add_outputs(self, outputs: Any, are_constant: Sequence[bool]) -> None:
        """Records what a model has returned, if the parts of that call are known to add up.

        Args:
            outputs: the result of the call.
            are_constant: for each of its leaves, whether it is independent of the samples.
        """
        self.has_checked_call = True
        for output, is_constant in zip(flatten(outputs)[0], are_constant, strict=False):
            if not isinstance(output, Tensor):
                continue
            if output.dim():
                role = Role.WEIGHT if is_constant else Role.OUTPUT
            else:
                role = Role.MEAN if LossGraph(output).is_of_samples else Role.WEIGHT
            self._begin_at([output], role)

    def _observe(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        leaves, structure = flatten((args, kwargs))
        operands = [self._operand(leaf) for leaf in leaves if isinstance(leaf, Tensor)]
        is_collective = str(getattr(function, "__module__", "")).startswith("torch.distributed")
        if is_collective or all(operand.role is Role.DATA for operand in operands):
            return function(*args, **kwargs)
        if getattr(function, "__name__", "") in READS and operands[0].role is Role.SAMPLES:
            self.library_read = self.library_read or line_of_unread_library()
        if _is_lookup(operands):  # Its table may be a whole dataset, which must not be copied.
            result = function(*args, **kwargs)
            if leading_size(result) == self.samples:
                self._begin_at([result], Role.SAMPLES)
            return result
        # The operation may change its operands in place, so they are copied first.
        if not any(operand.role is Role.WEIGHT for operand in operands):
            with suppress(RuntimeError):
                operands = [each._replace(value=self._value_of(each)) for each in operands]
        result = function(*args, **kwargs)
        results = flat_results(function, args, result)
        if any(map(torch.is_tensor, results)):
            # A lazy or nested tensor has no shape. What is computed from it counts as unknown.
            with suppress(RuntimeError, ValueError):
                self._record(function, leaves, structure, operands, results)
        return result

    def _record(
        self,
        function: Callable[..., Any],
        leaves: list[Any],
        structure: Any,
        operands: Sequence[_Operand],
        results: list[Any],
    ) -> None:
        outputs = [each for each in results if isinstance(each, Tensor)]
        if all(each.is_constant for each in operands):
            self._begin_at(outputs, Role.WEIGHT)
            return
        has_weight = any(each.role is Role.WEIGHT and each.tensor.numel() > 1 for each in operands)
        if self._is_layer(function, has_weight, outputs):
            self._add_layer_inputs(operands, (Role.SAMPLES,))
            # A residual stream would otherwise keep the outputs of all its layers.
            earlier = [each.tensor for each in operands if each.role is Role.RESULT]
            self._begin_at([*earlier, *outputs], Role.OUTPUT)
            return
        values = {id(each.tensor): self._value_of(each) for each in operands}
        is_of_batch = _are_of_batch(operands)
        is_choice = not is_of_batch and all(map(_is_discrete, outputs))
        used = (each.tensor for each in operands if each.role is Role.RESULT and not is_choice)
        device = operands[0].tensor.device.type
        casts = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)  # type: ignore[attr-defined, unused-ignore]
        operation = Operation(
            number=next(self._numbers),
            function=function,
            leaves=[values.get(id(leaf), leaf) for leaf in leaves],
            structure=structure,
            has_grad=torch.is_grad_enabled(),
            autocast=(device, torch.get_autocast_dtype(device)) if casts else None,
            choices={values[id(t)]: _copy_of(t) for t in used if _is_discrete(t)},
            is_choice=is_choice,
        )
        self._add_results(operation, values, results, Role.SAMPLES if is_of_batch else Role.RESULT)

    def _is_layer(
        self, function: Callable[..., Any], has_weight: bool, outputs: Sequence[Tensor]
    ) -> bool:
        """Returns whether an operation belongs to a model, and so is not repeated."""
        if function is inspect.unwrap(torch.autograd.grad):
            return True
        if outputs[0].is_leaf and outputs[0].requires_grad:  # A new graph begins.
            return True
        # A custom function may run layers, or communicate. A fused loss returns no matrix.
        if is_custom_function(function):
            return outputs[0].dim() > 1
        return has_weight and (outputs[0].dim() > 1 or outputs[0].shape == (self.samples,))

    def _begin_at(self, tensors: Sequence[Tensor], role: Role) -> None:
        for tensor in tensors:
            if not isinstance(tensor, nn.Parameter):
                self._values[tensor] = _input(tensor, role)

    def _add_results(
        self, operation: Operation, values: Mapping[int, Value], results: Sequence[Any], role: Role
    ) -> None:
        """Records an operation's results. `values` has its operands, by their tensors' IDs."""
        for index, tensor in enumerate(results):
            if not isinstance(tensor, Tensor):
                continue
            value = Value(role, (*tensor.shape,), tensor.device, tensor.requires_grad)
            value.operation = operation
            value.index = index
            if id(tensor) in values:
                value.writes = values[id(tensor)].writes
                value.writes.append(operation)
            elif is_view(tensor):
                value.writes = operation.operands[0].writes
            self._values[tensor] = value

    def _operand(self, tensor: Tensor) -> _Operand:
        if isinstance(tensor, nn.Parameter):
            return _Operand(tensor, Role.WEIGHT)
        value: Value | None = self._values.get(tensor)
        # A tensor that has gained a gradient since it was recorded has been changed out of sight.
        if value is not None and value.requires_grad >= tensor.requires_grad:
            return _Operand(tensor, value.role, value)
        if not tensor.requires_grad:
            role = Role.DATA
        elif tensor.is_leaf and (is_transformed(tensor) or not tensor.dim()):
            role = Role.WEIGHT
        else:
            role = Role.OUTPUT if tensor.dim() > 1 else Role.UNKNOWN
        return _Operand(tensor, role)

    def _value_of(self, operand: _Operand) -> Value:
        """Returns the value of an operand of a recorded operation."""
        value = operand.value or _input(operand.tensor, operand.role)
        # A weight lasts until the step, unless ranks shard it. It may be too large for a copy.
        lasts = value.role is Role.WEIGHT and local_ranks() == 1
        if value.content is not None and not (value.is_copy or lasts):
            value.content = _copy_of(value.content)
            value.is_copy = True
        # Data and weights may change between two uses, without a record.
        if operand.role not in (Role.DATA, Role.WEIGHT):
            self._values[operand.tensor] = value
        return value


def _are_of_batch(operands: Sequence[_Operand]) -> bool:
    return all(each.role in (Role.SAMPLES, Role.DATA) for each in operands)


def _is_lookup(operands: Sequence[_Operand]) -> bool:
    """Returns whether the batch's indices may select from a large tensor."""
    has_table = any(
        o.role is Role.DATA and o.tensor.numel() > MAX_ELEMENTS_ON_GPU for o in operands
    )
    has_indices = any(o.role is Role.SAMPLES and _is_discrete(o.tensor) for o in operands)
    return has_table and has_indices and _are_of_batch(operands)


def _is_discrete(tensor: Tensor) -> bool:
    return not (tensor.is_floating_point() or tensor.is_complex())


def _copy_of(tensor: Tensor) -> Tensor:
    is_large = tensor.numel() > MAX_ELEMENTS_ON_GPU and not is_capturing()
    return untransformed(tensor.to(host.CPU if is_large else tensor.device, copy=True))


def _input(tensor: Tensor, role: Role) -> Value:
    node = tensor.grad_fn
    # The difference between a weight and its pretrained value, for example, has no rows.
    if role is Role.OUTPUT and node is not None and not is_transformed(tensor):
        is_of_weights = is_function_of_weights(Output(node, tensor.output_nr))
        role = Role.WEIGHT if is_of_weights else role
    content = untransformed(Tensor.detach(tensor))
    return Value(role, (*tensor.shape,), tensor.device, tensor.requires_grad, content)
