"""Ranks swap notes through a store, and no other machine can keep one waiting for long."""

import pytest

from thinwire.coordination.machine.channel import ClusterView, Peer
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.store.calls import Create, Get, Names, Pause, Remove
from thinwire.sync.group.notes import Notes
from thinwire.sync.group.stored_notes import KEPT_NOTES, NoteFolder, Turn

TIMEOUT = 30


class Run:
    """Machines 0 and 1 have a share, and machine 2 has none."""

    def __init__(self):
        self.objects = {}
        self.time = 0.0
        self.peers = {m: Peer("training", incarnation=7) for m in range(3)}
        self.notes = [self.start(m, 7) for m in range(3)]

    def start(self, machine, incarnation):
        self.peers[machine] = Peer("training", incarnation)
        return NoteFolder(MachineId(machine, 3, incarnation), 0, lambda: ClusterView(self.peers))

    def answer(self, call):
        match call:
            case Create(name, data):
                self.objects.setdefault(name, data)
            case Get(names):
                return [self.objects.get(name) for name in names]
            case Names(_):
                return [name.rpartition("/")[2] for name in self.objects]
            case Remove(names):
                self.objects = {n: each for n, each in self.objects.items() if n not in names}
            case Pause(seconds):
                self.time += seconds
        return self.time

    def swap(self, step, *machines):
        """Returns the rows of these machines, which take turns in their calls."""
        turn = Turn(0, step)
        running = {m: self.notes[m].all_gather(turn, (0, 1), bytes([m]), TIMEOUT) for m in machines}
        answers = dict.fromkeys(machines)
        rows = {}
        while len(rows) < len(machines):
            for machine in running.keys() - rows.keys():
                try:
                    answers[machine] = self.answer(running[machine].send(answers[machine]))
                except StopIteration as stop:
                    rows[machine] = [list(note) for _, note in sorted(stop.value.items())]
        return [rows[machine] for machine in machines]


BOTH = [[0], [1]]


def test_all_get_the_rows_of_those_with_a_share_and_few_notes_stay() -> None:
    run = Run()
    for step in range(100):
        assert run.swap(step, 0, 1, 2) == [BOTH] * 3
    assert len(run.objects) < 4 * KEPT_NOTES
    assert run.time < 1


def test_a_machine_that_does_not_come_is_waited_for_once_and_again_when_it_is_back() -> None:
    run = Run()
    for step in range(5):
        assert run.swap(step, 0) == [[[0]]]
        if step > 2:
            run.swap(step - 3, 1)
    assert TIMEOUT <= run.time < TIMEOUT + 2
    assert run.notes[0].missed == {1}
    assert run.swap(4, 1) == [BOTH]
    assert run.swap(5, 0, 1) == [BOTH] * 2
    assert not run.notes[0].missed


@pytest.mark.parametrize("state", ["stopped", "failed", "finished", "silent"])
def test_nobody_waits_for_a_machine_that_has_ended(state) -> None:
    run = Run()
    run.peers[1] = Peer(state, 7)
    assert run.swap(0, 0) == [[[0]]]
    assert run.time == 0


def test_other_topics_end_the_notes_of_one_step() -> None:
    notes = Notes(0)
    sent = []

    def carrier(note):
        sent.append(note)
        return {0: note, 1: b'["a", 1]'}

    assert notes.swap(0, "b", [0], carrier) == notes.swap(0, "a", [0], carrier) == []
    assert notes.swap(1, "a", [0], carrier) == BOTH
    assert len(sent) == 2


def test_the_notes_of_an_earlier_start_do_not_count() -> None:
    run = Run()
    run.swap(9, 0, 1)
    run.notes[:2] = [run.start(m, 8) for m in range(2)]
    assert run.swap(1, 0, 1) == [BOTH] * 2
