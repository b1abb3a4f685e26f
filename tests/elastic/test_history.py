"""What a worker keeps to undo an attempt is compressed, and leaves what the round would have."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from tests.algorithm.exchange.talks import contexts
from tests.elastic.elastic_sim import Fault, Group, Setting
from tests.helpers.stage import Stage
from thinwire.algorithm.one_round import RoundState, exchange_updates
from thinwire.base.flat import ALL, Difference, Spans
from thinwire.elastic.history import Sent

N, D = 3, 200
C = tw.TopK(density=0.1) >> tw.TwoLevel()


@pytest.mark.parametrize(
    "exchange",
    [tw.Gather(), tw.Sharded(), tw.Server(), tw.Ring("ring", tw.Feedback()), tw.Gather(bound=1.0)],
    ids=repr,
)
def test_an_attempt_is_made_up_for_bit_for_bit_and_undone(exchange: tw.Exchange) -> None:
    draws, rounds = torch.Generator().manual_seed(0), []
    for ctx in contexts(C, Spans.of(D), N):
        anchor, p, residual = torch.randn(3, D, generator=draws) * (1 + ctx.rank)
        state = RoundState(anchor, {"residual": residual}, {}, 0)
        rounds.append(exchange_updates(state, Difference(anchor, [p]), exchange, tw.Average(), ctx))
    for done in (end.value for end in Stage(rounds).ends):
        sent = Sent.of(done, ALL, exchange)
        assert all(not result.updates and not result.start for result in sent.what.results)
        u = exchange.feedback.pending(done.delta, done.state.exchange_state)
        later, share = u.clone(), done.result.results[0].share
        left = done.apply().exchange_state["residual"]
        sent.subtract_from(later)
        assert torch.equal(later, left)
        assert not torch.equal(later, u)
        sent.add_to(later)
        # What a bound has cut off stays dropped.
        torch.testing.assert_close(later, share * u)


@pytest.mark.parametrize("residual", ["float32", "bfloat16"])
def test_rounds_and_catching_up_keep_a_workers_vectors_where_they_are(residual: str) -> None:
    def places() -> list[list[int]]:
        states = [life.optimizer.worker.state for life in group.lives]
        held = [(s.anchor, s.exchange_state["residual"], s.outer["momentum"]) for s in states]
        return [[vector.data_ptr() for vector in own] for own in held]

    setting = Setting(tw.Gather(), tw.TopK(k=3), residual=residual)
    group = Group(setting, N, [Fault(1, 9, None, "sleeps")])
    before = places()
    group.run(5)
    history = group.lives[0].elastic.standing.history
    assert {len(term.names) for term in history.terms} == {N - 1, N}
    assert places() == before
    group.check_books(history, group.lives)
