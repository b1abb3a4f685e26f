"""Members that wait for each other adopt the same view."""

import pytest

from tests.integration.simulator.stores import Objects
from thinwire.coordination.machine.channel import ClusterView, Peer
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.store.calls import Create, Get, Names, Pause, Remove
from thinwire.sync.group.quorum import VOTE_TIMEOUT, Dropped, Quorum
from thinwire.sync.group.view import View, Vote

MACHINES = range(4)
VIEW = View("5e0c1d2f", 1, [[machine, 7] for machine in MACHINES])


def new_store() -> Objects:
    return Objects(lambda name, data: None)


class Voter:
    """A member that is connected to those that it `reaches`. All other heartbeats are overdue."""

    def __init__(self, machine: int, store: Objects, reaches: set[int]) -> None:
        self.store = store
        self.reaches = reaches
        self.on_time: set[int] = set()
        self.adopted: View | None = None
        self.quorum = Quorum(MachineId(machine, len(MACHINES), 7), self, self._read_ungrouped)
        self._time = 0.0
        self._agreement = self.quorum.agree(VIEW, Vote(8, [*MACHINES]), lambda: self.reaches, 0.0)

    def view(self) -> ClusterView:
        heard = self.reaches | self.on_time
        peers = {m: Peer("training", 7, trains=True, is_late=m not in heard) for m in MACHINES}
        return ClusterView(peers)

    def poll(self) -> list[int] | None:
        """Takes part in the agreement until its next pause; returns the adopted view's members."""
        self.adopted = self.adopted or self.drive(self._agreement)
        return self.adopted and [machine for machine, _ in self.adopted.members]

    def drive(self, coroutine):
        answer = None
        for _ in range(100):
            try:
                call = coroutine.send(answer)
            except StopIteration as stop:
                return stop.value
            match call:
                case Create(name, data):
                    answer = self.store.create(name, data)
                case Get(names):
                    answer = [self.store.get(name) for name in names]
                case Names(folder):
                    answer = self.store.names(folder)
                case Remove(names):
                    answer = self.store.remove(names)
                case Pause(0):
                    answer = self._time
                case Pause(seconds):
                    self._time += seconds
                    return None
        raise AssertionError("the member never pauses")

    def _read_ungrouped(self):
        yield Pause(0)
        return set()


def agree(*voters: Voter, polls: int = 3) -> list[list[int] | None]:
    return [[voter.poll() for voter in voters] for _ in range(polls)][-1]


def test_members_that_a_view_leaves_out_agree_on_another() -> None:
    store = new_store()
    assert agree(Voter(0, store, {1}), Voter(1, store, {0})) == [[0, 1]] * 2
    assert agree(Voter(2, store, {3}), Voter(3, store, {2})) == [[2, 3]] * 2


def test_a_view_from_another_store_does_not_part_those_that_it_leaves_out() -> None:
    store, deputy = new_store(), new_store()
    early = Voter(2, store, {3})
    returning = Voter(0, deputy, {1})
    assert agree(early, returning, Voter(1, deputy, {0})) == [None, [0, 1], [0, 1]]
    returning.store = store
    returning.drive(returning.quorum.show_presence(returning.adopted))
    assert agree(early, Voter(3, store, {2})) == [[2, 3]] * 2


def test_a_vote_is_not_counted_for_a_view_without_a_member_that_the_voter_awaits() -> None:
    store = new_store()
    early = Voter(2, store, {3})
    assert early.poll() is None
    assert agree(Voter(0, store, {1}), Voter(1, store, {0})) == [[0, 1]] * 2
    assert agree(early, Voter(3, store, {2})) == [[2, 3]] * 2


def test_a_member_that_one_voter_still_reaches_is_awaited_by_all() -> None:
    store = new_store()
    voters = [Voter(0, store, {2}), Voter(1, store, {2, 3}), Voter(2, store, {0, 1})]
    for voter in voters:
        voter.on_time = {0, 1, 2}
        voter.drive(voter.quorum.show_presence(VIEW))
    assert agree(*voters, polls=2 * int(VOTE_TIMEOUT)) == [None] * 3
    assert agree(Voter(3, store, {0, 1, 2}), *voters) == [[0, 1, 2, 3]] * 4


def test_a_voter_gives_up_on_an_unconnected_member_as_soon_as_another_voter_has() -> None:
    store = new_store()
    unaware = Voter(0, store, {1})
    unaware.on_time = {*MACHINES}
    assert agree(unaware, Voter(1, store, {0}), polls=2) == [[0, 1]] * 2


def test_a_member_prefers_the_view_that_its_partner_has_adopted_in_another_store() -> None:
    store, deputy = new_store(), new_store()
    stale = VIEW._replace(number=2, token=5, previous_token=VIEW.token)
    store.create(f"{VIEW.folder}/next.0", stale.to_bytes())
    slow, fast = Voter(2, deputy, {3}), Voter(3, deputy, {2})
    assert agree(slow, fast, polls=1) == [None, [2, 3]]
    slow.store = fast.store = store
    fast.drive(fast.quorum.show_presence(fast.adopted))
    assert slow.poll() == [2, 3]


def test_a_member_that_is_left_out_alone_is_dropped_at_once() -> None:
    store = new_store()
    assert agree(*(Voter(m, store, {0, 1, 2}) for m in range(3))) == [[0, 1, 2]] * 3
    with pytest.raises(Dropped):
        Voter(3, store, {0, 1, 2}).poll()
