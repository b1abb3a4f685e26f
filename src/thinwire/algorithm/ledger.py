"""A ledger of a run: every update is sent, still in a residual, or booked as forgotten.

    updates = applied + residual + forgotten, summed over all workers that ever took part

updates: the pseudo-gradients of a worker's rounds. applied: how far the rounds have moved its
model. residual: the part that it has not sent yet. forgotten: the parts dropped by decay, by resets
and by a norm bound, the quantization error without feedback, and the residual of a worker that has
left permanently. The equation holds only for the sum over workers, not for a single worker, since
all workers' updates move each model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from thinwire.algorithm.exchange import (
    Exchange,
    ExchangeState,
    Feedback,
    Gossip,
    NoFeedback,
    RoundContext,
)
from thinwire.algorithm.exchange.base import ExcludingRanks
from thinwire.algorithm.exchange.outcome import with_residual
from thinwire.algorithm.one_round import Exchanged, RoundState, exchange_updates
from thinwire.algorithm.outer import Adopt, Outer
from thinwire.base import host
from thinwire.base.flat import Difference
from thinwire.transport.ranks.base import CommCoroutine, CommStep

NOTHING = -0.0
"""The only float32 whose addition changes no value, not even -0.0."""


@dataclass(frozen=True, eq=False)
class Entry:
    """One round's contribution to a worker's ledger; each field is (d,) float64.

    Args:
        updates: the pseudo-gradient.
        applied: how far the round moved this worker's model.
        forgotten: the part of `updates` that was dropped permanently.
    """

    updates: Tensor
    applied: Tensor
    forgotten: Tensor

    @staticmethod
    def nothing(d: int) -> Entry:
        """Returns the entry of a round in which no worker sent anything."""
        zero = torch.zeros(d, dtype=torch.float64, device=host.CPU)
        return Entry(zero, zero, zero)

    def at(self, entries: slice, d: int) -> Entry:
        """Pads this entry, which covers the range `entries`, with zeros to all d parameters."""

        def padded(part: Tensor) -> Tensor:
            vector = torch.zeros(d, dtype=torch.float64, device=host.CPU)
            vector[entries] = part
            return vector

        return Entry(padded(self.updates), padded(self.applied), padded(self.forgotten))

    def with_unsent(self, delta: Tensor) -> Entry:
        """Returns the entry after an update was left out because it was not finite.

        Args:
            delta: (d,) float32, the pseudo-gradient; its non-finite elements count as 0.
        """
        lost = host.to_cpu(delta).double().nan_to_num(0.0, 0.0, 0.0)
        return Entry(self.updates + lost, self.applied, self.forgotten + lost)

    def after_reset(self, dropped: ExchangeState) -> Entry:
        """Returns the entry of a round before which the residual in `dropped` was cleared."""
        m = dropped.get("residual")
        return self if m is None else replace(self, forgotten=self.forgotten + m.double())


class Ledger:
    """One worker's record of all updates, in float64; pass it to `LocalSGD`, since it costs memory.

    Attributes:
        start: (d,) the initial residual, if one was restored from a checkpoint.
        updates, applied, forgotten: (d,) the sums so far; 0 before the first round.

    Example:
        >>> import thinwire as tw
        >>> model = torch.nn.Linear(2, 1)
        >>> inner = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> books = Ledger()
        >>> optimizer = tw.LocalSGD(
        ...     model, inner, compressor=tw.TopK(k=1), exchange=tw.Auto(), ledger=books
        ... )
        >>> model(torch.ones(1, 2)).sum().backward()
        >>> optimizer.step()
        >>> conservation_error([optimizer.books()]) < 1e-6
        True
    """

    def __init__(self) -> None:
        zero = _scalar_zero()
        self.start = self.updates = self.applied = self.forgotten = zero

    def book(self, entry: Entry, sign: int = 1) -> None:
        """Adds a round's entry; sign -1 subtracts the entry of a round that was undone."""
        self.updates = self.updates + sign * entry.updates
        self.applied = self.applied + sign * entry.applied
        self.forgotten = self.forgotten + sign * entry.forgotten

    def state_dict(self) -> dict[str, Tensor]:
        """Returns the sums so far, from which `load_state_dict` continues."""
        return {
            "start": self.start.clone(),
            "updates": self.updates.clone(),
            "said": self.applied.clone(),
            "forgotten": self.forgotten.clone(),
        }

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        """Continues from sums that `state_dict` returned."""
        self.start, self.updates = state["start"], state["updates"]
        self.applied, self.forgotten = state["said"], state["forgotten"]

    def forget(self, residual: Tensor) -> None:
        """Books a dropped residual as forgotten."""
        self.forgotten = self.forgotten + host.to_cpu(residual).double()

    def closed(self, exchange: Exchange, mem: ExchangeState, N: int) -> dict[str, Tensor]:
        """Returns all terms by name, with the present residual, for `conservation_error`.

        Args:
            exchange: the run's exchange.
            mem: the exchange's state.
            N: the number of workers.
        """
        return {
            "start": self.start, "updates": self.updates, "said": self.applied,
            "residual": unsent(exchange, mem, N), "forgotten": self.forgotten,
        }  # fmt: skip


def unsent(exchange: Exchange, exchange_state: ExchangeState, N: int) -> Tensor:
    """Returns the unsent updates in an exchange's state, (d,) float64; a scalar 0 if it has none.

    The state of a gossip exchange describes models, not updates, and sums to zero over workers.
    """
    total = _scalar_zero()
    for name, tensor in exchange_state.items():
        if (pending := exchange.state_field(name).pending) is not None:
            total = total + (N if pending == "mean" else 1) * host.to_cpu(tensor).double()
    return total


def conservation_error(books: list[dict[str, Tensor]]) -> float:
    """Returns ||start + updates - applied - residual - forgotten|| / ||updates||.

    The numerator's terms are summed over the workers. The denominator is the largest norm of one
    worker's updates, since the updates of different workers may cancel.

    Args:
        books: `optimizer.books()` of every worker that ever took part. The residual of a worker
            that has left must be booked as forgotten.
    """
    total = {name: sum((b[name] for b in books), _scalar_zero()) for name in books[0]}
    unaccounted = total["start"] + total["updates"] - total["said"] - total["residual"]
    scale = max(float(b["updates"].norm()) for b in books)
    return float((unaccounted - total["forgotten"]).norm()) / scale if scale else 0.0


def _scalar_zero() -> Tensor:
    return torch.zeros((), dtype=torch.float64, device=host.CPU)


def recorded(
    state: RoundState, delta: Difference, exchange: Exchange, outer: Outer, ctx: RoundContext
) -> CommCoroutine[tuple[Exchanged, Entry]]:
    """Runs `exchange_updates` with a bit-identical result, and also returns the ledger entry."""
    left_out = exchange.left_out if isinstance(exchange, ExcludingRanks) else ()
    inner = exchange.exchange if isinstance(exchange, ExcludingRanks) else exchange
    feedback, before, moved = getattr(inner, "feedback", None), state.exchange_state, delta[:]
    start_state = state
    if isinstance(feedback, NoFeedback):
        # Run the round with a zero residual. The new residual is then the compression error.
        with_feedback = replace(inner, feedback=Feedback(permit="any"))  # type: ignore[call-arg]
        exchange = ExcludingRanks(with_feedback, left_out) if left_out else with_feedback
        empty = torch.full_like(moved, NOTHING)
        start_state = replace(state, exchange_state=with_residual(before, empty))
    exchanged, shares = yield from _with_shares(
        exchange_updates(start_state, delta, exchange, outer, ctx)
    )
    direction, after = exchanged.result
    if isinstance(exchanged.outer, Adopt):
        direction = state.anchor - direction
    # Only the sum over workers must balance, so a mean over fewer workers is rescaled to all N.
    moved, applied = moved.double(), direction.double() * (1 - len(left_out) / ctx.N)
    forgotten = torch.zeros_like(moved)
    if isinstance(feedback, NoFeedback):
        coding_error = after["residual"].double()
        forgotten = (
            coding_error + _dropped_by_bound(moved, coding_error, shares, ctx.rank)
            if shares
            else coding_error
        )
        after = {name: value for name, value in after.items() if name != "residual"}
        exchanged = replace(exchanged, state=state, result=(direction, after))
    elif isinstance(feedback, Feedback) and ctx.rank not in left_out:
        m = before["residual"].double()
        forgotten = (1 - feedback.decay) * m
        if shares:
            forgotten += _dropped_by_bound(
                moved + m - forgotten, after["residual"], shares, ctx.rank
            )
    elif isinstance(inner, Gossip):
        # p and s sum to zero over workers, so the part that p lacks is the compression error.
        u = sum((before[name].double() for name in ("owed", "s") if name in before), moved)
        forgotten = u + after["p"].double() - applied
    if (stored_state := exchanged.as_kept(after)) is not after:
        forgotten += after["residual"] - stored_state["residual"]
    return exchanged, Entry(*(host.to_cpu(term) for term in (moved, applied, forgotten)))


def _dropped_by_bound(u: Tensor, residual: Tensor, shares: Sequence[float], rank: int) -> Tensor:
    """Returns the part of a rank's pending update u that a norm bound has dropped."""
    if not shares[rank]:
        return u - residual
    # If updates were excluded, each remaining update has a weight above 1/N.
    gain = len(shares) / (len(shares) - shares.count(0))
    return u - residual - gain * (shares[rank] * u - residual)


def _with_shares(
    round: CommCoroutine[Exchanged],
) -> CommCoroutine[tuple[Exchanged, tuple[float, ...]]]:
    """Runs a round; returns its result, and the shares of all updates if there is a bound."""
    shares: tuple[float, ...] = ()
    answer = None
    try:
        while True:
            op = round.send(answer)  # type: ignore[arg-type]
            if isinstance(op, CommStep) and op.shares:
                shares = op.shares
            answer = yield op
    except StopIteration as stop:
        return stop.value, shares
    finally:
        round.close()


def fold(
    exchange: Exchange, delta: Tensor, exchange_state: ExchangeState
) -> tuple[ExchangeState, Entry]:
    """Adds an update to the residual instead of sending it; returns the new state and ledger entry.

    u = delta + m is the new residual. Without feedback the update is booked as forgotten.

    Args:
        exchange: the run's exchange.
        delta: (d,) float32, the update.
        exchange_state: the exchange's state.
    """
    zeros = torch.zeros_like(delta, dtype=torch.float64)
    if "residual" not in exchange_state:
        return exchange_state, Entry(delta.double(), zeros, delta.double())
    feedback = getattr(exchange, "feedback", Feedback())
    pending = feedback.pending(delta, exchange_state)
    forgotten = delta.double() + exchange_state["residual"].double() - pending.double()
    return {**exchange_state, "residual": pending}, Entry(delta.double(), zeros, forgotten)
