"""Sharded, and the default that chooses it: one result, balanced books, the same load on a link."""

from __future__ import annotations

import logging

import pytest
import torch

import thinwire as tw
from tests.algorithm.exchange.law_cases import same_bits
from tests.algorithm.exchange.peer_talks import contexts, fine, near, normal, round_of, total
from tests.algorithm.exchange.sized_runs import DEFAULT, digest, learn, model_of, trained, worker_of
from tests.local_steps.runtime.runtime_cases import close
from thinwire import QSGD, Identity, RandK, Sign, TopK, TwoLevel
from thinwire.algorithm.compress import ByTensor
from thinwire.algorithm.serialization.frame import Kind
from thinwire.base.flat import Spans, difference

SPANS = Spans(("w", "none", "scalar", "b"), ((30, 30), (0,), (), (99,)))
SPARSE = TopK(density=0.05) >> TwoLevel()
OPERATORS = (
    SPARSE,
    TopK(density=0.2),
    TopK(density=0.1, scope="chunk", chunk=50) >> Sign(),
    RandK(density=0.1) >> QSGD(bits=4),
    Sign(),
    Identity(),
    ByTensor({"b": Identity(), "*": SPARSE}),
)


@pytest.mark.slow
@pytest.mark.parametrize("N", [2, 8])  # The laws of exchanges have other sizes, on a smaller model.
@pytest.mark.parametrize("C", OPERATORS, ids=repr)
def test_replicas_are_bit_identical_and_the_books_balance(C: tw.Compressor, N: int) -> None:
    exchange = tw.Sharded()
    states = [exchange.init(ctx) for ctx in contexts(C, SPANS, N)]
    for round in range(3):
        deltas = normal(N, SPANS.d, seed=round)
        u = [exchange.feedback.pending(*own) for own in zip(deltas, states, strict=True)]
        ends = fine(round_of(exchange, contexts(C, SPANS, N, round), deltas, states))
        states = [end.exchange_state for end in ends]
        for end in ends:
            same_bits(end.direction, ends[0].direction)
        kept = total([state["residual"] for state in states])
        near(kept + N * ends[0].direction.double(), total(u), 1e-4, round)


def test_the_direction_is_what_the_formula_gives() -> None:
    N, d, C, back = 3, 300, TopK(density=0.1), TopK(density=0.4)
    u = normal(N, d)
    (end, *_) = fine(round_of(tw.Sharded(), contexts(C, d, N), u))
    for owner in range(N):
        own = [v[100 * owner : 100 * owner + 100] for v in u]
        sent = [C.decompress(C.compress(v, tw.Key(0))) for v in own]
        mean = sum(own[r] if r == owner else sent[r] for r in range(N)) / N
        expected = back.decompress(back.compress(mean, tw.Key(0)))
        same_bits(end.direction[100 * owner : 100 * owner + 100], expected)


def test_the_way_back_is_denser_and_leaves_exact_tensors_exact() -> None:
    assert tw.Sharded().way_back(SPARSE) == TopK(density=0.2) >> TwoLevel()
    assert tw.Sharded(back=2).way_back(TopK(density=0.2)) == TopK(density=0.4)
    assert tw.Sharded().way_back(TopK(density=0.2)) == TopK(density=1.0)
    assert tw.Sharded(back=1).way_back(TopK(density=0.6)) == TopK(density=0.6)
    u = normal(5, SPANS.d)
    (end, *_) = fine(round_of(tw.Sharded(), contexts(OPERATORS[-1], SPANS, 5), u))
    near(end.direction[-99:], total(u)[-99:] / 5, 1e-6, "b")


@pytest.mark.slow
def test_the_busiest_link_does_not_grow_with_the_workers() -> None:
    d, busiest = 200_000, {}
    for N in (2, 4, 5, 16):
        ends = fine(round_of(tw.Auto(), contexts(SPARSE, d, N), normal(N, d)))
        sent = max(sum(len(f) for to, f in e.posted if to != r) for r, e in enumerate(ends))
        busiest[N] = 8 * 2 * (N - 1) / N * 4 * d / sent
        kinds = {frame[3] for end in ends for _, frame in end.posted}
        assert kinds == ({Kind.UPDATE} if N < 5 else {Kind.UPDATE, Kind.MEAN})
    assert min(busiest.values()) > 300, busiest


@pytest.mark.parametrize(
    ("C", "why"),
    [
        (TopK(k=9), "a number of entries"),
        (TopK(density=0.1, scope="global"), "the whole model"),
        (Sign(scope="global"), "the whole model"),
        (RandK(density=0.9, rescale=True), "rescales"),
        (ByTensor({"b": TopK(k=9), "*": SPARSE}), "a number of entries"),
    ],
    ids=repr,
)
def test_what_means_something_else_on_parts_is_refused_or_gathered(C, why: str) -> None:
    with pytest.raises(tw.ConfigError, match=f"{why}.*Use Auto"):
        tw.Sharded().check(C, SPANS)
    exchange, reason = tw.Auto().choose(C, 64)
    assert exchange == tw.Gather()
    assert why in reason


def test_the_default_gathers_where_a_denser_way_back_could_diverge() -> None:
    C, spans = TopK(density=0.02) >> QSGD(levels=5, scale="none"), Spans.of(1000)
    tw.Auto().check(C, spans)
    assert tw.Auto().choose(C, 8)[0] == tw.Gather()
    with pytest.raises(tw.ConfigError, match=r"the way back.*not a contraction"):
        tw.Sharded().check(C, spans)


@pytest.mark.slow
@pytest.mark.parametrize(("N", "name"), [(4, "Gather"), (5, "Sharded")])
def test_the_log_names_the_choice_once(N: int, name: str, caplog) -> None:
    with caplog.at_level(logging.INFO, "thinwire"):
        workers = trained(tw.qsparse_local_sgd(), N)
    (line,) = (r.getMessage() for r in caplog.records if "the exchange is" in r.getMessage())
    assert line.startswith(f"the exchange is {name}: ")
    assert workers[0].notes == [line]
    assert workers[0].compressor == DEFAULT


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "more",
    [{"late": 1}, {"fragments": 2, "late": 1}, {"residual": "bfloat16"}, {"buffers": "average"}],
    ids=str,
)
def test_five_workers_keep_one_model_with_other_features(more: dict) -> None:
    method = tw.qsparse_local_sgd(H=2)
    workers = [worker_of(model_of(), method, group=tw.Seat(r, 5), **more) for r in range(5)]
    cluster, start = tw.LockStep(workers), workers[0].anchor.clone()
    for step in range(7):
        for rank, worker in enumerate(workers):
            for p in worker.param_groups[0]["params"]:
                p.grad = torch.full_like(p, 1.0 + rank + step)
        cluster.step()
    cluster.sync()
    for worker in workers:
        same_bits(worker.anchor, workers[0].anchor)
    # Every update is applied or still in a residual: 0.1 times the mean gradient of seven steps.
    unsent = torch.stack([worker.residual for worker in workers]).mean(0)
    assert torch.allclose(start - workers[0].anchor + unsent, torch.tensor(4.2), atol=0.05)


@pytest.mark.parametrize("policy", ["skip", "drop"])
def test_five_workers_go_on_after_a_nan(policy: str) -> None:
    more = {"watch": tw.Watch(nonfinite=policy), "ledger": None}
    method = tw.qsparse_local_sgd(compressor=Identity())
    workers = [worker_of(model_of(), method, group=tw.Seat(r, 5), **more) for r in range(5)]
    cluster, start = tw.LockStep(workers), workers[0].anchor.clone()
    for rank, worker in enumerate(workers):
        learn(worker, rank, 0)
    others = torch.stack([difference(start, each.worker.params) for each in workers[1:]]).mean(0)
    workers[0].param_groups[0]["params"][1].data[0] = torch.nan
    cluster.sync()
    for worker in workers:
        close(worker.anchor, start - others if policy == "drop" else start)


@pytest.mark.parametrize("N", [2, 5])
def test_a_run_that_was_saved_with_the_server_resumes_with_the_default(N: int, caplog) -> None:
    old = trained(tw.qsparse_local_sgd(exchange=tw.Server()), N)
    new = [worker_of(model_of(), tw.qsparse_local_sgd(), group=tw.Seat(r, N)) for r in range(N)]
    tw.LockStep(new)
    with caplog.at_level(logging.INFO, "thinwire"):
        for saved, worker in zip(old, new, strict=True):
            worker.load_state_dict(saved.state_dict())
    assert [digest(worker) for worker in new] == [digest(worker) for worker in old]
    assert caplog.text.count("saved with an earlier default exchange") == 1
    with pytest.raises(tw.ConfigError, match="saved with exchange Auto"):
        old[0].load_state_dict(new[0].state_dict())


@pytest.mark.slow
@pytest.mark.parametrize("N", [2, 5])
def test_rows_that_no_step_has_touched_stay_as_they_are(N: int) -> None:
    models = [torch.nn.Embedding.from_pretrained(torch.ones(50, 8), False) for _ in range(N)]
    method = tw.qsparse_local_sgd(H=1)
    workers = [worker_of(m, method, group=tw.Seat(r, N)) for r, m in enumerate(models)]
    cluster = tw.LockStep(workers)
    for _ in range(4):
        for rank, model in enumerate(models):
            model.zero_grad()
            (model(torch.tensor([7 * rank, 45])) * torch.arange(1.0, 9.0)).sum().backward()
        cluster.step()
    moved = (models[0].weight != 1).any(1).nonzero().view(-1).tolist()
    assert moved == [*range(0, 7 * N, 7), 45]
