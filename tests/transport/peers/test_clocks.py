"""Two sides tell a message's time on the link, whatever their clocks' offset and drift."""

import pytest

from thinwire.transport.peers.clocks import ClockOffset

LATENCY = 0.005


@pytest.mark.parametrize("rate", [1.0, 1.03, 0.97])
def test_a_drifting_clock_does_not_look_like_a_slow_link(rate) -> None:
    clocks = (lambda time: time), (lambda time: 1000 + rate * time)
    sides = ClockOffset(), ClockOffset()
    delays = []
    for message in range(2000):
        time = 0.05 * message
        sender, receiver = message % 2, 1 - message % 2
        departed = clocks[sender](time)
        arrived = clocks[receiver](time + LATENCY)
        sides[receiver].message_arrives(arrived, departed, sides[sender].least_delay)
        delays.append(arrived - departed - sides[receiver].least_delay)
    # Without a correction, 3 % would have added up to 3 seconds.
    assert max(delays[-100:]) < 0.01
    assert sides[0].trip == pytest.approx(2 * LATENCY, abs=0.01)


def test_a_queue_on_the_link_is_not_taken_for_drift() -> None:
    side = ClockOffset()
    side.message_arrives(now=LATENCY, departed=0.0, least_delay_there=LATENCY)
    for second in range(1, 11):
        side.message_arrives(second + 0.3, second, LATENCY)
    assert side.least_delay < 2 * LATENCY
