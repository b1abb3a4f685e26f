"""`Timed`: workers of unequal speed take the steps that fit, and meet with the same bits."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch

import thinwire as tw
from tests.helpers import forked
from thinwire.algorithm.ledger import conservation_error
from thinwire.transport.ranks.work import inline

D, ROUNDS = 40, 4
METHODS: dict[str, dict[str, Any]] = {
    "server": {**tw.qsparse_local_sgd()},
    "gather": {**tw.sparseloco()},
    "ring": {**tw.diloco()},
    "sum": {"exchange": tw.AllReduce()},
    "gossip": {**tw.qprsgd_gossip()},
    "fragments": {**tw.diloco(), "fragments": 2},
    "late": {**tw.diloco(), "late": "auto"},
}


class Worker:
    """A worker on a seat, whose steps take a time of their own on a clock that they turn."""

    def __init__(self, rank: int, N: int, step: float, method: dict[str, Any]) -> None:
        self.now, self.step, self.steps, self.per_round = 0.0, step, 0, [0]
        self.parts = [torch.nn.Parameter(torch.ones(D // 2)) for _ in range(2)]
        inner = torch.optim.SGD(self.parts, lr=0.1, momentum=0.5)
        self.optimizer = tw.LocalSGD(self.parts, inner, group=tw.Seat(rank, N), **method)
        self.optimizer.runner.use_clock(lambda: self.now)
        self.draws = torch.Generator().manual_seed(rank)

    def local_step(self) -> Generator[Any, Any]:
        for p in self.parts:
            p.grad = torch.randn(D // 2, generator=self.draws) + p.detach()
        self.now, self.per_round[-1] = self.now + self.step, self.per_round[-1] + 1
        yield from self.optimizer.steps()

    def timed_round(self) -> Generator[Any, Any]:
        before = self.optimizer.worker.round
        while self.optimizer.worker.round == before:
            yield from self.local_step()
        self.per_round.append(0)


def bits(workers: Sequence[Worker]) -> list[list[float]]:
    return [worker.optimizer.anchor.tolist() for worker in workers]


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", METHODS)
def test_a_timed_run_has_the_bits_of_one_with_those_H_by_rank(name: str) -> None:
    speeds = (0.1, 0.3, 1.0)
    method = METHODS[name]
    timed = [Worker(r, 3, s, {**method, "H": tw.Timed(seconds=2)}) for r, s in enumerate(speeds)]
    cluster = tw.LockStep([w.optimizer for w in timed])
    for _ in range(ROUNDS):
        cluster.run([w.timed_round() for w in timed])
        last = max(w.now for w in timed)
        for w in timed:
            w.now = last  # all have waited for the slowest
            w.optimizer.runner.clock.restart()
    by_rank = [w.per_round[:-1] for w in timed]
    # A late round is taken up after the next step, when the time of the next one starts.
    turns, late = 1 + (name != "fragments"), int(name == "late")
    fit = [10 * turns, round(10 * turns / 3), turns]
    assert by_rank == [[n, *[n + late] * (ROUNDS - 1)] for n in fit]

    plain = [Worker(r, 3, 0.0, {**method, "H": 1000, "late": late}) for r in range(3)]
    cluster = tw.LockStep([w.optimizer for w in plain])
    for each in zip(*by_rank, strict=True):
        for w, steps in zip(plain, each, strict=True):
            for _ in range(steps):
                list(w.local_step())
        runners = [w.optimizer.runner for w in plain]
        if late or name == "fragments":
            cluster.run([inline(r._begin(late)) for r in runners])  # type: ignore[attr-defined]
        else:
            cluster.run([r.sync_coroutine(called=False) for r in runners])
    assert bits(timed) == bits(plain)


@pytest.mark.exhaustive
def test_unequal_machines_take_95_percent_of_the_steps_that_they_could_alone() -> None:
    N, step, seconds = 8, 0.5, 10.0
    workers = [
        Worker(r, N, step / (r + 1), {**tw.sparseloco(H=tw.Timed(seconds=seconds))})
        for r in range(N)
    ]
    cluster, now = tw.LockStep([w.optimizer for w in workers]), 0.0
    for _ in range(3):
        cluster.run([w.timed_round() for w in workers])
        now = max(w.now for w in workers)
        for w in workers:
            w.now = now
            w.optimizer.runner.clock.restart()
    taken = sum(sum(w.per_round) for w in workers)
    alone = sum(now / w.step for w in workers)
    assert 0.95 * alone <= taken <= alone
    assert all(torch.equal(w.optimizer.anchor, workers[0].optimizer.anchor) for w in workers)


def test_at_most_ends_a_round_before_its_time() -> None:
    worker = Worker(0, 1, 0.1, {"H": tw.Timed(seconds=60, at_most=7)})
    cluster = tw.LockStep([worker.optimizer])
    cluster.run([worker.timed_round()])
    assert worker.per_round == [7, 0]


@pytest.mark.parametrize("fragments", [1, 2])
@pytest.mark.parametrize("at_most", [2, 3, 4, 512])
def test_a_loop_that_counts_late_rounds_ends_at_the_same_one_on_all_ranks(at_most, fragments):
    """The slow worker's time is over at every step, also at those that apply a round."""
    method = {"H": tw.Timed(seconds=2, at_most=at_most), "late": "auto", "fragments": fragments}
    reports = []
    workers = [
        Worker(rank, 2, step, {**method, "on_round": reports.append})
        for rank, step in enumerate((0.1, 5.0))
    ]

    def train(worker):
        while worker.optimizer.round < ROUNDS:
            yield from worker.local_step()
        assert worker.optimizer.runner.begun == ROUNDS
        yield from worker.optimizer.runner.sync_coroutine()

    tw.LockStep([w.optimizer for w in workers]).run([train(w) for w in workers])
    assert bits(workers[:1]) == bits(workers[1:])
    assert max(report.local_steps for report in reports) <= at_most


@pytest.mark.exhaustive
def test_as_if_finds_the_mean_of_the_workers_own_optima() -> None:
    """Each worker has an optimum of its own, at 1, 2 and 3, and takes 2, 8 and 20 steps."""

    def trained(as_if: int | None) -> float:
        H = tw.Timed(seconds=2, as_if=as_if)
        workers = [Worker(r, 3, s, {"H": H}) for r, s in enumerate((1.0, 0.25, 0.1))]
        for rank, w in enumerate(workers):
            w.optimizer.inner.param_groups[0].update(lr=0.01, momentum=0.0)

            def pull(w: Worker = w, rank: int = rank) -> Generator[Any, Any]:
                for p in w.parts:
                    p.grad = p.detach() - (rank + 1)
                w.now += w.step
                yield from w.optimizer.steps()

            w.local_step = pull  # type: ignore[method-assign]
        cluster = tw.LockStep([w.optimizer for w in workers])
        for _ in range(60):
            cluster.run([w.timed_round() for w in workers])
        return float(workers[0].optimizer.anchor.mean())

    assert trained(as_if=8) == pytest.approx(2.0, abs=0.05)
    assert trained(as_if=None) == pytest.approx((1 * 2 + 2 * 8 + 3 * 20) / 30, abs=0.05)


def test_as_if_multiplies_what_is_sent_and_books_it() -> None:
    worker = Worker(0, 1, 1.0, {"H": tw.Timed(seconds=4, as_if=2), "ledger": tw.Ledger()})
    cluster = tw.LockStep([worker.optimizer])
    start, free = worker.optimizer.anchor.clone(), Worker(0, 1, 1.0, {"H": 1000})
    for _ in range(4):
        list(free.local_step())
    cluster.run([worker.timed_round()])
    moved = start - torch.cat([p.detach() for p in free.parts])
    torch.testing.assert_close(start - worker.optimizer.anchor, moved / 2)
    assert conservation_error([worker.optimizer.books()]) < 1e-6


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"late": 4}, "late='auto'"),
        ({"fragments": 9, "H": tw.Timed(seconds=1, at_most=8)}, "at_most=8"),
        ({"fragments": 2, "H": tw.Timed(seconds=1, as_if=8)}, "as_if"),
        ({"exchange": tw.Asynchronous(), "outer": tw.Adopt()}, "at which step each one sends"),
        ({"due": lambda local: False}, "due="),
    ],
)
def test_what_does_not_go_with_timed_is_refused(settings: dict[str, Any], words: str) -> None:
    with pytest.raises(tw.ConfigError, match=words):
        Worker(0, 2, 1.0, {"H": tw.Timed(seconds=1), **settings})


def test_ranks_of_one_replica_cannot_take_up_late_rounds_by_the_clock() -> None:
    p = torch.nn.Parameter(torch.ones(4))
    inner = torch.optim.SGD([p], lr=0.1)
    seat = tw.Seat(0, 2, shard=0, shards=2)
    with pytest.raises(tw.ConfigError, match="after different steps"):
        tw.LockStep([tw.LocalSGD([p], inner, H=tw.Timed(seconds=1), late="auto", group=seat)])


def test_ranks_of_one_replica_in_lock_step_have_no_common_clock() -> None:
    workers = []
    for shard in range(2):
        p = torch.nn.Parameter(torch.ones(4))
        p.grad = torch.ones(4)
        inner, seat = torch.optim.SGD([p], lr=0.1), tw.Seat(0, 1, shard=shard, shards=2)
        workers.append(tw.LocalSGD([p], inner, H=tw.Timed(seconds=1), group=seat))
    cluster = tw.LockStep(workers)
    with pytest.raises(tw.ConfigError, match="one after another"):
        cluster.step()


def test_workers_with_other_times_are_told_so_before_the_first_round() -> None:
    workers = [Worker(r, 2, 1.0, {"H": tw.Timed(seconds=60 + r)}) for r in range(2)]
    with pytest.raises(tw.ConfigError, match="seconds"):
        tw.LockStep([w.optimizer for w in workers])


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize("late", ["0", "auto"])
def test_two_processes_of_unequal_speed_meet_by_the_clock(late: str, tmp_path: Path) -> None:
    program = [forked.python(), str(Path(__file__).with_name("timed_program.py"))]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    ranks = [
        subprocess.Popen(
            [*program, str(rank), str(tmp_path), late], stdout=subprocess.PIPE, env=environment
        )
        for rank in range(2)
    ]
    fast, slow = (json.loads(rank.communicate(timeout=120)[0]) for rank in ranks)
    assert fast["anchor"] == slow["anchor"]
    assert len(fast["taken"]) == len(slow["taken"]) == 6
    assert sum(fast["taken"][1:]) > 1.5 * sum(slow["taken"][1:])


def test_snapshots_count_rounds_and_resume_a_timed_run(tmp_path: Path) -> None:
    def run(rounds: int) -> tuple[int, list[float]]:
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1)
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = tw.LocalSGD(model, inner, **tw.qsparse_local_sgd(H=tw.Timed(1, at_most=3)))
        with tw.Snapshots(tmp_path, every=2) as snapshots:
            snapshots.resume(model, optimizer, draws=tw.Draws())
            began = snapshots.step
            while optimizer.round < rounds:
                optimizer.zero_grad()
                model(torch.randn(8, 4)).square().mean().backward()
                optimizer.step()
                snapshots.after_step()
        assert snapshots.step == optimizer.round == rounds
        return began, optimizer.anchor.tolist()

    assert run(4)[0] == 0
    again = run(8)
    assert again[0] == 4
    for file in tmp_path.iterdir():
        file.unlink()
    assert run(8) == (0, again[1])
