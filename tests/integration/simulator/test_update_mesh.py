"""Updates of local steps go from peer to peer, and through the listener only where they must."""

from dataclasses import replace

import pytest

from tests.integration.simulator.cluster import play
from tests.integration.simulator.invariants import check
from tests.integration.simulator.scenario import Hardware, Scenario


@pytest.mark.exhaustive
@pytest.mark.parametrize(("unreachable", "updates"), [(0, 3), (1, 3), (2, 5), (3, 9)])
def test_the_listener_relays_only_between_machines_that_cannot_connect(unreachable, updates):
    usual = Hardware(1000, 1.0, 0.005)
    machines = tuple(replace(usual, is_reachable=m < 4 - unreachable) for m in range(4))
    cluster = play(Scenario(10**9, machines, 96, listener=0, H=8))
    check(cluster)
    link = cluster.machines[0].link
    assert 3 * link.sent / link.received == pytest.approx(updates, rel=0.15)
    assert ("cannot connect to each other" in str(cluster.timeline)) == (unreachable > 1)
