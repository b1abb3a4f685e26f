"""Spreads the messages of one session round-robin over several connections, called lanes.

TCP starts slowly after each pause, and carries at most its send buffer in a round trip. So on a
high-latency link, several connections move a large frame faster than a single connection.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import cycle
from queue import SimpleQueue

LANES = 4


class Turns:
    """Distributes messages round-robin to lanes, each of which has its own thread."""

    def __init__(self, messages: Iterator[bytes], lanes: int) -> None:
        self._messages = messages
        # One True passes from queue to queue. Only the lane that holds it may take a message.
        self._turns: list[SimpleQueue[bool]] = [SimpleQueue() for _ in range(lanes)]
        self._turns[0].put(True)

    def of(self, lane: int) -> Iterator[bytes]:
        """Yields the messages of one lane."""
        while self._turns[lane].get() and (message := next(self._messages, None)) is not None:
            self._turns[(lane + 1) % len(self._turns)].put(True)
            yield message
        self.close()

    def close(self) -> None:
        """Ends the lanes that wait for their turn."""
        for turn in self._turns:
            turn.put(False)


def in_turn(lanes: Sequence[Iterator[bytes]]) -> Iterator[bytes]:
    """Yields the messages of all lanes in the order in which `Turns` distributed them.

    Example:
        >>> list(in_turn([iter([b"a", b"c"]), iter([b"b"])]))
        [b'a', b'b', b'c']
    """
    for lane in cycle(lanes):
        if (message := next(lane, None)) is None:
            return
        yield message
