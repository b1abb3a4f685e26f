"""Rounds that are late or take turns: nothing is lost, no bit depends on who drives them."""

from __future__ import annotations

import copy
import logging
from itertools import pairwise

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.algorithm.exchange.plain_sim import Fault, Group, Setting, each_way, every_fault
from tests.algorithm.exchange.test_laws_of_every_yield import SETTINGS, check
from thinwire.algorithm.compress.pending import rounded
from thinwire.algorithm.fragments import cut, steps_to
from thinwire.algorithm.ledger import conservation_error
from thinwire.local_steps.worker.settings import Settings

UNBIASED = tw.QSGD(bits=8, norm="max", scale="none", coding="fixed")
SPARSE = tw.TopK(density=0.3)
EXCHANGES = {
    "gather": (tw.Gather(), SPARSE),
    "sharded": (tw.Sharded(), tw.TopK(density=0.1)),
    "server": (tw.Server(), SPARSE),
    "server, downlink": (tw.Server(downlink=tw.Sign()), SPARSE),
    "ring": (tw.Ring("two-phase"), UNBIASED),
    "marsit": (tw.Marsit(K=2), tw.Sign()),
    "all-reduce": (tw.AllReduce(), tw.Identity()),
    "gossip": (tw.Gossip(), UNBIASED),
    "choco": (tw.Choco(), SPARSE),
}
H = 4
every = pytest.mark.parametrize(("late", "F"), [(1, 1), (4, 1), (0, 2), (3, 2), (4, 4)])


@pytest.fixture(autouse=True)
def quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR, "thinwire")


def net() -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(5, 7), nn.BatchNorm1d(7), nn.Linear(7, 3))


class Run:
    """N workers in lock-step, and what each has learned."""

    def __init__(self, N: int = 3, S: int = 1, **settings) -> None:
        self.models = [net() for _ in range(N * S)]
        self.S, self.step = S, 0
        self.workers = [
            tw.LocalSGD(
                m, torch.optim.SGD(m.parameters(), lr=0.1, momentum=0.9),
                group=tw.Seat(who // S, N, who % S, S), **{"H": H, **settings},
            )
            for who, m in enumerate(self.models)
        ]  # fmt: skip
        self.cluster = tw.LockStep(self.workers)

    def train(self, steps: int, sync: bool = True) -> Run:
        for _ in range(steps):
            for who, model in enumerate(self.models):
                draws = torch.Generator().manual_seed(100 * self.step + who // self.S)
                for p in model.parameters():
                    grad = torch.randn(p.shape, generator=draws)
                    p.grad = grad if p.requires_grad else None
            self.cluster.step()
            self.step += 1
        if sync:
            self.cluster.sync()
        return self

    def vectors(self) -> list[torch.Tensor]:
        return [nn.utils.parameters_to_vector(m.parameters()).detach() for m in self.models]


def all_equal(run: Run) -> bool:
    first, *others = run.vectors()
    return all(torch.equal(first, other) for other in others)


@pytest.mark.in_ci("gather", "sharded")
@pytest.mark.parametrize("name", EXCHANGES)
def test_neither_late_nor_in_turns_gives_the_bits_of_plain_rounds(name, monkeypatch) -> None:
    exchange, compressor = EXCHANGES[name]
    given = {"exchange": exchange, "compressor": compressor, "buffers": "average"}
    plain = Run(**given).train(9)
    monkeypatch.setattr(Settings, "state_in_parts", True)
    same = Run(**given).train(9)
    for a, b in zip(plain.models, same.models, strict=True):
        for name, value in a.state_dict().items():
            assert torch.equal(value, b.state_dict()[name]), name
    assert [w.stats.as_dict() for w in plain.workers] == [w.stats.as_dict() for w in same.workers]


@pytest.mark.in_ci("gather-1-1")
@every
@pytest.mark.parametrize("name", EXCHANGES)
def test_replicas_agree_and_every_update_is_sent_or_owed(name: str, late: int, F: int) -> None:
    exchange, compressor = EXCHANGES[name]
    books = [tw.Ledger() for _ in range(3)]
    run = Run(exchange=exchange, compressor=compressor, late=late, fragments=F)
    for worker, ledger in zip(run.workers, books, strict=True):
        worker.ledger = ledger
    start = run.vectors()[0]
    run.train(11)
    # All rounds are done: what was learned in all steps is in the books.
    assert conservation_error([w.books() for w in run.workers]) < 1e-6
    if exchange.replicates:
        assert all_equal(run)
    assert not torch.equal(run.vectors()[0], start)
    assert {w.round for w in run.workers} == {(F * 11 // H) + F}


@every
def test_what_steps_learn_while_a_round_is_on_its_way_is_carried(late: int, F: int) -> None:
    """One worker whose rounds lose nothing holds what it would hold without any."""
    run = Run(1, late=late, fragments=F, compressor=tw.Identity()).train(13, sync=False)
    alone = net()
    inner = torch.optim.SGD(alone.parameters(), lr=0.1, momentum=0.9)
    for step in range(13):
        draws = torch.Generator().manual_seed(100 * step)
        for p in alone.parameters():
            p.grad = torch.randn(p.shape, generator=draws)
        inner.step()
    expected = nn.utils.parameters_to_vector(alone.parameters())
    torch.testing.assert_close(run.vectors()[0], expected)


def test_a_late_mean_is_taken_up_as_the_formula_says() -> None:
    N, late = 2, 2
    run = Run(N, late=late, compressor=tw.Identity(), exchange=tw.Gather())
    anchor = run.vectors()[0]
    run.train(H, sync=False)
    begun = run.vectors()
    assert not torch.equal(*begun), "a round was taken up too soon"
    run.train(late, sync=False)
    mean = anchor - sum(anchor - x for x in begun) / N
    steps = Run(N, exchange=tw.Gather(), H=H + late + 1).train(H + late, sync=False).vectors()
    for now, alone, then in zip(run.vectors(), steps, begun, strict=True):
        torch.testing.assert_close(now, mean + (alone - then))
    assert {worker.round for worker in run.workers} == {1}


@pytest.mark.in_ci("3-2-2")
@pytest.mark.parametrize("S", [2, 3])
@every
def test_ranks_that_hold_one_replica_stay_alike(S: int, late: int, F: int) -> None:
    exact = {"compressor": tw.Identity(), "exchange": tw.Gather()}
    whole = Run(2, late=late, fragments=F, **exact).train(10)
    parted = Run(2, S, late=late, fragments=F, **exact).train(10)
    assert all_equal(parted)
    assert torch.equal(parted.vectors()[0], whole.vectors()[0])


@pytest.mark.in_ci("5-1-1", "7-3-2")
@every
@pytest.mark.parametrize("steps", [5, 7, 8])
def test_a_saved_state_goes_on_in_the_same_bits(late: int, F: int, steps: int) -> None:
    settings = {"late": late, "fragments": F, "compressor": SPARSE, "exchange": tw.Auto()}
    run = Run(**settings, residual="bfloat16", buffers="average").train(steps, sync=False)
    models = [copy.deepcopy(m.state_dict()) for m in run.models]
    states = [copy.deepcopy(w.state_dict()) for w in run.workers]
    again = Run(**settings, residual="bfloat16", buffers="average")
    for model, worker, weights, state in zip(
        again.models, again.workers, models, states, strict=True
    ):
        model.load_state_dict(weights)
        worker.load_state_dict(state)
    again.step = steps
    run.train(6)
    again.train(6)
    for one, other in zip(run.vectors(), again.vectors(), strict=True):
        assert torch.equal(one, other)


@pytest.mark.in_ci("2-1-*")
@pytest.mark.parametrize("policy", ["raise", "skip", "drop"])
@pytest.mark.parametrize(("late", "F"), [(2, 1), (0, 2), (3, 2)])
def test_a_nan_that_comes_late_is_heard_by_all(policy: str, late: int, F: int) -> None:
    watch = tw.Watch(nonfinite=policy)
    run = Run(late=late, fragments=F, compressor=SPARSE, exchange=tw.Gather(), watch=watch)
    run.train(2, sync=False)
    with torch.no_grad():
        run.models[1][0].weight[0, 0] = torch.nan
    if policy == "raise":
        with pytest.raises(tw.NonFiniteError, match=r"rank 1, tensor '0\.weight'"):
            run.train(9)
        return
    run.train(9)
    assert all_equal(run)
    assert all(bool(v.isfinite().all()) for v in run.vectors())


def test_what_a_program_changes_after_a_sync_is_followed() -> None:
    run = Run(late=2, fragments=2, compressor=SPARSE, exchange=tw.Auto()).train(5)
    for model in run.models:
        model.load_state_dict(net().state_dict())
        model[0].requires_grad_(False)
    run.train(5)
    assert all_equal(run)
    assert torch.equal(run.models[0][0].weight, net()[0].weight)


def test_what_changes_amid_rounds_that_take_turns_is_refused_with_the_way_out() -> None:
    run = Run(late=2, fragments=2, compressor=SPARSE, exchange=tw.Auto()).train(3, sync=False)
    for model in run.models:
        model[0].requires_grad_(False)
    with pytest.raises(tw.ConfigError, match=r"'0\.weight'.* was frozen .*call optimizer\.sync"):
        run.train(1)


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"late": 5}, "late=5 with H=4"),
        ({"late": -1}, "late"),
        ({"fragments": 5}, "fragments=5 with H=4"),
        ({"fragments": 0}, "fragments"),
        ({"H": 9, "fragments": 8}, "6 tensors that train"),
        ({"outer_on": "gpu"}, "outer_on"),
        ({"residual": "float16"}, "residual"),
        ({"late": 1, **tw.qsparse_async()}, "no rounds in which all workers take part"),
    ],
    ids=str,
)
def test_what_cannot_be_is_refused_when_it_is_made(settings, why: str) -> None:
    with pytest.raises(tw.ConfigError, match=why):
        Run(**settings)


@pytest.mark.slow
def test_a_rounded_residual_is_right_on_average_and_takes_two_bytes() -> None:
    vector = torch.tensor([1.0, -0.3, 1e-20, 0.0, 3.1e38, -7.7])
    draws = torch.stack([rounded(vector, tw.Key(0, n)) for n in range(4000)]).double()
    assert torch.equal(draws, draws.to(torch.bfloat16).double())
    torch.testing.assert_close(draws.mean(0), vector.double(), rtol=3e-4, atol=0)
    run = Run(compressor=SPARSE, exchange=tw.Gather(), residual="bfloat16").train(5)
    held = [w.worker.state.exchange_state["residual"] for w in run.workers]
    assert {residual.dtype for residual in held} == {torch.bfloat16}
    assert all(w.residual.dtype == torch.float32 for w in run.workers)


def test_parts_hold_whole_tensors_and_the_largest_is_as_small_as_it_can_be() -> None:
    draws = torch.Generator().manual_seed(0)
    for _ in range(200):
        n = int(torch.randint(1, 12, (1,), generator=draws))
        sizes = torch.randint(0, 50, (n,), generator=draws).tolist()
        for F in range(1, n + 1):
            cuts = cut(sizes, F)
            assert (cuts[0], cuts[-1], len(cuts)) == (0, n, F + 1)
            assert all(a < b for a, b in pairwise(cuts))
            assert max(sum(sizes[a:b]) for a, b in pairwise(cuts)) == least(sizes, F)


def least(sizes: list[int], F: int) -> int:
    """The largest part where that is smallest, by trying every first part."""
    if F == 1:
        return sum(sizes)
    ends = range(1, len(sizes) - F + 2)
    return min(max(sum(sizes[:end]), least(sizes[end:], F - 1)) for end in ends)


def test_turns_share_the_steps_of_a_round() -> None:
    for steps in (1, 4, 7, 30):
        for F in range(1, 9):
            assert sum(steps_to(round, steps, F) for round in range(F)) == steps


# Faults, with two fragments on their way.

OVERLAPPED = {
    name: Setting(
        SETTINGS[name].exchange, SETTINGS[name].compressor, H=2, steps=4, late=2, fragments=2,
        relays=SETTINGS[name].relays,
    )
    for name in ("gather", "sharded", "server", "ring", "all-reduce")
}  # fmt: skip


def run_all(name: str, N: int, each: int = 1) -> int:
    setting, count = OVERLAPPED[name], 0
    calm = Group(setting, N, setting.steps)
    assert calm.done == set(range(N))
    faults: list[Fault] = list(every_fault(calm))
    for fault in faults[::each]:
        try:
            for group in each_way(setting, N, setting.steps, fault):
                check(group, calm, fault)
                count += 1
        except AssertionError as error:
            raise AssertionError(f"N={N}, {fault}: {error}") from error
    return count


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", OVERLAPPED)
def test_no_fault_with_two_fragments_on_their_way_does_harm(name: str) -> None:
    assert run_all(name, 2, each=3) > 20


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", OVERLAPPED)
@pytest.mark.parametrize("N", [2, 3])
def test_no_fault_at_any_yield_with_two_fragments_does_harm(name: str, N: int) -> None:
    count = run_all(name, N)
    # Two workers that all-reduce have only nine yields each: three to start, and six rounds.
    assert count == 80 if (name, N) == ("all-reduce", 2) else count > 100
