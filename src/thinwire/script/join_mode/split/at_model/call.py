"""One split call of a model.

A machine computes its own rows, and the script gets tensors that stand for the whole outputs; see
outputs.py. The call can be repeated for any other machine's rows, with that machine's dropout.

The machines' gradients are averaged with their *fractions* of the step as weights. So the gradient
for a machine's own rows is divided by its fraction, and the mean is the sum over all rows. Weights
that the script uses after the call get the whole gradient on each machine, and so in the mean.
"""

from __future__ import annotations

import inspect
import zlib
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.global_rngs import TORCH_CPU_RNG, device_rngs, seeded
from thinwire.base.private_apis.deferred import Deferred, present_dispatch_keys
from thinwire.base.private_apis.module_calls import Call, flatten_result
from thinwire.base.private_apis.torch import eagerly, version_of
from thinwire.errors import ConfigError
from thinwire.script.join_mode.split.at_model.check import Kind, Layout, loss_checksum, weight_of
from thinwire.script.join_mode.split.at_model.notes import Notes
from thinwire.script.join_mode.split.at_model.outputs import (
    Lineage,
    Repeats,
    Shares,
    Source,
    SplitRows,
    split_rows_of,
    with_rows_outermost,
)
from thinwire.script.join_mode.split.at_model.peers import CallPeers
from thinwire.script.join_mode.split.at_model.rows import (
    Arguments,
    Positions,
    sample_of,
    select,
    snapshot,
)
from thinwire.script.join_mode.split.at_model.state import (
    switched_off,
    without_trace,
)
from thinwire.script.join_mode.split.terms import LossGraph
from thinwire.script.join_mode.watch.generators import derive_seed

MAX_DEPTH = 32
"""At most this many calls hand their rows on to each other, since a repeat recurses through all."""
LATE_GRADIENT = (
    "the script asks for the gradient of a module's output, which it has already passed to another "
    "module. Each machine has that gradient only for its own rows. Call retain_grad() on the "
    "output before passing it on"
)


class _PartSummary(NamedTuple):
    """What the machines must know of each other's part before their scripts get any output.

    Args:
        form: the `loss_checksum` of the part's outputs.
        shapes: a checksum of the outputs' shapes, without their first dimension.
        values, weights: the value and the weight of each scalar output.
    """

    form: float
    shapes: float
    values: Sequence[float]
    weights: Sequence[float]

    def to_rows(self, rows: int) -> Tensor:
        """Returns the summary once for each row, so that it can be gathered like an output."""
        numbers = [self.form, self.shapes, *self.values, *self.weights]
        return torch.tensor([numbers] * rows, dtype=torch.float64, device=host.CPU)

    @staticmethod
    def of_row(row: Sequence[float]) -> _PartSummary:
        """Inverts `to_rows`."""
        form, shapes, *numbers = row
        count = len(numbers) // 2
        return _PartSummary(form, shapes, numbers[:count], numbers[count:])


class SplitCall:
    """Computes this machine's rows of a call, and gives the script whole outputs.

    Args:
        module: the module that is called.
        call: calls the module.
        arguments: the whole arguments.
        layout: how the outputs follow from their parts.
        shares: the rows of each machine.
        peers: the other machines.
        notes: fetches their rows.

    Attributes:
        has_new_term: whether some machine's loss has had a term that the check has not seen.
        depth: the most calls through which rows have passed without being gathered, with this one.
    """

    def __init__(
        self,
        module: nn.Module,
        call: Call,
        arguments: Arguments,
        layout: Layout,
        shares: Shares,
        peers: CallPeers,
        notes: Notes,
    ) -> None:
        self.shares = shares
        self.has_new_term = False
        self._module = module
        self._call = call
        self._arguments = arguments
        self._layout = layout
        self._peers = peers
        self._notes = notes
        self._device = next(module.parameters()).device
        kind = self._device.type
        self._autocast = partial(
            torch.autocast, kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)
        )
        self._dispatch_keys = present_dispatch_keys()
        inputs = arguments.cut_tensors
        self._origins = {id(t): origin for t in inputs if (origin := origin_of(t, shares))}
        earlier_calls = [origin.call for origin in self._origins.values()]
        self.depth: int = 1 + max((call.depth for call in earlier_calls), default=0)
        earlier = {id(batch): batch for call in earlier_calls for batch in call._batches}
        new_inputs = [tensor for tensor in inputs if id(tensor) not in self._origins]
        self._batches: tuple[Tensor, ...] = (*earlier.values(), *map(sample_of, new_inputs))
        self._seed = torch.initial_seed(), shares.place
        self._backward = _Backward(shares, peers)

    def run(self) -> Any:
        """Returns the whole outputs."""
        shares = self.shares
        kinds = self._layout.kinds
        self._peers.call_begins(self._device, shares.place)
        # A compiled graph would hide the divisor of a mean, by which the parts are weighted.
        stance = eagerly() if Kind.MEAN in kinds else nullcontext()
        with stance, self._own_generators(shares.machine):
            result = self._arguments.apply(self._call, shares.own_rows, self._own_rows_of)
        parts, rebuild = flatten_result(result)
        topic = zlib.crc32(f"{self._seed} {shares.rows} {self._layout.parameters}".encode())
        lineage = Lineage(topic, self._repeat, self._batches)
        outputs = [
            self._whole_rows(own, Source(lineage, index)) if kind is Kind.ROWS else own
            for index, (own, kind) in enumerate(zip(parts, kinds, strict=True))
        ]
        summaries = self._summaries(parts, lineage)
        form = self._layout.form
        self.has_new_term = bool(form and {each.form for each in summaries.values()} - {0, form})
        if self.has_new_term or len({each.shapes for each in summaries.values()}) > 1:
            # The check has not seen such parts, so each machine computes all rows.
            all_rows = tuple(range(shares.all_rows))
            return self._call_again(all_rows, lambda tensor: tensor, min(shares.rows))
        for index, value in self._whole_scalars(summaries).items():
            whole = partial(torch.full_like, parts[index], value)
            pass_back = partial(self._backward.pass_back, index)
            outputs[index] = _stand_for_whole(parts[index], whole, pass_back)
        return rebuild(iter(outputs))

    def _own_rows_of(self, tensor: Tensor) -> Tensor:
        origin = self._origins.get(id(tensor))
        if origin is None:
            return select(tensor, self.shares.own_rows)
        if isinstance(tensor, Deferred) and tensor.requires_grad:
            tensor.bypass_error = partial(ConfigError, LATE_GRADIENT)
        return origin.own

    def _own_generators(self, machine: int) -> AbstractContextManager[None]:
        """Gives a machine's rows their own dropout, and keeps the script's random numbers equal."""
        generators = [TORCH_CPU_RNG, *device_rngs(self._device)] if self._layout.is_random else []
        return seeded(generators, derive_seed(self._seed, machine) if generators else 0)

    # The forward pass.

    def _whole_rows(self, own: Tensor, source: Source) -> Tensor:
        rows = SplitRows(with_rows_outermost(own.detach()), source, self.shares, self._notes)
        pass_back = partial(self._backward.pass_back, source.number)
        # Rows whose shapes may differ must not travel before the summaries have shown that.
        new_tensor = partial(rows.new_tensor, is_wanted=not self._layout.shapes_may_differ)
        whole: Deferred = _stand_for_whole(own, new_tensor, pass_back)
        whole.origin = _Origin(self, source.number, own)
        return whole

    @property
    def _scalar_indices(self) -> list[int]:
        kinds = self._layout.kinds
        return [index for index, kind in enumerate(kinds) if kind in (Kind.MEAN, Kind.SUM)]

    def _summaries(self, parts: Sequence[Any], lineage: Lineage) -> dict[int, _PartSummary]:
        """Returns the summary of each machine that has rows, given this machine's outputs."""
        if not (self._scalar_indices or self._layout.shapes_may_differ):
            return {}
        shares = self.shares

        def repeat(machine: int, repeats: Repeats) -> list[Tensor]:
            with torch.enable_grad():
                outputs = self._repeat(machine, {})
            repeats[lineage] = [t.detach() if torch.is_tensor(t) else t for t in outputs]
            return [self._summarize(outputs, shares.rows[machine])]

        source = Source(Lineage(lineage.topic - 1, repeat, self._batches), 0)
        own = self._summarize(parts, shares.own_rows)
        table = SplitRows(own, source, shares, self._notes).read().tolist()
        return {
            machine: _PartSummary.of_row(table[rows[0]]) for machine, rows in shares.rows.items()
        }

    def _summarize(self, outputs: Sequence[Any], rows: Positions) -> Tensor:
        indices = self._scalar_indices
        divisors = self._layout.divisors
        all_rows = self.shares.all_rows
        shapes = [(*each.shape[1:],) for each in outputs if torch.is_tensor(each)]
        summary = _PartSummary(
            form=loss_checksum(outputs) or self._form_of_compiled(outputs, rows),
            shapes=zlib.crc32(str(shapes).encode()),
            values=[float(outputs[n].data) for n in indices],
            weights=[weight_of(divisors[n], outputs[n], len(rows), all_rows) for n in indices],
        )
        return summary.to_rows(len(rows))

    def _form_of_compiled(self, outputs: Sequence[Any], rows: Positions) -> int:
        """Returns the form of losses that a compiled graph hides. Each graph is looked at once."""
        if not self._layout.form:
            return 0
        graphs = (LossGraph(outputs[index]) for index in self._scalar_indices)
        key = tuple(type(node) for graph in graphs for node in graph.scalars)
        forms = self._layout.compiled_forms
        if key not in forms:
            result = self._call_again(rows, partial(select, positions=rows), self.shares.machine)
            forms[key] = loss_checksum(flatten_result(result)[0])
        return forms[key]

    def _whole_scalars(self, summaries: Mapping[int, _PartSummary]) -> dict[int, float]:
        kinds = self._layout.kinds
        values = {}
        for position, index in enumerate(self._scalar_indices):
            weights = {machine: each.weights[position] for machine, each in summaries.items()}
            factors = dict.fromkeys(weights, 1.0)
            if kinds[index] is Kind.MEAN and (total := sum(weights.values())):
                factors = {machine: weight / total for machine, weight in weights.items()}
            self._backward.factors[index] = factors
            # A part without any label has a loss of NaN, and a factor of 0.
            counted = (machine for machine in sorted(factors) if factors[machine])
            values[index] = sum(factors[m] * summaries[m].values[position] for m in counted)
        return values

    def _repeat(self, machine: int, repeats: Repeats) -> Sequence[Any]:
        """Returns the outputs of a machine's rows, as that machine has computed them."""
        rows = self.shares.rows[machine]

        def rows_of(tensor: Tensor) -> Tensor:
            if (origin := self._origins.get(id(tensor))) is None:
                return select(tensor, rows)
            earlier: Tensor = origin.call._repeat(machine, repeats)[origin.number]
            return earlier

        if self not in repeats:
            outputs = flatten_result(self._call_again(rows, rows_of, machine))[0]
            if not torch.is_grad_enabled():
                outputs = [t.detach() if torch.is_tensor(t) else t for t in outputs]
            repeats[self] = [with_rows_outermost(t) if torch.is_tensor(t) else t for t in outputs]
        return repeats[self]

    def _call_again(
        self, rows: Positions, rows_of: Callable[[Tensor], Tensor], machine: int
    ) -> Any:
        """Makes the call with a machine's random numbers, and leaves the module unchanged."""
        with ExitStack() as stack:
            stack.enter_context(self._dispatch_keys())  # An operator may be waiting for the rows.
            stack.enter_context(torch.enable_grad())  # The model may add hooks, or differentiate.
            stack.enter_context(self._peers.inside_call())
            stack.enter_context(self._own_generators(machine))
            # No `WriteLog` would see a normalization layer update its statistics.
            training_layers = (layer for layer in self._module.modules() if layer.training)
            stack.enter_context(switched_off("track_running_stats", training_layers))
            stack.enter_context(without_trace(self._module))
            stack.enter_context(self._autocast())
            stack.enter_context(eagerly())
            return self._arguments.apply(self._call, rows, rows_of)

    # The backward pass.

    def add_gradients(self, factors: Mapping[int, float], params: Sequence[Tensor]) -> None:
        """Repeats some machines' passes, and adds their gradients times a factor to `params`."""
        grad = inspect.unwrap(torch.autograd.grad)  # This is no pass of the script.
        for machine in self.shares.rows if self._backward.gradients else ():
            with torch.no_grad():
                seeds = self._backward.gradients_of(machine)
            with torch.enable_grad():
                outputs = self._repeat(machine, {})
            grads = grad([outputs[n] for n in seeds], params, [*seeds.values()], allow_unused=True)
            for p, each in zip(params, grads, strict=True):
                if each is not None:
                    p.grad = torch.zeros_like(p) if p.grad is None else p.grad
                    p.grad.add_(each, alpha=factors[machine])

    @property
    def kept_bytes(self) -> int:
        """The memory that is kept so that `add_gradients` can repeat the passes so far."""
        tensors: list[Tensor] = []
        for gradient in chain.from_iterable(self._backward.gradients.values()):
            tensors += gradient.lineage.operands if isinstance(gradient, Source) else [gradient]
        return sum(tensor.nbytes for tensor in tensors)

    def forget_gradients(self) -> None:
        """Discards the gradients of the backward passes so far."""
        self._backward.gradients.clear()


class _Backward:
    """All that the graph keeps of a call. It has no input, since a script may keep each loss.

    Attributes:
        factors: for each scalar, the factor with which each machine's value enters it.
        gradients: each whole output's gradient in each pass since the last exchange. Of a gradient
            that is split itself, only the source is kept.
    """

    def __init__(self, shares: Shares, peers: CallPeers) -> None:
        self.factors: dict[int, dict[int, float]] = {}
        self.gradients: dict[int, list[Tensor | Source]] = defaultdict(list)
        self._shares = shares
        self._peers = peers

    def pass_back(self, index: int, gradient: Tensor) -> Tensor:
        """Returns the gradient for this machine's part of an output, given that of the whole."""
        shares = self._shares
        # Another optimizer's exchange may have changed the plan since the call, as in a GAN.
        fraction = self._peers.fraction
        rows = split_rows_of(gradient)
        # A gradient that gets a graph of its own must pass through autograd.
        if rows and rows.part and rows.shares.match(shares) and not torch.is_grad_enabled():
            self.gradients[index].append(rows.part.source)
            return rows.part.own / fraction
        self.gradients[index].append(snapshot(gradient))
        return self._gradient_of_rows(gradient, index, shares.machine, shares.own_rows) / fraction

    def gradients_of(self, machine: int) -> dict[int, Tensor]:
        """Returns the gradient for a machine's part of each output, summed over the passes."""
        repeats: Repeats = {}
        rows = self._shares.rows[machine]

        def part_of(index: int, gradient: Tensor | Source) -> Tensor:
            if isinstance(gradient, Source):
                return gradient.repeat(machine, repeats)
            return self._gradient_of_rows(gradient, index, machine, rows)

        return {
            index: torch.stack([part_of(index, each) for each in gradients]).sum(0)
            for index, gradients in self.gradients.items()
        }

    def _gradient_of_rows(
        self, gradient: Tensor, index: int, machine: int, rows: Positions
    ) -> Tensor:
        if index in self.factors:
            return gradient * self.factors[index].get(machine, 0.0)
        return select(gradient, rows, len(gradient) // self._shares.all_rows)


class _Origin(NamedTuple):
    """The call that has returned a tensor, that output's number, and this machine's rows."""

    call: SplitCall
    number: int
    own: Tensor


def origin_of(tensor: Tensor, shares: Shares) -> _Origin | None:
    """Returns the origin of a tensor that is the unchanged output of a call with the same rows.

    A machine then has its rows of that tensor already, with their graph. Their gradient bypasses
    the tensor, so nothing may wait for it.
    """
    if not isinstance(tensor, Deferred) or tensor.origin is None or version_of(tensor):
        return None
    origin: _Origin = tensor.origin
    if tensor.has_watched_gradient or tensor.requires_grad != origin.own.requires_grad:
        return None
    if not isinstance(tensor.provider, SplitRows) or tensor.provider.may_have_changed:
        return None
    has_one_per_row = len(origin.own) == len(shares.own_rows)
    can_continue = origin.call.shares.match(shares) and origin.call.depth < MAX_DEPTH
    return origin if has_one_per_row and can_continue else None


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
