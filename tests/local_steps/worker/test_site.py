"""Ranks that hold one replica together: the bits of one that holds it alone, and no torn round.

`Group` and `Fault` are those of `test_laws_of_every_yield`: here a fault may also strike what the
ranks of a site tell each other.
"""

from __future__ import annotations

import logging

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.algorithm.exchange.plain_sim import Fault, Group, Setting, each_way, every_fault
from thinwire.errors import NonFiniteError

UNBIASED = tw.QSGD(bits=8, norm="max", scale="none", coding="fixed")
SPARSE = tw.TopK(k=3)
EXCHANGES = {
    "gather": (tw.Gather(), SPARSE),
    "sharded": (tw.Sharded(), tw.TopK(density=0.2)),
    "server": (tw.Server(), SPARSE),
    "ring": (tw.Ring("two-phase"), UNBIASED),
    "marsit": (tw.Marsit(K=2), tw.Sign()),
    "all-reduce": (tw.AllReduce(), tw.Identity()),
    "gossip": (tw.Gossip(), UNBIASED),
    "choco": (tw.Choco(gamma=0.5), SPARSE),
    "edge gossip": (tw.EdgeGossip(gamma=0.5), SPARSE),
}


@pytest.fixture(autouse=True)
def quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR, "thinwire")


def net() -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(5, 7), nn.BatchNorm1d(7), nn.Linear(7, 3))


def trained(N: int, S: int, rounds: int = 3, **settings) -> tuple[list[nn.Module], list]:
    models = [net() for _ in range(N * S)]
    workers = [
        tw.LocalSGD(
            model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9),
            group=tw.Seat(who // S, N, who % S, S), **settings,
        )
        for who, model in enumerate(models)
    ]  # fmt: skip
    cluster = tw.LockStep(workers)
    for round in range(rounds):
        for who, model in enumerate(models):
            draws = torch.Generator().manual_seed(100 * round + who // S)
            for p in model.parameters():
                p.grad = torch.randn(p.shape, generator=draws)
        cluster.step()
    return models, workers


def equal(a: nn.Module, b: nn.Module) -> bool:
    return all(torch.equal(p, q) for p, q in zip(a.parameters(), b.parameters(), strict=True))


@pytest.mark.in_ci("2-Gather(feedback=Feedback())")
@pytest.mark.parametrize(
    "exchange", [tw.Gather(), tw.Server(), tw.Ring("gather", tw.Feedback())], ids=repr
)
@pytest.mark.parametrize("S", [2, 3])
def test_what_loses_nothing_ends_in_the_bits_of_ranks_that_hold_all(exchange, S) -> None:
    (whole, *_), (one, _) = trained(2, 1, compressor=tw.Identity(), exchange=exchange)
    models, workers = trained(2, S, compressor=tw.Identity(), exchange=exchange)
    assert all(equal(model, whole) for model in models)
    # The wire carries each entry once a site, and so does the memory of a round.
    assert sum(w.anchor.numel() for w in workers[:S]) == one.anchor.numel()
    headers = 26 * 3 * (S - 1)
    assert sum(w.stats.uplink for w in workers[:S]) == one.stats.uplink + headers


@pytest.mark.in_ci("gather", "sharded")
@pytest.mark.parametrize("name", EXCHANGES)
def test_ranks_of_a_site_hold_one_model_after_rounds_of_every_exchange(name: str) -> None:
    exchange, compressor = EXCHANGES[name]
    models, workers = trained(3, 2, exchange=exchange, compressor=compressor)
    for site in range(3):
        assert equal(models[2 * site], models[2 * site + 1])
    if exchange.replicates:
        assert equal(models[0], models[-1])
    assert {worker.round for worker in workers} == {3}


def test_shared_buffers_are_one_everywhere() -> None:
    models = [net() for _ in range(4)]
    for number, model in enumerate(models):
        model[1].running_mean.fill_(float(number))
    workers = [
        tw.LocalSGD(
            m, torch.optim.SGD(m.parameters(), lr=0.1), group=tw.Seat(n // 2, 2, n % 2, 2),
            buffers="average",
        )
        for n, m in enumerate(models)
    ]  # fmt: skip
    cluster = tw.LockStep(workers)
    for number, model in enumerate(models):
        model[1].running_mean.fill_(float(number))
    cluster.sync()
    # Rank 0 of a site answers for the first three of seven entries, rank 1 for the others.
    for model in models:
        assert model[1].running_mean.tolist() == [1.0] * 3 + [2.0] * 4


def test_k_entries_are_the_whole_tensors_and_each_part_sends_one() -> None:
    C, (whole, _) = tw.TopK(k=10), trained(1, 1, rounds=0)
    d = sum(p.numel() for p in whole[0].parameters())
    for S in (1, 2, 3):
        _, workers = trained(1, S, rounds=0, compressor=C, exchange=tw.Gather())
        layouts = [C.layout(w.worker.spans) for w in workers]
        kept = torch.stack([layout.counts for layout in layouts]).sum(0)
        sizes = torch.tensor([p.numel() for p in whole[0].parameters()])
        assert sum(layout.d for layout in layouts) == d
        assert torch.equal(kept, sizes.clamp(max=10)), S
    tiny = tw.TopK(k=1)
    _, workers = trained(1, 3, rounds=0, compressor=tiny, exchange=tw.Gather())
    assert [tiny.layout(w.worker.spans).counts[0].item() for w in workers] == [1, 1, 1]


def test_parts_draw_apart_and_end_their_rounds_together() -> None:
    keys = [tw.Key(3, 1, 2, shard=shard) for shard in range(3)]
    assert len({key.words for key in keys}) == 3
    assert keys[0].words == tw.Key(3, 1, 2).words
    gaps = tw.RandomGaps(most=50)
    assert len({gaps.gap(key) for key in keys}) == 1


# No torn rounds.


@pytest.mark.parametrize("policy", ["raise", "skip", "drop"])
def test_a_nan_in_one_part_stops_the_round_of_all(policy: str) -> None:
    models = [net() for _ in range(4)]
    inner = [torch.optim.SGD(m.parameters(), lr=0.1) for m in models]
    workers = [
        tw.LocalSGD(
            m, i, group=tw.Seat(n // 2, 2, n % 2, 2), watch=tw.Watch(nonfinite=policy),
            exchange=tw.Gather(), compressor=SPARSE,
        )
        for n, (m, i) in enumerate(zip(models, inner, strict=True))
    ]  # fmt: skip
    cluster, start = tw.LockStep(workers), net()
    for number, model in enumerate(models):
        for p in model.parameters():
            p.grad = torch.ones_like(p)
        if number >= 2:  # Site 1; its rank 1 answers for the last rows.
            model[0].weight.grad[-1, -1] = torch.nan
    if policy == "raise":
        with pytest.raises(NonFiniteError, match=r"rank 1, tensor '0\.weight'"):
            cluster.step()
        assert {worker.round for worker in workers} == {0}
        return
    cluster.step()
    assert {worker.round for worker in workers} == {1}
    assert all(equal(model, models[0]) for model in models)
    assert equal(models[0], start) == (policy == "skip")


def test_copies_that_learn_apart_inside_a_site_are_an_error_that_names_ddp() -> None:
    models = [net() for _ in range(4)]
    workers = [
        tw.LocalSGD(m, torch.optim.SGD(m.parameters(), lr=0.1), group=tw.Seat(n // 2, 2, n % 2, 2))
        for n, m in enumerate(models)
    ]
    cluster = tw.LockStep(workers)
    for number, model in enumerate(models):
        for p in model.parameters():
            p.grad = torch.full_like(p, float(number))
    with pytest.raises(tw.ConfigError, match=r"copies of tensor '0\.weight' .* process_group="):
        cluster.step()


class Breaks(tw.TopK):
    """An operator that fails on one rank."""

    broken = False

    def take(self, u, at, key):
        if Breaks.broken and (key.rank, key.shard) == (1, 1):
            raise MemoryError("no room for the index")
        return super().take(u, at, key)


def test_an_error_in_one_ranks_codec_stops_the_round_of_all(monkeypatch) -> None:
    group = Group(Setting(tw.Gather(), Breaks(k=3), shards=2, books=False), 2, 1)
    assert group.done == {0, 1, 2, 3}
    monkeypatch.setattr(Breaks, "broken", True)
    with pytest.raises(MemoryError):
        Group(Setting(tw.Gather(), Breaks(k=3), shards=2, books=False), 2, 1)


def meshed(name: str) -> Setting:
    exchange, compressor = EXCHANGES[name]
    lossy = "mended" if name in ("gossip", "choco") else None
    return Setting(exchange, compressor, lossy=lossy, shards=2, books=False)


def run_all(name: str, each: int = 1) -> int:
    """Runs a mesh of 2 x 2 once for each fault, and returns how many runs there were."""
    setting, count = meshed(name), 0
    calm = Group(setting, 2, 2)
    assert calm.done == set(range(4))
    for fault in list(every_fault(calm))[::each]:
        for group in each_way(setting, 2, 2, fault):
            check_untorn(group, calm, fault)
            count += 1
    return count


def check_untorn(group: Group, calm: Group, fault: Fault) -> None:
    """Asserts that all end, and that a site has a round whole, or not at all."""
    assert group.dead | group.done | set(group.errors) == set(range(group.N)), fault
    rounds = [worker.worker.round for worker in group.workers]
    sites = [rounds[0:2], rounds[2:4]]
    struck = fault.rank // 2
    # Of the site that was struck one rank may not hear that all are done: it ends with an error.
    other = sites[1 - struck]
    assert other[0] == other[1], (fault, rounds)
    assert max(rounds) - min(rounds) <= 1, (fault, rounds)
    # What some rank has taken up, all had done.
    if fault.what == "dies" and max(rounds) > calm.rounds[fault.rank][fault.at]:
        assert had_said_done(calm, fault), (fault, rounds)
    if fault.what == "lost" and not group.errors:
        # Gossip goes on without a message and repairs that later. A site is still one replica.
        assert group.setting.lossy, (fault, "a message was lost, and nobody noticed")
        assert all(torch.equal(*group.params[one], *group.params[one + 1]) for one in (0, 2)), fault
        return
    for rank, held in enumerate(group.held):
        for mine, theirs in zip(held, calm.held[rank], strict=False):
            assert torch.equal(mine["anchor"], theirs["anchor"]), (fault, rank)


def had_said_done(calm: Group, fault: Fault) -> bool:
    """Whether a rank had told other sites, when it died, that its part of the round is done.

    A round ends with four yields: two in which all who hold this part say so, by way of the first
    of them, and two in which the site does.
    """
    rounds = calm.rounds[fault.rank]
    last = [at for at, round in enumerate(rounds) if round == rounds[fault.at]][-4:]
    says = last[1] if fault.rank < 2 else last[0]
    return fault.at > says or (fault.at == says and fault.n > 0)


@pytest.mark.parametrize("what", ["lost", "wrong"])
@pytest.mark.parametrize("first", [0, 2])
def test_a_damaged_hello_inside_a_site_ends_the_start_on_all_ranks(first: int, what: str) -> None:
    group = Group(meshed("gather"), 2, 1, [Fault(first, 0, what)])
    assert set(group.errors) == {0, 1, 2, 3}
    for error in group.errors.values():
        assert "in one site, rank 0 cannot read the hello of rank 1" in str(error)


@pytest.mark.exhaustive
def test_no_fault_among_two_sites_of_two_tears_a_round() -> None:
    assert run_all("gather", each=9) > 100


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", EXCHANGES)
def test_no_fault_at_any_yield_among_two_sites_of_two_tears_a_round(name: str) -> None:
    assert run_all(name) > 800
