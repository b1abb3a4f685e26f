"""What the messages of an exchange tell about a link."""

from types import SimpleNamespace

import pytest

from thinwire.coordination.machine.transfers import TransferMeter
from thinwire.coordination.store.calls import Create, Names, Pause, Remove
from thinwire.sync.costs.link import PROBES, TURN_TIMEOUT, TURNS, LinkTimer
from thinwire.sync.gradients.widths import gradient_bytes
from thinwire.transport.peers.messages import Kind, Message, Tag

ENTRIES = 1 << 20


def report_of(*messages):
    """Times an exchange whose messages are given by their kind, due time and arrival."""
    received = [Message(Tag(kind, 0), 1, b"body", *times) for kind, *times in messages]
    connections = {1: SimpleNamespace(trip=0.0, leads_to_listener=False)}
    timer = LinkTimer(True, bytes, lambda: 1)
    timer.exchange_ends(received, connections, ENTRIES, bits=4)
    return timer.report(connections, trips=1)


@pytest.mark.parametrize("frame_delay", [0.0, 5.0])
@pytest.mark.parametrize("kind", [Kind.SUM, Kind.SHARD])
@pytest.mark.parametrize(("pass_ends_at", "hidden"), [(10.0, 0.0), (10.5, 0.25), (13.0, 0.5)])
def test_only_the_senders_backward_pass_hides_a_transfer(
    pass_ends_at, hidden, kind, frame_delay
) -> None:
    arrived = max(11.0, pass_ends_at) + 1
    frame_at = pass_ends_at + frame_delay
    report = report_of(
        (kind, 10.0, 11.0),
        (kind, pass_ends_at, arrived),
        (Kind.FRAME, frame_at, max(arrived, frame_at)),
    )
    assert report.per_byte == pytest.approx(2 / gradient_bytes(ENTRIES, 4))
    assert report.overlap_share == pytest.approx(hidden)


@pytest.mark.parametrize("first_kind", [Kind.SUM, Kind.SHARD])
def test_a_sum_that_follows_the_backward_pass_is_not_hidden(first_kind) -> None:
    report = report_of((first_kind, 10.0, 11.0), (Kind.FRAME, 10.0, 11.0), (Kind.SUM, 11.0, 12.0))
    assert report.overlap_share == 0


def test_a_machine_that_owns_only_an_early_bucket_sees_the_whole_backward_pass() -> None:
    report = report_of(
        (Kind.SHARD, 10.0, 11.0),
        (Kind.SUM, 12.0, 13.0),
        (Kind.SUM, 14.0, 15.0),
        (Kind.FRAME, 14.0, 15.0),
        (Kind.SUM, 16.0, 17.0),
    )
    assert report.overlap_share == pytest.approx(0.5)


@pytest.mark.parametrize("busy_turns", [0, 1, 5])
def test_a_turn_to_probe_is_taken_away_only_once_its_transfers_have_stopped(busy_turns) -> None:
    probe = LinkTimer(False, bytes, lambda: 1).probe(ENTRIES)
    time = 0.0
    request = next(probe)
    while not isinstance(request, Remove):
        if isinstance(request, Pause):
            answer = time = time + request.seconds
        elif request == Names(PROBES):
            answer = [str(n) for n in range(min(busy_turns, int(time / TURN_TIMEOUT)))]
        else:
            answer = True if isinstance(request, Create) else ["1"]
        request = probe.send(answer)
    assert request.names == (f"{TURNS}/1",)
    assert time == pytest.approx((busy_turns + 1) * TURN_TIMEOUT, abs=1)


def test_a_header_alone_gives_no_estimate_of_a_transfer() -> None:
    meter = TransferMeter("machine 0", SimpleNamespace(monotonic=iter([0, 6, 10]).__next__))
    seconds_left = []
    for done in (0, 8, 2_000_000):
        meter.update("model", done, 6_000_000)
        seconds_left.append(meter.current.seconds_left)
    assert seconds_left == [0, 0, 20]
