"""Notes: a few numbers that the members of a group tell each other amid a step.

They serve a part whose loss needs the divisors of the other parts, and a script that reads its loss
before the backward pass. The k-th notes of all members belong together if they have one topic.
Scripts that differ in that take the rest of the step without notes. Nobody waits for the note of a
member that has posted its frame, so no script can keep another one waiting for ever.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

from thinwire.bucket.calls import StoreCoroutine
from thinwire.join_mode.steps.group import Absences, StepGroup

MAX_NOTES = 1024
"""In one exchange. A script may read a loss for each of its samples."""


class Notes:
    """Those of one machine before one exchange.

    Attributes:
        folder: of that exchange.
        count: of those that it has posted.
    """

    def __init__(self, group: StepGroup, machine: int) -> None:
        self.folder = group.folder
        self.count = 0
        self._group = group
        self._machine = machine
        self._is_open = True

    def swap(
        self, topic: str, numbers: Sequence[float], absences: Absences
    ) -> StoreCoroutine[list[list[float]]]:
        """Returns the numbers of each member that has some, in order; none if no other has."""
        if not self._is_open or self.count >= MAX_NOTES:
            return []
        self._is_open = False
        self.count += 1
        own = encode_note(topic, numbers)
        notes = yield from self._group.swap_notes(self.count - 1, own, absences)
        notes[self._machine] = own
        rows = [numbers_in(note, topic) for _, note in sorted(notes.items())]
        self._is_open = len(rows) > 1 and all(len(row) == len(numbers) for row in rows)
        return rows if self._is_open else []


def encode_note(topic: str, numbers: Sequence[float]) -> bytes:
    """Returns a note's bytes."""
    return json.dumps([topic, *map(float, numbers)]).encode()


def numbers_in(note: bytes, topic: str) -> list[float]:
    """Returns those of a note; none if it has another topic, or is damaged."""
    try:
        theirs, *numbers = json.loads(note)
        return [float(each) for each in numbers] if theirs == topic else []
    except (ValueError, TypeError, RecursionError, OverflowError):
        return []
