"""A hub counts the rounds of its run, from which workers take their learning rate."""

from __future__ import annotations

import json

import pytest

import thinwire as tw
from tests.hub.hub_cases import PER_WORKER, STREAM, Worker, core
from thinwire.hub.state import decode, encode


@pytest.mark.parametrize(
    "downlink", [tw.Exact(), STREAM, PER_WORKER], ids=lambda d: type(d).__name__
)
def test_the_run_goes_at_the_pace_of_its_fastest_worker(downlink) -> None:
    hub = core(tw.Hub(downlink=downlink))
    a, b, rounds = Worker(hub, "a"), Worker(hub, "b"), []
    for worker in (a, b, b, a, a, a, b, b):
        worker.say()
        rounds.append(hub.state.rounds)
    assert rounds == [1, 1, 2, 2, 3, 4, 4, 5]
    Worker(hub, "late").say()
    assert hub.state.rounds == 6


def test_a_snapshot_keeps_the_rounds_and_an_older_one_has_its_workers_own() -> None:
    hub = core(tw.Hub(downlink=STREAM))
    for name in "ab":
        worker = Worker(hub, name)
        worker.say()
        worker.say()
    _, text, *rest = parts = encode(hub.state, {})
    again = decode(b"".join(parts), 1 << 20)
    assert (again.rounds, again.reached) == (4, {1: 2, 2: 4})
    old = json.dumps({key: held for key, held in json.loads(text).items() if key != "reached"})
    content = b"".join([len(old).to_bytes(8, "little"), old.encode(), *rest])
    assert decode(content, 1 << 20).rounds == 2
