"""A machine that was suspended: its worker goes on when it wakes, and its hub loses nobody."""

from __future__ import annotations

import logging
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.hub.live_hub import Limits, join, live, train
from thinwire.errors import TransportError
from thinwire.hub import endpoint
from thinwire.hub.endpoint import Awake, Backoff, Ended, HubEndpoint


@pytest.fixture
def clock(monkeypatch) -> list[float]:
    """The time that workers see; sleeping moves it on."""
    now = [1000.0]

    def sleep(seconds: float) -> None:
        now[0] += seconds

    monkeypatch.setattr(endpoint, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=sleep))
    monkeypatch.setattr(endpoint, "awake", Awake())
    return now


@pytest.mark.slow
def test_a_worker_that_wakes_has_all_its_patience(clock) -> None:
    waits = Backoff(HubEndpoint("hub:1", patience=10.0))
    waits.after(Ended())
    for _ in range(3):
        # It was away for a night, amid its waits and amid a try.
        clock[0] += 30_000.0
        woke = clock[0]
        while clock[0] < woke + 7.0:  # Until its network is back.
            waits.after(Ended(), still=0.5)
    with pytest.raises(TransportError, match="cannot be reached for 10 s"):
        [waits.after(Ended()) for _ in range(9)]


def test_a_hub_that_was_silent_all_night_is_heard_out(clock) -> None:
    call = endpoint.Call.__new__(endpoint.Call)
    call.silence, call._moved = 120.0, endpoint.awake()
    clock[0] += 30_000.0
    assert call.still <= endpoint.GAP


def test_the_log_names_the_worker_and_says_when_the_hub_is_found(clock, caplog) -> None:
    waits = Backoff(HubEndpoint("hub:1", patience=10.0), worker="berlin-3")
    waits.found()  # Nothing was wrong.
    with caplog.at_level(logging.WARNING, "thinwire"):
        for _ in range(5):
            waits.after(Ended())
        waits.found()
        waits.found()
    assert caplog.messages == [
        "worker 'berlin-3': the hub at hub:1 cannot be reached: the hub ended the stream "
        "(UNAVAILABLE); trying again for up to 10 s [unreachable]",
        "worker 'berlin-3': connected to the hub at hub:1 again after 3 s [unreachable]",
    ]


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_hub_that_stood_still_keeps_its_workers(tmp_path: Path, caplog) -> None:
    with (
        caplog.at_level(logging.INFO, "thinwire.hub"),
        live(tmp_path, limits=Limits(timeout=1.0)) as hub,
    ):
        optimizer, model = join(hub, worker="a")
        train(optimizer, model, 1)
        hub.loop.call_soon_threadsafe(time.sleep, 3.0)
        time.sleep(3.5)
        train(optimizer, model, 1)
        assert hub.server.core.live == 1
        assert "the hub did not run for" in caplog.text
        assert "lost" not in caplog.text
        optimizer.leave()
