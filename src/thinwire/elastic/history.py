"""Tracks which attempt of each round counts, and the updates that a worker sent in its attempts.

A round may be tried more than once, each time by a different generation of the group, and one
attempt counts in the end. A worker's sent update is subtracted from its residual exactly in the
attempts that count. So each update counts once, whatever failed in between.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange import Exchange, Feedback
from thinwire.algorithm.exchange.outcome import Outcome
from thinwire.algorithm.ledger import Entry, Ledger
from thinwire.algorithm.one_round import Exchanged
from thinwire.base import host
from thinwire.errors import FrameError

TermId = tuple[int, int]
"""A number that grows from quorum to quorum, and a fingerprint of the workers that met in it."""


@dataclass(frozen=True)
class Term:
    """Consecutive rounds that the same workers of one generation completed.

    Args:
        first: the first of these rounds.
        generation: the generation whose attempts count.
        names: the workers whose updates are in these rounds.
    """

    first: int
    generation: TermId
    names: tuple[str, ...]


@dataclass(frozen=True)
class History:
    """Records which generation's attempt counts for each round.

    Args:
        round: the number of completed rounds.
        terms: the generations that completed those rounds, in order.
        stamp: the number of the last generation that met on this history.

    Example:
        >>> h = History().after((1, 7), ("a", "b")).after((1, 7), ("a", "b")).after((3, 9), ("a",))
        >>> [h.decided(round) for round in range(4)]
        [(1, 7), (1, 7), (3, 9), None]
        >>> h.names(1), h.names(2)
        (('a', 'b'), ('a',))
        >>> h.last_of("b"), h.last_of("a"), h.last_of("c")
        (1, 2, -1)
    """

    round: int = 0
    terms: tuple[Term, ...] = ()
    stamp: int = 0

    @property
    def last(self) -> TermId | None:
        """The generation that completed the last round."""
        return self.terms[-1].generation if self.terms else None

    def decided(self, round: int) -> TermId | None:
        """Returns the generation whose attempt of that round counts, or None if none does yet."""
        term = self._reign(round)
        return None if term is None else term.generation

    def names(self, round: int) -> tuple[str, ...]:
        """Returns the workers whose updates are in that round, in the order of their ranks."""
        term = self._reign(round)
        return () if term is None else term.names

    def last_of(self, name: str) -> int:
        """Returns the last round that holds an update of that worker, or -1."""
        end = self.round
        for term in reversed(self.terms):
            if name in term.names:
                return end - 1
            end = term.first
        return -1

    def _reign(self, round: int) -> Term | None:
        if not 0 <= round < self.round:
            return None
        return next((r for r in reversed(self.terms) if r.first <= round), None)

    def after(self, generation: TermId, names: tuple[str, ...]) -> History:
        """Returns the history with one more round."""
        terms, term = self.terms, Term(self.round, generation, names)
        # A worker that joins within a generation takes part from the next round on.
        if not terms or replace(terms[-1], first=self.round) != term:
            terms = (*terms, term)
        return History(self.round + 1, terms, max(self.stamp, generation[0]))

    def to_json(self) -> dict[str, Any]:
        """Returns the history as plain data."""
        terms = [[r.first, *r.generation, list(r.names)] for r in self.terms]
        return {"round": self.round, "reigns": terms, "stamp": self.stamp}

    @staticmethod
    def from_json(data: Any) -> History:
        """Builds a history from the output of `to_json`.

        Raises:
            FrameError: `data` was not written by `to_json`.
        """
        try:
            terms = tuple(
                Term(int(first), (int(number), int(print_)), tuple(str(n) for n in names))
                for first, number, print_, names in data["reigns"]
            )
            return History(int(data["round"]), terms, int(data["stamp"]))
        except (KeyError, TypeError, ValueError) as error:
            raise FrameError(f"{str(data)[:80]} is not a history of rounds") from error


@dataclass(frozen=True, eq=False)
class Sent:
    """The update that an attempt subtracts from a residual, kept to undo or redo that subtraction.

    Args:
        entries: the slice of the model that the round updated.
        what: the round's outcome without the other workers' updates. For an exchange that works on
            whole vectors, it is u (delta + residual) minus the new residual, in float32.
    """

    entries: slice
    what: Outcome | Tensor

    @staticmethod
    def of(done: Exchanged, entries: slice, exchange: Exchange) -> Sent | None:
        """Records a round's sent update before it is applied; None if there is no residual."""
        before, result = done.state.exchange_state, done.result
        if "residual" not in before:
            return None
        if not isinstance(result, Outcome):
            u = getattr(exchange, "feedback", Feedback()).pending(done.delta, before)
            return Sent(entries, u.sub_(result[1]["residual"]))
        own = [replace(each, updates=(), weights=(), start=None) for each in result.results]
        return Sent(entries, Outcome(Pending(host.empty(0)), own, result.ctx))

    def subtract_from(self, residual: Tensor) -> None:
        """Subtracts the sent update from a residual that holds u, bit for bit as the round does."""
        own = residual[self.entries]
        if isinstance(self.what, Tensor):
            own.sub_(self.what)
            return
        for tile in self.what.tiles():
            tile.update_residual(Pending(own, own, decay=0.0))

    def add_to(self, residual: Tensor) -> None:
        """Adds the sent update back to a residual from which the round has subtracted it."""
        own = residual[self.entries]
        if isinstance(self.what, Tensor):
            own.add_(self.what)
            return
        add = kernels.active(own.device).add_entries
        for tile in self.what.tiles():
            result, piece = tile.result, own[tile.low : tile.high]
            add(piece, tile.sent, result.share * result.times)
            # A segment's owner also kept the others' contributions, which they add back themselves.
            for other in filter(None, result.addends):
                add(piece, tile.entries[other], -result.share)


@dataclass(frozen=True, eq=False)
class Attempt:
    """This worker's record of one attempt of a round, kept until it is known which attempt counts.

    Args:
        round: the round number.
        generation: the generation that made the attempt.
        sent: the sent update; None if there is no residual to subtract it from.
        entry: the attempt's ledger entry, if there is a ledger.
        counted: whether `sent` is subtracted from the residual.
    """

    round: int
    generation: TermId
    sent: Sent | None
    entry: Entry | None
    counted: bool = False


@dataclass(frozen=True, eq=False)
class AttemptLog:
    """One worker's view of the group's history, with its own recent attempts.

    Args:
        history: which attempts count, as far as this worker knows.
        attempts: this worker's attempts of the last committed round and of later rounds.
    """

    history: History = field(default_factory=History)
    attempts: tuple[Attempt, ...] = ()

    def add(self, attempt: Attempt) -> AttemptLog:
        """Returns the log with one more attempt, whose outcome is not known yet."""
        return replace(self, attempts=(*self.attempts, attempt))

    def commit(self, generation: TermId, names: tuple[str, ...]) -> AttemptLog:
        """Returns the log after the next round, in which that generation's attempt counts."""
        round = self.history.round
        attempts = tuple(
            replace(t, counted=t.generation == generation)
            for t in self.attempts
            if t.round == round
        )
        return AttemptLog(self.history.after(generation, names), attempts)

    def move(self, to: History, residual: Tensor | None, books: Ledger | None) -> AttemptLog:
        """Adopts the other workers' history, corrects the residual, and returns the new log.

        Updates from attempts that count in that history are subtracted from the residual. Updates
        from attempts that do not count are added back.

        Args:
            to: the others' history.
            residual: (d,) float32, holding all uncounted updates; None without error feedback.
            books: this worker's ledger, if it has one.
        """
        attempts = [replace(t, counted=to.decided(t.round) == t.generation) for t in self.attempts]
        changed = [
            new
            for new, old in zip(attempts, self.attempts, strict=True)
            if new.counted != old.counted
        ]
        # Undo attempts first, since an attempt that counts was computed from all of u.
        for t in sorted(changed, key=lambda t: t.counted):
            if residual is not None and t.sent is not None:
                (t.sent.subtract_from if t.counted else t.sent.add_to)(residual)
            if books is not None and t.entry is not None:
                books.book(_settled(t.entry, residual is not None), 1 if t.counted else -1)
        return AttemptLog(to, tuple(attempts))


def _settled(entry: Entry, in_residual: bool) -> Entry:
    """Returns the entry of a counted attempt for a ledger that already holds its update."""
    nothing = entry.updates * 0
    return Entry(
        nothing, entry.applied, nothing if in_residual else entry.forgotten - entry.updates
    )
