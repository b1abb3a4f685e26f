"""A wait for another rank of over 30 s names that rank in the log."""

from __future__ import annotations

import logging
import time

import pytest

from thinwire.errors import ALL
from thinwire.transport import waits
from thinwire.transport.waits import Progress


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
    line = "rank 6 is in a round, and has waited {} s for " + whom
    assert caplog.messages == [line.format(30), line.format(60)]


def test_a_wait_as_long_as_an_earlier_one_is_no_warning(caplog) -> None:
    progress = Progress("run", "is in a round", 0, [0, 1])
    with caplog.at_level(logging.INFO, "thinwire"):
        waited(progress, 1, 31)
        waited(progress, 1, 61)
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO", "WARNING"]


def test_a_trainers_wait_is_named_while_it_lasts(caplog, monkeypatch) -> None:
    monkeypatch.setattr(waits, "LONG", 0.01)
    monkeypatch.setattr(waits.dist, "is_initialized", lambda: True)
    monkeypatch.setattr(waits.dist, "get_rank", lambda: 0)
    monkeypatch.setattr(waits.dist, "get_world_size", lambda: 2)
    with waits.waiting("in barrier()"):
        end = time.monotonic() + 30
        while not caplog.messages and time.monotonic() < end:
            time.sleep(0.01)
    assert caplog.messages[0].endswith(" s for rank 1 in barrier()")
