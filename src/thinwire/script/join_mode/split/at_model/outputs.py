"""The tensors of which each machine has only its own rows: a call's outputs, and what follows.

To the script, each is a whole `Deferred`. An operator that has a rule in rules.py runs on this
machine's rows, and returns another such tensor. Any other operator *gathers* the rows first. A sum
over all rows becomes a pending scalar (scalars.py), which a backward pass does not need.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from thinwire.base.private_apis.deferred import (
    Deferred,
    Operator,
    tensors_among,
    values_among,
    without_autocast,
)
from thinwire.script.join_mode.split.at_model.rows import Positions, index_of, select, snapshot
from thinwire.script.join_mode.split.at_model.rules import Rows, Rule, Sizes, rule_for
from thinwire.script.join_mode.split.at_model.scalars import ALIASES, NEED_NO_VALUES, PendingScalars


class Shares(NamedTuple):
    """The division of one call.

    Args:
        machine: this machine's number.
        rows: the rows of each machine that has a share.
        all_rows: the number of the call's rows.
        own_rows: the rows that this machine computes, even if it has no share.
        place: a checksum of the script's step and the call's number in it.
        step: the number of exchanges that this process has had before the call.
    """

    machine: int
    rows: Mapping[int, Positions]
    all_rows: int
    own_rows: Positions
    place: int
    step: int

    def match(self, other: Shares) -> bool:
        """Returns whether another call belongs to the same step, and is divided alike."""
        has_same_rows = self.rows == other.rows and self.own_rows == other.own_rows
        return self.step == other.step and has_same_rows


type Repeats = dict[object, Sequence[Any]]
"""The results of the lineages and the calls that have been repeated for one machine."""


@dataclass(frozen=True, eq=False)
class Lineage:
    """How any machine's rows of some results are computed. It keeps none of the results.

    Args:
        topic: a checksum of the operations, which is equal on all machines.
        compute: returns the results for a machine's rows.
        batches: a sample of each input of the calls from which the results follow.
        operands: the other tensors that have entered them.
    """

    topic: int
    compute: Callable[[int, Repeats], Sequence[Any]]
    batches: tuple[Tensor, ...]
    operands: tuple[Tensor, ...] = ()


class Source(NamedTuple):
    """One result of a lineage."""

    lineage: Lineage
    number: int

    @property
    def topic(self) -> int:
        """Names the result on all machines."""
        return self.lineage.topic + self.number

    def repeat(self, machine: int, repeats: Repeats) -> Tensor:
        """Returns a machine's rows, as that machine has computed them."""
        if self.lineage not in repeats:
            repeats[self.lineage] = self.lineage.compute(machine, repeats)
        result: Tensor = repeats[self.lineage][self.number]
        return result


class Gatherer(Protocol):
    """Fetches the other machines' rows; see notes.py."""

    scalars: PendingScalars

    def track(self, tensor: Deferred, is_wanted: bool) -> Deferred:
        """Records a new tensor, and returns it. A wanted one is sent along with the next note."""

    def count(self, topic: int) -> int:
        """Counts an operation. Returns how many of this step have had the same topic before."""

    def gather(self, rows: SplitRows) -> None:
        """Calls `rows.fill`."""


class _Part(NamedTuple):
    """This machine's rows of a tensor, and the way to compute any other's."""

    own: Tensor
    source: Source


class SplitRows:
    """The values of a tensor with rows. It implements `Values`, which documents the methods.

    Args:
        own: this machine's rows, without a graph. Its first dimension is the outermost in memory.
        source: computes any other machine's rows.
        shares: the rows of each machine.
        gatherer: fetches the other machines' rows.
        view_of: for a view, the values whose memory it shares, and the operation that gives it.

    Attributes:
        part: `own` and `source`; None once the values have been gathered.
        may_have_changed: whether the script may have written to the values.
    """

    def __init__(
        self,
        own: Tensor,
        source: Source,
        shares: Shares,
        gatherer: Gatherer,
        view_of: tuple[SplitRows, Callable[[Tensor], Tensor]] | None = None,
    ) -> None:
        self.part: _Part | None = _Part(own, source)
        self.shares = shares
        self.view_of = view_of
        self.may_have_changed = False
        self._gatherer = gatherer
        self._shape = (len(own) // len(shares.own_rows) * shares.all_rows, *own.shape[1:])
        self._whole: Tensor | None = None
        self._shares_memory = view_of is not None

    def new_tensor(self, is_wanted: bool = False) -> Deferred:
        """Returns a tensor that stands for these values."""
        assert self.part is not None
        return self._gatherer.track(Deferred(self, self._shape, self.part.own), is_wanted)

    @property
    def is_known(self) -> bool:
        """See `Values`."""
        return self.view_of[0].is_known if self.view_of else self.part is None

    def shared(self) -> Tensor:
        """See `Values`."""
        self.may_have_changed = True
        if self.view_of is None:
            return self.read()
        base, view = self.view_of
        return view(base.shared())

    def read(self) -> Tensor:
        """See `Values`. A small view of a large tensor, such as a first token, travels alone."""
        if self._whole is None and not self.is_known:
            self._gatherer.gather(self)
        if self.view_of is not None and self.is_known:
            return self.shared()
        assert self._whole is not None
        return self._whole

    def release(self) -> None:
        """Drops the part of a view whose base has been gathered."""
        if self.is_known:
            self.part = None

    def fill(self, pieces: Mapping[int, Tensor]) -> None:
        """Assembles the values from each machine's rows."""
        assert self.part is not None
        own = self.part.own
        with torch.inference_mode(False):  # The script may use the values outside of that mode.
            if self.view_of is None:
                whole = own.new_empty_strided(self._shape, own.stride())
                self.part = None
            else:
                whole = own.new_empty(self._shape)
        has_one_per_row = self._shape[0] == self.shares.all_rows
        by_row = whole if has_one_per_row else torch.unflatten(whole, 0, (self.shares.all_rows, -1))
        for machine, piece in pieces.items():
            rows = self.shares.rows[machine]
            entries = piece if has_one_per_row else torch.unflatten(piece, 0, (len(rows), -1))
            by_row.index_copy_(0, index_of(rows, own.device), entries)
        self._whole = whole

    def defer(self, operator: Operator, arguments: dict[str, Any]) -> Any:
        """See `Values`."""
        if operator.name in NEED_NO_VALUES and self.part is not None:
            like = self.part.own.new_empty(()).expand(self._shape)
            return operator.call(**arguments | {"self": like})
        if operator.name in ALIASES:
            return self.new_tensor()
        if self._whole is not None and not operator.is_view:  # A view that has travelled alone.
            return None
        is_target = getattr(arguments.get("self"), "provider", None) is self
        if operator.is_mutable and (self._shares_memory or not is_target):
            return None
        rule = rule_for(operator, arguments, self.shares.all_rows) if all(self._shape) else None
        if rule is None or not self._can_follow(rule):
            return None
        operation = _Operation(operator, rule, self.shares)
        if self.is_known:  # Its rows have come along with a pending operand.
            return None
        results = operation.run(self._gatherer.count)
        if operator.is_mutable:
            self.may_have_changed = True
            (self.part,) = results.parts
            return arguments["self"]
        self._shares_memory |= operator.is_view
        if rule.finish is not None:
            sums = self._new_rows(results.parts[0])
            sums.new_tensor(is_wanted=True)
            scalar = self._gatherer.scalars.of_sums(rule.finish, sums, results.parts[0].own)
            return (scalar, *rule.further) if rule.further else scalar
        return self._new_tensors(operator, arguments, results)

    def _new_tensors(self, operator: Operator, arguments: dict[str, Any], results: _Results) -> Any:
        # A script keeps or reads what has no graph. The rest mostly serves the backward pass.
        is_kept = not any(map(_needs_gradient, tensors_among(arguments)))
        tensors = []
        for number, part in enumerate(results.parts):
            if not part.own.dim():  # A loss without a reduction also returns a weight of 0.
                tensors.append(part.own)
            elif operator.is_view:
                view = partial(_view, operator, {**arguments, "self": None}, number)
                tensors.append(self._new_rows(part, view).new_tensor())
            else:
                is_wanted = is_kept or not part.own.is_floating_point()
                tensors.append(self._new_rows(part).new_tensor(is_wanted))
        return results.container(tensors) if results.container else tensors[0]

    def _new_rows(self, part: _Part, view: Callable[[Tensor], Tensor] | None = None) -> SplitRows:
        view_of = (self, view) if view else None
        return SplitRows(part.own, part.source, self.shares, self._gatherer, view_of)

    def _can_follow(self, rule: Rule) -> bool:
        """Returns whether a rule cuts all split operands, and no other one needs a gradient."""
        for value in values_among(rule.arguments):
            tensor = value.tensor if isinstance(value, Rows) else value
            if not isinstance(tensor, Tensor):
                continue
            rows = split_rows_of(tensor)
            if rows is not None and rows.shares.match(self.shares):
                if not isinstance(value, Rows):
                    return False
            elif _needs_gradient(tensor) or tensor.layout != torch.strided:
                return False
        return True


def split_rows_of(tensor: Tensor) -> SplitRows | None:
    """Returns the values of a tensor of which this machine has only its own rows; else None."""
    if type(tensor) is not Deferred or type(tensor.provider) is not SplitRows:
        return None
    return None if tensor.provider.is_known else tensor.provider


def with_rows_outermost(own: Tensor) -> Tensor:
    """Returns a dense tensor without an offset, whose strides stay the same with more rows."""
    if own.storage_offset():
        return own.clone(memory_format=torch.contiguous_format)
    strides = own.stride()
    is_dense = not strides or (strides[0] * own.shape[0] == own.numel() and 0 not in strides)
    return own if is_dense else own.contiguous()


def _needs_gradient(tensor: Tensor) -> bool:
    return tensor.requires_grad and torch.is_grad_enabled()


def _view(operator: Operator, arguments: dict[str, Any], number: int, base: Tensor) -> Tensor:
    result = operator.call(**arguments | {"self": base})
    view: Tensor = result if isinstance(result, Tensor) else result[number]
    return view


class _Results(NamedTuple):
    """The results of an operation, and the type that holds them; None for a single one."""

    parts: list[_Part]
    container: Callable[[list[Tensor]], Any] | None


class _Operation:
    """One use of a rule. It can be repeated for any machine, whatever the script changes later."""

    def __init__(self, operator: Operator, rule: Rule, shares: Shares) -> None:
        self._operator = operator
        self._compute = rule.compute
        self._shares = shares
        self._own_parts: dict[Source, Tensor] = {}
        self._operands: dict[int, Tensor] = {}
        self._description: list[object] = []
        self._arguments = {key: self._keep(value) for key, value in rule.arguments.items()}

    def _keep(self, value: Any) -> Any:
        """Replaces a split tensor by its source, and any other tensor by a copy."""
        if type(value) in (int, float, bool) or value is None:
            self._description.append(value)
            return value
        if type(value) is list:
            return [*map(self._keep, value)]
        tensor = value.tensor if isinstance(value, Rows) else value
        if not isinstance(tensor, Tensor):
            # Machines may differ in their devices and their precision.
            is_local = isinstance(value, torch.device | torch.dtype)
            self._description.append(None if is_local else value)
            return value
        rows = split_rows_of(tensor)
        if rows is not None and rows.part is not None and rows.shares.match(self._shares):
            self._own_parts[rows.part.source] = rows.part.own
            self._description.append(rows.part.source.topic)
            return rows.part.source
        copy = snapshot(tensor.provider.read() if isinstance(tensor, Deferred) else tensor)
        self._operands[id(copy)] = copy
        self._description.append(tensor.shape)
        return Rows(copy) if isinstance(value, Rows) else copy

    def run(self, count: Callable[[int], int]) -> _Results:
        """Runs the operation on this machine's rows. See `Gatherer` for `count`."""
        own_parts = self._own_parts
        self._own_parts = {}
        results = self._run(self._shares.own_rows, own_parts.__getitem__)
        tensors = self._laid_out(results)
        lineages = [source.lineage for source in own_parts]
        batches = {id(each): each for lineage in lineages for each in lineage.batches}
        operands = {id(each): each for lineage in lineages for each in lineage.operands}
        topic = zlib.crc32(f"{self._operator.name} {self._description}".encode())
        if self._operands:  # Two operations may differ only in the values of these.
            topic = zlib.crc32(f"{topic} {count(topic)}".encode())
        if self._is_cast(own_parts.values(), tensors[0]):  # Autocast may run on one machine only.
            topic = next(iter(own_parts)).topic
        all_operands = (*(operands | self._operands).values(),)
        lineage = Lineage(topic, self._repeat, (*batches.values(),), all_operands)
        parts = [_Part(own, Source(lineage, n)) for n, own in enumerate(tensors)]
        return _Results(parts, None if isinstance(results, Tensor) else type(results))

    def _is_cast(self, operands: Iterable[Tensor], result: Tensor) -> bool:
        is_float = all(tensor.is_floating_point() for tensor in (*operands, result))
        return self._operator.name == "_to_copy" and is_float

    def _repeat(self, machine: int, repeats: Repeats) -> Sequence[Tensor]:
        rows_of = partial(Source.repeat, machine=machine, repeats=repeats)
        with without_autocast():
            return self._laid_out(self._run(self._shares.rows[machine], rows_of))

    def _laid_out(self, results: Tensor | Sequence[Tensor]) -> Sequence[Tensor]:
        tensors = [results] if isinstance(results, Tensor) else results
        return tensors if self._operator.is_view else [*map(with_rows_outermost, tensors)]

    def _run(self, rows: Positions, rows_of: Callable[[Source], Tensor]) -> Any:
        all_rows = self._shares.all_rows

        def part_of(value: Any) -> Any:
            match value:
                case Source():
                    return rows_of(value)
                case Rows(tensor):
                    return select(tensor, rows, len(tensor) // all_rows)
                case Sizes((first, *rest)):
                    return [first // all_rows * len(rows), *rest]
                case list():
                    return [*map(part_of, value)]
            return value

        return self._compute(**{key: part_of(value) for key, value in self._arguments.items()})
