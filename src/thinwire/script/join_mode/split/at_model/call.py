"""One split call of a model.

A machine computes its own rows, and receives the others' values in *notes* when the script first
uses them. It computes any that do not arrive itself, so a script always gets whole outputs.

The machines' gradients are averaged with their *fractions* of the step as weights. So the gradient
for a machine's own rows is divided by its fraction, and the mean is the sum over all rows. Weights
that the script uses after the call get the whole gradient on each machine, and so in the mean.
"""

from __future__ import annotations

import inspect
import json
import math
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.base.private_apis.module_calls import Call, Deferred, flatten, unflatten
from thinwire.base.private_apis.torch import eagerly, version_of
from thinwire.script.join_mode.split.at_model.check import Kind, Layout, loss_checksum, weight_of
from thinwire.script.join_mode.split.at_model.rows import (
    Arguments,
    Positions,
    fingerprint_of,
    index_of,
    select,
)
from thinwire.script.join_mode.split.at_model.state import generators_of, seeded, without_trace
from thinwire.script.join_mode.watch.generators import derive_seed

INPUT_TOLERANCE = 1e-3
"""Two machines' inputs count as equal if their fingerprints differ by this fraction."""
SCALARS = -1
"""Stands for all scalar outputs, which share one note."""
_FLOATS = {str(dtype): dtype for dtype in (torch.bfloat16, torch.float16, torch.float32)}
"""The types in which machines of different precisions may compute one output."""
_LENGTH = struct.Struct("<I")


class Shares(NamedTuple):
    """The division of one call.

    Args:
        machine: this machine's number.
        rows: the rows of each machine that has a share.
        own_rows: the rows that this machine computes, even if it has no share.
        fraction: this machine's weight in the mean of the step's gradients.
        seed: a number for the call that is equal on all machines.
    """

    machine: int
    rows: Mapping[int, Positions]
    own_rows: Positions
    fraction: float
    seed: int


class Peers(Protocol):
    """The other machines, as a call needs them."""

    @property
    def needs_no_values(self) -> bool:
        """Whether this machine only passes through its steps, or only times them."""

    def swap(self, note: bytes) -> Mapping[int, Bytes]:
        """Sends a note, and returns those that the other machines have sent."""

    def compare_generators(
        self, checksums: Mapping[int, Sequence[int]], device: torch.device
    ) -> None:
        """Is told the checksums of each machine's random generators before a call on `device`."""

    def inside_call(self) -> AbstractContextManager[None]:
        """Returns a context in which no further call is split."""


class _Scalars(NamedTuple):
    """What the machines must know of each other's part before their scripts get any output.

    Args:
        form: the `loss_checksum` of the part's outputs.
        pairs: the value and the weight of each scalar output.
        shapes: the shape of each other output, without its first dimension.
    """

    form: int = 0
    pairs: Sequence[Sequence[float]] = ()
    shapes: str = ""


class _NoteHead(NamedTuple):
    """The beginning of a note. The values of its rows follow."""

    topic: Sequence[int]
    rows: Sequence[int]
    inputs: Sequence[Sequence[float]]
    generators: Sequence[int]
    scalars: Sequence[Any]
    dtype: str


class SplitCall:
    """Computes this machine's rows of a call, and gives the script whole outputs.

    Args:
        module: the module that is called.
        call: calls the module.
        arguments: the whole arguments.
        layout: how the outputs follow from their parts.
        shares: the rows of each machine.
        peers: the other machines.
        generators: the checksums of this machine's random generators before the call.

    Attributes:
        has_same_inputs: False once a note has shown that another machine has another batch.
    """

    def __init__(
        self,
        module: nn.Module,
        call: Call,
        arguments: Arguments,
        layout: Layout,
        shares: Shares,
        peers: Peers,
        generators: Sequence[int],
    ) -> None:
        self.shares = shares
        self.has_same_inputs = True
        self._module = module
        self._call = call
        self._arguments = arguments
        self._layout = layout
        self._peers = peers
        self._generators = generators
        self._device = next(module.parameters()).device
        kind = self._device.type
        self._autocast = partial(
            torch.autocast, kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)
        )
        inputs = [arguments.leaves[index] for index in arguments.cut]
        self._earlier_calls = [t.source.call for t in inputs if is_split_output(t, shares)]
        self._fingerprint = fingerprint_of([t for t in inputs if not is_split_output(t, shares)])
        self._backward = _Backward(shares, arguments.rows)

    def run(self) -> Any:
        """Returns the whole outputs."""
        shares = self.shares
        kinds = self._layout.kinds
        # A compiled graph would hide the divisor of a mean, by which the parts are weighted.
        stance = eagerly() if Kind.MEAN in kinds else nullcontext()
        with stance, self._own_generators(shares.machine):
            result = self._arguments.apply(self._call, self._own_rows_of)
        outputs, structure = flatten(result)
        parts = self._scalars_of_parts(outputs)
        form = self._layout.form
        has_new_term = form and any(part.form not in (0, form) for part in parts.values())
        if has_new_term or len({part.shapes for part in parts.values()}) > 1:
            # The check has not seen such parts, so each machine computes all rows.
            return self._call_again(lambda tensor: tensor, min(shares.rows))
        scalars = self._whole_scalars(parts)
        for index, (own, kind) in enumerate(zip([*outputs], kinds, strict=True)):
            if kind is Kind.ROWS:
                per_row = len(own) // len(shares.own_rows)
                provide = partial(self._whole_rows, index, own.detach())
                deferred = partial(Deferred, own, per_row * self._arguments.rows, provide)
                outputs[index] = _stand_for_whole(
                    own, deferred, partial(self._backward.pass_back, index)
                )
                outputs[index].source = _Source(self, index, own)
            elif index in scalars:
                whole = partial(torch.full_like, own, scalars[index])
                outputs[index] = _stand_for_whole(
                    own, whole, partial(self._backward.pass_back, index)
                )
        return unflatten(outputs, structure)

    def _own_rows_of(self, tensor: Tensor) -> Tensor:
        if isinstance(tensor, Deferred) and is_split_output(tensor, self.shares):
            own: Tensor = tensor.source.own
            return own
        return select(tensor, self.shares.own_rows)

    def _own_generators(self, machine: int) -> AbstractContextManager[None]:
        """Gives a machine's rows their own dropout, and keeps the script's random numbers equal."""
        generators = generators_of(self._device) if self._layout.is_random else []
        return seeded(generators, derive_seed(self.shares.seed, machine) if generators else 0)

    # The forward pass.

    @property
    def _scalar_indices(self) -> list[int]:
        kinds = self._layout.kinds
        return [index for index, kind in enumerate(kinds) if kind in (Kind.MEAN, Kind.SUM)]

    def _scalars_of_parts(self, outputs: Sequence[Any]) -> dict[int, _Scalars]:
        """Returns the scalars of each machine that has rows, given this machine's outputs."""
        indices = self._scalar_indices
        if not (indices or self._layout.shapes_may_differ):
            return {}
        shares = self.shares
        divisors = self._layout.divisors
        all_rows = self._arguments.rows

        def describe(outputs: Sequence[Any], rows: Positions) -> _Scalars:
            pairs = [
                [float(outputs[n].data), weight_of(divisors[n], outputs[n], len(rows), all_rows)]
                for n in indices
            ]
            shapes = [(*each.shape[1:],) for each in outputs if torch.is_tensor(each)]
            return _Scalars(loss_checksum(outputs), pairs, str(shapes))

        own = describe(outputs, shares.own_rows)
        parts = {m: _Scalars(*head.scalars) for m, (head, _) in self._swap(SCALARS, own).items()}
        parts[shares.machine] = own
        for machine in shares.rows.keys() - parts.keys():
            is_fake = self._peers.needs_no_values
            parts[machine] = (
                own if is_fake else describe(self._repeat(machine), shares.rows[machine])
            )
        return {machine: parts[machine] for machine in sorted(shares.rows)}

    def _whole_scalars(self, parts: Mapping[int, _Scalars]) -> dict[int, float]:
        kinds = self._layout.kinds
        values = {}
        for position, index in enumerate(self._scalar_indices):
            pairs = {machine: part.pairs[position] for machine, part in parts.items()}
            factors = dict.fromkeys(pairs, 1.0)
            if kinds[index] is Kind.MEAN and (total := sum(weight for _, weight in pairs.values())):
                factors = {machine: weight / total for machine, (_, weight) in pairs.items()}
            self._backward.factors[index] = factors
            # A part without any label has a loss of NaN, and a factor of 0.
            values[index] = sum(factors[m] * value for m, (value, _) in pairs.items() if factors[m])
        return values

    def _whole_rows(self, index: int, own: Tensor) -> Tensor:
        shares = self.shares
        per_row = len(own) // len(shares.own_rows)
        has_share = shares.machine in shares.rows
        notes = self._swap(index, _Scalars(), host.bytes_of(own) if has_share else b"", own.dtype)
        dtypes = {m: _FLOATS.get(head.dtype, own.dtype) for m, (head, _) in notes.items()}
        whole = own.new_empty((per_row * self._arguments.rows, *own.shape[1:]))
        for machine, rows in shares.rows.items():
            shape = (per_row * len(rows), *own.shape[1:])
            values = notes[machine][1] if machine in notes else b""
            if machine == shares.machine:
                piece = own
            elif len(values) and len(values) == _bytes_of_tensor(shape, dtypes[machine]):
                data = torch.frombuffer(bytearray(values), dtype=dtypes[machine])
                piece = host.to_device(data.view(shape), own.device).to(own.dtype)
            elif self._peers.needs_no_values:
                piece = own[:1].expand(shape)
            else:
                piece = self._repeat(machine)[index].to(own.dtype)
            whole.index_copy_(0, index_of(rows, own.device, per_row), piece)
        # Each machine's script must get the same values, to make the same decisions.
        for dtype in _FLOATS.values():
            if dtype in dtypes.values():
                whole = whole.to(dtype).to(own.dtype)
        return whole

    def _swap(
        self, topic: int, scalars: _Scalars, values: Bytes = b"", dtype: torch.dtype | None = None
    ) -> dict[int, tuple[_NoteHead, Bytes]]:
        """Sends a note. Returns those of the machines that have made the same call."""
        shares = self.shares
        own = _NoteHead(
            [shares.seed, topic],
            shares.own_rows,
            self._inputs(),
            self._generators,
            scalars,
            str(dtype),
        )
        text = json.dumps(own).encode()
        notes = {}
        checksums = {shares.machine: self._generators}
        for machine, note in self._peers.swap(
            b"".join([_LENGTH.pack(len(text)), text, values])
        ).items():
            end = _LENGTH.size + _LENGTH.unpack_from(note)[0]
            head = _read_head(note[_LENGTH.size : end])
            if head is None or head.topic[1:] != own.topic[1:]:
                continue
            checksums[machine] = head.generators
            if not _are_close(head.inputs, own.inputs):
                self.has_same_inputs = False
            elif head.topic == own.topic and tuple(head.rows) == shares.rows.get(machine):
                notes[machine] = head, note[end:]
        self._peers.compare_generators(checksums, self._device)
        return notes

    def _inputs(self) -> list[list[float]]:
        earlier = (row for call in self._earlier_calls for row in call._inputs())
        return [*earlier, *self._fingerprint.tolist()]

    def _repeat(self, machine: int) -> list[Any]:
        """Returns the outputs of a machine's rows, as that machine has computed them."""
        rows = self.shares.rows[machine]

        def rows_of(tensor: Tensor) -> Tensor:
            if isinstance(tensor, Deferred) and is_split_output(tensor, self.shares):
                earlier: Tensor = tensor.source.call._repeat(machine)[tensor.source.index]
                return earlier
            return select(tensor, rows)

        return flatten(self._call_again(rows_of, machine))[0]

    def _call_again(self, rows_of: Callable[[Tensor], Tensor], machine: int) -> Any:
        """Makes the call with a machine's random numbers, and leaves the module unchanged."""
        with ExitStack() as stack:
            stack.enter_context(self._peers.inside_call())
            stack.enter_context(self._own_generators(machine))
            stack.enter_context(_without_statistics(self._module))
            stack.enter_context(without_trace(self._module))
            stack.enter_context(self._autocast())
            stack.enter_context(eagerly())
            return self._arguments.apply(self._call, rows_of)

    # The backward pass.

    def add_gradients(self, factors: Mapping[int, float], params: Sequence[Tensor]) -> None:
        """Repeats some machines' passes, and adds their gradients times a factor to `params`."""
        grad = inspect.unwrap(torch.autograd.grad)  # This is no pass of the script.
        gradients = self._backward.gradients
        for machine, rows in self.shares.rows.items() if gradients else ():
            with torch.enable_grad():
                outputs = self._repeat(machine)
            seeds = [self._backward.part_of(g, n, machine, rows) for n, g in gradients.items()]
            grads = grad([outputs[n] for n in gradients], params, seeds, allow_unused=True)
            for p, each in zip(params, grads, strict=True):
                if each is not None:
                    p.grad = torch.zeros_like(p) if p.grad is None else p.grad
                    p.grad.add_(each, alpha=factors[machine])

    def forget_gradients(self) -> None:
        """Discards the gradients of the backward passes so far."""
        self._backward.gradients = {}


class _Backward:
    """All that the graph keeps of a call. It has no input, since a script may keep each loss.

    Attributes:
        factors: for each scalar, the factor with which each machine's value enters it.
        gradients: each whole output's gradient, summed over the passes since the last exchange.
    """

    def __init__(self, shares: Shares, all_rows: int) -> None:
        self.factors: dict[int, dict[int, float]] = {}
        self.gradients: dict[int, Tensor] = {}
        self._shares = shares
        self._all_rows = all_rows

    def pass_back(self, index: int, gradient: Tensor) -> Tensor:
        """Returns the gradient for this machine's part of an output, given that of the whole."""
        earlier = self.gradients.get(index)
        self.gradients[index] = gradient.detach() + (0 if earlier is None else earlier)
        shares = self._shares
        return self.part_of(gradient, index, shares.machine, shares.own_rows) / shares.fraction

    def part_of(self, gradient: Tensor, index: int, machine: int, rows: Positions) -> Tensor:
        """Returns what a machine's rows get of a whole output's gradient."""
        if index in self.factors:
            return gradient * self.factors[index].get(machine, 0.0)
        return select(gradient, rows, len(gradient) // self._all_rows)


class _Source(NamedTuple):
    """The call that has returned a `Deferred`, that output's index, and this machine's rows."""

    call: SplitCall
    index: int  # type: ignore[assignment]
    own: Tensor


def is_split_output(tensor: Any, shares: Shares) -> bool:
    """Returns whether a tensor is the unchanged output of a call with the same rows.

    A machine then has its rows of that tensor already, with their graph.
    """
    if not isinstance(tensor, Deferred) or version_of(tensor):
        return False
    earlier = tensor.source.call.shares
    has_one_per_row = len(tensor.source.own) == len(shares.own_rows)
    return has_one_per_row and (earlier.rows, earlier.own_rows) == (shares.rows, shares.own_rows)


class _Whole(torch.autograd.Function):
    """Stands for a whole output, given this machine's part of it."""

    @staticmethod
    def forward(
        ctx: Any, own: Tensor, whole: Callable[[], Tensor], pass_back: Callable[[Tensor], Tensor]
    ) -> Tensor:
        ctx.pass_back = pass_back
        return whole()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        return ctx.pass_back(*gradients), None, None


_stand_for_whole: Callable[..., Any] = _Whole.apply


@contextmanager
def _without_statistics(module: nn.Module) -> Iterator[None]:
    """Keeps normalization layers from updating their statistics, which no `WriteLog` would see."""
    layers = [
        m for m in module.modules() if getattr(m, "track_running_stats", False) and m.training
    ]
    for layer in layers:
        vars(layer)["track_running_stats"] = False
    try:
        yield
    finally:
        for layer in layers:
            vars(layer)["track_running_stats"] = True


def _bytes_of_tensor(shape: Sequence[int], dtype: torch.dtype) -> int:
    return math.prod(shape) * dtype.itemsize


def _read_head(text: Bytes) -> _NoteHead | None:
    """Returns None for a note of another kind, since the machines' scripts may have parted."""
    try:
        return _NoteHead(*json.loads(bytes(text)))
    except (ValueError, TypeError):
        return None


def _are_close(first: Sequence[Sequence[float]], second: Sequence[Sequence[float]]) -> bool:
    return len(first) == len(second) and all(
        abs(total - other_total) <= INPUT_TOLERANCE * norm
        for (total, norm), (other_total, _) in zip(first, second, strict=True)
    )
