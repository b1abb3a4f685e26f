"""Rounds that keep ever fewer entries: on every exchange, and counted in every round."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

import thinwire as tw
from tests.algorithm.exchange.test_traffic import asks, really_said
from tests.hub.hub_cases import Worker, core
from thinwire import kernels
from thinwire.algorithm.compress.layout import share, stage, stages
from thinwire.algorithm.exchange import RoundContext
from thinwire.algorithm.exchange.traffic import Sizes, TrafficContext
from thinwire.base.flat import Spans
from thinwire.base.link import Link
from thinwire.base.rng import Key
from thinwire.local_steps.simulate.run import Method, run_sizes
from thinwire.local_steps.simulate.virtual_time import Compute, Timeline

THIN = tw.TopK(density=0.05, thinning=0.75) >> tw.TwoLevel()
RANDOM = tw.RandK(density=0.7, rescale=True, thinning=0.5)
CASES = [
    (tw.Server(), THIN),
    (tw.Server(downlink=THIN), THIN),
    (tw.Gather(), THIN),
    (tw.Gather(), tw.ByTensor({"bias": tw.Identity(), "*": THIN})),
    (tw.Ring("gather", tw.Feedback()), THIN),
    (tw.Choco(), THIN),
    (tw.Gossip(), RANDOM),
    (tw.EdgeGossip(), THIN),
]


def test_the_first_round_keeps_every_entry_and_the_last_ones_the_density() -> None:
    shares = [share(0.01, 0.75, round) for round in range(1000)]
    assert shares[0] == 1.0
    assert shares[-1] == 0.01
    assert shares == sorted(shares, reverse=True)
    for round, kept in enumerate(shares):
        exact = max(0.01, (round + 1) ** -0.75)
        assert exact * 0.999 <= kept <= exact * 1.25**0.75
    assert stages(0.01, 0.75) == tuple(dict.fromkeys(map(stage, range(stage(511) + 1))))


@pytest.mark.parametrize("thinning", [0.01, 0.5, 1.0, 8.0])
@pytest.mark.parametrize("density", [1e-3, 0.3, 1.0])
def test_stages_end_where_the_density_is_reached(density: float, thinning: float) -> None:
    if (thinning, density) == (0.01, 1e-3):
        density = 0.9  # It would take 10^300 rounds.
    found = stages(density, thinning)
    assert share(density, thinning, found[-1]) == density
    assert all(share(density, thinning, round) > density for round in found[:-1])


def test_a_constant_density_is_written_as_before() -> None:
    C = tw.TopK(density=0.01) >> tw.Sign()
    assert C.to_json() == {"Chain": {"first": {"TopK": {"density": 0.01}}, "then": {"Sign": {}}}}
    assert repr(C) == "TopK(density=0.01) >> Sign()"
    assert C.in_round(0) is C is C.settled


def test_thinning_needs_a_density() -> None:
    with pytest.raises(tw.ConfigError, match="instead of k"):
        tw.TopK(k=40, thinning=0.75)
    with pytest.raises(tw.ConfigError, match="thinning is -1"):
        tw.RandK(density=0.1, thinning=-1)


def test_a_context_is_of_its_round_and_so_are_copies_of_it() -> None:
    ctx = RoundContext(0, 2, 9, Key(0, 9), THIN, Spans.of(100), 0)
    assert ctx.compressor == THIN.in_round(9)
    assert RoundContext(0, 2, 9, Key(0, 9), THIN, Spans.of(9), 0, fragments=3).compressor == (
        THIN.in_round(3)
    )
    assert replace(ctx, round=2).compressor == THIN.in_round(2)
    assert replace(ctx, fragments=9).compressor == THIN.in_round(1)
    assert replace(ctx, compressor=tw.Identity(), round=1).compressor == tw.Identity()


def test_bounds_hold_in_every_round() -> None:
    spans = Spans(("w", "b"), ((30, 60), (60,)))
    for C in (THIN, tw.TopK(density=0.01, thinning=0.5) >> tw.Sign(), RANDOM):
        rounds = range(0, 300, 7)
        assert C.nbytes(spans) >= max(C.in_round(r).nbytes(spans) for r in rounds)
        assert C.contraction(spans) <= min(C.in_round(r).contraction(spans) for r in rounds)
        assert not C.exact


@pytest.mark.quick("Gather(feedback=Feedback())-TopK*")
@pytest.mark.parametrize(("exchange", "C"), CASES, ids=repr)
def test_sizes_follow_the_round(exchange: tw.Exchange, C: tw.Compressor) -> None:
    N, rounds = 4, 9
    spans, said = really_said(exchange, C, N, rounds)
    uplink = []
    for round in range(rounds):
        for rank in range(N):
            ours = asks(exchange.traffic(TrafficContext(rank, N, round, 0, Sizes(C, spans))))
            sends = [
                [post for ask in each for post in getattr(ask, "sends", ())]
                for each in (ours, said[round][rank])
            ]
            for post, real in zip(*sends, strict=True):
                assert len(post.frame) == pytest.approx(len(real.frame), rel=0.06, abs=8)
        uplink.append(len(sends[1][0].frame))
    assert uplink[0] > 1.3 * uplink[-1]


def workers(n: int = 2, **settings):
    made = []
    settings = {"exchange": tw.Auto(), **settings}
    for rank in range(n):
        torch.manual_seed(0)
        net = torch.nn.Sequential(torch.nn.Linear(20, 30), torch.nn.Linear(30, 5))
        inner = torch.optim.SGD(net.parameters(), lr=0.1)
        made.append(tw.LocalSGD(net, inner, group=tw.Seat(rank, n), **settings))
    return made


def trained(made, steps: int):
    """Steps with gradients drawn by rank and step; returns rank 0's parameters and residual."""
    cluster = tw.LockStep(made)
    for step in range(steps):
        for rank, worker in enumerate(made):
            draw = torch.Generator().manual_seed(99 * step + rank)
            for p in worker.param_groups[0]["params"]:
                p.grad = torch.randn(p.shape, generator=draw)
        cluster.step()
    return made[0].anchor.clone(), made[0].residual.clone()


def test_the_first_round_leaves_no_residual() -> None:
    exact = tw.TopK(density=0.01, thinning=0.75)
    _, residual = trained(workers(H=1, compressor=exact), 1)
    assert not residual.any()
    _, residual = trained(workers(H=1, compressor=exact), 2)
    assert residual.any()


def test_each_fragment_begins_with_all_of_its_entries() -> None:
    exact = tw.TopK(density=0.01, thinning=0.75)
    made = workers(H=4, compressor=exact, fragments=4)
    _, residual = trained(made, 4)
    assert made[0].round == 4
    assert not residual.any()


def test_late_rounds_thin_out_alike() -> None:
    made = workers(H=2, compressor=THIN, late=1, exchange=tw.Gather())
    trained(made, 9)
    assert torch.equal(made[0].anchor, made[1].anchor)
    assert made[0].stats.uplink < 8 * THIN.in_round(0).nbytes(made[0].worker.spans)


def test_a_round_in_place_has_the_same_bits() -> None:
    settings = {"H": 1, "compressor": THIN, "exchange": tw.Gather()}
    fast = trained(workers(**settings), 6)
    with kernels.use("reference"):
        plain = trained(workers(**settings), 6)
    for a, b in zip(fast, plain, strict=True):
        assert torch.equal(a, b)


def test_workers_in_rounds_of_their_own_are_understood() -> None:
    made = workers(3, H=tw.RandomGaps(3), compressor=THIN, exchange=tw.Asynchronous(),
                   outer=tw.Adopt())  # fmt: skip
    trained(made, 20)
    assert len({worker.round for worker in made}) > 1


def test_the_consensus_step_suits_the_sparsest_rounds() -> None:
    gammas = []
    for C in (THIN, THIN.settled):
        made = workers(4, H=1, compressor=C, exchange=tw.Choco())
        tw_state = trained_state(made)
        gammas.append(float(tw_state["gamma"]))
    assert gammas[0] == gammas[1]


def trained_state(made):
    cluster = tw.LockStep(made)
    for rank, worker in enumerate(made):
        draw = torch.Generator().manual_seed(rank)
        for p in worker.param_groups[0]["params"]:
            p.grad = torch.randn(p.shape, generator=draw)
    cluster.step()
    return made[0].worker.state.exchange_state


@pytest.mark.parametrize("exchange", [tw.Server(), tw.Server(downlink=THIN), tw.Gather()], ids=repr)
def test_both_simulations_count_the_bytes_of_every_round(exchange: tw.Exchange) -> None:
    method = Method(exchange, Sizes(THIN, 50_000), H=1)
    links = [Link(1e8, 0.01)] * 4
    fast = run_sizes(method, links, 12, Compute(0.01))
    slow = run_sizes(method, links, 12, Compute(0.01), timeline=Timeline())
    assert (fast.now, fast.sent, fast.received) == (slow.now, slow.sent, slow.received)
    ctx = [TrafficContext(1, 4, round, 0, method.sizes) for round in range(12)]
    copies = 3 if isinstance(exchange, tw.Gather) else 1
    assert fast.sent[1] == copies * sum(at.sizes.whole for at in ctx)


def test_simulated_fragments_have_an_age_of_their_own() -> None:
    model = Spans(("a", "b"), ((5000,), (5000,)))
    method = Method(tw.Gather(), Sizes(THIN, model), H=2, fragments=2)
    spoken = run_sizes(method, [Link(1e8, 0.01)] * 2, 4, Compute(0.01))
    of_turns = [Sizes(THIN.in_round(turn), Spans.of(5000)).whole for turn in (0, 0, 1, 1)]
    assert spoken.sent[0] == sum(of_turns)


@pytest.mark.in_ci("Exact()-smallest")
@pytest.mark.parametrize("coding", ["smallest", "fixed"])
@pytest.mark.parametrize("downlink", [tw.Exact(), tw.Stream(THIN), tw.PerWorker(THIN)], ids=repr)
def test_a_worker_that_joins_a_hub_late_begins_with_all_entries(downlink, coding: str) -> None:
    C = tw.TopK(density=0.05, thinning=0.75) >> tw.TwoLevel(coding=coding)
    hub = core(tw.Hub(downlink=downlink), C)
    first = Worker(hub, "first")
    sent = []
    for _ in range(20):
        first.say()
        sent.append(len(first.last[1]))
    late = Worker(hub, "late")
    late.say()
    first.say()
    assert len(late.last[1]) == pytest.approx(sent[0], abs=2)
    assert sent[-1] < sent[0]
    assert torch.isfinite(hub.state.anchor).all()
    if isinstance(downlink, tw.Exact):
        assert torch.equal(first.state.anchor, hub.state.anchor)
