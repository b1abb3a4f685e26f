"""Repairs drift: copies the leader's weights to the other members, between two steps.

Weights *drift* apart if the machines' optimizers round differently. A *check* carries a checksum
and a small *sample* of a member's weights in an exchange (one all-reduce), where all compare them;
see drift.py. The *leader* is the member that admits newcomers.

The optimizer state is not sent: it averages the same gradients on all machines, and forgets its
rounding errors. The leader alone decides, and never waits. The others wait for its decision only
until it has moved on, so scripts that save at different moments do not hold each other up.

A repair discards what the other members have done. That is harmless for rounding errors, but would
hide a *fault*, which is any larger difference. So after a second fault, only one machine trains.
"""

from __future__ import annotations

import io
import json
import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.base import tensor_file
from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.transfers import TransferMeter
from thinwire.coordination.store.calls import StoreCoroutine, now
from thinwire.sync.group.group import StepGroup
from thinwire.sync.reducer.checksums import are_finite, checksum_of_tensors
from thinwire.sync.reducer.frames import ReplicaCheck
from thinwire.sync.state.drift import FLOAT32_ROUNDING, Drift, distance
from thinwire.sync.state.states import bytes_in, pieces_of
from thinwire.transport.peers.messages import Kind, Tag

FIRST_CHECKS = (1, 2, 3, 4, 5, 6, 8, 16, 32)
CHECK_INTERVAL = 64
"""The members compare weights at these steps after a machine has joined, then at this interval."""
CHECKS_AFTER_FAULT = 2
"""This many steps after a fault are checked, too. The first of them ends with a repair."""
FAULT_MEMORY = 16 * CHECK_INTERVAL
"""A fault is forgotten if the checks of this many steps have found no other."""
TOLERANCE = 0.01
"""Weights may differ by this fraction of the distance that they have moved, and a buffer by this
fraction of its norm."""
TIME_SHARE = 0.02
SECONDS_FOR_SAVES = 5.0
"""Repairs take at most `TIME_SHARE` of the time. A repair before a save may borrow
`SECONDS_FOR_SAVES` seconds beyond that."""
TIMEOUT = 60.0
"""Seconds for which a member waits for the leader's script to come to the same point."""
MAX_BYTES = 1 << 33
"""The maximum bytes sent between two exchanges, since all members hold them in host memory."""
AFTER_STEP = "step"
Weights = Mapping[str, Tensor]


class Occasion(NamedTuple):
    """A point of the script at which weights may be repaired.

    Args:
        optimizer: the number of the optimizer whose weights may be repaired.
        name: `AFTER_STEP`, or a name for the place at which the script saves.
        is_final: whether no training follows, so that a repair is worth any time.
    """

    optimizer: int
    name: str = AFTER_STEP
    is_final: bool = False


class _SentWeights(NamedTuple):
    """Describes the leader's weights: the key and the number of their messages, and a checksum."""

    key: int = 0
    pieces: int = 0
    checksum: int = 0


@dataclass
class _DriftWatch:
    """Tracks the drift of one optimizer's weights.

    Args:
        steps: the number of steps since a machine has last joined.
        first: the earliest sample of the weights.
        were_compared: whether the members' checks have been compared in those steps.
        have_differed: whether any check in those steps has found the members' tensors to differ.
        drift: the drift that a check has found in the current step.
        faults: the number of checks in those steps that have found a fault.
        checks_until: a check is due after every step up to this value of `steps`.
        previous: this machine's previous check, with its weights moved by any repair since.
        sent: the weights that this machine has most recently sent since the last exchange.
        next_repair_at: the time by which all transfers so far amount to only `TIME_SHARE` of the
            elapsed time.
    """

    steps: int = 0
    first: Sequence[float] = ()
    were_compared: bool = False
    have_differed: bool = False
    drift: Drift | None = None
    faults: int = 0
    checks_until: int = 0
    previous: ReplicaCheck | None = None
    sent: _SentWeights | None = None
    next_repair_at: float = -math.inf

    @property
    def is_far(self) -> bool:
        """Whether the last check calls for a repair."""
        if self.drift is None:
            return False
        sample = self.drift.reference.weights
        move = distance(sample, self.first)
        allowed = max(TOLERANCE * move, FLOAT32_ROUNDING * math.hypot(*sample))
        return self.drift.weights > allowed or self.drift.buffers > TOLERANCE


class Repairs:
    """Schedules and carries out one machine's part in weight repairs.

    Each step calls `exchange_ends`, then `repair` if `is_due`, then `step_ends`, and `with_moves`
    if a check is due. A script that saves its model may cause further calls of `repair`.

    Args:
        machine: this machine's number.
        transfers: receives the progress of each transfer.
    """

    def __init__(self, machine: int, transfers: TransferMeter) -> None:
        self._machine = machine
        self._transfers = transfers
        self._watches: defaultdict[int, _DriftWatch] = defaultdict(_DriftWatch)
        # Both counters are reset at each exchange.
        self._occasions: Counter[str] = Counter()
        self._sent_bytes = 0
        self._has_logged = False

    def exchange_ends(self, drift: Drift | None, has_newcomers: bool) -> None:
        """Records the drift that an exchange has found, and whether newcomers took part."""
        self._occasions.clear()
        self._sent_bytes = 0
        if drift is not None:
            watch = self._watches[drift.reference.optimizer]
            if len(watch.first) != len(drift.reference.weights):
                watch.first = drift.reference.weights
            watch.were_compared = True
            if drift.differing:
                watch.have_differed = True
                watch.drift = drift
            if drift.fault and not has_newcomers:
                watch.faults += 1
                watch.checks_until = watch.steps + CHECKS_AFTER_FAULT
            elif watch.steps > watch.checks_until + FAULT_MEMORY:
                watch.faults = 0
        for watch in self._watches.values():
            watch.sent = None
            if has_newcomers:  # All members must have the same history.
                watch.steps = 0
                watch.were_compared = False
                watch.have_differed = False
                watch.drift = None
                watch.faults = 0
                watch.checks_until = 0
                watch.previous = None

    def is_recurring(self, drift: Drift) -> bool:
        """Returns whether a drift that `exchange_ends` has recorded is not the first fault."""
        return bool(drift.fault) and self._watches[drift.reference.optimizer].faults > 1

    def have_differed(self, optimizer: int) -> bool:
        """Returns whether the members are known to round this optimizer's steps differently."""
        return self._watches[optimizer].have_differed

    def is_due(self, occasion: Occasion) -> bool:
        """Returns whether `repair` has anything to do."""
        watch = self._watches[occasion.optimizer]
        if occasion.name == AFTER_STEP and not occasion.is_final:
            return watch.drift is not None
        # If a machine has joined in the last step, no exchange is left to compare the weights.
        return watch.have_differed or (occasion.is_final and not watch.were_compared)

    def step_ends(self, optimizer: int) -> bool:
        """Counts a step, after any repair, and returns whether a check is due."""
        watch = self._watches[optimizer]
        watch.steps += 1
        watch.drift = None
        is_early = watch.steps in FIRST_CHECKS or watch.steps <= watch.checks_until
        return is_early or watch.steps % CHECK_INTERVAL == 0

    def with_moves(self, check: ReplicaCheck) -> ReplicaCheck:
        """Adds to this machine's newest check how its weights have moved since the previous one."""
        watch = self._watches[check.optimizer]
        previous = watch.previous
        watch.previous = check
        if previous is None or len(previous.weights) != len(check.weights):
            return check
        moves = [now - then for now, then in zip(check.weights, previous.weights, strict=True)]
        return check._replace(moves=moves, since=previous.step)

    def weights_are_replaced(
        self, optimizer: int, before: Sequence[float], after: Sequence[float]
    ) -> None:
        """Keeps a repair out of the next moves, given samples of the weights around that repair."""
        watch = self._watches[optimizer]
        if watch.previous is not None:
            samples = zip(watch.previous.weights, before, after, strict=False)
            weights = [then + new - old for then, old, new in samples]
            watch.previous = watch.previous._replace(weights=weights)

    def repair(
        self,
        group: StepGroup,
        occasion: Occasion,
        weights: Weights,
        per_byte: float,
    ) -> StoreCoroutine[Weights]:
        """Returns the tensors that are to replace this machine's `weights`; often none.

        `per_byte` is an exchange's time per byte of one compressed gradient, in seconds. Like all
        of the group's coroutines, this one yields requests that the caller's `Driver` carries out.
        """
        name = f"{occasion.optimizer}.{occasion.name}"
        self._occasions[name] += 1
        # Members match their calls by the occasion, and by its count since the last exchange.
        tag = Tag(Kind.WEIGHTS, group.index, key=crc32(f"{name}.{self._occasions[name]}".encode()))
        if group.leader != self._machine:
            return (yield from self._receive(group, tag, weights))
        yield from self._send(group, tag, occasion, weights, per_byte)
        return {}

    def _receive(
        self, group: StepGroup, tag: Tag, local_weights: Weights
    ) -> StoreCoroutine[Weights]:
        """Reads the leader's decision (message 0), and the pieces of its weights if they differ."""
        leader = group.leader
        announcements = yield from group.collect(tag, [leader], TIMEOUT)
        sent = _SentWeights(*json.loads(bytes(announcements.get(leader, b"[]"))))
        if not sent.pieces or sent.checksum == checksum_of_tensors(local_weights.values()):
            return {}
        weights: dict[str, Tensor] = {}
        for number in range(1, 1 + sent.pieces):
            self._transfers.update("model", bytes_in(weights), bytes_in(local_weights))
            piece_tag = tag._replace(key=sent.key, number=number)
            messages = yield from group.collect(piece_tag, [leader], is_in_transit=True)
            if not messages:
                return {}
            weights |= tensor_file.load(io.BytesIO(messages[leader]))
        return weights

    def _send(
        self, group: StepGroup, tag: Tag, occasion: Occasion, weights: Weights, per_byte: float
    ) -> StoreCoroutine[None]:
        """Tells the other members whether a repair is due, and if so sends them these weights."""
        watch = self._watches[occasion.optimizer]
        start_time = yield from now()
        size = bytes_in(weights)
        if watch.drift is not None and watch.drift.fault:
            is_wanted = True
        elif occasion.name == AFTER_STEP:
            is_wanted = watch.is_far and start_time >= watch.next_repair_at
        else:
            is_wanted = start_time + SECONDS_FOR_SAVES / TIME_SHARE >= watch.next_repair_at
        # A buffer may be a mask of infinities.
        trained = (tensor for tensor in weights.values() if tensor.requires_grad)
        sent = _SentWeights()
        pieces = list(pieces_of({name: tensor.detach() for name, tensor in weights.items()}))
        if (is_wanted or occasion.is_final) and are_finite(trained):
            checksum = checksum_of_tensors(weights.values())
            if watch.sent is not None and watch.sent.checksum == checksum:
                sent = watch.sent  # The members still hold these messages.
            elif self._sent_bytes + size < MAX_BYTES:
                sent = _SentWeights(tag.key, len(pieces), checksum)
        group.mailbox.announce(tag, json.dumps(sent).encode())
        if not sent.pieces or sent == watch.sent:
            return
        watch.sent = sent
        self._sent_bytes += size
        for number, piece in enumerate(pieces, 1):
            file = io.BytesIO()
            tensor_file.save(piece, file)
            group.mailbox.announce(tag._replace(number=number), file.getvalue())
        time = yield from now()
        # The others need as long to unpack the pieces, in addition to the time on their links.
        # The leader sends N - 1 copies: N / 2 times the 2 (N - 1) / N of an exchange.
        seconds = 2 * (time - start_time) + size * per_byte * len(group.members) / 2
        watch.next_repair_at = max(watch.next_repair_at, time) + seconds / TIME_SHARE
        if watch.drift is not None and (watch.is_far or watch.drift.fault):
            self._log(watch.drift)

    def _log(self, drift: Drift) -> None:
        is_reference = self._machine not in drift.differing
        reference = f"machine {self._machine}" if is_reference else "the other machines"
        text = f"the weights of machines {drift.differing} differ from those of {reference}"
        if drift.fault:
            log_warning("machines-differ", "%s by more than rounding, and are replaced", text)
        elif not self._has_logged:
            self._has_logged = True
            LOG.info("%s, and are replaced from time to time", text)
