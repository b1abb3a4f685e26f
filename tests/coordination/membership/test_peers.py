"""Whom a round waits for, by the heartbeats of the other machines."""

import pytest

from thinwire.coordination.machine.channel import Peer
from thinwire.coordination.membership.peers import just_ended, seed_machine_from_peers
from thinwire.local_steps.join_protocol.state.members import PeerTracker
from thinwire.local_steps.store_rounds.membership import RoundMembership
from thinwire.local_steps.store_rounds.metadata import RoundMetadata, ScriptProgress, Sender

NOBODY = RoundMembership(set(), set(), set(), {})
TRAINS = Peer("training", incarnation=5, has_rounds=True)


@pytest.mark.parametrize(
    ("peer", "is_long", "is_awaited"),
    [
        (TRAINS, True, True),
        (TRAINS._replace(state="starting"), False, True),  # Its heartbeat lags.
        (TRAINS._replace(state="starting", incarnation=6), False, False),
        (TRAINS._replace(incarnation=6), False, False),
        *((TRAINS._replace(state=s), False, False) for s in ("stopping", "failed", "silent")),
        (TRAINS._replace(idle_at=80, steps=200), False, True),
        (TRAINS._replace(idle_at=80, steps=200), True, False),
        (TRAINS._replace(idle_at=40), True, False),  # It is behind, and so not at its end.
        (TRAINS._replace(idle_at=200, steps=200), True, True),
        (TRAINS._replace(idle_at=84), True, True),
    ],
)
def test_a_round_waits_only_for_a_machine_that_will_come(peer, is_long, is_awaited) -> None:
    (tracker := PeerTracker(0, 2)).take(
        {0: RoundMetadata(script=ScriptProgress(80)), 1: RoundMetadata(Sender(incarnation=5))}
    )
    assert tracker.expected({1: peer}, {0, 1}, NOBODY, is_long) == ({1} if is_awaited else set())


def test_a_machine_that_has_just_returned_is_awaited() -> None:
    (tracker := PeerTracker(0, 2)).take(
        {0: RoundMetadata(), 1: RoundMetadata(Sender(incarnation=5))}
    )
    here = RoundMembership(set(), {1}, set(), {})
    assert tracker.expected({1: Peer("starting", incarnation=6)}, {1}, here, False) == {1}


def test_machines_that_all_start_again_wait_for_each_other() -> None:
    peers = {1: Peer("starting"), 2: Peer("stopped")}
    assert PeerTracker(0, 4).expected(peers, {0}, NOBODY, False) == {1}
    assert PeerTracker(0, 4).expected(peers | {3: TRAINS}, {3}, NOBODY, False) == {3}


def test_a_new_run_waits_for_a_machine_whose_failure_is_old() -> None:
    assert just_ended({1: Peer("failed", is_old=True), 2: Peer("failed"), 3: TRAINS}) == {2}


@pytest.mark.parametrize(
    ("first", "own", "now", "seed_machine"),
    [
        (Peer("training", first_step=0), 0, False, 0),
        (Peer("training", first_step=0), 800, False, 1),
        (Peer("training", first_step=40), 800, False, 0),
        (Peer("starting"), 0, False, None),
        (Peer("starting"), 0, True, 1),
        (Peer("failed"), 0, False, 1),
        (Peer("starting"), None, False, 0),
    ],
)
def test_a_new_run_begins_from_a_checkpoint_if_machine_0_has_none(
    first, own, now, seed_machine
) -> None:
    assert seed_machine_from_peers({0: first}, 1, 0, own, now) == seed_machine
