"""Rounds over a store: whatever breaks between two calls, nothing is lost or counted twice."""

from __future__ import annotations

from typing import Any

import pytest

from tests.local_steps.store_rounds.bucket_sim import Fault, Life, N, World

CALLS = 60
"""What each worker asks of the store in about four rounds."""
RETURNS = ((None, False), (1.0, False), (1.0, True), (50.0, False), (50.0, True))
"""Seconds until a dead worker starts again, and whether from a snapshot."""


def each(calls: range, quick: int) -> list[Any]:
    """All these calls: one for the quick tests, a quarter for the slow ones, and the rest."""
    marks = {call: pytest.mark.slow if call % 4 == 1 else pytest.mark.exhaustive for call in calls}
    return [quick, *(pytest.param(n, marks=mark) for n, mark in marks.items() if n != quick)]


def test_a_calm_run_has_all_on_every_list_and_writes_little() -> None:
    world = World()
    world.run()
    world.check()
    assert [world.listed(round) for round in range(world.rounds)] == [[0, 1, 2]] * world.rounds
    puts = sum(n for (_, call), n in world.calls.items() if call == "Create")
    start_and_end = 4 + 4 * N
    assert (puts - start_and_end) / (N * world.rounds) <= 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("at", each(range(CALLS), quick=25))
def test_a_death_between_any_two_calls(at: int) -> None:
    for number, what in enumerate(("dies", "dies after")):
        for victim in range(N):
            returns, saved = RETURNS[(at + victim + 2 * number) % len(RETURNS)]
            world = World((Fault(victim, at, what, returns, saved),))
            world.run()
            world.check()


@pytest.mark.exhaustive
@pytest.mark.parametrize("at", each(range(0, CALLS, 3), quick=15))
def test_a_creation_whose_answer_is_lost(at: int) -> None:
    for victim in range(N):
        faults = tuple(Fault(victim, at + n, "is not told") for n in range(3))
        world = World(faults)
        world.run()
        world.check()


@pytest.mark.slow
@pytest.mark.in_ci("28")
@pytest.mark.parametrize("at", each(range(18, 38), quick=28))
def test_a_worker_that_sleeps_until_its_round_is_removed(at: int) -> None:
    world = World((Fault(1, at, "sleeps", 60.0),), rounds=22)
    world.run()
    world.check()


@pytest.mark.parametrize("lag", [0.3, pytest.param(4.0, marks=pytest.mark.slow)])
def test_a_store_that_shows_objects_late(lag: float) -> None:
    world = World(lag=lag)
    world.run()
    world.check()


def test_a_worker_that_is_slow_once_sits_out_and_is_back_in_the_next_round() -> None:
    class Stall(World):
        def step_of(self, rank: int) -> float:
            return 30.0 if rank == 2 and 4 <= self.now <= 8 else 1.0

    world = Stall(rounds=8)
    world.run()
    world.check()
    lists = [world.listed(round) for round in range(8)]
    assert [0, 1] in lists
    assert lists[-1] == [0, 1, 2]


def test_a_worker_that_joins_late_counts_from_then_on() -> None:
    world = World(late=(0.0, 0.0, 31.0), rounds=12)
    world.run()
    world.check()
    lists = [world.listed(round) for round in range(12)]
    assert lists[0] == [0, 1]
    assert lists[-1] == [0, 1, 2]


def test_of_two_processes_with_one_rank_the_older_ends() -> None:
    world = World(rounds=6)
    world.at(5.0, world.bear, (1, None))
    world.run()
    first, second = (life for life in world.lives if life.rank == 1)
    assert "another process was started as rank 1" in str(first.error)
    assert second.error is None
    world.check()


def test_without_a_wait_all_rounds_have_all_workers() -> None:
    world = World(late=(0.0, 100.0, 0.0), wait=None)
    world.run()
    world.check()
    assert [world.listed(round) for round in range(world.rounds)] == [[0, 1, 2]] * world.rounds


def test_rounds_and_a_stored_state_keep_a_workers_vectors_where_they_are() -> None:
    world = World((Fault(1, 28, "sleeps", 60.0),), rounds=22)
    places, begin = {}, Life.train

    def noting(life: Life, saved: Any) -> Any:
        state = life.optimizer.worker.state
        places[life] = state.anchor, state.exchange_state["residual"], state.outer["momentum"]
        return begin(life, saved)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Life, "train", noting)
        world.run()
    assert len(places) == N
    for life, (anchor, residual, momentum) in places.items():
        state = life.optimizer.worker.state
        assert state.anchor is anchor
        assert state.exchange_state["residual"] is residual
        assert state.outer["momentum"] is momentum
