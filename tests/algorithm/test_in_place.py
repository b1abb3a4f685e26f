"""A round in place is the round, to the last bit, and needs no vector of its own."""

from __future__ import annotations

import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable
from dataclasses import dataclass

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.helpers.whole_vectors import use_whole_vectors
from thinwire import QSGD, Feedback, Gather, Levels, NoFeedback, Sign, TopK
from thinwire.algorithm.in_place import apply
from thinwire.base.flat import Difference

N = 3
PERMIT = NoFeedback(permit="biased")
COMPRESSORS = [
    TopK(density=0.1),
    TopK(k=3) >> Sign(),
    TopK(density=0.05, scope="global") >> QSGD(bits=4),
    TopK(k=2, scope="chunk", chunk=16) >> Levels(levels=3),
]


class Cluster:
    """N workers of one small model, some of its tensors in another dtype or layout."""

    def __init__(self, dtype: torch.dtype = torch.float32, **settings: object) -> None:
        self.models = []
        for _ in range(N):
            torch.manual_seed(0)
            model = nn.Sequential(nn.Linear(20, 30), nn.Linear(30, 5)).to(dtype)
            model[0].weight = nn.Parameter(model[0].weight.detach().t().contiguous().t())
            self.models.append(model)
        self.workers = [
            tw.LocalSGD(
                m, torch.optim.SGD(m.parameters(), lr=0.05), group=tw.Seat(r, N), **settings
            )
            for r, m in enumerate(self.models)
        ]
        self.cluster = tw.LockStep(self.workers)

    def round(self, at: int, spoil: Callable[[nn.Module, int], None] | None = None) -> None:
        for rank, model in enumerate(self.models):
            g = torch.Generator().manual_seed(100 * at + rank)
            with torch.no_grad():
                for p in model.parameters():
                    p.add_(torch.randn(p.shape, generator=g).to(p.dtype), alpha=0.1)
            if spoil is not None:
                spoil(model, rank)
        self.cluster.sync()

    def held(self) -> list[torch.Tensor]:
        tensors = []
        for model, worker in zip(self.models, self.workers, strict=True):
            tensors += [p.detach().clone() for p in model.parameters()]
            tensors += [worker.anchor.clone()]
            tensors += [] if worker.residual is None else [worker.residual.clone()]
        return tensors


def equal(a: list[torch.Tensor], b: list[torch.Tensor]) -> bool:
    return len(a) == len(b) and all(torch.equal(x, y) for x, y in zip(a, b, strict=True))


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Counts the rounds that are run in place."""
    seen: list[int] = []

    def counted(*args: object):
        seen.append(1)
        return apply(*args)

    monkeypatch.setattr("thinwire.algorithm.in_place.apply", counted)
    return seen


@pytest.mark.exhaustive
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("feedback", [Feedback(), Feedback(decay=0.9), PERMIT], ids=repr)
@pytest.mark.parametrize("C", COMPRESSORS, ids=repr)
def test_a_round_in_place_is_the_round(
    C: tw.Compressor,
    feedback: Feedback | NoFeedback,
    dtype: torch.dtype,
    calls: list[int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings = {"compressor": C, "exchange": Gather(feedback), "outer": tw.Average(lr=0.9)}
    mine = Cluster(dtype, **settings)
    for at in range(4):
        mine.round(at)
    assert len(calls) == 4 * N
    use_whole_vectors(monkeypatch)
    defined = Cluster(dtype, **settings)
    for at in range(4):
        defined.round(at)
    assert len(calls) == 4 * N
    assert equal(mine.held(), defined.held())
    mine.round(4)
    assert not equal(mine.held(), defined.held())


def _nan(model: nn.Module, rank: int) -> None:
    if rank == 1:
        with torch.no_grad():
            model[1].bias[2] = torch.nan


def _huge(model: nn.Module, rank: int) -> None:
    with torch.no_grad():
        model[1].bias[2] = -3e38


@pytest.mark.parametrize(("spoil", "says"), [(_nan, "rank 1"), (_huge, "1.bias")])
def test_a_refused_round_has_written_nothing(spoil, says: str, calls: list[int]) -> None:
    mine = Cluster(compressor=TopK(density=0.2), exchange=Gather())
    mine.round(0)
    anchors = [(w.anchor.clone(), w.residual.clone()) for w in mine.workers]
    with pytest.raises(tw.NonFiniteError, match=says):
        mine.round(1, spoil)
    assert len(calls) == N
    for worker, (anchor, residual) in zip(mine.workers, anchors, strict=True):
        assert torch.equal(worker.anchor, anchor)
        assert torch.equal(worker.residual, residual)
        assert worker.round == 1
    assert mine.models[0][1].bias[2] != anchors[0][0][-3]


class OwnRound(Gather):
    def round(self, *given):
        direction, state = yield from super().round(*given)
        return direction * 0, state


class OwnStep(tw.Nesterov):
    def step(self, anchor, direction, state):
        return super().step(anchor, direction / direction.norm(), state)


def test_ctrl_c_waits_until_a_round_is_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    def pressed(*given: object) -> None:
        signal.raise_signal(signal.SIGINT)
        write(*given)

    settings = {"compressor": TopK(density=0.2), "exchange": Gather()}
    calm, stopped, write = Cluster(**settings), Cluster(**settings), Difference.write_anchor
    calm.round(0)
    monkeypatch.setattr(Difference, "write_anchor", pressed)
    with pytest.raises(KeyboardInterrupt):
        stopped.round(0)
    assert stopped.workers[0].worker.round == 1
    assert equal(stopped.held()[:6], calm.held()[:6])


def test_an_exchange_or_outer_step_of_ones_own_gets_whole_vectors(calls: list[int]) -> None:
    for outer in (OwnStep(), tw.DelayedNesterov()):
        Cluster(compressor=TopK(k=2), exchange=Gather(), outer=outer).round(0)
    own = Cluster(compressor=Sign(), exchange=OwnRound())
    before = own.workers[0].anchor
    own.round(0)
    assert calls == []
    assert torch.equal(own.workers[0].anchor, before)
    assert own.workers[0].residual.any()


class PassesOn(Gather):
    def round(self, anchor, delta, state, ctx):
        assert state["residual"].dtype == torch.float32
        return super().round(anchor, delta, state, ctx)


@dataclass(frozen=True, repr=False)
class HeavyBall(tw.Outer):
    """Its new state is a view of the old anchor, and one of the old state."""

    copies: bool = False

    def init(self, anchor):
        return {"last": anchor.clone(), "older": anchor.clone()}

    def step(self, anchor, direction, state):
        after = anchor - direction + 0.5 * (anchor - state["older"])
        kept = {"last": anchor, "older": state["last"]}
        return after, {name: t.clone() if self.copies else t for name, t in kept.items()}


@pytest.mark.parametrize(
    ("own", "same"),
    [
        ({"outer": HeavyBall()}, {"outer": HeavyBall(copies=True)}),
        ({"exchange": PassesOn()}, {"exchange": Gather()}),
    ],
    ids=["outer step", "exchange"],
)
def test_code_of_ones_own_may_keep_the_vectors_that_it_is_given(own, same, calls) -> None:
    def trained(**settings: object) -> list[torch.Tensor]:
        given = {"compressor": TopK(density=0.2), "exchange": Gather(), **settings}
        cluster = Cluster(H=2, fragments=2, residual="bfloat16", **given)
        for at in range(4):
            cluster.round(at)
        return cluster.held()

    mine = trained(**own)
    assert calls == []
    assert equal(mine, trained(**same))


@pytest.mark.in_ci("{'exchange': Server(feedback=Feedback())}")
@pytest.mark.parametrize(
    "settings",
    [
        {"exchange": tw.Server()},
        {"exchange": tw.Server(downlink=Sign(), bound=1.0)},
        {"exchange": tw.Asynchronous()},
        {"exchange": tw.Sharded(), "residual": "bfloat16"},
        {"exchange": tw.AllReduce(), "compressor": tw.Identity(), "outer": tw.Nesterov()},
        {"exchange": Gather(), "H": tw.Timed(100.0, as_if=2)},
    ],
    ids=str,
)
def test_every_exchange_that_averages_is_applied_in_place(settings, calls, monkeypatch) -> None:
    settings = {"compressor": TopK(density=0.2), **settings}
    mine = Cluster(**settings)
    anchors = [worker.worker.anchor.data_ptr() for worker in mine.workers]
    for at in range(2):
        mine.round(at)
    assert len(calls) == 2 * N
    assert anchors == [worker.worker.anchor.data_ptr() for worker in mine.workers]
    use_whole_vectors(monkeypatch)
    defined = Cluster(**settings)
    for at in range(2):
        defined.round(at)
    assert equal(mine.held(), defined.held())


def test_a_late_result_outlives_the_next_round_that_overwrites_the_anchor(monkeypatch) -> None:
    def trained() -> list[torch.Tensor]:
        # H falls below `late`, so that two rounds of the whole model are on their way at once.
        own = Cluster(compressor=TopK(density=0.2), exchange=Gather(), H=3, late=3)
        draws = torch.Generator().manual_seed(0)
        monkeypatch.setattr("thinwire.local_steps.runtime.runner.steps_of", lambda *_: 1)
        for _ in range(6):
            for p in (p for model in own.models for p in model.parameters()):
                p.grad = torch.randn(p.shape, generator=draws)
            own.cluster.step()
        assert len(own.workers[0].runner.on_way) > 1
        return own.held()

    mine = trained()
    use_whole_vectors(monkeypatch)
    assert equal(mine, trained())


MEASURE = """
    import sys, torch, thinwire as tw
    torch.set_num_threads(1)

    def peak():
        with open("/proc/self/status") as f:
            return next(int(l.split()[1]) * 1024 for l in f if l.startswith("VmHWM"))

    def now():
        with open("/proc/self/statm") as f:
            return int(f.read().split()[1]) * 4096

    def begin(d, exchange, outer):
        p = [torch.nn.Parameter(torch.zeros(n)) for n in (d // 2, d - d // 2)]
        for q in p:
            q.grad = torch.randn(q.shape)
        C = tw.TopK(density=0.01) >> tw.QSGD(bits=4)
        inner = torch.optim.SGD(p, lr=0.1)
        return p, tw.LocalSGD(p, inner, compressor=C, exchange=exchange, outer=outer)

    def measure(d, exchange, outer=None):
        p, optimizer = begin(300_000, exchange, outer)
        optimizer.step()
        p, optimizer = begin(d, exchange, outer)
        optimizer.inner.step()
        optimizer.worker.residual.zero_()  # It takes memory when it is first written to.
        before = now()
        open("/proc/self/clear_refs", "w").write("5")
        optimizer.sync()
        return (peak() - before) / (4 * d)

    d = 16_000_000
    print(measure(d, tw.Gather()), measure(d, tw.Gather(), tw.DelayedNesterov()))
"""


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak from /proc")
def test_a_round_in_place_adds_a_tenth_of_a_vector_to_anchor_and_residual() -> None:
    script = textwrap.dedent(MEASURE)
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=300
    )
    in_place, plain = map(float, done.stdout.split())
    assert in_place < 0.10
    # The same measure sees the vectors of a round that is not in place.
    assert plain > 1.0


@pytest.mark.parametrize("lean", [True, False])
def test_a_sum_that_rounding_carries_over_the_edge_is_refused(lean, monkeypatch) -> None:
    if not lean:
        use_whole_vectors(monkeypatch)
    # Their magnitudes add up to less than the largest float32, in float64.
    said = [2.0**128 - 3 * 2.0**104, *[2.0**103 * (1 + 2.0**-20)] * 3]
    workers = []
    for rank in range(4):
        p = nn.Parameter(torch.zeros(3))
        settings = {"compressor": TopK(k=1), "exchange": Gather(PERMIT), "group": tw.Seat(rank, 4)}
        workers.append(tw.LocalSGD([p], torch.optim.SGD([p], lr=1.0), **settings))
        with torch.no_grad():
            p[0] = -said[rank]
    with pytest.raises(tw.NonFiniteError, match="the sum over ranks"):
        tw.LockStep(workers).sync()
    assert all(not worker.anchor.any() for worker in workers)
