"""With a bound no update counts for more than an ordinary one, and all replicas stay equal."""

import logging

import pytest
import torch

import thinwire as tw
from thinwire import kernels
from thinwire.algorithm.exchange.bound import bounded_shares, l2
from thinwire.algorithm.ledger import conservation_error
from thinwire.errors import ConfigError

N, D = 5, 40
COMPRESSORS = [
    tw.Identity(),
    tw.TopK(density=0.3),
    tw.TopK(density=0.5) >> tw.QSGD(bits=4),
    {"weight": tw.TopK(density=0.3) >> tw.Sign(), "*": tw.Identity()},
]
BOUNDED = [tw.Gather(bound=1.0), tw.Gather(tw.Feedback(decay=0.9), bound=2.0), tw.Server(bound=1.0)]


def cluster(exchange, compressor=COMPRESSORS[1], times=(1.0,) * N, ledger=False, **given):
    """Workers in lock-step, whose gradients are scaled by `times`."""
    workers = []
    for rank in range(len(times)):
        model = torch.nn.Linear(D, 2)
        with torch.no_grad():
            model.weight.copy_(torch.linspace(-1, 1, 2 * D).view(2, D))
            model.bias.zero_()
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        seat = tw.Seat(rank, len(times))
        books = tw.Ledger() if ledger else None
        workers.append(
            tw.LocalSGD(
                model, inner, H=1, compressor=compressor, exchange=exchange, group=seat,
                ledger=books, **given,
            )
        )  # fmt: skip
    return tw.LockStep(workers), workers


def train(together, workers, times, rounds=4):
    draws = torch.Generator().manual_seed(0)
    for _ in range(rounds):
        for worker, scale in zip(workers, times, strict=True):
            for group in worker.param_groups:
                for p in group["params"]:
                    p.grad = scale * torch.randn(p.shape, generator=draws)
        together.step()
    return [worker.anchor.clone() for worker in workers]


@pytest.mark.quick("topk")
@pytest.mark.parametrize("compressor", COMPRESSORS, ids=["dense", "topk", "codes", "by_tensor"])
def test_a_bound_that_nobody_reaches_changes_no_bit(compressor):
    times = (1.0, 0.5, 2.0, 1.0, 3.0)
    plain, bounded = (
        train(*cluster(exchange, compressor, times), times)
        for exchange in (tw.Gather(), tw.Gather(bound=100.0))
    )
    assert torch.equal(torch.stack(plain), torch.stack(bounded))


@pytest.mark.quick("topk-*")
@pytest.mark.parametrize("exchange", BOUNDED, ids=repr)
@pytest.mark.parametrize("compressor", COMPRESSORS, ids=["dense", "topk", "codes", "by_tensor"])
def test_no_update_moves_the_anchor_by_more_than_its_bound(exchange, compressor):
    """Each worker sends about 0.01 |noise|, one a million times more, or the opposite."""
    times = (1.0, 1.0, -1e6, 1.0, 1.0)
    together, workers = cluster(exchange, compressor, times)
    before = workers[0].anchor.clone()
    after = train(together, workers, times, rounds=1)
    assert all(torch.equal(anchor, after[0]) for anchor in after)
    # A gradient has 82 entries of variance 1.
    assert (after[0] - before).norm() <= exchange.bound * 0.01 * 82**0.5 * 1.3
    with kernels.use("reference"):
        assert torch.equal(
            train(*cluster(exchange, compressor, times), times, rounds=1)[0], after[0]
        )


@pytest.mark.quick("topk")
@pytest.mark.parametrize("compressor", COMPRESSORS, ids=["dense", "topk", "codes", "by_tensor"])
def test_a_server_ends_in_the_bits_of_a_gather(compressor):
    times = (1.0, 3.0, -100.0, 1.0, 1.0)
    gather, server = (
        train(*cluster(exchange, compressor, times), times)
        for exchange in (tw.Gather(bound=1.0), tw.Server(bound=1.0))
    )
    assert torch.equal(torch.stack(gather), torch.stack(server))


def test_an_update_counts_what_the_median_allows():
    assert bounded_shares([1.0, 1.0, 4.0], 2.0) == (1.0, 1.0, 0.5)
    assert bounded_shares([0.0, 0.0, 0.0], 1.0) == (1.0, 1.0, 1.0)
    # Workers that send nothing, as those left out after a NaN, are no reason to cut the others.
    assert bounded_shares([0.0, 0.0, 3.0], 1.0) == (1.0, 1.0, 1.0)
    # Of four, two may send far too much.
    assert bounded_shares([1.0, 1.0, 1e30, 1e38], 1.0)[:2] == (1.0, 1.0)


def test_many_values_near_the_end_of_float32_are_no_way_around_the_bound():
    values = torch.full((40_000,), 3e38)
    assert l2(values) == pytest.approx(200 * 3e38)
    assert l2(values / 3e38) == 200
    (_, _, share) = bounded_shares([1.0, 1.0, l2(values)], 1.0)
    assert share * 3e38 * 200 <= 1.01


def test_what_is_cut_is_not_sent_later():
    exchange = tw.Gather(bound=1.0)
    times = (1.0, 1.0, 100.0, 1.0, 1.0)
    together, workers = cluster(exchange, times=times)
    train(together, workers, times, rounds=1)
    left = [float(worker.residual.norm()) for worker in workers]
    assert left[2] < 2 * max(left[:2] + left[3:])
    _, plain = (both := cluster(tw.Gather(), times=times))
    train(*both, times, rounds=1)
    assert float(plain[2].residual.norm()) > 30 * left[2]


@pytest.mark.quick("feedback0-*")
@pytest.mark.parametrize("kind", [tw.Gather, tw.Server])
@pytest.mark.parametrize(
    "feedback", [tw.Feedback(), tw.Feedback(decay=0.9), tw.NoFeedback("biased")]
)
def test_the_ledger_holds_if_updates_are_left_out(kind, feedback):
    times = (1.0, 1.0, 100.0, 1.0, 1.5)
    together, workers = cluster(kind(feedback, bound=tw.DropAbove(2.0)), times=times, ledger=True)
    train(together, workers, times)
    assert conservation_error([worker.books() for worker in workers]) < 1e-6


@pytest.mark.slow
@pytest.mark.in_ci("topk-Gather")
@pytest.mark.parametrize("kind", [tw.Gather, tw.Server])
@pytest.mark.parametrize("compressor", COMPRESSORS, ids=["dense", "topk", "codes", "by_tensor"])
def test_with_a_worker_left_out_a_run_has_the_bits_of_the_others_alone(kind, compressor):
    times, ends = (1.0, 1.0, 1.0, 1.0, -4.0), []
    for exchange, n in ((kind(), 4), (kind(bound=tw.DropAbove(2.0)), 5)):
        together, workers = cluster(exchange, compressor, times[:n])
        for _ in range(12):  # Each call draws anew, so the fifth worker changes no other's draws.
            anchors = train(together, workers, times[:n], rounds=1)
        ends += anchors
    assert all(torch.equal(anchor, ends[0]) for anchor in ends)
    assert workers[0].stats.held_back() == ((4, 0.0, 12),)


def test_a_worker_counts_again_some_rounds_after_one_accident():
    together, workers = cluster(tw.Gather(bound=tw.DropAbove(2.0)))
    train(together, workers, (1.0, 1.0, 100.0, 1.0, 1.0), rounds=1)
    assert workers[0].stats.shares == [1, 1, 0, 1, 1]
    train(together, workers, (1.0,) * N, rounds=5)
    assert workers[0].stats.shares == [1] * N


@pytest.mark.quick("feedback0-*")
@pytest.mark.parametrize("kind", [tw.Gather, tw.Server])
@pytest.mark.parametrize(
    "feedback", [tw.Feedback(), tw.Feedback(decay=0.9), tw.NoFeedback("biased")]
)
def test_the_ledger_books_what_is_cut_as_forgotten(kind, feedback):
    times = (1.0, 1.0, 100.0, 1.0, 3.0)
    together, workers = cluster(kind(feedback, bound=1.0), times=times, ledger=True)
    train(together, workers, times)
    books = [worker.books() for worker in workers]
    assert conservation_error(books) < 1e-6
    assert float(books[2]["forgotten"].norm()) > 0.9 * float(books[2]["updates"].norm())


def test_who_is_held_back_is_named_and_after_ten_rounds_its_machine(caplog):
    caplog.set_level(logging.WARNING, "thinwire")
    reports = []
    times = (1.0, 1.0, 1.0, 100.0, 1.0)
    together, workers = cluster(tw.Gather(bound=1.0), times=times, on_round=reports.append)
    train(together, workers, times, rounds=12)
    assert all([rank for rank, _, _ in report.held] == [3] for report in reports)
    (rank, share, rounds) = reports[-1].held[0]
    assert (rank, rounds) == (3, 12)
    assert 0.005 < share < 0.05
    said = [record.getMessage() for record in caplog.records if "longer" in record.getMessage()]
    assert len(said) == 4  # rank 0 and rank 3, twice
    assert said[0].startswith("rank 0, round 0: the update of rank 3 counts 0.0")
    assert "for the 10th round in a row. Look at that machine and its data" in said[-1]


def test_two_workers_and_a_bound_below_the_median_are_refused():
    with pytest.raises(ConfigError, match="needs three or more"):
        cluster(tw.Gather(bound=1.0), times=(1.0, 1.0))
    with pytest.raises(ConfigError, match=r"bound is 0\.5; it must lie in"):
        tw.Gather(bound=0.5)
    cluster(tw.Gather(bound=1.0), times=(1.0,))
