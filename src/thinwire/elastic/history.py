"""Which attempt of each round counts, and what a worker sent in those it took part in.

A round may be tried more than once, each time by another generation of the group, and one attempt
counts in the end. What a worker sent is subtracted from its residual exactly in the attempts that
count. So each update counts once, whatever failed in between.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from thinwire.algorithm.ledger import Entry, Ledger
from thinwire.errors import FrameError
from thinwire.exchange import ExchangeState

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
class Attempt:
    """What this worker sent in one attempt of a round, kept until it is certain which one counts.

    Args:
        round: the round number.
        generation: the generation that made the attempt.
        sent: (d,) float32, C(u); None where there is no residual to subtract it from.
        entry: what the attempt adds to the ledger, if there is one.
        counted: whether `sent` is subtracted from the residual.
    """

    round: int
    generation: TermId
    sent: Tensor | None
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

    def move(
        self, to: History, exchange_state: ExchangeState, books: Ledger | None
    ) -> tuple[AttemptLog, ExchangeState]:
        """Returns the log and the exchange state of a worker that takes over others' history.

        What it sent in attempts that count there is subtracted from its residual; what it sent in
        attempts that do not is added back.

        Args:
            to: the others' history.
            exchange_state: holds "residual" where feedback is on, with all that is not counted.
            books: this worker's ledger, if it has one.
        """
        residual, attempts = exchange_state.get("residual"), []
        for t in self.attempts:
            counts = to.decided(t.round) == t.generation
            if counts != t.counted:
                sign = 1 if counts else -1
                if residual is not None and t.sent is not None:
                    residual = residual - sign * t.sent
                if books is not None and t.entry is not None:
                    books.book(_settled(t.entry, residual is not None), sign)
            attempts.append(replace(t, counted=counts))
        exchange_state = (
            exchange_state if residual is None else {**exchange_state, "residual": residual}
        )
        return AttemptLog(to, tuple(attempts)), exchange_state


def _settled(entry: Entry, in_residual: bool) -> Entry:
    """Returns what an attempt that counts adds to a ledger that already holds its update."""
    nothing = entry.updates * 0
    return Entry(
        nothing, entry.applied, nothing if in_residual else entry.forgotten - entry.updates
    )
