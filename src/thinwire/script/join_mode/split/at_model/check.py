"""Checks that the parts of a model's call add up to the whole call.

A first pass shows that no tensor of the rows leaves the call except through its outputs. The call
then runs forward on all rows, and on two parts of unequal size. The parts must give the whole
call's outputs, and change the module in the same way. Then the gradients of two parts must add up.
Backward passes cost the most, so those two parts divide only a sample of the rows.

Dropout and BatchNorm are switched off meanwhile. Any other randomness is measured by a second whole
call, and allowed for. Since that noise could hide a coupling, a third whole call then has the first
one's random numbers, and other samples beside those of one part.

The passes run eagerly, so that their graphs can be read. That may need several times the memory of
a compiled call. If the GPU runs out of it, the check begins again with fewer rows in each eager
pass. The passes of all rows then run as the script's own call does.
"""

from __future__ import annotations

import inspect
import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from thinwire.base import host
from thinwire.base.global_rngs import TORCH_CPU_RNG, device_rngs, seeded
from thinwire.base.private_apis.module_calls import (
    Call,
    flatten,
    flatten_result,
    outside_write_logs,
)
from thinwire.base.private_apis.torch import eagerly, version_of
from thinwire.script.join_mode.split.at_model.dropout import WithoutDropout
from thinwire.script.join_mode.split.at_model.hooks import hooks_in, is_harmless
from thinwire.script.join_mode.split.at_model.rows import MIN_ROWS, Arguments, Positions, select
from thinwire.script.join_mode.split.at_model.state import (
    Changes,
    switched_off,
    without_trace,
)
from thinwire.script.join_mode.split.at_model.traces import RowTrace
from thinwire.script.join_mode.split.divisors import LossDivisors
from thinwire.script.join_mode.split.modules import BATCH_NORMS
from thinwire.script.join_mode.split.terms import LossGraph

MIN_EAGER_ROWS = 3
"""The fewest rows that have two parts of unequal size."""
GRADIENT_ROWS = 8
"""The number of rows whose gradients are compared."""
TOLERANCE = 1e-3
GPU_TOLERANCE = 0.02
HALF_TOLERANCE = 0.1
"""The relative errors that float32 on a CPU, TensorFloat-32, and 16-bit floats can explain."""
GRADIENT_SLACK = 3.0
"""A gradient may have this many times the relative error of an output."""
NOISE_FACTOR = 3.0
"""The parts may be this many times as far from the whole call as a second whole call is."""
KEPT_COLUMNS = 2048
"""About this many entries of each row of an output are compared, since logits can be huge."""
GRADIENT_ENTRIES = 64
"""About this many entries of each parameter's gradient are compared."""
DROPOUTS = (nn.Dropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d, nn.AlphaDropout)
NUMBERS = (int, float, torch.Size)
MIXES_ROWS = "has outputs for a sample that depend on the other samples"


class Kind(Enum):
    """How the whole value of an output follows from its parts."""

    ROWS = "it has entries for each row"
    MEAN = "it is a mean, such as a loss"
    SUM = "it is a sum"
    SAME = "it does not depend on the rows"


class Layout(NamedTuple):
    """How a call is split.

    Args:
        kinds: the kind of each leaf of the outputs.
        divisors: reads the divisor of each mean among the outputs, by the index of its leaf.
        is_random: whether the call uses torch's generators.
        form: the `loss_checksum` of the outputs; 0 if it may change with the rows.
        shapes_may_differ: whether the shape of a row's outputs may depend on the other rows.
        parameters: the number of the module's parameters, which tells it from a submodule.
        compiled_forms: the `loss_checksum` of each compiled graph, by the types of its nodes.
    """

    kinds: Sequence[Kind]
    divisors: dict[int, LossDivisors]
    is_random: bool
    form: int
    shapes_may_differ: bool
    parameters: int
    compiled_forms: dict[tuple[type, ...], int]


class NotAdditive(Exception):
    """A call fails on a part of its rows, or its parts do not add up. The text says why."""


class _Pass(NamedTuple):
    """The results of one call, without their graph.

    Args:
        outputs: the leaves of the outputs, with a sample of each tensor's columns.
        shapes: the shape of each leaf; () if it is no tensor.
        weights: the divisor of each scalar among them, by its index.
        gradients: a sample of the gradient of each scalar, and under -1 that of the other outputs.
        changes: what the call has done to the module.
    """

    outputs: list[Any]
    shapes: list[tuple[int, ...]]
    weights: dict[int, float]
    gradients: dict[int, Tensor]
    changes: Changes


def weight_of(divisors: LossDivisors, scalar: Tensor, rows: int, all_rows: int) -> float:
    """Returns the count over which a scalar is a mean, such as its labels; else its rows."""
    if scalar.grad_fn is None:
        return float(rows)
    return divisors.common_divisor(LossGraph(scalar), rows, all_rows)


def loss_checksum(outputs: Sequence[Any]) -> int:
    """Returns a checksum of how the losses among some outputs are put together; 0 if unknown."""
    scalars = (each for each in outputs if torch.is_tensor(each) and not each.dim())
    kinds = [graph.kind for graph in map(LossGraph, scalars) if graph.terms]
    return zlib.crc32(repr(kinds).encode()) if kinds else 0


def check_call(module: nn.Module, call: Call, arguments: Arguments) -> Layout:
    """Returns how a call is split, and leaves no trace of its passes.

    Raises:
        NotAdditive: the call cannot be split.
    """
    if arguments.rows < MIN_ROWS:
        raise NotAdditive(f"gets no tensor with at least {MIN_ROWS} rows")
    if not all(map(is_harmless, hooks_in(module))):
        raise NotAdditive("has a forward hook, which would see only a part")
    noisy_layers = [m for m in module.modules() if isinstance(m, DROPOUTS + BATCH_NORMS)]
    eager_rows = arguments.rows
    while True:
        with suppress(torch.OutOfMemoryError), switched_off("training", noisy_layers):
            return _check(module, call, arguments, eager_rows)
        # Smaller tensors would split the cached blocks, which could then not be released.
        torch.cuda.empty_cache()
        if eager_rows == MIN_EAGER_ROWS:
            raise NotAdditive("needs more GPU memory for its check than is free")
        eager_rows = max(eager_rows // 2, MIN_EAGER_ROWS)


def _check(module: nn.Module, call: Call, arguments: Arguments, eager_rows: int) -> Layout:
    """Implements `check_call`, with at most `eager_rows` rows in each eager pass."""
    passes = _Passes(module, call, arguments, eager_rows)
    rows = arguments.rows
    all_rows = tuple(range(rows))
    count = min(GRADIENT_ROWS, eager_rows)
    # The rows are spread out, since a batch may be sorted.
    sample = tuple(row * rows // count for row in range(count))
    trace = passes.trace(sample[:MIN_EAGER_ROWS])
    # The sample is first, since only eager passes show what a call does to its module.
    of_sample = passes.compare(sample, has_gradients=True)
    comparison = of_sample if sample == all_rows else passes.compare(all_rows, has_gradients=False)
    kinds = comparison.kinds()
    comparison.check_changes()
    if passes.is_random:
        among_others = passes.run(tuple(row - row % 3 for row in all_rows), seed=0)
        comparison.check_first_part(among_others, kinds)
    of_sample.check_gradients(kinds)
    if trace.keeps_rows:  # The script could read that tensor, or add it to its loss.
        raise NotAdditive("keeps a tensor of its samples beside its outputs")
    # The dropout that was switched off is random, too.
    has_dropout = passes.has_dropout or any(isinstance(m, DROPOUTS) for m in module.modules())
    form = passes.forms.pop() if len(passes.forms) == 1 else 0
    parameters = len([*module.parameters()])
    is_random = passes.is_random or has_dropout
    return Layout(kinds, passes.divisors, is_random, form, trace.reads_values, parameters, {})


def _tolerance(module: nn.Module, dtypes: set[torch.dtype]) -> float:
    """Returns the relative error that rounding explains, for a call that computes in `dtypes`."""
    if any(isinstance(m, BATCH_NORMS) and m.running_mean is None for m in module.modules()):
        return math.inf  # Such a layer cannot be switched off.
    if not dtypes.isdisjoint((torch.float16, torch.bfloat16)):
        return HALF_TOLERANCE
    return TOLERANCE if next(module.parameters()).device.type == "cpu" else GPU_TOLERANCE


class _Passes:
    """Runs a call on some of its rows.

    Args:
        module: the module that is called.
        call: calls the module.
        arguments: the whole arguments.
        eager_rows: a pass with more rows than this is compiled if the script's call is.

    Attributes:
        is_random: whether a pass has used torch's generators.
        divisors: see `Layout`.
        derived: the indices of the outputs that follow from the rows' values, after `trace`.
        forms: the `loss_checksum` of each eager pass's outputs.
    """

    def __init__(
        self, module: nn.Module, call: Call, arguments: Arguments, eager_rows: int
    ) -> None:
        self.is_random = False
        self.divisors: dict[int, LossDivisors] = {}
        self.forms: set[int] = set()
        self.derived: set[int] = set()
        self._module = module
        self._call = call
        self._arguments = arguments
        self._eager_rows = eager_rows
        self._params = [p for p in module.parameters() if p.requires_grad]
        self._generators = [TORCH_CPU_RNG, *device_rngs(self._params[0].device)]
        self._without_dropout = WithoutDropout()
        self._dtypes: set[torch.dtype] = set()
        self._changed_names: set[str] = set()

    @property
    def has_dropout(self) -> bool:
        """Whether a pass would have applied dropout."""
        return self._without_dropout.has_dropout

    def compare(self, positions: Positions, has_gradients: bool) -> _Comparison:
        """Runs the call on some rows, and on at least two parts of them."""
        thirds = positions[::3], tuple(row for n, row in enumerate(positions) if n % 3)
        size = self._eager_rows
        parts = [rows[n : n + size] for rows in thirds for n in range(0, len(rows), size)]
        whole = self.run(positions, 0, has_gradients)
        again = self.run(positions, 1, has_gradients) if self.is_random else whole
        results = [self.run(part, seed, has_gradients) for seed, part in enumerate(parts, 2)]
        tolerance = _tolerance(self._module, self._dtypes)
        return _Comparison(whole, again, results, parts, tolerance, self.derived)

    def trace(self, positions: Positions) -> RowTrace:
        """Runs the call on some rows, and keeps nothing but its trace."""
        trace = RowTrace()
        with _reporting_failure(), ExitStack() as stack:
            stack.enter_context(eagerly())
            stack.enter_context(seeded(self._generators, 0))
            stack.enter_context(without_trace(self._module))
            stack.enter_context(self._without_dropout)
            stack.enter_context(trace.recording())
            outputs = self._forward(positions, trace.add_rows)
        # Rows inside an object that could not be opened would reach the script as a part.
        objects = [each for each in outputs if not torch.is_tensor(each)]
        self.derived = {n for n, each in enumerate(outputs) if trace.is_derived(each)}
        del outputs
        trace.look_for_kept_rows()
        if any(isinstance(each, np.ndarray) for each in objects):
            raise NotAdditive("returns a NumPy array")
        self._dtypes = trace.dtypes
        return trace

    def run(self, positions: Positions, seed: int, has_gradients: bool = False) -> _Pass:
        with _reporting_failure():
            if len(positions) > self._eager_rows:
                return self._run_as_script(positions, seed)
            return self._run_eagerly(positions, seed, has_gradients)

    def _run_eagerly(self, positions: Positions, seed: int, has_gradients: bool) -> _Pass:
        all_rows = self._arguments.rows
        with ExitStack() as stack:
            stack.enter_context(eagerly())
            stack.enter_context(seeded(self._generators, seed))
            changes = stack.enter_context(without_trace(self._module))
            stack.enter_context(self._without_dropout)
            outputs = self._forward(positions)
            scalars = {n: t for n, t in enumerate(outputs) if torch.is_tensor(t) and not t.dim()}
            losses = {n: t for n, t in scalars.items() if t.requires_grad}
            gradients = {}
            if has_gradients:
                # A model that returns its loss is trained by it, and its other outputs may be huge.
                if not losses and (sums := [*_projections(outputs, positions, all_rows)]):
                    losses = {-1: sum(sums[1:], sums[0])}
                gradients = self._gradients(losses)
        self._changed_names.update(changes)
        self.forms.add(loss_checksum(outputs))
        weights = {
            n: weight_of(self.divisors.setdefault(n, LossDivisors()), t, len(positions), all_rows)
            for n, t in scalars.items()
        }
        return _new_pass(outputs, weights, gradients, changes)

    def _run_as_script(self, positions: Positions, seed: int) -> _Pass:
        # Where it can, this pass has the script's strides and modes, and so its compiled code.
        with ExitStack() as stack:
            stack.enter_context(seeded(self._generators, seed))
            changes = stack.enter_context(without_trace(self._module, self._changed_names))
            if self.has_dropout:
                stack.enter_context(self._without_dropout)
            outputs = self._forward(positions)
        return _new_pass(outputs, {}, {}, changes)

    def _forward(
        self, positions: Positions, mark: Callable[[Tensor], Tensor] = lambda tensor: tensor
    ) -> list[Any]:
        """Makes the call on copies of some rows, and returns the leaves of its outputs."""
        is_batch = positions == tuple(range(self._arguments.rows))

        def rows_of(tensor: Tensor) -> Tensor:
            return mark(_copy(tensor) if is_batch else select(tensor.detach(), positions))

        states = [generator.get_state() for generator in self._generators]
        result = self._arguments.apply(
            self._watched_call, positions, rows_of, lambda t: mark(_copy(t))
        )
        pairs = zip(self._generators, states, strict=True)
        self.is_random |= not all(each.get_state().equal(state) for each, state in pairs)
        return flatten_result(result)[0]

    def _watched_call(self, *args: Any, **kwargs: Any) -> Any:
        """Makes the call, and refuses a write to its arguments, which only a copy would get."""

        def contents() -> list[tuple[int, int]]:
            leaves = flatten((args, kwargs))[0]
            return [(id(each), version_of(each) if torch.is_tensor(each) else 0) for each in leaves]

        before = contents()
        result = self._call(*args, **kwargs)
        is_returned = any(result is each for each in (*args, *kwargs.values()))
        if not is_returned and contents() != before:
            raise NotAdditive("writes to its arguments")
        return result

    def _gradients(self, losses: dict[int, Tensor]) -> dict[int, Tensor]:
        samples = {}
        for index, loss in losses.items():
            try:
                samples[index] = self._gradient(loss)
            except torch.OutOfMemoryError:
                raise
            except RuntimeError:
                # Reentrant checkpoints do not allow this. The outputs must then be evidence enough.
                continue
        return samples

    def _gradient(self, loss: Tensor) -> Tensor:
        """Returns some entries of each parameter's gradient."""
        with outside_write_logs():
            # A sum times zero is the usual way to give unused parameters a gradient.
            LossGraph(loss).ignore_zero_weights()
        grad = inspect.unwrap(torch.autograd.grad)  # This is no pass of the script.
        # Given tensors, `grad` would suspend `WithoutDropout`, which a checkpoint needs to repeat
        # its forward pass.
        root, *edges = map(get_gradient_edge, [loss, *self._params])
        grads = grad([root], edges, [torch.ones_like(loss)], retain_graph=True, allow_unused=True)
        samples = []
        for p, each in zip(self._params, grads, strict=True):
            entries = p.new_zeros(()).expand(p.numel()) if each is None else each.flatten()
            samples.append(entries[:: p.numel() // GRADIENT_ENTRIES | 1].float().to(loss.device))
        return torch.cat(samples)


@contextmanager
def _reporting_failure() -> Iterator[None]:
    try:
        yield
    except (torch.OutOfMemoryError, NotAdditive):
        raise
    except Exception as error:
        raise NotAdditive(f"fails on a part of its rows ({type(error).__name__})") from error


def _copy(tensor: Tensor) -> Tensor:
    """Returns a copy that a call may change in place, with the same strides if possible."""
    if 0 in tensor.stride():
        return tensor.detach().clone()
    return tensor.new_empty_strided(tensor.shape, tensor.stride()).copy_(tensor.detach())


def _new_pass(
    outputs: Sequence[Any],
    weights: dict[int, float],
    gradients: dict[int, Tensor],
    changes: Changes,
) -> _Pass:
    shapes = [tuple(each.shape) if torch.is_tensor(each) else () for each in outputs]
    samples = [_sample_of_columns(_without_graph(each)) for each in outputs]
    changes = {name: _without_graph(value) for name, value in changes.items()}
    return _Pass(samples, shapes, weights, gradients, changes)


def _without_graph(value: Any) -> Any:
    """Returns a tensor or a number. Any other object is not compared, and may hold a graph."""
    if torch.is_tensor(value):
        return value.detach()
    return value if isinstance(value, NUMBERS) else None


def _sample_of_columns(output: Any) -> Any:
    if not torch.is_tensor(output) or output.dim() < 2:
        return output
    rows = output.flatten(1)
    return rows[:, :: rows.size(1) // KEPT_COLUMNS | 1].clone()


def _projections(outputs: Sequence[Any], positions: Positions, all_rows: int) -> Iterator[Tensor]:
    """Yields a sum of each output's entries, with weights that depend on the rows' positions."""
    for output in outputs:
        if torch.is_tensor(output) and output.requires_grad and not len(output) % len(positions):
            rows = output.reshape(len(positions), -1)
            of_rows = host.floats(positions).add(1).cos().to(rows.device)
            of_columns = torch.arange(rows.size(1), device=rows.device).cos()
            yield (rows * of_columns * of_rows[:, None]).sum() / all_rows


class _Comparison(NamedTuple):
    """Compares the passes of `parts` with the whole one. `again` is a second whole pass."""

    whole: _Pass
    again: _Pass
    results: Sequence[_Pass]
    parts: Sequence[Positions]
    tolerance: float
    derived: set[int]

    def kinds(self) -> list[Kind]:
        if any(len(result.outputs) != len(self.whole.outputs) for result in self.results):
            raise NotAdditive("returns a value for each row, instead of a tensor")
        return [self._kind_of(index) for index in range(len(self.whole.outputs))]

    def _kind_of(self, index: int) -> Kind:
        whole = self.whole.outputs[index]
        again = self.again.outputs[index]
        pieces = [result.outputs[index] for result in self.results]
        if not torch.is_tensor(whole):
            if isinstance(whole, NUMBERS) and any(piece != whole for piece in pieces):
                raise NotAdditive("returns a Python number that depends on the rows")
            return Kind.SAME
        if not whole.dim():
            return self._kind_of_scalar(index)
        whole_shape = self.whole.shapes[index]
        part_shapes = [result.shapes[index] for result in self.results]
        if all(shape == whole_shape for shape in part_shapes):
            if all(self._is_close(piece, whole, again) for piece in pieces):
                return Kind.SAME
            raise NotAdditive("returns a statistic of its rows")
        per_row = len(whole) // sum(map(len, self.parts))
        if part_shapes != [(per_row * len(part), *whole_shape[1:]) for part in self.parts]:
            raise NotAdditive("returns a tensor whose first dimension is not that of its input")
        for piece, part in zip(pieces, self.parts, strict=True):
            expected = select(whole, part, per_row), select(again, part, per_row)
            if whole.is_floating_point() and not self._is_close(piece, *expected):
                raise NotAdditive(MIXES_ROWS)
        return Kind.ROWS

    def _kind_of_scalar(self, index: int) -> Kind:
        whole = self.whole.outputs[index]
        values = [result.outputs[index].float() for result in self.results]
        is_integer = not whole.is_floating_point()
        if is_integer and index not in self.derived and whole and all(v == whole for v in values):
            return Kind.SAME  # A constant, such as the window of a cache.
        for kind in (Kind.SUM,) if is_integer else (Kind.MEAN, Kind.SUM):
            total = self._addends(values, index, kind).sum(0)
            if self._is_close(total, whole, self.again.outputs[index]):
                return kind
        raise NotAdditive("returns a loss that is no mean or sum over single samples")

    def _addends(self, values: Sequence[Tensor], index: int, kind: Kind) -> Tensor:
        """Returns (parts, ...): what each part adds to the whole value of an output or gradient."""
        if kind is not Kind.MEAN:
            return torch.stack([*values])
        weights = [result.weights[index] for result in self.results]
        total = sum(weights) or 1
        # A part without any label has a loss of NaN, and a weight of 0.
        pairs = zip(weights, values, strict=True)
        return torch.stack(
            [w / total * value if w else torch.zeros_like(value) for w, value in pairs]
        )

    def check_first_part(self, among_others: _Pass, kinds: Sequence[Kind]) -> None:
        """Compares the whole pass with one that has its random numbers, and every third row."""
        rows = sum(map(len, self.parts))
        shared_rows = tuple(range(0, rows, 3))
        for index, kind in enumerate(kinds):
            whole = self.whole.outputs[index]
            found = among_others.outputs[index]
            if not (self.whole.shapes[index] and whole.is_floating_point()):
                continue
            if kind is Kind.ROWS and found.shape == whole.shape:
                per_row = len(whole) // rows
                whole = select(whole, shared_rows, per_row)
                found = select(found, shared_rows, per_row)
            if found.shape != whole.shape or not self._is_close(found, whole, whole):
                raise NotAdditive(MIXES_ROWS)

    def check_gradients(self, kinds: Sequence[Kind]) -> None:
        pairs = zip(kinds, self.whole.shapes, strict=True)
        has_constant = any(kind is Kind.SAME and shape for kind, shape in pairs)
        for index, whole in self.whole.gradients.items():
            if index < 0 and has_constant:
                continue  # Its size may have passed for a number of rows.
            samples = [result.gradients[index] for result in self.results]
            addends = self._addends(samples, index, Kind.ROWS if index < 0 else kinds[index])
            # Rounding errors grow with the addends, which may nearly cancel in an untrained model.
            largest = float(addends.norm(dim=1).max())
            slack = GRADIENT_SLACK * max(1.0, largest / (float(whole.norm()) or math.inf))
            if not self._is_close(addends.sum(0), whole, self.again.gradients[index], slack):
                raise NotAdditive("has gradients of its parts that do not add up to the batch's")

    def check_changes(self) -> None:
        for result in self.results:
            for name in sorted(self.whole.changes.keys() | result.changes.keys()):
                whole = self.whole.changes.get(name)
                piece = result.changes.get(name)
                if torch.is_tensor(whole) and torch.is_tensor(piece):
                    is_same = whole.shape == piece.shape and self._is_close(piece, whole, whole)
                else:
                    is_same = not isinstance(whole, int | float | Tensor) or whole is piece
                    is_same = is_same or (not torch.is_tensor(whole) and whole == piece)
                if not is_same:
                    raise NotAdditive(f"keeps `{name}`, which depends on the samples")

    def _is_close(self, found: Tensor, whole: Tensor, again: Tensor, slack: float = 1) -> bool:
        """Returns False only if an error is proven. An overflow proves nothing."""
        whole = whole.detach().float()
        tolerance = slack * self.tolerance
        if self.again is not self.whole:  # Two random scalars may be close by chance.
            tolerance = max(tolerance, HALF_TOLERANCE * (whole.numel() == 1))
        allowed = tolerance * whole.norm() + NOISE_FACTOR * (again.detach().float() - whole).norm()
        return not (found.detach().float() - whole).norm() > allowed
