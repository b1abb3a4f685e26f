"""A long wait in a collective of the program is logged, with the ranks that it waits for."""

from __future__ import annotations

import logging
import threading
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from thinwire.transport.ranks import barriers, waits
from thinwire.transport.ranks.barriers import Barriers, current_collective
from thinwire.transport.ranks.lanes import Lanes


def test_it_names_the_ranks_that_are_elsewhere_and_again_after_twice_the_time(caplog) -> None:
    store = dist.HashStore()
    ranks = [Barriers(store, rank, 3) for rank in range(3)]
    for second in range(70):
        calls = (
            ("in barrier()", 1),
            ("in barrier()", 2),
            ("in barrier()", 3) if second < 10 else None,
        )
        for rank, call in zip(ranks, calls, strict=True):
            rank.look(call, 1.0, 30.0)
    assert caplog.messages == [
        f"rank {rank} is in barrier(), and has waited {seconds} s for rank 2 [waiting]"
        for seconds in (30, 60)
        for rank in (0, 1)
    ]


@pytest.mark.parametrize("hangs", [False, True])
def test_a_wait_is_logged_though_the_store_is_lost(caplog, monkeypatch, hangs) -> None:
    monkeypatch.setattr(barriers, "ANSWER", 0.05)
    over = threading.Event()

    class Lost:
        def set(self, *_) -> None:
            raise RuntimeError("Broken pipe")

        def check(self, *_) -> None:
            over.wait(30 * hangs)
            raise RuntimeError("Connection reset by peer")

    rank = Barriers(Lost(), 0, 2)
    for _ in range(31):
        rank.look(("in barrier()", 1), 1.0, 30.0)
    over.set()
    (line,) = caplog.messages
    assert line.endswith(
        "has waited 30 s for rank 1; the rendezvous store does not answer [waiting]"
    )


def test_many_short_waits_are_no_long_one(caplog) -> None:
    rank = Barriers(dist.HashStore(), 0, 2)
    for second in range(100):
        rank.look(("barrier", second // 20), 1.0, 30.0)
    assert not caplog.messages
    assert current_collective() is None


@pytest.mark.network
def test_a_real_barrier_is_seen_by_the_thread_that_watches_runs(caplog, monkeypatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(waits, "TICK", 0.05)
    monkeypatch.setattr(waits, "LONG", 0.2)
    store, timeout = dist.HashStore(), timedelta(seconds=60)

    def late() -> None:
        group, until = dist.ProcessGroupGloo(store, 1, 2, timeout), time.monotonic() + 30
        while not caplog.records and time.monotonic() < until:
            time.sleep(0.05)
        group.barrier().wait()

    other = threading.Thread(target=late)
    other.start()
    group = dist.ProcessGroup(0, 2)
    gloo, kind = dist.ProcessGroupGloo(store, 0, 2, timeout), dist.ProcessGroup.BackendType.GLOO
    group._set_default_backend(kind)
    group._register_backend(torch.device("cpu"), kind, gloo)
    progress = waits.Progress("run", "trains", 0, [0, 1], Lanes([group]))
    waits.Waits(store, 0, 2).add(progress)
    dist.barrier(group)
    other.join()
    progress.lanes = None
    assert caplog.records[0].levelno == logging.WARNING
    assert (
        caplog.messages[0]
        == "rank 0 is in torch.distributed.barrier, and has waited 0 s for rank 1 [waiting]"
    )
