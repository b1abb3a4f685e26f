"""Carries the rows of split tensors between the machines.

A *note* has an *entry* with this machine's rows for each of some tensors. An entry counts only if
its tensor has followed from the same batch by the same operations on both machines. A machine
computes any rows that do not arrive itself, so a script always gets whole tensors.

A note is sent when the script needs a tensor, and with each backward pass. It takes along all small
tensors that the script is likely to read, so most steps have a single note and never wait for it.
"""

from __future__ import annotations

import json
import math
import struct
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import ref

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.device_number import HostCopies
from thinwire.base.host import Bytes
from thinwire.base.private_apis.deferred import Deferred
from thinwire.base.private_apis.torch import in_backward
from thinwire.base.system import REAL
from thinwire.base.warning import warn_once
from thinwire.script.join_mode.split.at_model.outputs import Repeats, Source, SplitRows
from thinwire.script.join_mode.split.at_model.peers import CallPeers
from thinwire.script.join_mode.split.at_model.rows import are_close, fingerprint_of, sample_of
from thinwire.script.join_mode.split.at_model.scalars import PendingScalars

SMALL_ELEMENTS = 1 << 13
"""A whole tensor of this size costs less than the round trip that it may save. Bytes would not do,
since machines of different precisions must agree on what is small."""
MAX_AGE = 4
"""A tensor that the script keeps for this many steps is gathered, since its weights are gone."""
BATCH_TOLERANCE = 1e-3
OPERAND_TOLERANCE = 0.02
"""Fingerprints count as equal within these fractions. An operand may be in another precision."""
NEWER_WEIGHTS = (
    "the script reads a large output of its model after the optimizer's step, and another machine "
    "has not sent its rows. They were computed again, with the new weights. Read that output "
    "before the step, or on all machines alike"
)
_FLOATS = {str(dtype): dtype for dtype in (torch.bfloat16, torch.float16, torch.float32)}
"""The types in which machines of different precisions may compute one tensor."""
_LENGTH = struct.Struct("<I")


@dataclass
class Traffic:
    """What the notes of a step have cost, and what they have shown.

    Args:
        size: the bytes of all machines' rows.
        waits: the number of notes for which the script has waited in the middle of the step.
        seconds: the time of the waits for large tensors, and of computing missing rows.
        has_other_batch: whether another machine has given a call other inputs.
        has_other_calls: whether it has sent other tensors than the script has waited for.
    """

    size: int = 0
    waits: int = 0
    seconds: float = 0.0
    has_other_batch: bool = False
    has_other_calls: bool = False


class _Entry(NamedTuple):
    """The description of some rows, whose values follow the head of their note.

    Args:
        topic: names the tensor, and its division.
        dtype, size: the type and the bytes of the values.
        batches, operands: the fingerprints of all that the values follow from; see `Lineage`.
    """

    topic: int
    dtype: str
    size: int
    batches: Sequence[Sequence[float]]
    operands: Sequence[Sequence[float]]


class _Tracked(NamedTuple):
    rows: ref[SplitRows]
    tensor: ref[Deferred]
    is_wanted: bool


class _Draft:
    """A note whose values may still be on their way from the device.

    Attributes:
        tensors: those that have an entry. The note does not keep them alive.
        entries: their entries, once `to_bytes` has been called.
    """

    def __init__(self, tensors: Sequence[SplitRows]) -> None:
        self.tensors = [ref(rows) for rows in tensors]
        self.entries: list[_Entry] = []
        self._sources: list[Source] = []
        values = []
        samples: dict[int, Tensor] = {}
        for rows in tensors:
            assert rows.part is not None
            own, source = rows.part
            self._sources.append(source)
            values.append(own if rows.shares.machine in rows.shares.rows else own[:0])
            samples |= {id(each): each for each in source.lineage.batches}
            samples |= {id(each): sample_of(each) for each in source.lineage.operands}
        self._sampled = [*samples]
        self._copies = HostCopies([*values, *samples.values()])

    @property
    def is_ready(self) -> bool:
        return self._copies.have_arrived

    def to_bytes(self, generators: Sequence[int]) -> bytes:
        copies = self._copies.result()
        values = copies[: len(self._sources)]
        samples = copies[len(self._sources) :]
        fingerprints = dict(zip(self._sampled, map(fingerprint_of, samples), strict=True))
        for source, own in zip(self._sources, values, strict=True):
            batches = [fingerprints[id(each)] for each in source.lineage.batches]
            operands = [fingerprints[id(each)] for each in source.lineage.operands]
            self.entries.append(_Entry(source.topic, str(own.dtype), own.nbytes, batches, operands))
        head = json.dumps([generators, self.entries]).encode()
        return b"".join([_LENGTH.pack(len(head)), head, *map(host.bytes_of, values)])


@dataclass
class _Answers:
    """What the other machines have sent for one note.

    Args:
        entries: each machine's entries with their values. Casts of a tensor share its topic.
        repeats: what this machine has computed in each one's place.
    """

    entries: dict[int, list[tuple[_Entry, Bytes]]] = field(default_factory=dict)
    repeats: dict[int, Repeats] = field(default_factory=lambda: defaultdict(dict))


class Notes:
    """Gathers the split tensors of one process. It implements `Gatherer`.

    Attributes:
        scalars: the sums that wait for those tensors.
        traffic: that of the present step.
        steps: the number of steps that have ended.
    """

    def __init__(self, peers: CallPeers) -> None:
        self.scalars = PendingScalars()
        self.traffic = Traffic()
        self._peers = peers
        self._tracked: list[_Tracked] = []
        self._topics: Counter[int] = Counter()
        self.steps = 0
        # The note of the present backward pass, and what collects the answers once it is sent.
        self._draft: _Draft | None = None
        self._collect: Callable[[], Mapping[int, Bytes]] | None = None

    def track(self, tensor: Deferred, is_wanted: bool) -> Deferred:
        """Records a new tensor, and returns it. A wanted one is sent along with the next note."""
        rows = tensor.provider
        assert isinstance(rows, SplitRows)
        if not in_backward():
            is_small = tensor.numel() <= SMALL_ELEMENTS
            self._tracked.append(_Tracked(ref(rows), ref(tensor), is_wanted and is_small))
        return tensor

    def count(self, topic: int) -> int:
        """Counts an operation. Returns how many of this step have had the same topic before."""
        self._topics[topic] += 1
        return self._topics[topic] - 1

    def tensors(self) -> list[Deferred]:
        """Returns the tensors of the latest steps that the script still has."""
        return [tensor for each in self._tracked if (tensor := each.tensor()) is not None]

    def _due(self, needed: SplitRows | None = None) -> list[SplitRows]:
        """Returns the tensors for the next note."""
        due = {needed: None} if needed else {}
        for each in self._tracked:
            rows = each.rows()
            if rows is None or rows.view_of or rows.is_known:
                continue
            if each.is_wanted or self.steps - rows.shares.step >= MAX_AGE:
                due[rows] = None
        return [*due]

    # In the middle of a step.

    def gather(self, rows: SplitRows) -> None:
        """Fills a tensor that the script needs now."""
        if not self._peers.may_wait:
            self._fill(rows, None, _Answers())
            return
        self._receive()
        if rows.is_known:
            return
        assert rows.part is not None
        is_large = rows.part.own.numel() > SMALL_ELEMENTS
        draft = _Draft(self._due(rows))
        note = draft.to_bytes(self._peers.generators)
        start_time = REAL.monotonic()
        answers = self._read(self._peers.post(note)())
        self.traffic.waits += 1
        if is_large:
            self.traffic.seconds += REAL.monotonic() - start_time
        for entries in answers.entries.values():
            if all(entry.topic != draft.entries[0].topic for entry, _ in entries):
                self.traffic.has_other_calls = True
        self._fill(rows, draft.entries[0], answers)
        self._fill_all(draft, answers)

    # During a backward pass.

    def pass_begins(self) -> None:
        """Sends a note, or lets a GPU finish it first."""
        self._receive()
        if due := self._due():
            self._draft = _Draft(due)
            if self._draft.is_ready:
                self._collect = self._peers.post(self._draft.to_bytes(self._peers.generators))

    def pass_ends(self) -> None:
        """Receives the answers to that note, and computes the pending scalars."""
        self._receive()
        self.scalars.compute_all()

    def _receive(self) -> None:
        draft = self._draft
        collect = self._collect
        self._draft = None
        self._collect = None
        if draft is not None:
            collect = collect or self._peers.post(draft.to_bytes(self._peers.generators))
            self._fill_all(draft, self._read(collect()))

    def step_ends(self) -> Traffic:
        """Returns the traffic of a step that has had its exchange."""
        self.steps += 1
        self._topics.clear()
        kept = []
        for each in self._tracked:
            if (tensor := each.tensor()) is not None:
                tensor.origin = None
            if (rows := each.rows()) is not None:
                rows.release()
                if rows.part is not None:
                    kept.append(each)
        self._tracked = kept
        traffic = self.traffic
        self.traffic = Traffic()
        return traffic

    # The answers.

    def _read(self, notes: Mapping[int, Bytes]) -> _Answers:
        answers = _Answers()
        generators = {}
        for machine, note in notes.items():
            start = _LENGTH.size + _LENGTH.unpack_from(note)[0]
            try:
                generators[machine], fields = json.loads(bytes(note[_LENGTH.size : start]))
                entries = [_Entry(*each) for each in fields]
            except (ValueError, TypeError):  # The scripts may have parted, and sent another kind.
                continue
            answers.entries[machine] = []
            for entry in entries:
                answers.entries[machine].append((entry, note[start : start + entry.size]))
                start += entry.size
        self._peers.compare_generators(generators)
        return answers

    def _matching(self, own: _Entry, answers: _Answers) -> dict[int, tuple[_Entry, Bytes]]:
        """Returns the entries of the machines that have computed the same tensor."""
        matching = {}
        for machine, entries in answers.entries.items():
            found = [pair for pair in entries if pair[0].topic == own.topic]
            if not found:
                continue
            entry, values = max(found, key=lambda pair: pair[0].dtype == own.dtype)
            if not are_close(entry.batches, own.batches, BATCH_TOLERANCE):
                self.traffic.has_other_batch = True
            elif are_close(entry.operands, own.operands, OPERAND_TOLERANCE):
                matching[machine] = entry, values
        return matching

    def _fill_all(self, draft: _Draft, answers: _Answers) -> None:
        for reference, entry in zip(draft.tensors, draft.entries, strict=True):
            rows = reference()
            if rows is None or rows.view_of is not None or rows.part is None:
                continue
            if rows.part.source.topic == entry.topic:  # Nothing has written to it since.
                self._fill(rows, entry, answers)

    @torch.no_grad()
    def _fill(self, rows: SplitRows, entry: _Entry | None, answers: _Answers) -> None:
        assert rows.part is not None
        own, source = rows.part
        shares = rows.shares
        matching = {} if entry is None else self._matching(entry, answers)
        dtypes = {m: _FLOATS.get(each.dtype, own.dtype) for m, (each, _) in matching.items()}
        used = {own.dtype, *dtypes.values()}
        roundings = (
            [*filter(used.__contains__, _FLOATS.values()), own.dtype] if len(used) > 1 else []
        )
        pieces = {}
        for machine, positions in shares.rows.items():
            shape = (len(own) // len(shares.own_rows) * len(positions), *own.shape[1:])
            values = matching[machine][1] if machine in matching else b""
            if machine == shares.machine:
                piece = own
            elif len(values) and len(values) == math.prod(shape) * dtypes[machine].itemsize:
                data = torch.frombuffer(bytearray(values), dtype=dtypes[machine])
                piece = host.to_device(data.view(shape), own.device)
            elif self._peers.needs_no_values or not own.numel():
                piece = own[:1].expand(shape)
            else:
                if shares.step < self.steps:
                    warn_once("inexact-split", NEWER_WEIGHTS)
                start_time = REAL.monotonic()
                piece = source.repeat(machine, answers.repeats[machine])
                self.traffic.seconds += REAL.monotonic() - start_time
            # Each machine's script must get the same values, to make the same decisions.
            for dtype in roundings:
                piece = piece.to(dtype)
            pieces[machine] = piece
            self.traffic.size += piece.nbytes
        rows.fill(pieces)
