"""Notes: a few numbers that machines send each other during a step.

They are needed if a machine's loss depends on the other machines' divisors (the counts that their
losses average over), and for a trainer's metrics. The k-th notes of all machines belong together if
they have the same topic. If not, the rest of the step has no notes.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence

from thinwire.base.host import Bytes

MAX_NOTES = 1024
"""The maximum number of notes in one step. A step may have many backward passes."""

Carrier = Callable[[bytes], Mapping[int, Bytes]]
"""Sends a note, and returns the notes of all machines that have one: `Manager.all_gather`, or
`NoteFolder.all_gather` for ranks without a connection of their own."""


class Notes:
    """Swaps the notes of one rank. `machine` is the number of the rank's machine."""

    def __init__(self, machine: int) -> None:
        self._machine = machine
        self._step: object = None
        self._remaining_notes = 0

    def swap(
        self, step: object, topic: str, numbers: Sequence[float], carrier: Carrier
    ) -> list[list[float]]:
        """Returns the numbers of each machine that sent some, in order; empty if no other did.

        Args:
            step: a value that changes with each step.
            topic: says what the numbers mean.
            numbers: the numbers that this rank sends.
            carrier: the function that sends and receives the notes.
        """
        if step != self._step:
            self._step = step
            self._remaining_notes = MAX_NOTES
        if not self._remaining_notes:
            return []
        notes = carrier(json.dumps([topic, *map(float, numbers)]).encode())
        rows = [_numbers_in(notes[machine], topic) for machine in sorted(notes)]
        if notes.keys() <= {self._machine} or any(len(row) != len(numbers) for row in rows):
            self._remaining_notes = 0
            return []
        self._remaining_notes -= 1
        return rows


def _numbers_in(note: Bytes, topic: str) -> list[float]:
    """Returns the numbers in a note; empty if the note has another topic, or is damaged."""
    try:
        note_topic, *numbers = json.loads(bytes(note))
        return [float(number) for number in numbers] if note_topic == topic else []
    except (ValueError, TypeError, RecursionError, OverflowError):
        return []
