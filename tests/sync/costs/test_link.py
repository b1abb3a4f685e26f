"""What the messages of an exchange tell about a link."""

from types import SimpleNamespace

import pytest

from thinwire.sync.costs.link import LinkTimer
from thinwire.sync.gradients.widths import gradient_bytes
from thinwire.transport.peers.messages import Kind, Message, Tag

ENTRIES = 1 << 20


@pytest.mark.parametrize(("pass_ends_at", "hidden"), [(10.0, 0.0), (10.5, 0.25), (13.0, 1.0)])
def test_only_the_senders_backward_pass_hides_a_transfer(pass_ends_at, hidden) -> None:
    received = [
        Message(Tag(Kind.SUM, 0), 1, b"body", due=10.0, arrived=12.0),
        Message(Tag(Kind.FRAME, 0), 1, b"frame", due=pass_ends_at, arrived=max(12.0, pass_ends_at)),
    ]
    connections = {1: SimpleNamespace(trip=0.0, leads_to_listener=False)}
    timer = LinkTimer(True, bytes, lambda: 1)
    timer.exchange_ends(received, connections, ENTRIES, bits=4)
    report = timer.report(connections, trips=1)
    assert report.per_byte == pytest.approx(2 / gradient_bytes(ENTRIES, 4))
    assert report.overlap_share == pytest.approx(hidden)
