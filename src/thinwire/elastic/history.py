"""Which attempt of each round counts, and what a worker sent in those it took part in.

A round may be tried more than once, each time by another generation of the group, and one attempt
counts in the end. What a worker sent is subtracted from its residual exactly in the attempts that
count. So each update counts once, whatever failed in between.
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
    """Which generation's attempt of each round counts.

    Args:
        round: rounds done.
        terms: the generations that completed them, in order.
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
        """Returns what `to_json` wrote.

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
    """What an attempt takes out of a worker's residual, kept to undo it or to make up for it.

    Args:
        entries: the part of the model that the round moved.
        what: the round's outcome without the other workers' updates. If the exchange computes
            with whole vectors: u minus the new residual, float32.
    """

    entries: slice
    what: Outcome | Tensor

    @staticmethod
    def of(done: Exchanged, entries: slice, exchange: Exchange) -> Sent | None:
        """Returns what a round has sent before it is applied; None if there is no residual."""
        before, result = done.state.exchange_state, done.result
        if "residual" not in before:
            return None
        if not isinstance(result, Outcome):
            u = getattr(exchange, "feedback", Feedback()).pending(done.delta, before)
            return Sent(entries, u.sub_(result[1]["residual"]))
        own = [replace(each, updates=(), weights=(), start=None) for each in result.results]
        return Sent(entries, Outcome(Pending(host.empty(0)), own, result.ctx))

    def subtract_from(self, residual: Tensor) -> None:
        """Subtracts it from a residual that holds u, with the same bits as the round itself."""
        own = residual[self.entries]
        if isinstance(self.what, Tensor):
            own.sub_(self.what)
            return
        for tile in self.what.tiles():
            tile.update_residual(Pending(own, own, decay=0.0))

    def add_to(self, residual: Tensor) -> None:
        """Puts it back into a residual from which the round has taken it."""
        own = residual[self.entries]
        if isinstance(self.what, Tensor):
            own.add_(self.what)
            return
        add = kernels.active(own.device).add_entries
        for tile in self.what.tiles():
            result, piece = tile.result, own[tile.low : tile.high]
            add(piece, tile.sent, result.share * result.times)
            # The owner of a segment has also kept what others sent to it, and they put that back.
            for other in filter(None, result.addends):
                add(piece, tile.entries[other], -result.share)


@dataclass(frozen=True, eq=False)
class Attempt:
    """What this worker sent in one attempt of a round, kept until it is certain which one counts.

    Args:
        round: the round number.
        generation: the generation that made the attempt.
        sent: what it has sent; None where there is no residual to subtract it from.
        entry: what the attempt adds to the ledger, if there is one.
        counted: whether `sent` is subtracted from the residual.
    """

    round: int
    generation: TermId
    sent: Sent | None
    entry: Entry | None
    counted: bool = False


@dataclass(frozen=True, eq=False)
class AttemptLog:
    """One worker's knowledge of the attempts of rounds.

    Args:
        history: which attempts count, as far as this worker knows.
        attempts: its own, of the last round that counts and since.
    """

    history: History = field(default_factory=History)
    attempts: tuple[Attempt, ...] = ()

    def add(self, attempt: Attempt) -> AttemptLog:
        """Returns the log with one more attempt, of which it is not known yet whether it counts."""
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
        """Returns the log of a worker that takes over others' history, and corrects its residual.

        What it sent in attempts that count there is subtracted from its residual; what it sent in
        attempts that do not is added back.

        Args:
            to: the others' history.
            residual: (d,) float32, with all that is not counted; None without feedback.
            books: this worker's ledger, if it has one.
        """
        attempts = [replace(t, counted=to.decided(t.round) == t.generation) for t in self.attempts]
        changed = [
            new
            for new, old in zip(attempts, self.attempts, strict=True)
            if new.counted != old.counted
        ]
        # Those that are undone come first: an attempt that counts was made from the whole of u.
        for t in sorted(changed, key=lambda t: t.counted):
            if residual is not None and t.sent is not None:
                (t.sent.subtract_from if t.counted else t.sent.add_to)(residual)
            if books is not None and t.entry is not None:
                books.book(_settled(t.entry, residual is not None), 1 if t.counted else -1)
        return AttemptLog(to, tuple(attempts))


def _settled(entry: Entry, in_residual: bool) -> Entry:
    """Returns what an attempt that counts adds to a ledger that already holds its update."""
    nothing = entry.updates * 0
    return Entry(
        nothing, entry.applied, nothing if in_residual else entry.forgotten - entry.updates
    )
