"""A hub knows as many past workers as there are numbers, and its figures stay short."""

from __future__ import annotations

import json

import pytest

import thinwire as tw
from tests.hub.hub_cases import SIGNTOPK, STREAM, Worker, core, same_state
from thinwire.hub import metrics as metrics_module
from thinwire.hub import service as service_module
from thinwire.hub import state as state_module
from thinwire.hub.metrics import MOST_GONE, MOST_LIVE, HubMetrics
from thinwire.hub.protocol import MESSAGE_BYTES, Rejected
from thinwire.hub.service import LONGEST_NAME, RateLimiter
from thinwire.hub.state import MOST_MEMBERS, decode, encode

ABOUT = {"settings": {}, "tensors": [], "run": 3}


@pytest.mark.slow
def test_numbers_end_where_frames_and_journal_do() -> None:
    hub = core(tw.Hub())
    for n in range(MOST_MEMBERS):
        hub.join(f"w{n}", 1.0, 0.0)
        hub.leave(f"w{n}")
    member, record = hub.join("new", 1.0, 0.0)
    assert (member.number, record is not None) == (1, True)
    assert "w0" not in hub.state.members
    assert len(hub.state.members) == MOST_MEMBERS


def test_a_new_worker_gets_the_number_of_who_has_been_gone_the_longest(monkeypatch) -> None:
    monkeypatch.setattr(state_module, "MOST_MEMBERS", 4)
    hub, again = core(tw.Hub(downlink=STREAM)), core(tw.Hub(downlink=STREAM))
    records: list[bytes] = []

    def left(name: str) -> None:
        record = hub.leave(name)
        assert record is not None
        records.append(record.content)

    workers = {name: Worker(hub, name) for name in "abcd"}
    for worker in workers.values():
        records += worker.records + worker.say() + worker.say()
    for name in "cab":
        left(name)
    back = Worker(hub, "c")  # It is here, and left anew: after a and b.
    records += back.records
    left("c")
    for name, number in (("e", 1), ("f", 2), ("g", 3)):
        new = Worker(hub, name)
        assert (new.number, hub.state.members[name].sequence) == (number, 0)
        records += new.records + new.say()
    assert set(hub.state.members) == set("defg")
    with pytest.raises(Rejected, match="the hub is full: 4 workers are connected, so worker 'h'"):
        hub.join("h", 1.0, 0.0)
    # A restart finds the same from the journal, and another from a snapshot.
    for record in records:
        again.replay(record)
    same_state(again.state, hub.state)
    left("e")
    content = b"".join(encode(hub.state, ABOUT))
    later = core(tw.Hub(downlink=STREAM))
    later.state = decode(content, 1 << 20)
    assert list(later.state.members) == list(hub.state.members)
    # Who was forgotten comes back as a new worker.
    assert Worker(hub, "a").number == 1
    assert hub.state.members["a"].sequence == 0


def test_a_status_of_any_number_of_workers_is_one_message(monkeypatch) -> None:
    hub = core(tw.Hub(), SIGNTOPK, most_live=MOST_MEMBERS)
    meter = HubMetrics(0.0, hub.last_seen)
    names = [f"{n:06d}" + "\U0001f600" * (LONGEST_NAME - 6) for n in range(MOST_LIVE + 500)]
    for name in names:
        hub.join(name, 1.0, 0.0)
    status = meter.status(hub.state, 1.0, 7, 41)
    assert len(json.dumps(status)) < MESSAGE_BYTES
    assert (status["live_workers"], status["known_workers"]) == (len(names), len(names))
    for name in names[1:]:
        hub.leave(name)
    status = meter.status(hub.state, 1.0, 7, 41)
    # Who is here, and the last that left.
    assert [w["name"] for w in status["workers"]] == [names[0], *names[-MOST_GONE:]]
    assert (status["live_workers"], status["known_workers"]) == (1, len(names))


def test_figures_of_workers_that_left_are_dropped(monkeypatch) -> None:
    monkeypatch.setattr(metrics_module, "MOST_GONE", 5)
    monkeypatch.setattr(service_module, "FEWEST", 5)
    hub = core(tw.Hub())
    meter, rates = HubMetrics(0.0, hub.last_seen), RateLimiter(2.0)
    hub.join("here", 1.0, 0.0)
    meter.joined("here", 10)
    for n in range(100):
        hub.join(f"w{n}", 1.0, 0.0)
        meter.joined(f"w{n}", 10)
        rates.spend(f"w{n}", float(n))
        hub.leave(f"w{n}")
    assert len(meter.lines) <= 12
    assert meter.lines["here"].down == 10
    assert meter.lines["w99"].down == 10
    assert meter.down == 1010
    assert len(rates._left) <= 11
    for _ in range(2):  # It has used up a part of its allowance, and is not forgotten.
        rates.spend("w99", 99.0)
    with pytest.raises(Rejected):
        rates.spend("w99", 99.0)


def test_nobody_is_silent_while_the_hub_stands_still() -> None:
    hub = core(tw.Hub(), timeout=60.0)
    hub.join("a", 1.0, 0.0)
    hub.join("b", 1.0, 50.0)
    assert hub.tick(100.0) == ["a"]
    hub.members.excuse(1000.0)
    assert hub.tick(1050.0) == []
    assert hub.tick(1100.0) == ["a"]
