"""Workers that start, pause, leave and return at any time come to share their rounds."""

from __future__ import annotations

from typing import Any

import pytest

import thinwire as tw
from tests.local_steps.store_rounds.bucket_sim import Fault, World
from tests.local_steps.store_rounds.bucket_stories import played

TIMED = tw.Timed(seconds=300)


def lists_of(world: World) -> list[list[int]]:
    world.run()
    world.check()
    return [world.listed(round) for round in range(world.rounds)]


@pytest.mark.parametrize(("apart", "H"), [(100.0, TIMED), (250.0, 2)])
def test_workers_that_start_apart_share_all_rounds_but_the_first(apart: float, H: Any) -> None:
    world = World(steps=(150.0, 150.0), late=(0.0, apart), rounds=4, wait=60.0, H=H)
    assert lists_of(world) == [[0], [0, 1], [0, 1], [0, 1]]


def test_a_worker_that_pauses_once_misses_one_round() -> None:
    class Paused(World):
        def step_of(self, rank: int) -> float:
            return 300.0 if rank == 0 and 400 < self.now < 500 else 150.0

    world = Paused(late=(0.0, 0.0), rounds=4, wait=60.0, H=TIMED)
    assert lists_of(world) == [[0, 1], [1], [0, 1], [0, 1]]


@pytest.mark.parametrize(("wait", "apart"), [(None, 100.0), (20.0, 10.0)])
def test_goodbyes_count_no_more_once_all_have_left(wait: float | None, apart: float) -> None:
    world = World(late=(0.0, 0.0), rounds=1, wait=wait)
    for _ in range(2):
        world.run()
        world.rounds += 1
        for rank in range(2):
            world.at(world.now + 500 + apart * rank, world.bear, (rank, None))
    world.run()
    assert [world.listed(round) for round in range(3)] == [[0, 1]] * 3


def test_a_goodbye_counts_while_another_worker_starts_again() -> None:
    world = World(late=(0.0, 0.0), rounds=5, wait=None)
    world.at(1.0, lambda: setattr(world.lives[1], "leaves", True), ())
    world.at(7.0, lambda: world.kill(world.lives[0], Fault(0, 0, "dies", 5.0)), ())
    assert lists_of(world) == [[0, 1], [0], [0], [0], [0]]
    assert len(world.lives) == 3


def test_a_worker_says_that_it_trains_alone_unless_the_others_have_left(caplog) -> None:
    world = World(late=(0.0, 0.0), rounds=3)
    world.at(1.0, lambda: setattr(world.lives[1], "leaves", True), ())
    world.run()
    assert "alone" not in caplog.text
    World(late=(0.0, 1000.0), rounds=11).run()
    said = [record.getMessage() for record in caplog.records if "alone" in record.msg]
    assert len(said) == 2
    assert "trained alone for 10 rounds; ranks [1] have written nothing" in said[1]


def test_on_a_store_that_overwrites_a_restart_leaves_the_first_update() -> None:
    world = World(steps=(1.0, 1.0, 5.0), rounds=2, overwrites=True)
    world.at(3.0, lambda: world.kill(world.lives[1], Fault(1, 0, "dies", 1.0)), ())
    assert lists_of(world) == [[0, 1, 2]] * 2
    assert [frame for _, frame in world.ever["rounds/0/1"]] == [world.lives[1].frames[0]]


def test_nobody_waits_for_ever_for_rank_0_where_it_alone_ends_rounds() -> None:
    world = World(late=(0.0, 0.0), overwrites=True, patience=100.0)
    world.at(4.0, lambda: world.kill(world.lives[0], Fault(0, 0, "dies")), ())
    world.run()
    assert isinstance(world.lives[1].error, tw.TransportError)
    assert "has waited for rank 0 for over 100 s" in str(world.lives[1].error)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("seed", "rounds"),
    [
        (2, 40),
        *(pytest.param(seed, 60, marks=pytest.mark.slow) for seed in (1, 5, 7)),
        *(pytest.param(seed, 200, marks=pytest.mark.exhaustive) for seed in range(20, 26)),
    ],
)
def test_a_random_story_is_safe_and_its_workers_share_their_rounds(seed: int, rounds: int) -> None:
    story = played(seed, rounds)
    assert story.events["expired"]
    assert story.events.keys() - {"expired", "outage"}
    assert all(of > rounds / 4 for _, of in story.shares(0))
