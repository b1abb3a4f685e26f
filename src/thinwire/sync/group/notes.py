"""Notes: a few numbers that machines tell each other amid a step.

They serve a part whose loss needs the divisors of the other parts, and a script that reads its loss
before the backward pass. The k-th notes of all machines belong together if they have one topic.
Scripts that differ in that take the rest of the step without notes.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence

from thinwire.base.host import Bytes

MAX_NOTES = 1024
"""In one step. A script may read a loss for each of its samples."""

Carrier = Callable[[bytes], Mapping[int, Bytes]]
"""Sends a note, and returns those of all machines that have one: `Manager.all_gather`, or for ranks
without a connection of their own `NoteFolder.all_gather`."""


class Notes:
    """Those of one rank of the machine with this number."""

    def __init__(self, machine: int) -> None:
        self._machine = machine
        self._step: object = None
        self._left = 0

    def swap(
        self, step: object, topic: str, numbers: Sequence[float], carrier: Carrier
    ) -> list[list[float]]:
        """Returns the numbers of each machine that has some, in order; none if no other has.

        Args:
            step: changes with each step.
            topic: says what the numbers mean.
            numbers: this rank's.
            carrier: moves the notes.
        """
        if step != self._step:
            self._step = step
            self._left = MAX_NOTES
        if not self._left:
            return []
        notes = carrier(json.dumps([topic, *map(float, numbers)]).encode())
        rows = [_numbers_in(notes[machine], topic) for machine in sorted(notes)]
        if notes.keys() <= {self._machine} or any(len(row) != len(numbers) for row in rows):
            self._left = 0
            return []
        self._left -= 1
        return rows


def _numbers_in(note: Bytes, topic: str) -> list[float]:
    """Returns those of a note; none if it has another topic, or is damaged."""
    try:
        theirs, *numbers = json.loads(bytes(note))
        return [float(each) for each in numbers] if theirs == topic else []
    except (ValueError, TypeError, RecursionError, OverflowError):
        return []
