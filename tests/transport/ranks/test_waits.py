"""A wait for another rank of over 30 s names that rank in the log."""

from __future__ import annotations

import logging

import pytest
import torch.distributed as dist

from tests.helpers.waiting import until
from thinwire.errors import ALL
from thinwire.transport.ranks import barriers, waits
from thinwire.transport.ranks.waits import Progress, Waits


@pytest.fixture(autouse=True)
def _a_check_a_second(monkeypatch) -> None:
    monkeypatch.setattr(waits, "TICK", 1.0)  # Importing order_cases shortens it.


def waited(progress: Progress, rank: int, seconds: int) -> None:
    progress.wait = ("posted", rank, seconds)
    for _ in range(seconds + 1):
        progress.is_late()
    progress.wait = None
    progress.is_late()


@pytest.mark.parametrize(("rank", "whom"), [(2, "rank 9"), (ALL, "one or more of ranks 4, 9")])
def test_a_long_wait_is_named_and_again_after_twice_as_long(caplog, rank, whom) -> None:
    progress = Progress("run", "is in a round", 1, [4, 6, 9])
    waited(progress, rank, 29)
    assert caplog.messages == []
    waited(progress, rank, 119)
    line = "rank 6 is in a round, and has waited {} s for " + whom + " [waiting]"
    assert caplog.messages == [line.format(30), line.format(60)]


def test_a_wait_as_long_as_an_earlier_one_is_no_warning(caplog) -> None:
    progress = Progress("run", "is in a round", 0, [0, 1])
    with caplog.at_level(logging.INFO, "thinwire"):
        waited(progress, 1, 31)
        waited(progress, 1, 61)
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO", "WARNING"]


def test_a_trainers_wait_is_named_once_with_the_rank_that_is_missing(caplog, monkeypatch) -> None:
    store = dist.HashStore()
    own, other = Waits(store, 0, 3), Waits(store, 1, 3)
    monkeypatch.setattr(Waits, "_start", lambda self: None)  # The test does the thread's checks.
    monkeypatch.setattr(waits, "current_collective", lambda: ("in torch.distributed.gather", 1))
    with own.marked("in log()"), own.marked("in gather()"), other.marked("in log()"):
        for _ in range(31):
            own.look()
            other.look()
    line = "rank {} is in log(), and has waited 30 s for rank 2 [waiting]"
    assert caplog.messages == [line.format(0), line.format(1)]


def test_a_trainers_wait_is_watched_without_a_run_and_then_taken_back(caplog, monkeypatch) -> None:
    monkeypatch.setattr(waits, "TICK", 0.01)
    monkeypatch.setattr(waits, "LONG", 0.05)
    monkeypatch.setattr(barriers, "NOTED", 0.02)
    store = dist.HashStore()
    own = Waits(store, 0, 2)
    monkeypatch.setattr(waits.dist, "is_initialized", lambda: True)
    monkeypatch.setattr(waits, "waits_of_this_process", lambda: own)

    with waits.waiting("in barrier()"):
        until(lambda: caplog.messages, 30.0)
        assert store.get("thinwire/barriers/0") == b"in barrier()"
    assert caplog.messages[0] == "rank 0 is in barrier(), and has waited 0 s for rank 1 [waiting]"
    until(lambda: not own._looks, 30.0)
    assert store.get("thinwire/barriers/0") == b""
